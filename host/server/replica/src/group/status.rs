//! Whether a replica's machine runs, and why not. Owns the conditions that decide it, which may hold at once and end
//! one by one, and publishes them together. Callers match on the [`ReplicaStatus`] that follows from them.
//!
//! | condition | found by | ends |
//! |---|---|---|
//! | the machine waits, has halted or lacks a module; the replicas differ | the machine's task | when the machine says so |
//! | its data is unusable | a read, a write, a snapshot or an operator | when the replica is started again |
//! | the log has forked or is damaged | `integrity` | with the process |

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_ports::{Digest, Machine, WaitReason};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::sync::watch;

/// Time after which a machine that waits for a module is reported. Usually the module arrives at the same moment.
const MODULE_REPORT_DELAY: Duration = Duration::from_secs(5);

/// What happened, and what to do about it, for people.
type Reason = Arc<str>;

/// The status of a replica. If several variants apply, it is the last of them. All from `Halted` on count as halted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaStatus {
    /// The machine runs.
    Runs,
    /// It runs, but the replicas differ, and no digest has a majority. Writes and linearizable reads are refused.
    Unsettled(Reason),
    /// It has halted by itself, for example because it differs from the majority. The host votes and keeps the log.
    Halted(Reason),
    /// Its data is damaged, or is to be replaced. The host votes and keeps the log.
    Unusable(Reason),
    /// The log has forked or is damaged. The host takes no part in the group's consensus.
    Forked(Reason),
    /// The machine waits for another engine or another host's state. Other hosts answer its calls.
    Waits(WaitReason, Reason),
}

impl ReplicaStatus {
    /// Why the machine's state must not be copied or relied on; `None` if it runs, and no replica is known to differ.
    pub fn unsound(self) -> Option<Reason> {
        match self {
            Self::Runs => None,
            Self::Unsettled(why) | Self::Halted(why) | Self::Unusable(why) | Self::Forked(why) => Some(why),
            Self::Waits(_, why) => Some(why),
        }
    }

    /// Whether the machine waits only for an upgrade of the other hosts, or of this one.
    pub fn waits_for_engine(&self) -> bool {
        matches!(self, Self::Waits(wait, _) if wait.is_engine())
    }

    /// Whether the machine is halted, and does not just wait for an upgrade.
    pub fn needs_repair(&self) -> bool {
        !matches!(self, Self::Runs | Self::Unsettled(_)) && !self.waits_for_engine()
    }
}

/// What a machine says about itself.
#[derive(Clone, Default, PartialEq, Eq)]
struct MachineReport {
    /// Why it applies nothing.
    halted: Option<Reason>,
    /// What it waits for. Then it is halted too.
    waits_for: Option<WaitReason>,
    /// Whether it has halted until the disk has room for it.
    lacks_space: bool,
    /// The module that this host must have before it can continue.
    missing: Option<Digest>,
    /// The checkpoint at which replicas differ while no digest has a majority.
    unsettled: Option<Index>,
}

/// All conditions of a replica.
#[derive(Default)]
pub struct Conditions {
    report: MachineReport,
    /// When the report's missing module last changed.
    missing_since: Option<Instant>,
    has_forked: bool,
    has_unusable_data: bool,
    /// Whether the replica has stopped, so that its files may be gone.
    has_stopped: bool,
    /// Why the host has halted the replica, if `has_forked` or `has_unusable_data` is set; the newer reason if both
    /// are. It takes precedence over the machine's own reason.
    host_halt_reason: Option<Reason>,
}

impl Conditions {
    fn halted(&self) -> Option<Reason> {
        self.host_halt_reason.as_ref().or(self.report.halted.as_ref()).cloned()
    }

    fn unsettled(&self) -> Option<String> {
        self.report.unsettled.map(|at| {
            format!(
                "the replicas differ since the checkpoint at {at}, and no digest has a majority: no host answers writes \
                 and linearizable reads until that is resolved. Start the hosts that are down, and upgrade no further \
                 host; see docs/operating/repair/replicas-differ.md"
            )
        })
    }

