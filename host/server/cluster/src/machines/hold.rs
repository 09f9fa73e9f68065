//! The one rule for what a copy may do. A machine that comes from a backup or a copied disk, or that such a copy of a
//! cluster has created, is *held*: it serves clients, and sends nothing until an operator releases it. A release is an
//! entry in the machine's log that names its origin, so it does not count for the next copy.
//!
//! A rollback that makes ended calls pending again holds the calls of its machine too, until the next release.
//!
//! A machine that was *held before* it was saved, or before its cluster was recovered, may be a clone of one that runs.
//! So a restore leaves a *mark* where a release leaves the origin, and every later copy of the state has it:
//!
//! | mark | the machine |
//! |---|---|
//! | 2^32, plus the first 32 bits of a cluster's id | was restored into that cluster |
//! | 2^33 | was restored, and held before |

use telegraft_directory::{ClusterFeature, State};
use telegraft_machine::{CallTotals, origin_id};
use telegraft_proto::internal::{MachineRecord, WebhookRecord};
use telegraft_server_member::host::state::{HostState, origin_to_number};

/// The base of the marks that name the cluster into which a machine was restored.
const RESTORED: u64 = 1 << 32;
/// The mark of a machine that was held before it was restored.
const HELD_BEFORE: u64 = 1 << 33;

/// Whether the value that a machine stores as its released origin is a mark of a restore, and not an origin.
fn is_mark(released_origin: u64) -> bool {
    (RESTORED..=HELD_BEFORE).contains(&released_origin)
}

/// The mark of a machine that was restored into this cluster.
fn mark_of_this_cluster(host: &HostState) -> u64 {
    RESTORED | origin_id(&host.origin(0)) >> 32
}

/// The mark for a state that is being restored. `held_as` is its origin if its backup says that it was held: a machine
/// has no mark if it was recovered, created in a copy, or restored by an earlier release.
pub(super) fn mark_for_restore(host: &HostState, released_origin: u64, held_as: Option<&str>) -> u64 {
    let was_held =
        is_mark(released_origin) || held_as.is_some_and(|origin| origin_to_number(origin) != released_origin);
    if was_held { HELD_BEFORE } else { mark_of_this_cluster(host) }
}

/// Whether a machine whose calls have these totals was held before, and still is.
pub fn is_held_before(host: &HostState, totals: &CallTotals) -> bool {
    is_mark(totals.released_origin) && totals.released_origin != mark_of_this_cluster(host)
}

/// What a machine does without a client's call.
#[derive(Clone, Copy)]
pub enum Activity<'a> {
    /// It sends its module's calls.
    Calls,
    /// It applies the calls of other machines. These wait only if the restore replaces their senders too, whose calls
    /// would otherwise reach it in the meantime.
    Receiving,
    /// It fires alarms. They reach nothing outside by themselves, so they wait only if the restore has asked for that.
    Alarms,
    /// It sends events to a webhook. The flag is set while the cluster is a copy that was not released.
    Webhook(&'a WebhookRecord, bool),
}

/// What a machine's record says about its hold. None of it changes while the machine runs.
#[derive(Clone, Copy)]
pub struct Hold {
    /// See [`HostState::origin_number`].
    origin: u64,
    needs_release: bool,
    is_restored: bool,
    holds_incoming: bool,
    /// The `alarm_hold` of the record.
    alarms: Option<u64>,
}

impl Hold {
    pub(super) fn from_record(host: &HostState, record: &MachineRecord) -> Self {
        Self {
            origin: host.origin_number(record.group),
            needs_release: record.needs_release,
            is_restored: !record.restored.is_empty(),
            holds_incoming: record.source.as_ref().is_some_and(|source| source.holds_incoming),
            alarms: record.alarm_hold,
        }
    }

    /// Whether an activity waits for a release, in a machine whose calls have these totals.
    pub fn holds_back(&self, activity: Activity<'_>, totals: &CallTotals) -> bool {
        if totals.is_held_by_rollback && matches!(activity, Activity::Calls) {
            return true;
        }
        // Below feature level 11, the directory has marked no copies. Those of that time keep sending what they have
        // sent so far.
        let is_earlier_copy = self.is_restored || ![0, self.origin].contains(&totals.first_origin);
        if totals.released_origin == self.origin {
            // This very machine has been released, and not only the one that it is a copy of.
            return false;
        }
        match activity {
            Activity::Calls => self.needs_release || is_earlier_copy,
            Activity::Receiving => self.holds_incoming,
            // Any release since the restore ends this hold permanently, whichever origins the machine has later.
            Activity::Alarms => self.alarms == Some(totals.released_origin),
            Activity::Webhook(webhook, is_in_copy) => {
                let is_of_copy = is_earlier_copy || (is_in_copy && !webhook.machines.is_empty());
                self.needs_release || (webhook.is_restored && is_of_copy)
            }
        }
    }

    /// Whether the directory has marked the machine, so that an operator was told of its hold.
    pub fn is_marked(&self) -> bool {
        self.needs_release
    }
}

/// The warning of a cluster that holds its new machines.
pub fn warning(state: &State) -> Option<String> {
    // A cluster that records restores knows whether one is unfinished, and has a condition for that.
    let doubt = if state.supports(ClusterFeature::RecordedRestores) {
        ""
    } else {
        " If `cluster init --from` did not finish, machines may be missing: repeat that command first."
    };
    state.holds_new_machines.then(|| {
        format!(
            "this cluster is a copy, so each new machine is held.{doubt} If the original no longer runs, end the hold with \
             `telegraft machine calls release --machine main`"
        )
    })
}
