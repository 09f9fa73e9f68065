//! The identity of a data folder: which host of which cluster it belongs to. Owns the file `identity`, which is written
//! before anything else and read at every start.
//!
//! A host that has lost its data no longer knows what it acknowledged and how it voted. So only this file makes a host
//! a member. Without it the host belongs to no cluster, and gets a new id when it joins (see `joining`). If the file
//! says that the host had a log and the log is missing, the host refuses to start.

use std::{collections::BTreeMap, fmt, fs, io, path::Path, str::FromStr};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use telegraft_config::settings::HostAddress;
use telegraft_ports::Digest;
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::disk::files::replace_file;

/// The file's name in the data folder.
pub const FILE: &str = "identity";

/// Version of the file's format.
const FORMAT: u32 = 1;

/// A number that identifies a data folder or a cluster. As text it has 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Id(u128);

impl Id {
    /// Generates a new id.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The id that every host derives from this text: the first half of its SHA-256.
    pub fn derived_from(text: &str) -> Self {
        let Digest(digest) = Digest::of(text.as_bytes());
        Self(digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte)))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

/// A text that is no [`Id`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} does not have 32 hexadecimal digits")]
pub struct BadId(String);

impl FromStr for Id {
    type Err = BadId;

    fn from_str(text: &str) -> Result<Self, BadId> {
        // `from_str_radix` alone would also accept a sign, and fewer digits.
        let is_well_formed = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u128::from_str_radix(text, 16) {
            Ok(number) if is_well_formed => Ok(Self(number)),
            _ => Err(BadId(text.to_owned())),
        }
    }
}

impl TryFrom<String> for Id {
    type Error = BadId;

    fn try_from(text: String) -> Result<Self, BadId> {
        text.parse()
    }
}

/// The content of the file, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Version of the format.
    pub format: u32,
    /// The data folder's id.
    pub folder_id: Id,
    /// The host's membership. `None` if the host has not been admitted to a cluster yet.
    pub member: Option<Membership>,
    /// Whether the host has had a log in this folder. If so, it must never create a new one.
    pub has_log: bool,
    /// Whether the member has had managed credentials. If so, it must never start without them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_credentials: bool,
    /// Set if the host continues alone because its cluster had lost its majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// The peer address with which the host has last run. The original of a copied folder may still be there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_address: Option<String>,
    /// Set for the one start at which the host asks to be replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<FoundDamage>,
    /// Until the host is a member: peer addresses to ask besides those in its configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<String>,
}

/// Damage to a host's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundDamage {
    /// What is damaged, for the audit log.
    pub reason: String,
    /// Why the host cannot start; `None` if it can.
    pub start_error: Option<String>,
    /// The peer addresses of the other hosts.
    pub hosts: Vec<String>,
}

/// A recovery of a cluster from this host's data that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Whether all logs have been changed. Otherwise the host must not start.
    pub is_prepared: bool,
    /// The hosts to remove from the directory.
    pub lost_hosts: Vec<NodeId>,
}

/// A host's membership of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster's id.
    pub cluster_id: Id,
    /// The cluster's name, for people.
    pub cluster: String,
    /// This host's id.
    pub host_id: NodeId,
    /// The id that the host's settings had when it became a member; 0 if they had none.
    pub listed_id: NodeId,
    /// The cluster's name in the host's settings when it became a member.
    pub listed_cluster: String,
    /// The host that created the cluster, and was its first member.
    pub founder: NodeId,
    /// The cluster's hosts when this one joined. The host uses these addresses until it has applied entry `as_of` of
    /// the directory.
    pub hosts: Vec<HostAddress>,
    /// Index of the directory's entry that `hosts` comes from.
    pub as_of: Index,
    /// The names of those hosts' peer certificates.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub certificate_names: BTreeMap<NodeId, String>,
}

impl Identity {
    /// The identity of a new data folder that belongs to no cluster yet.
    #[expect(clippy::new_without_default, reason = "each one has another id")]
    pub fn new() -> Self {
        Self {
            format: FORMAT,
            folder_id: Id::random(),
            member: None,
            has_log: false,
            has_credentials: false,
            recovery: None,
            last_address: None,
            damage: None,
            join: Vec::new(),
        }
    }

    /// Reads the file in a data folder. Returns `None` if the folder or the file does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is damaged, or has a newer format.
    pub fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        Self::read_file(&data_dir.join(FILE))
    }

    /// Like [`Self::read`], for a file with any name.
    pub fn read_file(path: &Path) -> anyhow::Result<Option<Self>> {
        match fs::read(path) {
            Ok(bytes) => parse(&bytes).map(Some).with_context(|| {
                format!(
                    "{} says which host this is, and is damaged. Put back a copy of this file alone; without one, see \
                     docs/operating/repair/lost-host.md",
                    path.display()
                )
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Replaces the file atomically and durably. Creates the folder if necessary.
    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        replace_file(data_dir, FILE, self)
            .with_context(|| format!("cannot write the file `{FILE}` in {}", data_dir.display()))
    }

    /// Removes the file that an earlier run with an in-memory log left.
    ///
    /// # Errors
    ///
    /// Fails if the file exists and cannot be removed.
    pub fn remove_file(data_dir: &Path) -> anyhow::Result<()> {
        match fs::remove_file(data_dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).context("cannot remove `identity`"),
            _ => Ok(()),
        }
    }
}

/// Parses the content of the file. Checks the format's version first, so that a newer file gets a clear error.
fn parse(bytes: &[u8]) -> anyhow::Result<Identity> {
    /// The field that all versions of the format have.
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    let Head { format } = serde_json::from_slice(bytes)?;
    if format != FORMAT {
        bail!("it has format {format}, which only a newer version of Telegraft knows");
    }
    Ok(serde_json::from_slice(bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_the_same_after_a_restart() {
        let data_dir = tempfile::tempdir().unwrap();
        let folder = data_dir.path().join("new");
        assert_eq!(Identity::read(&folder).unwrap(), None);
        assert!(!folder.exists());
        let address = HostAddress { id: 1, client: "a:1".into(), peer: "a:2".into() };
        let member = Membership {
            cluster_id: Id::random(),
            cluster: "prod".into(),
            host_id: 3,
            listed_id: 2,
            listed_cluster: "telegraft".into(),
            certificate_names: [(1, "db1".to_owned())].into(),
            founder: 1,
            hosts: vec![address],
            as_of: 7,
        };
        let identity = Identity { member: Some(member), has_log: true, ..Identity::new() };
        identity.write(&folder).unwrap();
        assert_eq!(Identity::read(&folder).unwrap(), Some(identity));
        Identity::remove_file(&folder).unwrap();
        Identity::remove_file(&folder).unwrap();
        assert_eq!(Identity::read(&folder).unwrap(), None);
    }

    #[test]
    fn a_damaged_file_is_named_and_left_alone() {
        let data_dir = tempfile::tempdir().unwrap();
        let path = data_dir.path().join(FILE);
        for (damaged, part) in
            [("", "EOF"), ("{\"format\":2,\"id\":1}", "newer version"), ("{\"format\":1}", "missing field")]
        {
            fs::write(&path, damaged).unwrap();
            let text = format!("{:#}", Identity::read(data_dir.path()).unwrap_err());
            assert!(text.contains(part) && text.contains(path.to_str().unwrap()), "{text}");
            assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
        }
    }

    #[test]
    fn an_id_has_32_digits() {
        let id = Id(0xabc);
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in ["", "abc", "+0000000000000000000000000000abc", "0000000000000000000000000000000g"] {
            assert!(text.parse::<Id>().is_err(), "{text:?}");
        }
    }
}