    /// Derives the replica's status. Of the reasons for a halt, waiting goes first, then a forked log, then unusable
    /// data. Being unsettled counts only if the replica is not halted.
    fn status(&self) -> ReplicaStatus {
        let Some(why) = self.halted() else {
            return self.unsettled().map_or(ReplicaStatus::Runs, |why| ReplicaStatus::Unsettled(why.into()));
        };
        match &self.report.waits_for {
            Some(wait) => ReplicaStatus::Waits(wait.clone(), why),
            None if self.has_forked => ReplicaStatus::Forked(why),
            None if self.has_unusable_data => ReplicaStatus::Unusable(why),
            None => ReplicaStatus::Halted(why),
        }
    }
}

/// Publishes the status of one replica.
pub struct StatusWatch {
    group: u64,
    conditions: watch::Sender<Conditions>,
}

impl StatusWatch {
    /// Creates the status of a replica of `group` that runs.
    pub fn new(group: u64) -> Self {
        Self { group, conditions: watch::Sender::default() }
    }

    /// Records what the machine says about itself.
    pub(crate) fn observe(&self, machine: &dyn Machine) {
        let waits_for = machine.waits_for();
        let halted = waits_for.as_ref().map(WaitReason::to_string).or_else(|| machine.halted()).map(Reason::from);
        self.record(MachineReport {
            halted,
            waits_for,
            lacks_space: machine.lacks_space(),
            missing: machine.missing_module(),
            unsettled: machine.unsettled_checkpoint(),
        });
    }

    /// Stores the machine's latest report, and wakes the watchers if it differs from the one before. Logs that the
    /// machine halts, waits or resumes, unless the host has halted it itself. Restarts `missing_since` if what is
    /// missing has changed.
    fn record(&self, report: MachineReport) {
        self.conditions.send_if_modified(|conditions| {
            if conditions.report == report {
                return false;
            }
            if conditions.host_halt_reason.is_none() && conditions.report.halted != report.halted {
                let group = self.group;
                match report.halted.as_deref() {
                    Some(why) if report.waits_for.is_some() => tracing::info!(group, why, "the machine waits"),
                    Some(why) => tracing::error!(
                        group,
                        why,
                        "the machine has halted: this host votes and keeps the log, and serves nothing"
                    ),
                    None => tracing::info!(group, "the machine resumes"),
                }
            }
            if conditions.report.missing != report.missing {
                conditions.missing_since = Some(Instant::now());
            }
            conditions.report = report;
            true
        });
    }

    /// Halts the machine because the log has forked or is damaged. `why` says how that was found, and what to do.
    pub(crate) fn halt_forked(&self, why: String) {
        tracing::error!(
            group = self.group,
            why,
            "this host's log has forked, has lost entries or cannot be read: the host no longer takes part in the group, and serves nothing of it"
        );
        self.conditions.send_modify(|conditions| {
            conditions.has_forked = true;
            conditions.host_halt_reason = Some(why.into());
        });
    }

    /// Halts the machine because its data is damaged or to be replaced. Several reads may find the same damage, so only
    /// the first call runs `why`, which returns the reason. It runs under the status's lock, so it must not read the
    /// status.
    pub fn halt_for_data(&self, why: impl FnOnce() -> String) {
        self.conditions.send_if_modified(|conditions| {
            if conditions.has_unusable_data || conditions.has_stopped {
                return false;
            }
            let group = self.group;
            let why = why();
            tracing::error!(group, why, "the machine has halted: its data on this host is not used any more");
            conditions.has_unusable_data = true;
            conditions.host_halt_reason = Some(why.into());
            true
        });
    }

    /// Records that the replica has stopped. From then on, a file that a late read or snapshot misses is not damage.
    pub(crate) fn note_stop(&self) {
        self.conditions.send_modify(|now| now.has_stopped = true);
    }

    /// Whether the replica has stopped, and applies nothing more.
    pub fn has_stopped(&self) -> bool {
        self.conditions.borrow().has_stopped
    }

    /// The current status.
    pub fn current(&self) -> ReplicaStatus {
        self.conditions.borrow().status()
    }

    /// Why the machine has halted or waits; `None` while it runs.
    pub fn halted(&self) -> Option<Reason> {
        self.conditions.borrow().halted()
    }

    /// What the machine waits for.
    pub fn waits_for(&self) -> Option<WaitReason> {
        self.conditions.borrow().report.waits_for.clone()
    }

    /// Whether the machine has halted for lack of disk space. Its replica is started again when there is enough.
    pub fn lacks_space(&self) -> bool {
        self.conditions.borrow().report.lacks_space
    }

