//! Tells whether a stored backup belongs to this cluster's history. Its name does not prove that: a cluster that runs on
//! copies of the disks writes the same names.
//!
//! A backup is *foreign* if it is beyond the end of the machine's log, or if it names an entry that the log has with
//! other content. Without a replica here, or once the log is compacted, there is nothing to compare, and the backup is
//! trusted. Of two clusters, the one whose log is shorter always notices the other's newest backup.

use std::{sync::Arc, time::Instant};

use telegraft_object_store::{
    FailureKind,
    names::StoredBackup,
    shared::{Dependencies, EntryMark},
};
use telegraft_ports::Digest;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::Machine;
use tokio::task::spawn_blocking;

use crate::place::MachineLocation;

/// Number of entries among which one with content is sought. Only elections add empty entries.
const ENTRIES_SEARCHED: usize = 16;

/// Marks the history that leads to the state at `index`, by its newest entry with content. That has a time and random
/// bytes, so no other history has it. `None` if this replica cannot tell.
pub(crate) async fn mark_at(machine: Arc<Machine>, index: Index) -> Option<EntryMark> {
    let search = move || (1..=index).rev().take(ENTRIES_SEARCHED).find_map(|index| mark_of_entry(&machine, index));
    spawn_blocking(search).await.ok()?
}

/// The mark of one applied entry. `None` if it is empty, or not in the log. Blocks.
fn mark_of_entry(machine: &Machine, index: Index) -> Option<EntryMark> {
    let digest = digest_of_entry(machine, index)?;
    (digest != Digest::of(b"")).then(|| EntryMark { index, digest: digest.0.into() })
}

/// The digest of the content of one applied entry. `None` if the entry is not in the log. Blocks.
fn digest_of_entry(machine: &Machine, index: Index) -> Option<Digest> {
    if index < machine.log.first_index() || index > machine.group.newest_applied_index() {
        return None;
    }
    Some(Digest::of(&machine.log.entries(index, index + 1, u64::MAX).ok()?.pop()?.data))
}

/// Says why a backup is foreign to the history of a `replica`. `None` if it is not, as far as that can be told.
///
/// # Errors
///
/// If the backup is ahead of the replica, and no majority confirms how far the log goes. Also if the location fails.
pub(crate) async fn find_mismatch(
    replica: Option<&Arc<Machine>>,
    place: &MachineLocation,
    backup: &StoredBackup,
) -> anyhow::Result<Option<String>> {
    let Some(machine) = replica.filter(|machine| machine.group.status.current().unsound().is_none()) else {
        return Ok(None);
    };
    let name = backup.name();
    let about = format!("the backup {name} of the machine {}", machine.host.machine_name(machine.group.id));
    if backup.index > machine.group.newest_applied_index() {
        // The backup was listed before this read, so the read covers all entries that an own backup can have.
        machine.until_current(Instant::now() + machine.host.settings.requests.timeout).await?;
        let last_index = machine.group.newest_applied_index();
        if backup.index > last_index {
            return Ok(Some(format!("{about} is beyond the end of its log, which is at index {last_index}")));
        }
    }
    if backup.index < machine.log.first_index() {
        return Ok(None);
    }
    let stored = match async { Dependencies::read(place.location.read(&name).await?).await }.await {
        Ok(dependencies) => dependencies.last_entry,
        Err(error) if FailureKind::of(&error).is_about_file() => None,
        Err(error) => return Err(error),
    };
    let Some(stored) = stored else { return Ok(None) };
    let index = stored.index;
    // After a rebuild, the machine may be ahead of the node, whose own entry at that index may still be replaced.
    if index > machine.group.positions.commit.get() {
        return Ok(None);
    }
    let machine = machine.clone();
    // A marked entry has content, so an empty one in this log differs too.
    let own = spawn_blocking(move || digest_of_entry(&machine, index)).await?;
    let differs = own.is_some_and(|own| own.0[..] != stored.digest[..]);
    Ok(differs.then(|| format!("{about} has another entry {index} than its log")))
}
