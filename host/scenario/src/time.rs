//! Lets much time pass at once. The hosts' clocks jump from one alarm to the next, so that each fires at its own time.

use std::time::Duration;

use telegraft_raft::Index;
use telegraft_sim::settings::Micros;

use crate::{client::ANSWER_WITHIN, cluster::Cluster, failure::Failure, streams::LOOK_EVERY};

/// Longest time that can be skipped at once: 100 years.
pub(crate) const ADVANCE_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);
/// Maximum number of jumps in one advance. Each takes a few entries' time to simulate.
const JUMPS_MAX: u32 = 5_000;

/// An advance of the time that is under way.
pub(crate) struct Advance {
    /// The time that all clocks are to reach, in microseconds since the Unix epoch.
    until_us: u64,
    /// The newest entry that is known to be committed. Older states say nothing about the alarms.
    committed: Index,
    /// The entry that subscribers must have reached before the next jump, which may let its events leave the window.
    delivered: Option<Index>,
    jumps: u32,
    /// When the clocks have last jumped.
    since: Micros,
}

impl Cluster {
    /// Sets the clocks of all hosts forward, and waits until all alarms that become due have fired, each at its time. One that
    /// fails is tried again, and then parked, as on a host. Faults with a duration do not end earlier by this.
    ///
    /// # Errors
    /// Fails if alarms cannot fire, or never stop firing, or if a rule is violated.
    pub fn advance_time(&mut self, by: Duration) -> Result<(), Failure> {
        let mut advance = self.begin_advance(by);
        while !self.continue_advance(&mut advance)? {
            self.run_for(LOOK_EVERY)?;
        }
        Ok(())
    }

    pub(crate) fn begin_advance(&mut self, by: Duration) -> Advance {
        *self.tally.events.entry("advance-time").or_default() += 1;
        self.tell(|| format!("the time advances by {}", humantime::format_duration(by)));
        let until_us =
            self.world.clocks().1.saturating_add(u64::try_from(by.min(ADVANCE_MAX).as_micros()).unwrap_or(0));
        let (committed, since) = (self.world.judge().commit_index(), self.world.now());
        Advance { until_us, committed, delivered: None, jumps: 0, since }
    }

    /// Lets the clocks jump if nothing is left to do at their time. Returns whether the advance is complete.
    pub(crate) fn continue_advance(&mut self, advance: &mut Advance) -> Result<bool, Failure> {
        if self.world.now() - advance.since > ANSWER_WITHIN {
            let what = "the wait for the end of the alarms that are due".to_owned();
            return Err(Failure::NoAnswer { what, within: Duration::from_micros(ANSWER_WITHIN) });
        }
        let Some((index, alarms)) = self.world.alarms().filter(|(index, _)| *index >= advance.committed) else {
            return Ok(false);
        };
        advance.committed = index;
        let (now_us, next_us) = (self.world.clocks().0, alarms.next_us.filter(|due_us| *due_us <= advance.until_us));
        let to_us = next_us.unwrap_or(advance.until_us);
        if to_us <= now_us {
            advance.delivered = None;
            return Ok(next_us.is_none());
        }
        let delivered = *advance.delivered.get_or_insert(index);
        if self.world.subscribers().any(|seen| seen.refused.is_none() && seen.position.complete_through() < delivered) {
            return Ok(false);
        }
        if advance.jumps == JUMPS_MAX {
            return Err(Failure::bad_call(format!("alarms are due at more than {JUMPS_MAX} times: advance by less")));
        }
        self.world.advance_clocks(to_us - now_us);
        (advance.delivered, advance.jumps, advance.since) = (None, advance.jumps + 1, self.world.now());
        Ok(false)
    }
}
