//! The recovery file: all that a lost cluster needs besides its backups.
//!
//! It is TOML with the keys `format`, `cluster`, `secret_keys`, `token`, `ca` and `ca_key`. The Helm chart writes these
//! too, and a profile's reader reads `token` and `ca`. After a rotation of the CA, there are also `generation` and
//! `earlier`. Other keys are ignored.

use std::{path::Path, time::SystemTime};

use anyhow::{Context as _, anyhow, ensure};
use serde::{Serialize, de::DeserializeOwned};
use telegraft_ports::input;
use toml::Table;

use super::{
    authority::{AuthorityRecord, AuthorityRole, EarlierCa, ManagedAuthority},
    private_files,
    secret_toml::{self, FORMAT},
    secrets::{SecretKeys, TokenSecret},
};

/// Maximum size of the file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

const HEADER: &str = "\
# The recovery file of a Telegraft cluster. With this file and the backups, a lost cluster can be restored.
# Whoever has it can administer the cluster and read its secrets. Keep it safe, apart from the hosts and the backups.
";

/// The content of a recovery file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryFile {
    /// The cluster's name, as in the setting `cluster`.
    pub cluster: String,
    /// The keys of secrets.
    pub secret_keys: SecretKeys,
    /// The secret of the admin token `recovery`.
    pub token: TokenSecret,
    /// The client CA. The peer CA is never in this file.
    pub client_authority: ManagedAuthority,
}

/// The keys of the file, in their order.
#[derive(Serialize)]
struct FileLayout<'a> {
    format: i64,
    cluster: &'a str,
    secret_keys: &'a [String],
    token: &'a str,
    ca: &'a str,
    ca_key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<EarlierCa>,
}

impl RecoveryFile {
    /// Creates the key, the token and the client CA of a new cluster.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn create(cluster: &str, now: SystemTime) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: cluster.to_owned(),
            secret_keys: SecretKeys::random(),
            token: TokenSecret::random(),
            client_authority: ManagedAuthority::create(AuthorityRole::Client, now)?,
        })
    }

    /// Reads a file. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be read or [parsed](Self::parse).
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name = input::name(path);
        let bytes = input::bytes(path, FILE_BYTES_MAX).with_context(|| format!("{name} cannot be read"))?;
        Self::parse(&bytes).with_context(|| format!("{name} cannot be used as a recovery file"))
    }

    /// Parses a file's bytes, however an editor has saved them.
    ///
    /// # Errors
    ///
    /// Names the key or the line that is wrong, without quoting it.
    pub fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let table: Table = secret_toml::parse(&input::decode(bytes)?)?;
        secret_toml::check_format(&table)?;
        let cluster: String = required_value(&table, "cluster")?;
        ensure!(
            !cluster.is_empty() && cluster.bytes().all(|byte| byte.is_ascii_graphic()),
            "`cluster` is not the name of a cluster"
        );
        let keys: Vec<String> = required_value(&table, "secret_keys")?;
        let secret_keys = SecretKeys::from_list(keys.iter().map(String::as_str)).context("`secret_keys` is wrong")?;
        let token = TokenSecret::parse(&required_value::<String>(&table, "token")?).context("`token` is wrong")?;
        let client_authority = ManagedAuthority::try_from(AuthorityRecord {
            role: AuthorityRole::Client,
            generation: optional_value(&table, "generation")?.unwrap_or(1),
            ca: required_value(&table, "ca")?,
            ca_key: required_value(&table, "ca_key")?,
            foreign_cas: String::new(),
            earlier: optional_value(&table, "earlier")?.unwrap_or_default(),
        })?;
        Ok(Self { cluster, secret_keys, token, client_authority })
    }

    /// The file's text.
    ///
    /// # Errors
    ///
    /// Fails if the authority is a peer CA.
    pub fn to_toml(&self) -> anyhow::Result<String> {
        let authority = self.client_authority.record();
        ensure!(authority.role == AuthorityRole::Client, "a recovery file must not have the peer CA");
        let layout = FileLayout {
            format: FORMAT,
            cluster: &self.cluster,
            secret_keys: self.secret_keys.as_list(),
            token: self.token.expose(),
            ca: &authority.ca,
            ca_key: &authority.ca_key,
            generation: (authority.generation != 1).then_some(authority.generation),
            earlier: authority.earlier.clone(),
        };
        Ok(format!("{HEADER}{}", toml::to_string(&layout)?))
    }

    /// Writes the file with the mode 0600, atomically and durably. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the disk does, or if the file exists: it may be all that is left of another cluster.
    pub fn write_new(&self, path: &Path) -> anyhow::Result<()> {
        ensure!(path.symlink_metadata().is_err(), "{} exists already, and is not overwritten", path.display());
        private_files::replace(path, &self.to_toml()?)
    }
}

fn optional_value<T: DeserializeOwned>(table: &Table, key: &str) -> anyhow::Result<Option<T>> {
    // The error of the conversion would quote the value.
    let converted = table.get(key).map(|value| value.clone().try_into::<T>());
    converted.transpose().map_err(|_| anyhow!("`{key}` has the wrong type"))
}

fn required_value<T: DeserializeOwned>(table: &Table, key: &str) -> anyhow::Result<T> {
    optional_value(table, key)?.with_context(|| format!("`{key}` is missing"))
}
