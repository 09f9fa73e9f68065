//! Checks that the segments in the location come from this cluster's log, before this host relies on them. A copy of a
//! host writes under the same origin, and its segments have other entries at the same indexes.

use std::time::Instant;

use telegraft_machine::{BadSegment, Segment};
use telegraft_object_store::{FailureKind, Location, names::SegmentFile};
use telegraft_ports::Digest;
use telegraft_raft::Index;
use tokio::task::spawn_blocking;

use super::replica::{ArchivedReplica, read_log};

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
