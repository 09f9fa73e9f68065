//! The last period of some worlds: disks or links become slow and stay so, and the leader dies. Other faults end before
//! recovery is checked, so only this period shows that elections succeed *during* slowness.

use fastrand::Rng;
use telegraft_raft::{NodeId, Term};

use crate::{
    counts::RareEvent,
    judge::{Violation, violation},
    settings::{ELECTION_TICKS, Micros, TICK},
    world::World,
};

/// One in so many worlds has this period.
const SLOW_ELECTION_ONE_IN: u8 = 3;
/// The shortest election timeout.
const ELECTION_TIMEOUT: Micros = TICK * ELECTION_TICKS as Micros;
/// Time limit for the election, as a multiple of the delay plus an election timeout. Without pre-vote, the timeouts
/// must double until they are several times the delay, and even then votes may be split a few times.
const DELAYS_MAX: u64 = 150;
/// Number of delays for which the new leader must keep its term.
const STABLE_DELAYS: u64 = 4;

/// What is slow.
#[derive(Clone, Copy, Debug)]
enum SlowPart {
    OneDisk,
    AllDisks,
    AllLinks,
}

impl World {
    /// Plays the period, and then ends its faults. Returns whether this world has the period.
    pub(crate) fn play_slow_election(&mut self) -> Result<bool, Violation> {
        // A stream of its own, so that the earlier periods of a seed do not depend on this one.
        let mut rng = Rng::with_seed(self.settings.seed ^ 0x510e_e1ec_0000_0000);
        // These worlds have operators and subscribers that would have to wait for the slow group.
        let has_other_work = self.settings.live || self.keeps_files();
        if rng.u8(..SLOW_ELECTION_ONE_IN) != 0 || has_other_work {
            return Ok(false);
        }
        let Some(old_leader) = self.leader() else { return Ok(false) };
        let voters = &self.judge.newest_members().voters;
        let survivors: Vec<NodeId> = voters.iter().copied().filter(|id| *id != old_leader).collect();
        let all_run = survivors.iter().all(|id| self.processes[id].running.is_some());
        if survivors.len() < 2 || !all_run {
            return Ok(false);
        }

        let part = [SlowPart::OneDisk, SlowPart::AllDisks, SlowPart::AllLinks][rng.usize(..3)];
        let delay = rng.u64(ELECTION_TIMEOUT / 2..=ELECTION_TIMEOUT * 8);
        self.trace.line(self.now, || format!("SLOW ELECTION: {part:?} by {} ms, n{old_leader} dies", delay / 1_000));
        match part {
            SlowPart::OneDisk => self.delay_syncs(&survivors[..1], delay),
            SlowPart::AllDisks => self.delay_syncs(&survivors, delay),
            SlowPart::AllLinks => self.network.set_latency(delay),
        }
        let time_limit = (delay + ELECTION_TIMEOUT) * DELAYS_MAX;
        let deadline = self.now + time_limit;
        let loses_power = false;
        self.take_down(old_leader, time_limit + 1, loses_power);

        if !self.await_stable_leader(delay * STABLE_DELAYS, deadline)? {
            let seconds = time_limit / 1_000_000;
            return violation('V', format!("no lasting leader in {seconds} s, with {part:?} slower by {delay} µs"));
        }
        self.counts.increment(RareEvent::SlowElection);
        self.finished = false;
        self.settings.faults_for = self.now;
        self.settings.permanent_cut = false;
        self.settings.loss = false;
        self.heal();
        Ok(true)
    }

    fn delay_syncs(&mut self, nodes: &[NodeId], delay: Micros) {
        for process in self.processes.values_mut().filter(|process| nodes.contains(&process.id)) {
            process.sync_delay = delay;
        }
    }

    /// Runs the world until one leader has worked for `stable_for`. Returns whether that was before the `deadline`.
    fn await_stable_leader(&mut self, stable_for: Micros, deadline: Micros) -> Result<bool, Violation> {
        let mut term = None;
        let mut term_since = self.now;
        while self.now < deadline {
            self.step()?;
            let current_term = self.working_term();
            if current_term != term {
                term = current_term;
                term_since = self.now;
            }
            if term.is_some() && self.now - term_since >= stable_for {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The term of the leader, if that has committed an entry of its own.
    fn working_term(&self) -> Option<Term> {
        let raft = self.processes[&self.leader()?].running.as_ref()?.node.raft();
        let has_committed = raft.term_at(raft.commit_index()) == Ok(raft.term());
        has_committed.then_some(raft.term())
    }
}
