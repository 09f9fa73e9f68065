//! A folder with two CAs, and the certificates that they have issued. This is its layout:
//!
//! ```text
//! client-ca.pem, client-ca.key    the CA for the client port: it signs clients, and what hosts present to them
//! peer-ca.pem, peer-ca.key        the CA for the peer port
//! hosts/NAME/                     all that a host needs, for `tls.folder`
//! clients/NAME/                   all that a client needs
//! renewed/KEY.pem                 the certificates of a key that has several, so that they are revoked together
//! ```

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use rustls::pki_types::CertificateDer;
use telegraft_config::{
    settings::host_files,
    tls::{
        authority::{Authority, CA_LIFETIME, IssuedCertificate, Usage, encode_pem_block},
        pem::{CertificateInfo, Pem},
    },
};

use crate::{failure::Failure, files, secure::ClientFiles};

/// The files of a client's certificate and key.
const CLIENT_FILES: [&str; 2] = ["client.pem", "client.key"];
/// The folder that has a subfolder for each host.
pub const HOSTS: &str = "hosts";
/// The folder that has a subfolder for each client.
pub const CLIENTS: &str = "clients";
/// The folder with all certificates of the keys that have several.
const RENEWED: &str = "renewed";
/// The name of the client that is created if the user names none.
const FIRST_CLIENT: &str = "admin";
/// The permissions of a private key.
const PRIVATE_KEY_MODE: u32 = 0o600;
/// The permissions of all other files.
const PUBLIC_FILE_MODE: u32 = 0o644;

/// A host or a client that gets certificates.
#[derive(Clone, Debug)]
pub struct CertificateHolder {
    /// Its name.
    pub name: String,
    /// A host's addresses. A client has none.
    pub addresses: Vec<String>,
}

impl CertificateHolder {
    /// Whether this is a host.
    pub fn is_host(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Its folder below `root`.
    pub fn folder(&self, root: &Path) -> PathBuf {
        root.join(if self.is_host() { HOSTS } else { CLIENTS }).join(&self.name)
    }
}

/// The holders for a cluster on this computer: `hosts` hosts with loopback addresses, and one client.
pub fn local_holders(hosts: usize) -> Vec<CertificateHolder> {
    let addresses = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    let hosts = (1..=hosts).map(|id| CertificateHolder { name: format!("host-{id}"), addresses: addresses.clone() });
    hosts.chain([CertificateHolder { name: FIRST_CLIENT.to_owned(), addresses: Vec::new() }]).collect()
}

/// The files in a client's folder.
pub fn client_files(folder: &Path) -> ClientFiles {
    let [cert, key] = CLIENT_FILES.map(|name| folder.join(name));
    ClientFiles { ca: folder.join(host_files::CLIENT_CA), cert, key }
}

/// Creates the certificates that a cluster on this computer lacks. Returns the folders of its hosts, and a client's
/// files.
///
/// # Errors
///
/// Fails if the folder cannot be written, or has damaged files.
pub fn for_local_cluster(
    root: &Path,
    hosts: usize,
    domains: &[String],
) -> Result<(Vec<PathBuf>, ClientFiles), Failure> {
    let authorities = Authorities::open_or_create(root)?;
    let mut holders = local_holders(hosts);
    holders.iter_mut().filter(|holder| holder.is_host()).for_each(|host| host.addresses.extend_from_slice(domains));
    for holder in holders.iter().filter(|holder| !holder.folder(root).exists()) {
        authorities.issue(holder, root, CA_LIFETIME)?;
    }
    let hosts = holders.iter().filter(|holder| holder.is_host()).map(|holder| holder.folder(root));
    Ok((hosts.collect(), client_files(&root.join(CLIENTS).join(FIRST_CLIENT))))
}

/// One of the certificates that a host or a client has in its folder.
pub struct CertificateSlot<'a> {
    /// The CA that issues the certificate.
    pub ca: &'a Authority,
    /// The name of the holder's copy of that CA's file.
    pub ca_file: &'static str,
    /// The name of the certificate's file.
    pub cert_file: &'static str,
    /// The name of the private key's file.
    pub key_file: &'static str,
    /// What the certificate may be used for.
    pub usage: Usage,
}

/// The two CAs of a folder.
pub struct Authorities {
    /// The CA for the client port.
    pub clients: Authority,
    /// The CA for the peer port.
    pub peers: Authority,
    /// Whether they have just been created.
    pub are_new: bool,
}

/// Opens a CA, whose key is next to `file`.
pub fn open_authority(file: &Path) -> anyhow::Result<Authority> {
    Authority::open(Pem::read(file)?, &Pem::read(&file.with_extension("key"))?)
}

impl Authorities {
    /// Opens the CAs in `root`.
    pub fn open(root: &Path) -> anyhow::Result<Self> {
        let clients = open_authority(&root.join(host_files::CLIENT_CA))?;
        Ok(Self { clients, peers: open_authority(&root.join(host_files::PEER_CA))?, are_new: false })
    }

