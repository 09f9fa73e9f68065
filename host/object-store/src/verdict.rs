//! [`Verdict`]: what a host has found when it last read all backups and segments of a machine, or all files of a
//! cluster's records.
//!
//! Verdicts are stored in the location, so that they outlast the host, and so that commands see them without a cluster.
//! Each is the JSON of the struct, in `_checks/ORIGIN-MACHINE/TIME.json`. `TIME` has 20 digits, and the newest file
//! counts. No file is overwritten, because a bucket may refuse that.
//!
//! The records have the beginning of the cluster's id as their origin, and `_cluster` as their machine.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use telegraft_raft::Index;

use crate::{
    FailureKind, Location,
    names::{machine_location, machine_of_location},
};

/// The name of the location of all verdicts.
pub const CHECKS_FOLDER: &str = "_checks";
/// Maximum size of a file: enough for the names of a million packs.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The result of one check of a machine's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// The machine's name. After a rename, the machine has other files.
    pub machine: String,
    /// When the check began, in microseconds since the Unix epoch.
    pub checked_us: u64,
    /// The newest state to which sound files lead. `None` if no backup can be restored.
    pub restorable: Option<RestorableState>,
    /// The backups and segments that cannot be restored, by their names, and why.
    pub damaged: BTreeMap<String, String>,
    /// The backups and segments that need a file in a cold storage class. They may be sound.
    pub cold: BTreeSet<String>,
    /// The packs on which no new backup may rely: those that are missing, changed or cold.
    pub unusable_packs: BTreeSet<String>,
    /// The lowest index of a backup that would make the newest state in these files restorable again. `None` if that
    /// state is restorable.
    pub needs_backup_from: Option<Index>,
    /// Whether damage, and not only a cold storage class, keeps that state from being restored.
    pub is_newest_damaged: bool,
    /// The undamaged backups that no host removes before they expire, unless the machine gets a newer one: the newest
    /// backup of a present machine, and all of a former one.
    pub lasting_backups: BTreeSet<String>,
    /// The backups of a former machine that were lasting at an earlier check, and are gone.
    pub lost_backups: BTreeSet<String>,
}

/// A state that can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorableState {
    /// Its newest entry.
    pub index: Index,
    /// The latest time at which the machine is known to have had this state, in microseconds since the Unix epoch. For
    /// an idle machine, that is long after the entry.
    pub until_us: u64,
}

impl Verdict {
    /// The location of the verdicts on the files that an origin has under one name, within that of all machines.
    pub fn location(root: &Location, origin: &str, machine: &str) -> Location {
        machine_location(&root.within(CHECKS_FOLDER), &format!("{origin}-{machine}"))
    }

    /// The origin and the machine of a [location](Self::location) with this name. An origin has no hyphen.
    pub fn subject_of_location(name: &str) -> Option<(&str, String)> {
        let (origin, machine) = name.split_once('-')?;
        Some((origin, machine_of_location(machine)))
    }

    /// Whether it has found damage or a loss.
    pub fn has_harm(&self) -> bool {
        !self.damaged.is_empty() || !self.lost_backups.is_empty()
    }

    /// The name of its file.
    pub fn file_name(&self) -> String {
        format!("{:020}.json", self.checked_us)
    }

    /// The content of its file.
    ///
    /// # Errors
    ///
    /// None in practice: all of its keys are strings.
    pub fn encode(&self) -> anyhow::Result<Vec<u8>> {
        Ok(serde_json::to_vec_pretty(self)?)
    }

    /// Reads the newest verdict on the files that an origin has under the name `machine`. `None` if there is none, or
    /// if that is unusable.
    ///
    /// # Errors
    ///
    /// If the location cannot be read.
    pub async fn read(root: &Location, origin: &str, machine: &str) -> anyhow::Result<Option<Self>> {
        let place = Self::location(root, origin, machine);
        let files = place.list_after("").await?.into_iter().filter(|file| file.name.ends_with(".json"));
        let Some(newest) = files.max_by(|one, other| one.name.cmp(&other.name)) else { return Ok(None) };
        if !(1..=FILE_BYTES_MAX).contains(&newest.bytes) {
            return Ok(None);
        }
        match async { place.read(&newest.name).await?.read_to_end(FILE_BYTES_MAX).await }.await {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
            Err(error) if FailureKind::of(&error).is_about_file() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a backup or a segment with this name was found damaged or cold.
    pub fn excludes(&self, name: &str) -> bool {
        self.damaged.contains_key(name) || self.cold.contains(name)
    }
}
