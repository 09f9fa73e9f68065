//! `telegraft certs`: creates and revokes certificates in a folder with two CAs. Owns the layout of that folder:
//!
//! ```text
//! client-ca.pem, client-ca.key    the CA for the client port: it signs clients, and what hosts present to them
//! peer-ca.pem, peer-ca.key        the CA for the peer port
//! hosts/NAME/                     all that a host needs, for `tls.folder`
//! clients/NAME/                   all that a client needs
//! ```

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use comfy_table::Cell;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use telegraft::{
    settings::{host_files, parse_duration},
    tls::{
        authority::{Authority, CA_LIFE, Issued, Usage},
        pem::{Pem, date},
    },
};

use super::{
    failure::Failure,
    files,
    output::{Output, quoted},
    secure::ClientFiles,
};

/// The files of a client's certificate and key.
const CLIENT: [&str; 2] = ["client.pem", "client.key"];
/// The folders with those of hosts and of clients.
const HOSTS: &str = "hosts";
const CLIENTS: &str = "clients";
/// The client of a cluster for trying.
const FIRST_CLIENT: &str = "admin";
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

Nothing is ever overwritten. To renew a certificate, move its folder away and create it again, with the same name.")]
    Create(CreateArgs),
    /// Revoke certificates: add them to the revocation list in their CA's file
    #[command(after_help = "\
Examples:
  telegraft certs revoke certs/clients/alice/client.pem
  telegraft certs revoke certs/hosts/db3/peer.pem certs/hosts/db3/server.pem

It takes effect on a host when you copy the changed CA file to it; no restart is needed.")]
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
    for_host: Vec<Holder>,
    /// A client: its name; may be given several times
    #[arg(long, value_name = "NAME", value_parser = parse_client)]
    for_client: Vec<Holder>,
    /// How long the certificates are valid; the CAs are valid for ten years
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse_life)]
    valid_for: Duration,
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

/// A host or a client that gets certificates.
#[derive(Clone, Debug)]
struct Holder {
    name: String,
    /// A host's addresses. A client has none.
    addresses: Vec<String>,
}

impl Holder {
    fn is_host(&self) -> bool {
        !self.addresses.is_empty()
    }

    fn folder(&self, root: &Path) -> PathBuf {
        root.join(if self.is_host() { HOSTS } else { CLIENTS }).join(&self.name)
    }
}

fn parse_client(name: &str) -> Result<Holder, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.len() > NAME_BYTES_MAX || !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_allowed) {
        return Err(format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_', '.' or '@', and begins with a letter or digit"
        ));
    }
    Ok(Holder { name: name.to_owned(), addresses: Vec::new() })
}

fn parse_host(text: &str) -> Result<Holder, String> {
    let (name, addresses) = text.split_once('=').unwrap_or((text, text));
    let addresses: Vec<String> = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    let is_wrong = |address: &&String| ServerName::try_from(address.strip_prefix("*.").unwrap_or(address)).is_err();
    match addresses.iter().find(is_wrong) {
        Some(wrong) => Err(format!("{wrong:?} is neither a DNS name nor an IP address; write it without a port")),
        None => Ok(Holder { addresses, ..parse_client(name)? }),
    }
}

fn parse_life(text: &str) -> Result<Duration, String> {
    let life = parse_duration(text)?;
    if life < Duration::from_secs(1) || life > CA_LIFE {
        return Err("must be between a second and ten years".to_owned());
    }
    Ok(life)
}

/// Hosts on this computer, and one client.
fn for_trying(hosts: usize) -> Vec<Holder> {
    let addresses = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    let hosts = (1..=hosts).map(|id| Holder { name: format!("host-{id}"), addresses: addresses.clone() });
    hosts.chain([Holder { name: FIRST_CLIENT.to_owned(), addresses: Vec::new() }]).collect()
}

fn client_files(folder: &Path) -> ClientFiles {
    let [cert, key] = CLIENT.map(|name| folder.join(name));
    ClientFiles { ca: folder.join(host_files::CLIENT_CA), cert, key }
}

