//! [`ArchivedReplica`]: one replica and its archive, and what that needs now.

use std::{
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use telegraft_machine::Segment;
use telegraft_ports::MachineFault;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::Machine;
use telegraft_server_replica::{group::status::ReplicaStatus, start::module_files};

use super::pace::Pace;
use crate::{
    archive_state::{ArchiveProgress, PlaceId, RetiredKey},
    needs::ArchiveNeeds,
    place::MachineLocation,
    source::segment_of,
    state::Backups,
};

/// What a machine's archive needs from this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing yet.
    Nothing,
    /// Its new entries must be saved, in a bundle or in a segment.
    Saving,
    /// It must be listed, or get a segment.
    Segments,
}

/// A replica on this host, and the place of its archive.
pub(super) struct ArchivedReplica<'a> {
    pub backups: &'a Backups,
    pub machine: Arc<Machine>,
    pub needs: Arc<ArchiveNeeds>,
    pub place: MachineLocation,
    pub place_id: PlaceId,
}

impl<'a> ArchivedReplica<'a> {
    /// This host's replica of a machine. `None` if it has none, or archives no logs.
    pub fn find(backups: &'a Backups, record: &MachineRecord) -> Option<Self> {
        let (machine, needs) = backups.archives.get_by_group(record.group)?;
        let place_id = PlaceId { name: record.name.clone(), branch: backups.branch() };
        let place = MachineLocation::of_machine(&backups.archive_location()?, &machine.host, record);
        adopt_place(&needs, &mut needs.progress.lock(), &record.name, place_id.branch);
        Some(Self { backups, machine, needs, place, place_id })
    }

    /// Reads or changes what is known. Does nothing, and returns `None`, if the machine has another place by now.
    pub fn update<T>(&self, change: impl FnOnce(&mut ArchiveProgress) -> T) -> Option<T> {
        let mut known = self.needs.progress.lock();
        if known.place != self.place_id {
            return None;
        }
        let result = change(&mut known);
        self.needs.through.store(known.segments_through(), Relaxed);
        if let Some(file) = known.take_finished_key() {
            let retired = RetiredKey { archive: self.place.archive(), file, retired_at: Instant::now() };
            self.backups.archive_ledger.retired_keys.lock().push_back(retired);
        }
        Some(result)
    }

    /// Hands the machine to the controller that writes segments.
    pub fn ask_for_segments(&self) {
        self.update(|known| known.wants_segments = true);
        self.backups.archive_ledger.segments_wanted.wake();
    }

    /// The entry after which this host's log begins.
    pub fn log_after(&self) -> Index {
        self.machine.log.first_index().saturating_sub(1)
    }

    /// The newest entry that can be archived.
    pub async fn applied_index(&self) -> Index {
        self.machine.group.refresh().await;
        self.machine.group.applied_index()
    }

    /// The index of the active module's activation, or `applied` if that is lower. A change of the engine counts as one.
    pub fn activation_up_to(&self, applied: Index) -> Index {
        self.machine.reader.active().map_or(0, |active| active.record.activated_index).min(applied)
    }
}

/// Forgets what was known if the machine has got another place.
pub(super) fn adopt_place(needs: &ArchiveNeeds, known: &mut ArchiveProgress, name: &str, branch: u64) {
    if known.place.name != name || known.place.branch != branch {
        if !known.place.name.is_empty() {
            needs.forget_requests();
        }
        needs.through.store(0, Relaxed);
        *known = ArchiveProgress::new(PlaceId { name: name.to_owned(), branch });
    }
}

/// What the archive of the machine `group` needs from this host now.
pub(super) fn need_of(known: &ArchiveProgress, group: u64, is_owner: bool, pace: &Pace, now: Instant) -> Need {
    if known.wants_segments {
        return Need::Nothing;
    }
    let unsaved_age = known.unsaved_age(now);
    let is_save_due = unsaved_age.is_some_and(|age| age >= pace.save_after(is_owner));
    let may_look = known.next_look_at.is_none_or(|look_at| look_at <= now);
    if !known.is_ready() {
        // After a start, the entries may be much older than they seem.
        let is_due = is_save_due || (is_owner && unsaved_age.is_some());
        return if is_due && may_look { Need::Segments } else { Need::Nothing };
    }
    let is_bundled_too_long =
        known.bundled_since.is_some_and(|since| now - since >= pace.segments_after(is_owner, group));
    // A shrink compacts the log, and so moves the segments on. The key must not outlast the data that it has erased.
    let has_old_key = known.key.as_ref().is_some_and(|key| key.file.first <= known.segments_through());
    if is_bundled_too_long || has_old_key || (known.has_gap() && may_look) {
        Need::Segments
    } else if is_save_due {
        Need::Saving
    } else {
        Need::Nothing
    }
}

/// Whether a replica applies no further entries, so that they will not be archived here. Waiting for another host's
/// state does not count.
pub(super) fn is_halted(machine: &Machine) -> bool {
    !matches!(
        machine.group.status.current(),
        ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) | ReplicaStatus::Waits(..)
    )
}

/// The first of the `wanted` entries of a replica's log, as a segment. Blocks.
pub(super) fn read_log(machine: &Machine, wanted: RangeInclusive<Index>) -> Result<Segment, MachineFault> {
    segment_of(machine, &module_files(&machine.host.settings.data_dir), wanted)
}
