//! `telegraft certs`: creates, renews and revokes certificates in a folder with two CAs.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use clap::{Args, Subcommand};
use comfy_table::Cell;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use telegraft_cli_base::{
    cert_folder::{
        Authorities, CLIENTS, CertificateHolder, HOSTS, client_files, local_holders, lock, open_authority, replace,
        with_renewals,
    },
    failure::Failure,
    output::{Output, quoted},
};
use telegraft_config::{
    settings::parse_duration,
    tls::{
        authority::CA_LIFETIME,
        pem::{Pem, format_date},
    },
};

use super::renewal;

/// Maximum length of a name (RFC 5280, `ub-common-name`).
const NAME_BYTES_MAX: usize = 64;

/// `telegraft certs`
#[derive(Subcommand, Debug)]
pub enum CertsCommand {
    /// Create certificates for hosts and clients, and the CAs if the folder has none
    #[command(after_help = "\
Examples:
  telegraft certs create                           three hosts on this computer, and the client admin
  telegraft certs create --for-host db1=10.0.0.1,db1.example.com --for-host db2=10.0.0.2 --for-client alice
  telegraft certs create --for-host db3=10.0.0.3   later: another host, with the same CAs

Nothing is ever overwritten. For a new key or other addresses, move the folder away and create it again, with the same name.

A cluster from `telegraft serve --create` needs none of this: its hosts create and renew their own certificates.")]
    Create(CreateArgs),
    /// Renew certificates, with the same keys, names and addresses
    #[command(after_help = "\
Examples:
  telegraft certs renew             all hosts and clients
  telegraft certs renew db1 alice
  telegraft certs renew --deliver 'scp $FILES root@$NAME:/etc/telegraft/tls'

A host uses the new files within seconds; no restart is needed. Revoked certificates, and those of other CAs, are left out.")]
    Renew(RenewArgs),
    /// Revoke certificates: add them to the revocation list in their CA's file
    #[command(after_help = "\
Examples:
  telegraft certs revoke certs/clients/alice/client.pem
  telegraft certs revoke certs/hosts/db3/peer.pem certs/hosts/db3/server.pem

Renewals of a certificate are revoked with it. It takes effect on a host when you copy the changed CA file to it; no restart is needed.")]
    Revoke(RevokeArgs),
}

/// `telegraft certs create`
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Folder with the CAs and the certificates
    #[arg(long, value_name = "DIR", default_value = "certs")]
    folder: PathBuf,
    /// A host: its name, which must never change, and the DNS names and IP addresses at which clients reach it
    /// [default: its name]; may be given several times
    #[arg(long, value_name = "NAME[=ADDRESS,…]", value_parser = parse_host)]
    for_host: Vec<CertificateHolder>,
    /// A client: its name; may be given several times
    #[arg(long, value_name = "NAME", value_parser = parse_client)]
    for_client: Vec<CertificateHolder>,
    /// How long the certificates are valid; the CAs are valid for ten years
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse_life)]
    valid_for: Duration,
}

/// `telegraft certs renew`
#[derive(Args, Debug)]
pub struct RenewArgs {
    /// The hosts and clients [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Folder with the CAs and the certificates
    #[arg(long, value_name = "DIR", default_value = "certs")]
    folder: PathBuf,
    /// How long the certificates are valid from now on
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse_life)]
    valid_for: Duration,
    /// A shell command that copies the new files to a host. It runs in each host's folder, with the variables NAME and
    /// FILES
    #[arg(long, value_name = "COMMAND")]
    deliver: Option<String>,
}

/// `telegraft certs revoke`
#[derive(Args, Debug)]
pub struct RevokeArgs {
    /// The certificates
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Folder with the CAs
    #[arg(long, value_name = "DIR", default_value = "certs")]
    folder: PathBuf,
}

fn parse_client(name: &str) -> Result<CertificateHolder, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.len() > NAME_BYTES_MAX || !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_allowed) {
        return Err(format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_', '.' or '@', and begins with a letter or digit"
        ));
    }
    Ok(CertificateHolder { name: name.to_owned(), addresses: Vec::new() })
}

fn parse_host(text: &str) -> Result<CertificateHolder, String> {
    let (name, addresses) = text.split_once('=').unwrap_or((text, text));
    let addresses: Vec<String> = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    let is_wrong = |address: &&String| ServerName::try_from(address.strip_prefix("*.").unwrap_or(address)).is_err();
    match addresses.iter().find(is_wrong) {
        Some(wrong) => Err(format!("{wrong:?} is neither a DNS name nor an IP address; write it without a port")),
        None => Ok(CertificateHolder { addresses, ..parse_client(name)? }),
    }
}

fn parse_life(text: &str) -> Result<Duration, String> {
    let life = parse_duration(text)?;
    if life < Duration::from_secs(1) || life > CA_LIFETIME {
        return Err("must be between a second and ten years".to_owned());
    }
    Ok(life)
}

/// Runs a command.
pub fn run(command: &CertsCommand, output: Output) -> Result<(), Failure> {
    match command {
        CertsCommand::Create(args) => create(args, output),
        CertsCommand::Renew(RenewArgs { names, folder, valid_for, deliver }) => {
            renewal::run(folder, names, *valid_for, deliver.as_deref(), output)
        }
        CertsCommand::Revoke(args) => revoke(args, output),
    }
}

