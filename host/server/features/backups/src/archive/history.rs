//! Checks that the segments in the location come from this cluster's log, before this host relies on them. A copy of a
//! host writes under the same origin, and its segments have other entries at the same indexes.
//!
//! A restore joins a backup with the segments after it. So the writer of each kind of file also looks at the other kind:
//! a copy may have left only segments, or only a backup.

use std::time::Instant;

use telegraft_machine::{BadSegment, Segment};
use telegraft_object_store::{
    FailureKind, Location,
    names::{SegmentFile, StoredBackup, segments_after},
};
use telegraft_ports::Digest;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use tokio::task::spawn_blocking;

use super::replica::{ArchivedReplica, read_log};
use crate::{history::find_mismatch, state::Backups};

/// Number of entries at the end of a segment among which one with a command is sought. Entries without one, such as
/// those of new leaders, are the same in all histories.
const COMPARED_ENTRIES_MAX: u64 = 8;

/// Whose entries some segments have.
pub(super) enum Provenance {
    /// Nothing shows that they are not this cluster's.
    Own,
    /// They are of another history, for this reason.
    Foreign(String),
}

/// Compares the newest of the sorted `segments` with the replica's log, unless it ends within `checked_through`. Two
/// logs that have differed once differ at each later command, so one comparison tells.
///
/// Takes out the segments on which this host must not rely: those that cannot be read, and those whose entries it has
/// not `applied`, and so cannot compare.
pub(super) async fn check_provenance(
    replica: &ArchivedReplica<'_>,
    segments: &mut Vec<SegmentFile>,
    checked_through: Index,
    applied: Index,
) -> anyhow::Result<Provenance> {
    let name = &replica.place_id.name;
    let machine = &replica.machine;
    let end = segments.iter().map(|segment| segment.last).max().unwrap_or(0);
    if end > applied.max(checked_through) {
        // The read follows the listing, so it sees each entry that a host of this cluster had archived by then.
        let is_current = machine.until_current(Instant::now() + machine.host.settings.requests.timeout).await.is_ok();
        let own_end = machine.group.newest_applied_index();
        if is_current && end > own_end {
            return Ok(Provenance::Foreign(format!(
                "the archive of the machine {name} reaches index {end}, but its log ends at index {own_end}"
            )));
        }
        segments.retain(|segment| segment.first <= applied);
    }
    while let Some(&newest) = segments.iter().filter(|one| one.last > checked_through).max_by_key(|one| one.last) {
        let Some(stored) = read_if_sound(&replica.place.archive(), &replica.place.origin, newest).await? else {
            segments.retain(|segment| *segment != newest);
            continue;
        };
        if let Some(index) = differing_entry(replica, stored, applied).await? {
            return Ok(Provenance::Foreign(format!(
                "the archive of the machine {name} has another entry at index {index} than its log"
            )));
        }
        break;
    }
    Ok(Provenance::Own)
}

/// Says why the segments that this host has not compared yet are of another history. The scheduler asks before it writes
/// a backup. A bucket charges for a listing, so it is listed only if the archiver has not done so.
pub(crate) async fn find_foreign_segment(backups: &Backups, record: &MachineRecord) -> anyhow::Result<Option<String>> {
    let Some(replica) = ArchivedReplica::find(backups, record) else { return Ok(None) };
    let machine = &replica.machine;
    let checked_through = replica.update(|known| known.segments_through()).unwrap_or(0);
    let is_known_bucket = checked_through > 0 && matches!(replica.place.location, Location::Bucket(_));
    if is_known_bucket || machine.group.status.current().unsound().is_some() {
        return Ok(None);
    }
    let mut segments = segments_after(&replica.place.archive(), checked_through.max(replica.log_after())).await?;
    if segments.iter().any(|segment| segment.last > machine.group.applied_index()) {
        // Only applied entries are compared. A replica that stays behind must not prevent the backup of another one.
        let _ = machine.until_current(Instant::now() + machine.host.settings.requests.timeout).await;
    }
    let applied = replica.applied_index().await;
    Ok(match check_provenance(&replica, &mut segments, checked_through, applied).await? {
        Provenance::Own => None,
        Provenance::Foreign(reason) => Some(reason),
    })
}

/// Compares the backup with the highest index with the replica's log, unless this host has done so.
pub(super) async fn check_backup_provenance(replica: &ArchivedReplica<'_>, backup: &StoredBackup) -> Provenance {
    let is_compared = replica.update(|known| known.compared_backup) == Some(backup.index);
    if is_compared || replica.machine.group.status.current().unsound().is_some() {
        return Provenance::Own;
    }
    match find_mismatch(Some(&replica.machine), &replica.place, backup).await {
        Ok(Some(reason)) => return Provenance::Foreign(reason),
        Ok(None) => drop(replica.update(|known| known.compared_backup = backup.index)),
        // Entries are archived also without a majority. The next listing compares again.
        Err(_) => {}
    }
    Provenance::Own
}

/// Reads a segment. `None` if it is gone, damaged, or in cold storage.
pub(super) async fn read_if_sound(
    archive: &Location,
    origin: &str,
    file: SegmentFile,
) -> anyhow::Result<Option<Segment>> {
    let content = match archive.read(&file.name()).await {
        Err(error) if FailureKind::of(&error).is_about_file() => return Ok(None),
        content => content?,
    };
    let origin = origin.to_owned();
    match content.read_blocking(move |content| Segment::read(content, &origin)).await? {
        Ok(segment) => Ok((SegmentFile::new(segment.indexes(), segment.time_us()) == file).then_some(segment)),
        Err(BadSegment::Unreadable(error)) => {
            let error = anyhow::Error::from(error);
            if FailureKind::of(&error).is_about_file() { Ok(None) } else { Err(error) }
        }
        Err(_) => Ok(None),
    }
}

/// The newest command that both a segment and the replica's log have, if the two differ there.
async fn differing_entry(
    replica: &ArchivedReplica<'_>,
    stored: Segment,
    applied: Index,
) -> anyhow::Result<Option<Index>> {
    // After a rebuild, the machine may be ahead of the node, whose own entries at those indexes may still be replaced.
    let last = applied.min(replica.machine.group.positions.commit.get()).min(*stored.indexes().end());
    let first =
        (last + 1).saturating_sub(COMPARED_ENTRIES_MAX).max(*stored.indexes().start()).max(replica.log_after() + 1);
    let machine = replica.machine.clone();
    let compare = move || {
        let no_command = Digest::of(b"");
        // A host marks an entry that an operator has skipped, and another host may have archived it before.
        let indexes = (first..=last).rev().filter(|index| !machine.group.resumption.skipped.contains(index));
        for index in indexes {
            let own = read_log(&machine, index..=index).ok()?.digest_at(index)?;
            let other = stored.digest_at(index)?;
            if own != no_command || other != no_command {
                return (own != other).then_some(index);
            }
        }
        None
    };
    Ok(spawn_blocking(compare).await?)
}
