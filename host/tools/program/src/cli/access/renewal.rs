//! `telegraft certs renew`. A renewal keeps the key, so no secret travels, and a host's files fit together at every
//! moment.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, ensure};
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use telegraft_cli_base::{
    cert_folder::{Authorities, CLIENTS, CertificateSlot, HOSTS, lock, record_renewal, replace},
    failure::Failure,
    output::Output,
};
use telegraft_config::tls::pem::{Pem, format_date};

/// The folder of a host or a client, and what becomes of its certificates.
struct HolderFolder {
    name: String,
    is_host: bool,
    path: PathBuf,
    renewed: Vec<Renewal>,
    /// The certificates that are not renewed.
    left_out: Vec<SkippedCertificate>,
}

struct SkippedCertificate {
    file: &'static str,
    reason: &'static str,
}

/// A certificate and its successor, which is in PEM format.
struct Renewal {
    file: &'static str,
    old: CertificateDer<'static>,
    new: String,
    expires: SystemTime,
    expires_with_ca: bool,
}

/// Renews the certificates of `names` in `root`, or all. Then runs the shell command `deliver` for each host.
pub fn run(
    root: &Path,
    names: &[String],
    life: Duration,
    deliver: Option<&str>,
    output: Output,
) -> Result<(), Failure> {
    let folders = renew(root, names, life)?;
    let hosts: Vec<_> = folders.iter().filter(|folder| folder.is_host && !folder.renewed.is_empty()).collect();
    // A host that is down does not keep the others from getting their files.
    let failure =
        |host: &&HolderFolder| host.deliver(deliver?).err().map(|error| format!("\n  {}: {error}", host.name));
    let failures: String = hosts.iter().filter_map(failure).collect();
    if !failures.is_empty() {
        return Err(Failure::refused(format!(
            "the certificates are renewed in {}, but were not delivered to:{failures}\n  what to do: repeat the command with \
             these names",
            root.display()
        )));
    }
    print(&folders, output)?;
    if !output.json && deliver.is_none() && !hosts.is_empty() {
        output
            .line("\nCopy the files to the hosts that do not read them here, as --deliver does. No restart is needed.");
    }
    Ok(())
}

/// Renews the certificates of the holders with these names, or of all. Writes nothing unless all of them can be read.
fn renew(root: &Path, names: &[String], life: Duration) -> Result<Vec<HolderFolder>, Failure> {
    let _lock = lock(root)?;
    let authorities = Authorities::open(root)?;
    let mut folders = list_holders(root).with_context(|| format!("{} cannot be read", root.display()))?;
    folders.retain(|folder| names.is_empty() || names.contains(&folder.name));
    folders.iter_mut().try_for_each(|folder| folder.sign(&authorities, life))?;
    let renewable = || folders.iter().filter(|folder| !folder.renewed.is_empty());
    let missing = names.iter().find(|name| !renewable().any(|folder| folder.name == **name));
    if missing.is_some() || renewable().next().is_none() {
        let of = missing.map(|name| format!(" of {name}")).unwrap_or_default();
        return Err(Failure::usage(format!(
            "{} has no certificate{of} that its CAs have issued and not revoked, so nothing was renewed",
            root.display()
        )));
    }
    for folder in &folders {
        for Renewal { file, old, new, .. } in &folder.renewed {
            // The renewal is recorded first, so that there is never a certificate that a revocation would miss.
            record_renewal(root, old, new)?;
            replace(&folder.path.join(file), new)?;
        }
    }
    Ok(folders)
}

/// Lists the folders of hosts and clients below `root`, sorted by path and without hidden ones. Their lists of renewed
/// and skipped certificates start empty.
fn list_holders(root: &Path) -> io::Result<Vec<HolderFolder>> {
    let mut folders = Vec::new();
    for kind in [HOSTS, CLIENTS].into_iter().filter(|kind| root.join(kind).exists()) {
        for entry in fs::read_dir(root.join(kind))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            if path.is_dir() && !name.starts_with('.') {
                folders.push(HolderFolder {
                    name,
                    is_host: kind == HOSTS,
                    path,
                    renewed: Vec::new(),
                    left_out: Vec::new(),
                });
            }
        }
    }
    folders.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(folders)
}

impl HolderFolder {
    /// Signs a successor for each of the holder's certificates, or notes why there is none. Writes no file.
    fn sign(&mut self, authorities: &Authorities, life: Duration) -> anyhow::Result<()> {
        for CertificateSlot { ca, cert_file: file, usage, .. } in authorities.certificates(self.is_host) {
            let path = self.path.join(file);
            let (old, facts) = Pem::read(&path)?.first_certificate()?;
            if !ca.has_signed(&old) {
                self.left_out.push(SkippedCertificate { file, reason: "another CA has issued it" });
            } else if ca.has_revoked(&old)? {
                self.left_out.push(SkippedCertificate { file, reason: "it is revoked" });
            } else if facts.name.as_deref() != Some(self.name.as_str()) {
                // An example is the folder `db1.old`, which was moved away to replace the key of `db1`.
                self.left_out.push(SkippedCertificate { file, reason: "it has another name than its folder" });
            } else {
                let renewed = ca.renew(&old, usage, life);
                let (new, expires) = renewed.with_context(|| format!("{} cannot be renewed", path.display()))?;
                self.renewed.push(Renewal { file, old, new, expires, expires_with_ca: expires == ca.expires() });
            }
        }
        Ok(())
    }

    /// Runs the shell command of `--deliver` in the holder's folder.
    fn deliver(&self, script: &str) -> anyhow::Result<()> {
        let files: Vec<&str> = self.renewed.iter().map(|one| one.file).collect();
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(&self.path).env("NAME", &self.name).env("FILES", files.join(" "));
        let output = command.stdout(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "{}",
            format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status).trim()
        );
        Ok(())
    }
}

/// Prints which certificates were renewed and until when, and which were left out and why.
fn print(folders: &[HolderFolder], output: Output) -> Result<(), Failure> {
    let mut renewed = Vec::<Value>::new();
    let mut left_out = Vec::<Value>::new();
    let mut lines = Vec::new();
    for folder in folders {
        let name = &folder.name;
        let path = |file: &str| folder.path.join(file).display().to_string();
        for one in &folder.renewed {
            let file = path(one.file);
            let expires = format_date(one.expires);
            let with_ca = one.expires_with_ca;
            let note = if with_ca { ", when its CA expires (docs/operating/own-certificates.md)" } else { "" };
            lines.push(format!("renewed {file} until {expires}{note}"));
            renewed.push(json!({ "name": name, "file": file, "expires": expires, "expires_with_ca": with_ca }));
        }
        for &SkippedCertificate { file, reason } in &folder.left_out {
            lines.push(format!("left out {}: {reason}", path(file)));
            left_out.push(json!({ "name": name, "file": path(file), "reason": reason }));
        }
    }
    if output.json {
        return output.json(&json!({ "renewed": renewed, "left_out": left_out }));
    }
    lines.iter().for_each(|line| output.line(line));
    Ok(())
}