    /// Opens the CAs in `root`, and creates them if the folder has never had any. A folder that has certificates but
    /// has lost its CAs is refused, because certificates from new CAs would not work together with the existing ones.
    pub fn open_or_create(root: &Path) -> anyhow::Result<Self> {
        let files = [host_files::CLIENT_CA, host_files::PEER_CA].map(|name| root.join(name));
        if files.iter().any(|file| file.exists() || file.with_extension("key").exists()) {
            return Self::open(root);
        }
        if root.join(HOSTS).exists() || root.join(CLIENTS).exists() {
            bail!("{} has certificates, but not their CAs: put these back, or name another --folder", root.display());
        }
        create_private_folder(root)?;
        for (file, name) in files.iter().zip(["Telegraft client CA", "Telegraft peer CA"]) {
            let IssuedCertificate { cert, key, .. } = Authority::create(name)?;
            write_new(&file.with_extension("key"), key.as_bytes(), PRIVATE_KEY_MODE)?;
            write_new(file, cert.as_bytes(), PUBLIC_FILE_MODE)?;
        }
        Ok(Self { are_new: true, ..Self::open(root)? })
    }

    /// The certificates of a holder. A client has one. A host has two: for its client port, and for its peers.
    pub fn certificates(&self, is_host: bool) -> Vec<CertificateSlot<'_>> {
        let slot = |ca, ca_file, [cert_file, key_file]: [&'static str; 2], usage| CertificateSlot {
            ca,
            ca_file,
            cert_file,
            key_file,
            usage,
        };
        if !is_host {
            return vec![slot(&self.clients, host_files::CLIENT_CA, CLIENT_FILES, Usage::Client)];
        }
        vec![
            slot(&self.clients, host_files::CLIENT_CA, host_files::SERVER, Usage::Server),
            slot(&self.peers, host_files::PEER_CA, host_files::PEER, Usage::Peer),
        ]
    }

    /// Writes the folder of a host or a client, whole or not at all. Returns when its first certificate expires.
    pub fn issue(&self, holder: &CertificateHolder, root: &Path, life: Duration) -> anyhow::Result<SystemTime> {
        let folder = holder.folder(root);
        let parent = folder.parent().unwrap_or(root);
        create_private_folder(parent)?;
        let draft = tempfile::Builder::new().prefix(".new-").tempdir_in(parent);
        let draft = draft.with_context(|| format!("cannot write in {}", parent.display()))?;
        let mut expires = SystemTime::now() + life;
        for CertificateSlot { ca, ca_file, cert_file, key_file, usage } in self.certificates(holder.is_host()) {
            let issued = ca.issue(&holder.name, &holder.addresses, usage, life)?;
            write_new(&draft.path().join(key_file), issued.key.as_bytes(), PRIVATE_KEY_MODE)?;
            write_new(&draft.path().join(cert_file), issued.cert.as_bytes(), PUBLIC_FILE_MODE)?;
            write_new(&draft.path().join(ca_file), ca.file.bytes(), PUBLIC_FILE_MODE)?;
            expires = expires.min(issued.expires);
        }
        ensure!(folder.symlink_metadata().is_err(), "{} exists already", folder.display());
        // This fails if another process has just written the folder.
        fs::rename(draft.path(), &folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(expires)
    }
}

/// The file that lists all certificates with the same key as `certificate`. Its name is made from the end of the key.
fn renewals_file(root: &Path, certificate: &CertificateDer<'_>) -> anyhow::Result<PathBuf> {
    let key = CertificateInfo::parse(certificate).context("the certificate is damaged")?.public_key;
    let name: String = key.iter().rev().take(20).map(|byte| format!("{byte:02x}")).collect();
    Ok(root.join(RENEWED).join(name + ".pem"))
}

/// A certificate, and the earlier and later ones of its key.
pub fn with_renewals(
    root: &Path,
    certificate: &CertificateDer<'static>,
) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let file = renewals_file(root, certificate)?;
    let exists = file.try_exists().with_context(|| format!("{} cannot be read", file.display()))?;
    let mut all = if exists { Pem::read(&file)?.certificates()? } else { Vec::new() };
    if !all.contains(certificate) {
        all.push(certificate.clone());
    }
    Ok(all)
}

/// Records that `new`, in PEM format, has the key of `old`. Forgets the certificates of that key that have expired.
pub fn record_renewal(root: &Path, old: &CertificateDer<'static>, new: &str) -> anyhow::Result<()> {
    let mut earlier = with_renewals(root, old)?;
    earlier.retain(|one| CertificateInfo::parse(one).is_some_and(|facts| facts.expires > SystemTime::now()));
    let text: String = earlier.iter().map(|one| encode_pem_block("CERTIFICATE", one)).collect();
    create_private_folder(&root.join(RENEWED))?;
    replace(&renewals_file(root, old)?, &(text + new))
}

/// Locks the folder until the result is dropped, so that concurrent renewals and revocations do not overwrite each
/// other's records.
pub fn lock(root: &Path) -> anyhow::Result<fs::File> {
    let folder = fs::File::open(root).with_context(|| format!("{} cannot be read", root.display()))?;
    // Some network file systems cannot lock a folder, which must not prevent a revocation.
    let _ = folder.lock();
    Ok(folder)
}

fn create_private_folder(path: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("cannot create the folder {}", path.display()))
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    files::create(path, bytes, mode).with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces a file atomically. If `path` is a symbolic link, the link stays and its target is replaced.
pub fn replace(path: &Path, content: &str) -> anyhow::Result<()> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let new = path.with_extension(format!("{:08x}.new", rand::random::<u32>()));
    write_new(&new, content.as_bytes(), PUBLIC_FILE_MODE)?;
    // The file must be readable whatever the umask is, because a host may run as another user. A failure is ignored,
    // because some file systems have no permissions.
    let _ = fs::set_permissions(&new, fs::Permissions::from_mode(PUBLIC_FILE_MODE));
    fs::rename(&new, path).with_context(|| format!("cannot replace {}", path.display()))
}