/// Creates the certificates that a cluster on this computer lacks. Returns the folders of its hosts, and a client's files.
///
/// # Errors
///
/// Fails if the folder cannot be written, or has damaged files.
pub fn for_local_cluster(root: &Path, hosts: usize) -> Result<(Vec<PathBuf>, ClientFiles), Failure> {
    let (authorities, holders) = (Authorities::open_or_create(root)?, for_trying(hosts));
    for holder in holders.iter().filter(|holder| !holder.folder(root).exists()) {
        authorities.issue(holder, root, CA_LIFE)?;
    }
    let hosts = holders.iter().filter(|holder| holder.is_host()).map(|holder| holder.folder(root));
    Ok((hosts.collect(), client_files(&root.join(CLIENTS).join(FIRST_CLIENT))))
}

/// Runs a command.
pub fn run(command: &CertsCommand, output: Output) -> Result<(), Failure> {
    match command {
        CertsCommand::Create(args) => create(args, output),
        CertsCommand::Revoke(args) => revoke(args, output),
    }
}

fn create(args: &CreateArgs, output: Output) -> Result<(), Failure> {
    let root = &args.folder;
    let named = [args.for_host.as_slice(), args.for_client.as_slice()].concat();
    let holders = if named.is_empty() { for_trying(3) } else { named };
    for (position, holder) in holders.iter().enumerate() {
        let folder = holder.folder(root);
        if holders.iter().take(position).any(|earlier| earlier.folder(root) == folder) {
            return Err(Failure::usage(format!("the name {} is given twice", holder.name)));
        }
        if folder.symlink_metadata().is_ok() {
            return Err(Failure::usage(format!(
                "{} exists already, so nothing was created\n  what to do: choose another name; to renew a certificate, move \
                 its folder away first",
                folder.display()
            )));
        }
    }
    let authorities = Authorities::open_or_create(root)?;
    let issue = |holder| Ok((holder, authorities.issue(holder, root, args.valid_for)?));
    let created = holders.iter().map(issue).collect::<anyhow::Result<Vec<_>>>()?;
    print_created(root, authorities.are_new, &created, output)
}

