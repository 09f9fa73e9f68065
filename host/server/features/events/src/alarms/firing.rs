//! Proposes the entries that fire a machine's alarms, while this host leads. They are proposed in rounds, whose size
//! adapts.
//!
//! The machine decides which alarm an entry fires, if any. So nothing here can make an alarm fire early or twice, only
//! late. Results of calls whose handlers have failed are retried in the same way.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use telegraft_machine::MachineReader;
use telegraft_ports::chain;
use telegraft_proto::internal::{Command, FireAlarm, HandleResult, command::Body};
use telegraft_retry::Backoff;
use telegraft_server_base::{
    refusal::{Cause, Refusal},
    telemetry::meters::METERS,
};
use telegraft_server_cluster::machines::hold::Hold;
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{group::state::GroupState, routing::writes::WriteRouter};
use tokio::sync::watch;

use super::next::NextWakeup;

/// Maximum number of entries in one round. The next round begins when all are applied, so a client's write never waits
/// behind more than these.
const ROUND_ENTRIES_MAX: u64 = 64;
/// Time for applying a round above which the next one is smaller. It bounds a write's wait if a module's alarms are
/// slow.
const ROUND_TIME_MAX: Duration = Duration::from_millis(50);
/// Shortest and longest pause after a round that has had no effect, for example because the disk is full.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// Longest time for which a timer is set. An alarm may be due in a million years.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 3600);

/// The parts of a machine that its alarms need.
pub struct AlarmTask {
    /// This host.
    pub host: Arc<HostState>,
    /// The state of the machine's group.
    pub group: Arc<GroupState>,
    /// Reads what the machine has applied.
    pub machine: MachineReader,
    /// Proposes the entries.
    pub writes: WriteRouter,
    /// Says whether the alarms wait for a release.
    pub hold: Hold,
}

impl AlarmTask {
    /// Fires alarms when they are due, which `next_us` says. Runs as long as the machine's task.
    pub async fn run(self, mut next_us: watch::Receiver<Option<u64>>) {
        while next_us.wait_for(Option::is_some).await.is_ok() {
            // Most machines have no alarms, so their task stays small.
            Box::pin(self.fire_next(&mut next_us)).await;
        }
    }

    /// Fires the alarms that are due, or waits until something has changed.
    async fn fire_next(&self, next_us: &mut watch::Receiver<Option<u64>>) {
        let mut leadership = self.group.watch_leadership();
        let mut status = self.group.status.subscribe();
        if !self.can_propose() {
            tokio::select! {
                _ = leadership.changed() => {}
                _ = status.changed() => {}
            }
            return;
        }
        let mut clock_set = self.host.clock.watch_jumps();
        let Some(due_us) = *next_us.borrow_and_update() else { return };
        match due_us.saturating_sub(self.now_us()) {
            0 => self.fire_due().await,
            wait_us => tokio::select! {
                () = tokio::time::sleep(Duration::from_micros(wait_us).min(SLEEP_MAX)) => {}
                _ = next_us.changed() => {}
                // Timers do not follow the clock when it is set.
                _ = clock_set.changed() => {}
            },
        }
    }

    fn can_propose(&self) -> bool {
        self.group.leads() && self.group.status.halted().is_none()
    }

    /// The time that the next entry will have. The machine's time never decreases.
    fn now_us(&self) -> u64 {
        self.host.clock.now_us().max(self.machine.time_us())
    }

    /// Proposes rounds of entries until no alarm is due, or this host cannot propose.
    async fn fire_due(&self) {
        let mut round_size = 1;
        let mut pauses = PAUSES;
        loop {
            let Some(due) = NextWakeup::of_machine(&self.machine, self.hold) else { return };
            if !self.can_propose() || due.at_us > self.now_us() {
                return;
            }
            round_size = round_size.min(due.count).max(1);
            let before_us = self.group.positions.apply_us.get();
            let attempts = join_all((0..round_size).map(|_| self.fire_one(due.is_result))).await;
            let attempts = attempts.into_iter().filter(|was_attempted| *was_attempted).count() as u64;
            let time = Duration::from_micros(self.group.positions.apply_us.get().saturating_sub(before_us));
            round_size = next_round_size(round_size, attempts, time);
            if attempts > 0 {
                pauses.reset();
            } else {
                let mut leadership = self.group.watch_leadership();
                let _ = tokio::time::timeout(pauses.next_pause(), leadership.changed()).await;
            }
        }
    }

    /// Proposes one entry. Returns whether it is known to have called the module with an alarm, or with a result.
    async fn fire_one(&self, is_result: bool) -> bool {
        let body = if is_result { Body::HandleResult(HandleResult {}) } else { Body::FireAlarm(FireAlarm {}) };
        let command = Command { body: Some(body), ..Command::default() };
        let counter = match self.writes.submit_if_leader(command, self.writes.deadline(None)).await {
            Some(Ok((_, name))) if !name.is_empty() => &METERS.alarms_fired,
            Some(Err(Refusal { cause: Cause::Rejected(_), .. })) => &METERS.alarms_failed,
            Some(Err(refusal)) => {
                tracing::debug!(group = self.group.id, refusal = %chain(&refusal), "an alarm that is due has to wait");
                return false;
            }
            Some(Ok(_)) | None => return false,
        };
        counter.add(u64::from(!is_result));
        true
    }
}

/// The size of the round after one of `entries`, of which `attempts` have found an alarm, and which took `time` to
/// apply.
///
/// How many alarms are due is not known, since counting them would read the database. So rounds double, and the entries
/// that find no alarm at the end are fewer than those that have found one.
fn next_round_size(entries: u64, attempts: u64, time: Duration) -> u64 {
    if attempts < entries {
        1
    } else if time > ROUND_TIME_MAX {
        entries.div_ceil(2)
    } else {
        (entries * 2).min(ROUND_ENTRIES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes of the rounds that fire `due` alarms, each of which takes `each` to apply.
    fn rounds(mut due: u64, each: Duration) -> Vec<u64> {
        let mut all = Vec::new();
        let mut entries = 1;
        while due > 0 {
            let attempts = entries.min(due);
            all.push(entries);
            due -= attempts;
            entries = next_round_size(entries, attempts, each * u32::try_from(attempts).unwrap());
        }
        all
    }

    #[test]
    fn rounds_are_bounded_and_waste_fewer_entries_than_they_use() {
        for due in 1..300 {
            let all = rounds(due, Duration::ZERO);
            let wasted = all.iter().sum::<u64>() - due;
            assert!(wasted < due.min(ROUND_ENTRIES_MAX), "{due}: {all:?}");
        }
        assert_eq!(rounds(255, Duration::ZERO), [1, 2, 4, 8, 16, 32, 64, 64, 64]);
    }

    #[test]
    fn slow_alarms_fire_in_small_rounds() {
        assert_eq!(rounds(3, Duration::from_secs(1)), [1, 1, 1]);
        assert_eq!(rounds(100, ROUND_TIME_MAX / 3).into_iter().max(), Some(4));
    }
}
