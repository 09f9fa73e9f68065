//! The hosts' own choice of leaders to hand over, in rounds. In each, all hosts know the numbers from its beginning.

use std::{collections::BTreeMap, time::Instant};

use rand::{SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use telegraft_directory::{State, first_leader, is_on_all_hosts};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;
use telegraft_server_cluster::balance::choice::BalanceRound;
use telegraft_server_member::host::leading::LeaderLoad;

/// The columns of [`Leaders::balance`].
pub const HEADINGS: &str =
    "rounds of balancing | a host's time for each | moved leaders | ratio to the least | leaders of a host";
/// Rounds in a row that move nothing, after which the leaders count as settled.
const QUIET_ROUNDS: u32 = 3;
const ROUNDS_MAX: u32 = 1_000;

/// The leader of each group.
#[derive(Default)]
pub struct Leaders(BTreeMap<u64, NodeId>);

type ByHost<'a> = BTreeMap<NodeId, Vec<&'a MachineRecord>>;

impl Leaders {
    /// Replaces the leaders that no longer vote, and those on a host that has `restarted`, as elections would.
    fn elect<'a>(&self, state: &'a State, restarted: Option<NodeId>, rng: &mut StdRng) -> ByHost<'a> {
        let mut led: ByHost = state.active_hosts().map(|host| (host.id, Vec::new())).collect();
        for record in state.machines.values().filter(|record| !is_on_all_hosts(record)) {
            let able = || record.voters.iter().copied().filter(|id| led.contains_key(id) && Some(*id) != restarted);
            let old = self.0.get(&record.group).copied().or_else(|| first_leader(&record.first_voters, record.group));
            let leader = able().find(|id| Some(*id) == old).or_else(|| able().choose(rng)).unwrap();
            led.get_mut(&leader).unwrap().push(record);
        }
        led
    }

    /// Balances until the leaders have settled, and returns the cells of a row.
    pub fn balance(&mut self, state: &State, restarted: Option<NodeId>) -> String {
        let rng = &mut StdRng::seed_from_u64(state.index);
        let mut led = self.elect(state, restarted, rng);
        let before: Vec<usize> = led.values().map(Vec::len).collect();
        let begun = Instant::now();
        let mut rounds = 0;
        let mut quiet = 0;
        let mut moved = 0;
        while quiet < QUIET_ROUNDS {
            assert!(rounds < ROUNDS_MAX, "the leaders do not settle");
            let now = round(&mut led, rng);
            (rounds, quiet, moved) = (rounds + 1, if now == 0 { quiet + 1 } else { 0 }, moved + now);
        }
        let each = begun.elapsed() / rounds / led.len() as u32;
        self.0 = led.iter().flat_map(|(id, records)| records.iter().map(|record| (record.group, *id))).collect();
        let after = || led.values().map(Vec::len);
        let least: usize = after().zip(before).map(|(after, before)| after.saturating_sub(before)).sum();
        let ratio = if least == 0 { String::new() } else { format!("{:.2}", moved as f64 / least as f64) };
        let fewest = after().min().unwrap();
        let most = after().max().unwrap();
        format!("{} | {each:.0?} | {moved} | {ratio} | {fewest} to {most}", rounds - quiet)
    }
}

/// Returns the number of leaders that have moved.
fn round(led: &mut ByHost, rng: &mut StdRng) -> usize {
    let said: Vec<_> =
        led.iter().map(|(id, records)| (*id, LeaderLoad { groups: records.len() as u32, load: 0 })).collect();
    let mut transfers = Vec::new();
    for (&(id, own), records) in said.iter().zip(led.values_mut()) {
        let others = said.iter().copied().filter(|(other, _)| *other != id).collect();
        let idle = records.iter().map(|record| (0, *record)).collect();
        let chosen =
            BalanceRound { own, others, moves_busy: false }.choose(idle, |record, id| record.voters.contains(&id), rng);
        records.retain(|record| chosen.iter().all(|(gone, _)| !std::ptr::eq(*gone, *record)));
        transfers.extend(chosen);
    }
    transfers.iter().for_each(|(record, to)| led.get_mut(to).unwrap().push(record));
    transfers.len()
}
