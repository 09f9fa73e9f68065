//! The phases of a cluster after its faults. Within a time limit the operators' commands must be done, and each group must have
//! recovered, with the members that the directory wants. Then nothing may happen, although the removed hosts keep running.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::{Members, has_replica};
use telegraft_proto::internal::HostState;
use telegraft_raft::Term;

use super::state::{Cluster, Host, Phase};
use crate::{
    judge::{self, Violation, violation},
    network::Conditions,
    settings::Micros,
    world::Event,
};

/// Time limit for the cluster's recovery after the faults have ended.
const CONVERGE_WITHIN: Micros = 60_000_000;
/// Interval at which convergence is checked.
const CHECK_EVERY: Micros = 200_000;
/// How long the cluster must have been converged before the quiet time begins: messages and timers may be left from before.
const SETTLING: Micros = 2_000_000;
/// How long no election may happen.
const QUIET: Micros = 3_000_000;
/// The network from then on. It keeps the order of messages, as the stream with a leader's heartbeats does: one that arrived after
/// the last one would wake a quiescent follower, which then campaigns.
const IN_ORDER: Conditions = Conditions { loss_percent: 0, repeat_percent: 0, delay_max: 0 };

impl Cluster {
    pub(super) fn advance_phase(&mut self) -> Result<(), Violation> {
        match self.phase.clone() {
            Phase::Faults if self.now >= self.settings.faults_for && self.plan.is_empty() => self.heal(),
            Phase::Healing(since) if self.now.is_multiple_of(CHECK_EVERY) => {
                self.phase = match (self.missing(), since) {
                    (Some(missing), _) if self.now > self.settings.faults_for + CONVERGE_WITHIN => {
                        return violation(
                            'V',
                            format!("{} s after the faults ended {missing}", CONVERGE_WITHIN / 1_000_000),
                        );
                    }
                    (Some(_), _) => Phase::Healing(None),
                    (None, Some(since)) if self.now >= since + SETTLING => Phase::Quiet(self.now + QUIET, self.terms()),
                    (None, since) => {
                        self.groups.values_mut().for_each(|world| world.network.set_conditions(0, IN_ORDER));
                        Phase::Healing(since.or(Some(self.now)))
                    }
                };
            }
            Phase::Quiet(until, terms) if self.now >= until => {
                if let Some((group, term)) =
                    self.terms().into_iter().find(|(group, term)| terms.get(group) != Some(term))
                {
                    return violation('R', format!("group {group} has reached term {term} without any fault"));
                }
                self.phase = Phase::Ended;
            }
            _ => {}
        }
        Ok(())
    }

    fn heal(&mut self) {
        self.note(format_args!("HEAL: all faults end"));
        self.phase = Phase::Healing(None);
        self.network.restore_all();
        for host in &mut self.hosts {
            host.down_until = host.down_until.min(self.now + self.rng.u64(..200_000));
            host.run.iter_mut().for_each(|run| run.paused_until = 0);
        }
        for world in self.groups.values_mut() {
            (world.healed, world.transfers_lost) = (true, 0);
            world.armed.clear();
            world.network.restore_all();
            world.processes.values_mut().for_each(|process| process.recover(self.now));
        }
        self.connect();
    }

    /// The highest term among the members of each group.
    fn terms(&self) -> BTreeMap<u64, Term> {
        let term = |group: u64| {
            let members = self.groups[&group].judge.newest_members().all();
            members.into_iter().filter_map(|id| self.replica(id, group)).map(|it| it.node.raft().term()).max()
        };
        self.live_groups().into_iter().map(|group| (group, term(group).unwrap_or(0))).collect()
    }

    /// Describes what the cluster has not reached yet; `None` once it has converged.
    fn missing(&self) -> Option<String> {
        let group = |group| self.missing_in(group).map(|missing| format!("in group {group} {missing}"));
        let order = || self.orders.first().map(|order| format!("an operator's command is not done: {order:?}"));
        let host = || self.hosts.iter().find_map(|host| self.missing_on(host));
        self.live_groups().into_iter().find_map(group).or_else(order).or_else(host)
    }

    fn missing_in(&self, group: u64) -> Option<String> {
        let Some(record) = self.committed.machines.get(&group) else { return Some("nothing is recorded".to_owned()) };
        let (world, wanted) = (&self.groups[&group], Members::from(&**record));
        let now = world.judge.newest_members();
        if (&now.voters, &now.learners) != (&wanted.voters, &wanted.learners) {
            return Some(format!("the members are {now:?} instead of {wanted:?}"));
        }
        // A late message wakes a quiescent follower, which then campaigns.
        let is_late = |((at, _), event): (&(Micros, u64), &Event)| {
            matches!(event, Event::Deliver(_)) && *at > self.now + SETTLING / 2
        };
        world.missing().or_else(|| world.queue.iter().any(is_late).then(|| "a message is on its way".to_owned()))
    }

    fn missing_on(&self, host: &Host) -> Option<String> {
        let record = self.committed.hosts.values().find(|record| record.folder_id == host.folder.number.to_string());
        // A host may be removed before it has learned that it was admitted.
        if record.is_some_and(|record| record.state() == HostState::Removed) {
            return None;
        }
        let Some((id, record)) = host.folder.id.zip(record) else {
            return Some(format!("the host at {} has not joined", host.address));
        };
        if record.peer_address != host.address {
            return Some(format!("the directory lacks the address of host {id}"));
        }
        let wanted = self.committed.machines.values().filter(|record| has_replica(record, id));
        let (wanted, has): (BTreeSet<u64>, _) = (wanted.map(|record| record.group).collect(), &host.folder.replicas);
        (wanted != *has).then(|| format!("host {id} has data of the groups {has:?} instead of {wanted:?}"))
    }

    /// Compares the replicas of each group, and checks everything that its clients saw.
    pub(super) fn judge_histories(&mut self) -> Result<(), Violation> {
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            self.in_group(group, |world| {
                world.judge.newest_members().all().into_iter().try_for_each(|id| world.compare_digest(id))?;
                judge::after::judge(&mut world.judge, &world.seen, false)
            })?;
        }
        Ok(())
    }
}
