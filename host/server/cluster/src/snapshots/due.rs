//! When a machine needs a snapshot.

use std::time::Duration;

use telegraft_config::settings::SnapshotSettings;
use telegraft_directory::ClusterFeature;
use telegraft_ports::WaitReason;
use telegraft_server_base::disk::space::Level;
use telegraft_server_replica::group::status::ReplicaStatus;

use crate::{
    activations::module_collector,
    machines::{Machine, RunningMachines},
};

/// Size of the changes above which `snapshots.entries` grows in proportion to them, in bytes.
const ENTRIES_DATA_BYTES: u64 = 32 << 20;
/// The same for `snapshots.log_bytes`. This is that setting's default.
const LOG_DATA_BYTES: u64 = 256 << 20;
/// The most changes that count, so that a new replica applies at most five times `snapshots.entries`.
const CHANGED_BYTES_MAX: u64 = 5 * ENTRIES_DATA_BYTES;
/// How long the data that a rebuild has replaced stays for an operator to examine, if the disk has space and no
/// snapshot is due.
const REPLACED_DATA_KEPT: Duration = Duration::from_secs(24 * 3_600);

/// Whether a snapshot is to be taken only because it removes the data that a rebuild has replaced so long ago. The
/// rebuild has succeeded when the replica has applied all that its leader has committed.
pub(super) fn is_replaced_data_due(machine: &Machine, age: Duration) -> bool {
    let group = &machine.group;
    let has_caught_up = group.status.current() == ReplicaStatus::Runs
        && group.leader() != 0
        && group.applied_index() >= group.positions.commit.get().max(1);
    has_caught_up && (age >= REPLACED_DATA_KEPT || machine.host.space.level() >= Level::Low)
}

/// Whether activations have pruned so many modules that a snapshot is worth taking, after which the log no longer needs
/// them.
pub(super) fn is_due_for_pruned_modules(machine: &Machine) -> bool {
    machine.group.status.current() == ReplicaStatus::Runs && module_collector::is_snapshot_due(machine)
}

/// Whether a machine needs a snapshot: one is wanted for another host, the log lacks the entries after the newest one,
/// or the log has grown long since.
pub(super) fn is_snapshot_due(running: &RunningMachines, machine: &Machine) -> bool {
    is_due_with(machine, || {
        let changed = machine.reader.changed_bytes().unwrap_or_else(|| running.database_bytes(machine.group.id));
        if machine.host.directory.current().supports(ClusterFeature::ChunkedStates) {
            changed.min(CHANGED_BYTES_MAX)
        } else {
            changed
        }
    })
}

/// Whether [`is_snapshot_due`] may hold. This looks at no file.
pub(super) fn may_be_due(machine: &Machine) -> bool {
    is_due_with(machine, || 0)
}

/// Whether a snapshot is due if it would have to read `data_bytes` of changed data.
fn is_due_with(machine: &Machine, data_bytes: impl FnOnce() -> u64) -> bool {
    let host = &machine.host;
    let group = &machine.group;
    match group.status.current() {
        ReplicaStatus::Runs => {}
        // Hosts of the next engine continue from the last state of this one.
        ReplicaStatus::Waits(WaitReason::Named(_), _) => return group.snapshots.is_wanted(),
        _ => return false,
    }
    let settings = &host.settings.snapshots;
    let snapshots = &group.snapshots;
    let entries = group.applied_index().saturating_sub(snapshots.index());
    let applied_bytes = group.positions.applied_bytes.get();
    let earlier = earlier_bytes(entries, group.positions.entries_applied.get(), applied_bytes);
    let bytes = snapshots.bytes_since(applied_bytes).saturating_add(earlier);
    // A host that got its state from another one has a log without the beginning.
    let first = group.positions.first.get();
    let is_missing = first > 1 && snapshots.index() + 1 < first;
    let is_long = |data_bytes| is_log_long(settings, data_bytes, entries, bytes);
    // The first check spares most machines a look at their files.
    snapshots.is_wanted() || is_missing || (is_long(0) && is_long(data_bytes()))
}

/// Estimates the size of those of the newest `entries` that were applied before the host's start, from the number and
/// the size of those that were `applied` since.
fn earlier_bytes(entries: u64, applied: u64, applied_bytes: u64) -> u64 {
    /// With fewer entries, a single large one would decide the estimate.
    const SAMPLE_MIN: u64 = 100;
    entries.saturating_sub(applied).saturating_mul(applied_bytes / applied.max(SAMPLE_MIN))
}

/// Whether a snapshot is due after so many `entries`, with so many `bytes`, if it would have to read `data_bytes` of
/// changed data.
///
/// Each limit of the settings holds up to a certain amount of changed data, and grows in proportion beyond it. For
/// example, with twice [`ENTRIES_DATA_BYTES`], twice `snapshots.entries` are allowed. The later a snapshot is taken,
/// the more writes share the cost of a chunk.
fn is_log_long(settings: &SnapshotSettings, data_bytes: u64, entries: u64, bytes: u64) -> bool {
    // `value >= limit * max(data_bytes / up_to, 1)`, without a division.
    let reaches = |value: u64, limit: u64, up_to: u64| {
        u128::from(value) * u128::from(up_to) >= u128::from(limit) * u128::from(data_bytes.max(up_to))
    };
    reaches(entries, settings.entries, ENTRIES_DATA_BYTES)
        || (entries > 0 && reaches(bytes, settings.log_bytes, LOG_DATA_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_changes_postpone_a_snapshot_only_so_far() {
        let settings = telegraft_config::settings::Settings::default().snapshots;
        let is_long = |(entries, bytes)| is_log_long(&settings, CHANGED_BYTES_MAX, entries, bytes);
        assert_eq!([(499_999, 0), (500_000, 0), (1, 256 << 20)].map(is_long), [false, true, true]);
    }

    #[test]
    fn entries_from_before_a_restart_count_with_the_size_of_later_ones() {
        assert_eq!(earlier_bytes(5_000, 1_000, 10_000_000), 40_000_000);
        assert_eq!(earlier_bytes(500, 1_000, 10_000_000), 0, "the snapshot was taken since");
        assert_eq!(earlier_bytes(5_000, 0, 0), 0);
        assert!(earlier_bytes(5_000, 1, 1 << 20) < 64 << 20, "one large entry says little");
    }

    #[test]
    fn the_limits_apply_unchanged_to_small_databases() {
        let settings = SnapshotSettings { entries: 50, log_bytes: 1_000, send_rate_max: 1 };
        let is_long = |(entries, bytes)| is_log_long(&settings, 32 << 20, entries, bytes);
        assert_eq!([(49, 999), (50, 0), (1, 1_000), (0, 1_000)].map(is_long), [false, true, true, false]);
    }
}