/// Runs `telegraft certs create`: issues certificates into a new folder for each named host and client, or for a local
/// cluster of three hosts if none is named. Creates the CAs if there are none. Creates nothing if a holder's folder
/// exists.
fn create(args: &CreateArgs, output: Output) -> Result<(), Failure> {
    let root = &args.folder;
    let named_holders = [args.for_host.as_slice(), args.for_client.as_slice()].concat();
    let holders = if named_holders.is_empty() { local_holders(3) } else { named_holders };
    for (position, holder) in holders.iter().enumerate() {
        let folder = holder.folder(root);
        if holders.iter().take(position).any(|earlier| earlier.folder(root) == folder) {
            return Err(Failure::usage(format!("the name {} is given twice", holder.name)));
        }
        if folder.symlink_metadata().is_ok() {
            return Err(Failure::usage(format!(
                "{} exists already, so nothing was created\n  what to do: choose another name, or run `telegraft certs \
                 renew`; for a new key or other addresses, move the folder away first",
                folder.display()
            )));
        }
    }
    let authorities = Authorities::open_or_create(root)?;
    let issue = |holder| Ok((holder, authorities.issue(holder, root, args.valid_for)?));
    let created = holders.iter().map(issue).collect::<anyhow::Result<Vec<_>>>()?;
    print_created(root, authorities.are_new, &created, output)
}

/// Prints the holders that got certificates, each with its time of expiry. People are also told how to use them.
fn print_created(
    root: &Path,
    are_cas_new: bool,
    created: &[(&CertificateHolder, SystemTime)],
    output: Output,
) -> Result<(), Failure> {
    let kind = |holder: &CertificateHolder| if holder.is_host() { "host" } else { "client" };
    if output.json {
        let to_json = |(holder, expires): &(&CertificateHolder, SystemTime)| {
            json!({
                "kind": kind(holder), "name": holder.name, "addresses": holder.addresses, "expires": format_date(*expires),
                "folder": holder.folder(root).to_string_lossy(),
            })
        };
        let created: Vec<Value> = created.iter().map(to_json).collect();
        return output.json(&json!({ "folder": root.to_string_lossy(), "new_cas": are_cas_new, "created": created }));
    }
    let mut table = output.table(&["for", "name", "addresses", "expires", "folder"]);
    for (holder, expires) in created {
        let folder = holder.folder(root).display().to_string();
        let cells = [kind(holder), &holder.name, &holder.addresses.join(", "), &format_date(*expires), &folder];
        table.add_row(cells.map(Cell::new));
    }
    output.print_table(&table);
    if are_cas_new {
        let root = root.display();
        output.line(&format!(
            "\nThe CAs are new. Keep {root}/client-ca.key and {root}/peer-ca.key secret: no host needs them."
        ));
    }
    if let Some((host, _)) = created.iter().find(|(holder, _)| holder.is_host()) {
        output.line("\nGive each host its own folder, and start it with it:");
        output.line(&format!("  telegraft serve --tls-folder {}", quoted(&host.folder(root))));
    }
    if let Some((client, _)) = created.iter().find(|(holder, _)| !holder.is_host()) {
        output.line(&format!("\nUse the command line as {}:", client.name));
        let folder = std::path::absolute(client.folder(root)).unwrap_or_else(|_| client.folder(root));
        client_files(&folder).exports().iter().for_each(|line| output.line(&format!("  {line}")));
    }
    Ok(())
}

/// Runs `telegraft certs revoke`: adds the certificates in the given files, and their renewals, to the revocation lists
/// in the CAs' files. Only local files change; the operator must copy them to the hosts.
fn revoke(args: &RevokeArgs, output: Output) -> Result<(), Failure> {
    let root = &args.folder;
    let _lock = lock(root)?;
    let authorities = Authorities::open(root)?;
    let mut revoked = Vec::new();
    let mut certificates = Vec::new();
    for file in &args.files {
        let (certificate, facts) = Pem::read(file)?.first_certificate()?;
        let Some(ca) = [&authorities.clients, &authorities.peers].into_iter().find(|ca| ca.has_signed(&certificate))
        else {
            let file = file.display();
            let root = root.display();
            return Err(Failure::usage(format!("{file} is not a certificate that a CA in {root} has issued")));
        };
        certificates.extend(with_renewals(root, &certificate)?.into_iter().map(|one| (one, &ca.file.path)));
        revoked.push((file, facts.name.unwrap_or_default(), ca.file.path.clone()));
    }
    for (certificate, path) in &certificates {
        // The CA is opened again for each certificate, because the revocation before may have changed its file.
        let ca = open_authority(path)?;
        let content = ca.file_with_revocation(certificate)?;
        let holders = [HOSTS, CLIENTS].into_iter().filter_map(|kind| fs::read_dir(root.join(kind)).ok()).flatten();
        let copies = holders.flatten().filter_map(|holder| Some(holder.path().join(path.file_name()?)));
        // Each holder's folder has a copy of the CA's file, which gets the new revocation list too. A copy that someone
        // has changed is left alone.
        for copy in copies.filter(|copy| Pem::read(copy).is_ok_and(|copy| copy.bytes() == ca.file.bytes())) {
            replace(&copy, &content)?;
        }
        replace(path, &content)?;
    }
    if output.json {
        let revoked = revoked.iter().map(|(file, name, ca)| {
            json!({ "file": file.to_string_lossy(), "name": &**name, "ca_file": ca.to_string_lossy() })
        });
        return output.json(&json!({ "revoked": revoked.collect::<Vec<Value>>() }));
    }
    for (file, name, ca) in &revoked {
        output.line(&format!("revoked {} ({name}) in {}", file.display(), ca.display()));
    }
    output.line("\nNow copy the changed CA files to every host. Until then the hosts accept these certificates.");
    Ok(())
}
