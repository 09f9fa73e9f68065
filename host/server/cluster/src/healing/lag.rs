//! Finds the voters that are connected, but whose logs stay behind, as at the end of a link that crawls. Owns how old a commit may
//! be that a voter lacks. Its age is counted in checks, so neither the rate of writes nor a pause of this host matters.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_config::settings::format_duration;
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::process::beat;
use telegraft_server_member::host::state::HostState;

use crate::machines::{Machine, Machines};

/// Interval of the checks.
const INTERVAL: Duration = Duration::from_secs(3);
/// Number of intervals in which a committed entry must reach each voter.
const INTERVALS_MAX: u8 = 5;

/// The commit indexes at the latest checks, oldest first.
#[derive(Default)]
struct Commits(VecDeque<Index>);

impl Commits {
    fn add(&mut self, commit: Index) {
        if self.0.len() > INTERVALS_MAX.into() {
            self.0.pop_front();
        }
        self.0.push_back(commit);
    }

    /// The index that the voter must have by now.
    fn due(&self) -> Index {
        self.0.iter().rev().nth(INTERVALS_MAX.into()).copied().unwrap_or(0)
    }
}

/// The voters that lacked a committed entry at the last check, by the groups that this host leads.
#[derive(Default)]
pub(super) struct Lags(Mutex<BTreeMap<(u64, NodeId), Commits>>);

impl Lags {
    /// Checks as long as the host runs. Wakes no group.
    pub async fn watch(self: Arc<Self>, machines: Arc<Machines>) {
        loop {
            beat::wait(machines.scan_interval(INTERVAL)).await;
            self.check(&machines);
        }
    }

    fn check(&self, machines: &Machines) {
        let (host, all) = (&machines.shared().host, machines.all());
        let mut lags = self.0.lock();
        let mut before = std::mem::take(&mut *lags);
        for group in all.iter().map(|machine| &machine.group).filter(|group| group.leads()) {
            let commit = group.positions.commit.get();
            for id in group.members().voters.into_iter().filter(|id| group.match_index(*id) < commit) {
                // A bad link also breaks connections, which must not start the count again.
                let mut commits = before.remove(&(group.id, id)).unwrap_or_default();
                if should_follow(host, id) {
                    commits.add(commit);
                }
                lags.insert((group.id, id), commits);
            }
        }
    }

    /// Names the voters of a machine that are too far behind now.
    pub fn describe(&self, Machine { host, group, .. }: &Machine) -> Vec<String> {
        let lags = self.0.lock();
        let late = lags.range((group.id, 0)..=(group.id, NodeId::MAX)).filter(|((_, id), commits)| {
            should_follow(host, *id) && group.progress(*id).is_some_and(|index| index < commits.due())
        });
        late.map(|((_, id), _)| {
            format!(
                "host {id} lacks entries that were committed more than {} ago: unless it is catching up after an outage, check \
                 the network between the two hosts; see docs/operating/healing.md",
                format_duration(INTERVAL * INTERVALS_MAX.into())
            )
        })
        .collect()
    }
}

/// A host that is down, stalled or in an upgrade is reported as such.
fn should_follow(host: &HostState, id: NodeId) -> bool {
    host.peer(id).is_some_and(|peer| peer.has_same_engine()) && !host.is_missed(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_committed_five_checks_ago_is_due() {
        let mut commits = Commits::default();
        let due = [10, 20, 30, 9_000, 9_000, 9_000, 9_000, 9_000].map(|commit| {
            commits.add(commit);
            commits.due()
        });
        assert_eq!((due, commits.0.len()), ([0, 0, 0, 0, 0, 10, 20, 30], 6));
    }
}
