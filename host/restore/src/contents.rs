//! What a backup contains, as a check of all its bytes finds it.

use std::{io::Read, path::Path};

use telegraft_machine::{BackupInfo, BadBackup, ClusterInfo, read_backup, verify_cluster_backup};
use telegraft_ports::{chain, input};

use crate::error::Error;

/// What a backup contains.
pub enum Contents {
    /// One machine.
    Machine(Box<BackupInfo>),
    /// All machines of a cluster, or of a prefix.
    Cluster(ClusterInfo),
}

impl Contents {
    /// Whether it comes from a host that had no majority confirm it.
    pub fn is_possibly_old(&self) -> bool {
        match self {
            Self::Machine(info) => info.possibly_old,
            Self::Cluster(info) => info.possibly_old,
        }
    }

    /// Reads and checks all of a backup, which is a cluster's or a machine's.
    pub fn verify(backup: impl Read, of_cluster: bool) -> Result<Self, BadBackup> {
        if of_cluster {
            verify_cluster_backup(backup).map(Self::Cluster)
        } else {
            read_backup(backup, None).map(|info| Self::Machine(Box::new(info)))
        }
    }
}

/// The failure of a file that is no usable backup.
pub fn unusable_backup(file: &Path, bad: &BadBackup) -> Error {
    Error::usage(format!("{} is no usable backup: {}", input::name(file), chain(bad)))
}
