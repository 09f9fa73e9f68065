//! What this host still knows of the replicas that it has given up, because the directory has placed their machines on
//! other hosts: their promises, which a new replica must keep if the machine returns ([`ReplicaPromises`]).
//!
//! Each group has a file in the folder `given-up` of the data folder.

use std::{fs, io, path::Path};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use telegraft_node::ReplicaPromises;
use telegraft_ports::LogReader;
use telegraft_raft::{Index, Term};
use telegraft_server_base::disk::files::replace_file;

/// The folder of these files, in the data folder.
pub const FOLDER: &str = "given-up";

/// The promises of a replica that was given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedReplica {
    /// The newest term in which the replica may have voted.
    pub term: Term,
    /// Term of the last entry in its log.
    pub log_term: Term,
    /// Index of that entry.
    pub log_index: Index,
    /// Whether its data has been removed.
    pub is_removed: bool,
}

impl RemovedReplica {
    /// The promises of the replica with this log, which no longer runs, and those of an `earlier` one that it had not
    /// caught up with.
    pub fn from_log(log: &impl LogReader, earlier: Option<Self>) -> anyhow::Result<Self> {
        let ReplicaPromises { term, last_entry: (log_term, log_index) } =
            ReplicaPromises::from_log(log, earlier.map(Self::promised))?;
        Ok(Self { term, log_term, log_index, is_removed: false })
    }

    /// The promises, as a node takes them.
    pub fn promised(self) -> ReplicaPromises {
        ReplicaPromises { term: self.term, last_entry: (self.log_term, self.log_index) }
    }

    /// Reads the promises that this host made in a group. `None` if it has given up no replica of it.
    ///
    /// # Errors
    ///
    /// Fails if the file exists, but cannot be read. Without it, the host must not take part in the group.
    pub fn read(data_dir: &Path, group: u64) -> anyhow::Result<Option<Self>> {
        let path = data_dir.join(FOLDER).join(group.to_string());
        match fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{} is damaged", path.display()))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Writes the promises durably.
    pub fn write(&self, data_dir: &Path, group: u64) -> anyhow::Result<()> {
        let folder = data_dir.join(FOLDER);
        replace_file(&folder, &group.to_string(), self)
            .with_context(|| format!("cannot write a file in {}", folder.display()))
    }
}

/// The groups of which this host has given up a replica.
pub fn groups(data_dir: &Path) -> Vec<u64> {
    let files = fs::read_dir(data_dir.join(FOLDER)).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().to_str()?.parse().ok()).collect()
}

/// Forgets the promises that were made in a group that no longer exists.
pub fn forget(data_dir: &Path, group: u64) {
    // If this fails, the host tries again at its next start. Until then the file is unused.
    let _ = fs::remove_file(data_dir.join(FOLDER).join(group.to_string()));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_ports::{IndexedConfState, LogWrite, LogWriter as _};
    use telegraft_raft::{Entry, EntryKind, HardState};

    use super::*;

    #[test]
    fn promises_are_kept_until_the_group_is_gone() {
        let (store, mut writer) = telegraft_log::memory();
        let log = store.group(7);
        let nothing = RemovedReplica { term: 0, log_term: 0, log_index: 0, is_removed: false };
        assert_eq!(RemovedReplica::from_log(&log, None).unwrap(), nothing);
        let entries = (1..=2).map(|index| Entry { term: 3, index, kind: EntryKind::Normal, data: Bytes::new() });
        let write = LogWrite {
            group: 7,
            hard_state: Some(HardState { term: 5, vote: 2, commit: 1 }),
            entries: entries.collect(),
            conf_state: Some(IndexedConfState::default()),
            must_sync: true,
            ..LogWrite::default()
        };
        writer.write(&[write]).unwrap();
        let given_up = RemovedReplica::from_log(&log, Some(nothing)).unwrap();
        assert_eq!(given_up, RemovedReplica { term: 5, log_term: 3, log_index: 2, is_removed: false });
        let more = RemovedReplica { term: 4, log_term: 3, log_index: 9, is_removed: true };
        assert_eq!(RemovedReplica::from_log(&log, Some(more)).unwrap(), RemovedReplica { log_index: 9, ..given_up });

        let data_dir = tempfile::tempdir().unwrap();
        assert_eq!(RemovedReplica::read(data_dir.path(), 7).unwrap(), None);
        given_up.write(data_dir.path(), 7).unwrap();
        assert_eq!(
            (RemovedReplica::read(data_dir.path(), 7).unwrap(), groups(data_dir.path())),
            (Some(given_up), vec![7])
        );
        fs::write(data_dir.path().join(FOLDER).join("7"), "{").unwrap();
        assert!(RemovedReplica::read(data_dir.path(), 7).is_err());
        forget(data_dir.path(), 7);
        assert!(groups(data_dir.path()).is_empty());
    }
}