    /// Whether the log has forked or is damaged, even if the machine also waits.
    pub fn has_forked(&self) -> bool {
        self.conditions.borrow().has_forked
    }

    /// Whether the machine's data must not be used any more, whatever else holds.
    pub fn has_unusable_data(&self) -> bool {
        self.conditions.borrow().has_unusable_data
    }

    /// Whether this replica applies nothing more, whatever its machine says: the log has forked, or the data is
    /// unusable.
    pub fn is_halted_by_host(&self) -> bool {
        self.conditions.borrow().host_halt_reason.is_some()
    }

    /// That the replicas differ, and what to do, even if the machine has halted since; `None` if they are not known to.
    pub fn unsettled(&self) -> Option<String> {
        self.conditions.borrow().unsettled()
    }

    /// Which module the machine has been waiting for, and what to do; `None` if it does not wait, or not for long.
    pub fn lacks_module(&self) -> Option<String> {
        let conditions = self.conditions.borrow();
        let (digest, since) = conditions.report.missing.zip(conditions.missing_since)?;
        (since.elapsed() >= MODULE_REPORT_DELAY).then(|| {
            format!(
                "the machine waits for module {digest}, which this host fetches from another one: start all hosts, or upload the \
                 module again; see docs/operating/repair/halted-machine.md"
            )
        })
    }

    /// Refuses to copy a state that is [unsound](ReplicaStatus::unsound).
    pub fn check_sound(&self) -> Result<(), Refusal> {
        match self.current() {
            ReplicaStatus::Unsettled(why) => Err(Refusal::new(Cause::Unsettled, why.to_string())),
            other => other.unsound().map_or(Ok(()), |why| Err(Refusal::halted(&why))),
        }
    }

    /// A receiver that is notified when a condition changes.
    pub fn subscribe(&self) -> watch::Receiver<Conditions> {
        self.conditions.subscribe()
    }

    /// Waits until `find` finds something in the conditions.
    async fn until<T>(&self, find: impl Fn(&Conditions) -> Option<T>) -> T {
        let mut conditions = self.subscribe();
        loop {
            if let Some(found) = find(&conditions.borrow_and_update()) {
                return found;
            }
            // This cannot fail: this value owns the sender.
            let _ = conditions.changed().await;
        }
    }

    /// Waits until the machine halts or waits, and returns the reason.
    pub async fn until_halted(&self) -> Reason {
        self.until(Conditions::halted).await
    }

    /// Waits until the machine applies no more entries, and returns the reason. A machine that only waits for the entry
    /// that sets its engine does not count, because it will apply that entry.
    pub async fn until_stuck(&self) -> Reason {
        self.until(
            |conditions| {
                if conditions.report.waits_for == Some(WaitReason::Entry) { None } else { conditions.halted() }
            },
        )
        .await
    }

    /// Waits until the log is found to have forked or to be damaged.
    pub async fn until_forked(&self) {
        self.until(|now| now.has_forked.then_some(())).await;
    }

