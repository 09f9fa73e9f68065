//! A host's credentials, and the folder in which it keeps them.
//!
//! The folder has two files. `secrets.key` is a file such as `secrets.key_file`. `host.toml` has everything else, and is
//! written last, so a folder without it counts as empty.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use telegraft_ports::{Digest, anchor, input};

use super::{
    authority::{AuthorityRole, ManagedAuthority},
    private_files,
    secret_toml::{self, FORMAT},
    secrets::{SecretKeys, TokenSecret},
};

const HOST_FILE: &str = "host.toml";
const KEY_FILE: &str = "secrets.key";
const HEADER: &str = "# This host's name, and its cluster's CAs with their private keys. The host writes this file.\n";

/// What a host needs to sign its certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCredentials {
    /// The common name of the host's certificates.
    pub name: String,
    /// The client CA.
    pub client_authority: ManagedAuthority,
    /// The peer CA.
    pub peer_authority: ManagedAuthority,
    /// What the directory has yet to store. Only a host that has not got its credentials from a member has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founding: Option<Founding>,
}

/// What a cluster begins with, besides its authorities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    /// The first admin tokens.
    pub tokens: Vec<FoundingToken>,
    /// Whether the cluster has run without managed certificates, and so keeps its `access.required`.
    #[serde(default)]
    pub is_move: bool,
    /// The ids of the keys of secrets in the recovery file.
    #[serde(default)]
    pub recovery_key_ids: Vec<String>,
}

/// An admin token that the directory does not have yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingToken {
    /// The token's name, such as `recovery`.
    pub name: String,
    /// The SHA-256 of its secret.
    #[serde(serialize_with = "serialize_digest", deserialize_with = "deserialize_digest")]
    pub sha256: Digest,
}

impl FoundingToken {
    /// The record of a token, without its secret.
    pub fn new(name: &str, secret: &TokenSecret) -> Self {
        Self { name: name.to_owned(), sha256: secret.sha256() }
    }
}

fn serialize_digest<S: Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(digest)
}

fn deserialize_digest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

impl HostCredentials {
    /// Creates the credentials of a cluster's first host: a random name, a new peer CA, and no founding data.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn create(client_authority: ManagedAuthority, now: SystemTime) -> anyhow::Result<Self> {
        let peer_authority = ManagedAuthority::create(AuthorityRole::Peer, now)?;
        Ok(Self { name: Self::random_name(), client_authority, peer_authority, founding: None })
    }

    /// A name that no other host has.
    pub fn random_name() -> String {
        format!("host-{:016x}", rand::random::<u64>())
    }

    /// Refuses authorities that were mixed up. Otherwise the peer port would trust a CA that backups contain.
    pub(super) fn check_roles(&self) -> anyhow::Result<()> {
        ensure!(self.client_authority.role() == AuthorityRole::Client, "the client CA is one for peers");
        ensure!(self.peer_authority.role() == AuthorityRole::Peer, "the peer CA is one for clients");
        Ok(())
    }
}

/// The folder with a host's credentials. All methods that use the disk block, and only one may write at a time.
#[derive(Clone, Debug)]
pub struct CredentialsFolder(PathBuf);

impl CredentialsFolder {
    /// Names the folder, which need not exist.
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// The file with the keys of secrets. It counts only if [`read`](Self::read) finds credentials.
    pub fn key_file(&self) -> PathBuf {
        self.0.join(KEY_FILE)
    }

    /// The path by which people know the folder.
    pub fn name(&self) -> PathBuf {
        anchor::name_of(&self.0)
    }

    /// Whether credentials were ever written completely. They may be damaged or unreadable.
    pub fn has_host_file(&self) -> bool {
        anchor::resolve(&self.0.join(HOST_FILE)).exists()
    }

    /// Reads the credentials. `None` if none were ever written completely.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be read, are damaged, or are from a later version.
    pub fn read(&self) -> anyhow::Result<Option<HostCredentials>> {
        let path = self.0.join(HOST_FILE);
        let text = match input::text(&anchor::resolve(&path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("{} cannot be read", path.display()))?,
        };
        parse_host_file(&text).map(Some).with_context(|| format!("{} cannot be used", path.display()))
    }

    /// Stores the credentials and the keys of secrets, and creates the folder if necessary. A key file with other
    /// content is kept as `secrets.key.HASH.old`, because it may have the only copy of a key.
    ///
    /// # Errors
    ///
    /// Fails if the disk does.
    pub fn write(&self, credentials: &HostCredentials, keys: &SecretKeys) -> anyhow::Result<()> {
        let key_file = self.key_file();
        let new_keys = keys.to_key_file();
        match fs::read(anchor::resolve(&key_file)) {
            Ok(old_keys) if old_keys != new_keys.as_bytes() => {
                let hash = Digest::of(&old_keys);
                let copy = self.0.join(format!("{KEY_FILE}.{:.8}.old", hash.to_string()));
                let text = input::decode(&old_keys).unwrap_or_else(|_| String::from_utf8_lossy(&old_keys).into_owned());
                private_files::replace(&copy, &text)?;
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("{} cannot be read", key_file.display()));
            }
            _ => {}
        }
        private_files::replace(&key_file, &new_keys)?;
        self.update(credentials)
    }

    /// Replaces the credentials that [`write`](Self::write) has stored, and leaves the keys of secrets as they are.
    ///
    /// # Errors
    ///
    /// Fails if the disk does.
    pub fn update(&self, credentials: &HostCredentials) -> anyhow::Result<()> {
        credentials.check_roles()?;
        let text = format!("{HEADER}format = {FORMAT}\n{}", toml::to_string(credentials)?);
        private_files::replace(&self.0.join(HOST_FILE), &text)
    }
}

fn parse_host_file(text: &str) -> anyhow::Result<HostCredentials> {
    secret_toml::check_format(&secret_toml::parse(text)?)?;
    let credentials: HostCredentials = secret_toml::parse(text)?;
    credentials.check_roles()?;
    Ok(credentials)
}