fn print_created(root: &Path, new: bool, created: &[(&Holder, SystemTime)], output: Output) -> Result<(), Failure> {
    let kind = |holder: &Holder| if holder.is_host() { "host" } else { "client" };
    if output.json {
        let one = |(holder, expires): &(&Holder, SystemTime)| {
            json!({
                "kind": kind(holder), "name": holder.name, "addresses": holder.addresses, "expires": date(*expires),
                "folder": holder.folder(root).to_string_lossy(),
            })
        };
        let created: Vec<Value> = created.iter().map(one).collect();
        return output.json(&json!({ "folder": root.to_string_lossy(), "new_cas": new, "created": created }));
    }
    let mut table = output.table(&["for", "name", "addresses", "expires", "folder"]);
    for (holder, expires) in created {
        let folder = holder.folder(root).display().to_string();
        let cells = [kind(holder), &holder.name, &holder.addresses.join(", "), &date(*expires), &folder];
        table.add_row(cells.map(Cell::new));
    }
    output.print_table(&table);
    if new {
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

fn revoke(args: &RevokeArgs, output: Output) -> Result<(), Failure> {
    let root = &args.folder;
    let authorities = Authorities::open(root)?;
    let mut revoked = Vec::new();
    for file in &args.files {
        let (certificate, facts) = Pem::read(file)?.first()?;
        let Some(ca) = [&authorities.clients, &authorities.peers].into_iter().find(|ca| ca.has_signed(&certificate))
        else {
            let (file, root) = (file.display(), root.display());
            return Err(Failure::usage(format!("{file} is not a certificate that a CA in {root} has issued")));
        };
        revoked.push((file, certificate, facts.name.unwrap_or_default(), ca.file.path.clone()));
    }
    for (_, certificate, _, path) in &revoked {
        // The file may have changed in the round before.
        let ca = open_authority(path)?;
        let content = ca.revoking(certificate)?;
        let holders = [HOSTS, CLIENTS].into_iter().filter_map(|kind| fs::read_dir(root.join(kind)).ok()).flatten();
        let copies = holders.flatten().filter_map(|holder| Some(holder.path().join(path.file_name()?)));
        // A copy that someone has changed is left alone.
        for copy in copies.filter(|copy| Pem::read(copy).is_ok_and(|copy| copy.bytes() == ca.file.bytes())) {
            replace(&copy, &content)?;
        }
        replace(path, &content)?;
    }
    if output.json {
        let revoked = revoked.iter().map(|(file, _, name, ca)| {
            json!({ "file": file.to_string_lossy(), "name": &**name, "ca_file": ca.to_string_lossy() })
        });
        return output.json(&json!({ "revoked": revoked.collect::<Vec<Value>>() }));
    }
    for (file, _, name, ca) in &revoked {
        output.line(&format!("revoked {} ({name}) in {}", file.display(), ca.display()));
    }
    output.line("\nNow copy the changed CA files to every host. Until then the hosts accept these certificates.");
    Ok(())
}

/// The two CAs of a folder.
struct Authorities {
    clients: Authority,
    peers: Authority,
    are_new: bool,
}

fn open_authority(file: &Path) -> anyhow::Result<Authority> {
    Authority::open(Pem::read(file)?, &Pem::read(&file.with_extension("key"))?)
}

impl Authorities {
    fn open(root: &Path) -> anyhow::Result<Self> {
        let clients = open_authority(&root.join(host_files::CLIENT_CA))?;
        Ok(Self { clients, peers: open_authority(&root.join(host_files::PEER_CA))?, are_new: false })
    }

    /// Creates the CAs only in a folder that has never had any: certificates of new ones would not work with the others.
    fn open_or_create(root: &Path) -> anyhow::Result<Self> {
        let files = [host_files::CLIENT_CA, host_files::PEER_CA].map(|name| root.join(name));
        if files.iter().any(|file| file.exists() || file.with_extension("key").exists()) {
            return Self::open(root);
        }
        if root.join(HOSTS).exists() || root.join(CLIENTS).exists() {
            bail!("{} has certificates, but not their CAs: put these back, or name another --folder", root.display());
        }
        private_folder(root)?;
        for (file, name) in files.iter().zip(["Telegraft client CA", "Telegraft peer CA"]) {
            let Issued { cert, key, .. } = Authority::create(name)?;
            write_new(&file.with_extension("key"), key.as_bytes(), SECRET)?;
            write_new(file, cert.as_bytes(), PUBLIC)?;
        }
        Ok(Self { are_new: true, ..Self::open(root)? })
    }

    /// Writes the folder of a host or a client, whole or not at all. Returns when its first certificate expires.
    fn issue(&self, holder: &Holder, root: &Path, life: Duration) -> anyhow::Result<SystemTime> {
        let folder = holder.folder(root);
        let parent = folder.parent().unwrap_or(root);
        private_folder(parent)?;
        let draft = tempfile::Builder::new().prefix(".new-").tempdir_in(parent);
        let draft = draft.with_context(|| format!("cannot write in {}", parent.display()))?;
        let of_host = [
            (&self.clients, host_files::CLIENT_CA, host_files::SERVER, Usage::Server),
            (&self.peers, host_files::PEER_CA, host_files::PEER, Usage::Peer),
        ];
        let of_client = [(&self.clients, host_files::CLIENT_CA, CLIENT, Usage::Client)];
        let mut expires = SystemTime::now() + life;
        for (ca, ca_file, [cert, key], usage) in if holder.is_host() { &of_host[..] } else { &of_client[..] } {
            let issued = ca.issue(&holder.name, &holder.addresses, *usage, life)?;
            write_new(&draft.path().join(key), issued.key.as_bytes(), SECRET)?;
            write_new(&draft.path().join(cert), issued.cert.as_bytes(), PUBLIC)?;
            write_new(&draft.path().join(ca_file), ca.file.bytes(), PUBLIC)?;
            expires = expires.min(issued.expires);
        }
        ensure!(folder.symlink_metadata().is_err(), "{} exists already", folder.display());
        // This fails if another process has just written the folder.
        fs::rename(draft.path(), &folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(expires)
    }
}

/// The permissions of a private key, and of other files.
const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

fn private_folder(path: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("cannot create the folder {}", path.display()))
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    files::create(path, bytes, mode).with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces a file in one step. A symbolic link stays one.
fn replace(path: &Path, content: &str) -> anyhow::Result<()> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let new = path.with_extension(format!("{:08x}.new", rand::random::<u32>()));
    write_new(&new, content.as_bytes(), PUBLIC)?;
    fs::rename(&new, path).with_context(|| format!("cannot replace {}", path.display()))
}