    /// Waits until no difference between replicas is unsettled. Returns a refusal at the `deadline`. The report that
    /// settles a difference is usually on its way.
    pub async fn until_settled(&self, deadline: Instant) -> Result<(), Refusal> {
        let settled = self.until(|now| now.report.unsettled.is_none().then_some(()));
        let _ = tokio::time::timeout_at(deadline.into(), settled).await;
        self.unsettled().map_or(Ok(()), |why| Err(Refusal::new(Cause::Unsettled, why)))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::{ReplicaStatus::*, *};

    fn halted(why: &str) -> MachineReport {
        MachineReport { halted: Some(why.into()), ..MachineReport::default() }
    }

    fn waiting(wait: WaitReason) -> MachineReport {
        MachineReport { waits_for: Some(wait), ..halted("it waits") }
    }

    fn differing(report: MachineReport) -> MachineReport {
        MachineReport { unsettled: Some(7), ..report }
    }

    #[test]
    fn the_status_follows_the_machine_and_only_changes_are_announced() {
        let status = StatusWatch::new(1);
        let mut changes = status.subscribe();
        for (report, expected, needs_repair) in [
            (halted("it differs"), Halted("it differs".into()), true),
            (waiting(WaitReason::Data), Waits(WaitReason::Data, "it waits".into()), true),
            (waiting(WaitReason::State), Waits(WaitReason::State, "it waits".into()), false),
            (MachineReport::default(), Runs, false),
        ] {
            status.record(report.clone());
            assert_eq!((status.current(), status.current().needs_repair()), (expected, needs_repair));
            assert!(changes.has_changed().unwrap() && !status.is_halted_by_host());
            changes.mark_unchanged();
            status.record(report);
            assert!(!changes.has_changed().unwrap());
        }
    }

    #[test]
    fn files_that_are_missed_after_a_stop_are_no_damage() {
        let status = StatusWatch::new(1);
        status.note_stop();
        status.halt_for_data(|| unreachable!("nothing is to be rebuilt"));
        assert!(!status.has_unusable_data());
    }

    #[tokio::test]
    async fn a_difference_between_replicas_outlasts_a_halt() {
        let status = StatusWatch::new(1);
        status.record(differing(waiting(WaitReason::Entry)));
        assert!(status.current().waits_for_engine() && status.unsettled().is_some());
        assert_eq!(status.check_sound().unwrap_err().cause, Cause::Halted);
        assert!(status.until_settled(Instant::now()).await.is_err());

        status.record(differing(MachineReport::default()));
        assert!(matches!(status.current(), Unsettled(why) if why.contains("checkpoint at 7")));
        assert_eq!((status.halted(), status.check_sound().unwrap_err().cause), (None, Cause::Unsettled));

        status.record(MachineReport::default());
        assert!(status.check_sound().is_ok() && status.until_settled(Instant::now()).await.is_ok());
    }

    #[test]
    fn a_fork_outlasts_whatever_the_machine_says() {
        let status = StatusWatch::new(1);
        let mut forked = Box::pin(status.until_forked());
        status.record(waiting(WaitReason::State));
        assert_eq!((&mut forked).now_or_never(), None);
        status.halt_forked("forked".to_owned());
        assert_eq!(status.current(), Waits(WaitReason::State, "forked".into()));
        assert!(status.has_forked() && status.is_halted_by_host() && forked.now_or_never().is_some());
        for report in [halted("it differs"), differing(MachineReport::default()), MachineReport::default()] {
            status.record(report);
            assert_eq!(status.current(), Forked("forked".into()));
        }
    }

    #[test]
    fn damage_counts_once_and_is_not_hidden_by_a_fork() {
        let status = StatusWatch::new(1);
        status.halt_for_data(|| "damaged".to_owned());
        status.halt_for_data(|| unreachable!("the same damage"));
        status.record(MachineReport::default());
        assert_eq!((status.current(), status.is_halted_by_host()), (Unusable("damaged".into()), true));
        status.halt_forked("forked".to_owned());
        assert_eq!((status.current(), status.has_unusable_data()), (Forked("forked".into()), true));

        let status = StatusWatch::new(1);
        status.halt_forked("forked".to_owned());
        status.halt_for_data(|| "damaged".to_owned());
        assert_eq!((status.current(), status.has_unusable_data()), (Forked("damaged".into()), true));
    }

    #[test]
    fn a_machine_that_waits_for_an_entry_is_halted_but_not_stuck() {
        let status = StatusWatch::new(1);
        let mut stuck = Box::pin(status.until_stuck());
        assert_eq!(status.until_halted().now_or_never(), None);
        status.record(waiting(WaitReason::Entry));
        assert!(status.until_halted().now_or_never().is_some() && (&mut stuck).now_or_never().is_none());
        status.record(waiting(WaitReason::State));
        assert_eq!(stuck.now_or_never(), Some("it waits".into()));
    }

    #[test]
    fn a_missing_module_is_reported_only_after_a_wait_for_that_module() {
        let status = StatusWatch::new(1);
        let lacking = |byte| MachineReport { missing: Some(Digest([byte; 32])), ..MachineReport::default() };
        let wait =
            || status.conditions.send_modify(|now| now.missing_since = Some(Instant::now() - MODULE_REPORT_DELAY));
        status.record(lacking(1));
        assert_eq!((status.current(), status.lacks_module()), (Runs, None));
        wait();
        status.record(differing(lacking(1)));
        assert!(status.lacks_module().is_some(), "another condition does not begin the wait again");
        status.record(lacking(2));
        assert_eq!(status.lacks_module(), None);
        status.record(MachineReport::default());
        wait();
        assert_eq!(status.lacks_module(), None);
    }
}
