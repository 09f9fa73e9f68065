//! Chooses which leaderships this host hands to which other hosts, from the numbers of groups and the loads that all
//! have reported.

use rand::{Rng, RngExt as _, seq::SliceRandom as _};
use telegraft_raft::NodeId;
use telegraft_server_member::host::leading::LeaderLoad;

/// The difference between two hosts' numbers of led groups that is tolerated, or a tenth of the larger number if that
/// is more. So in a cluster with few machines, the leaders stay where an operator has put them.
const DIFFERENCE_MAX: u32 = 4;
/// The difference between two hosts' loads that is tolerated, in entries a second, or a quarter of the larger load if
/// that is more.
const LOAD_DIFFERENCE_MAX: u32 = 200;
/// Entries a second from which a group is busy.
const BUSY_RATE_MIN: u32 = 10;
/// Maximum number of transfers to one host in one interval.
const TRANSFERS_MAX: u32 = 64;

/// What a host knows at the beginning of an interval.
pub struct BalanceRound {
    /// What this host leads.
    pub own: LeaderLoad,
    /// What the hosts that may get leaderships lead.
    pub others: Vec<(NodeId, LeaderLoad)>,
    /// Whether busy groups may move now.
    pub moves_busy: bool,
}

impl BalanceRound {
    /// Chooses the groups whose leadership moves, and returns them with their new leaders. `led` has the groups that
    /// this host leads, each with its rate of entries a second. `votes` says whether a host is a voter of a group.
    pub fn choose<G>(
        mut self,
        mut led: Vec<(u32, G)>,
        votes: impl Fn(&G, NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Vec<(G, NodeId)> {
        // The order is random, so that a group or a host that refuses is not the only one that is ever tried. The sort
        // is stable, and only puts the busy groups first.
        led.shuffle(rng);
        led.sort_by_key(|(rate, _)| *rate < BUSY_RATE_MIN);
        self.others.shuffle(rng);

        let mut transfers = Vec::new();
        let moves_busy = self.moves_busy && led.first().is_some_and(|(rate, _)| *rate >= BUSY_RATE_MIN);
        for (id, theirs) in self.others {
            let shared = || led.iter().filter(|(_, group)| votes(group, id)).count();
            let surplus = surplus(self.own.groups, theirs.groups, shared, rng);
            if surplus == 0 && !moves_busy {
                continue;
            }
            let mut handover = Handover { own: self.own, theirs, moves_busy, surplus, taken: 0 };
            let moves = |(rate, group): &mut (u32, G)| {
                let moves = handover.should_move(*rate) && votes(group, id);
                if moves {
                    handover.record_move(*rate);
                }
                moves
            };
            transfers.extend(led.extract_if(.., moves).map(|(_, group)| (group, id)));
            self.own = handover.own;
        }
        transfers
    }
}

/// Chooses the leaderships that this host hands to another one now.
struct Handover {
    own: LeaderLoad,
    theirs: LeaderLoad,
    moves_busy: bool,
    /// Number of groups that are still to move because of the hosts' numbers of them.
    surplus: u32,
    /// Number of groups that have been chosen so far.
    taken: u32,
}

impl Handover {
    /// Whether a group with so many entries a second should move. A busy one moves only if that makes the loads clearly
    /// more even, so that it does not move back.
    fn should_move(&self, rate: u32) -> bool {
        if self.taken >= TRANSFERS_MAX || self.theirs.groups == u32::MAX {
            return false;
        }
        if rate < BUSY_RATE_MIN {
            return self.surplus > 0;
        }
        let difference = self.own.load.saturating_sub(self.theirs.load);
        let is_uneven = self.surplus > 0 || difference > LOAD_DIFFERENCE_MAX.max(self.own.load / 4);
        self.moves_busy && is_uneven && rate <= difference / 3 * 2
    }

    /// Updates the counts and loads for a group with this rate that has been chosen.
    fn record_move(&mut self, rate: u32) {
        self.own = LeaderLoad { groups: self.own.groups.saturating_sub(1), load: self.own.load.saturating_sub(rate) };
        self.theirs.load = self.theirs.load.saturating_add(rate);
        self.surplus = self.surplus.saturating_sub(1);
        self.taken += 1;
    }
}

/// How many leaderships a host that leads `own` groups hands over now, to a host that leads `theirs`. `shared` counts
/// the led groups in which that other host votes.
///
/// The result is a quarter of the difference, times the fraction of the groups that are shared. Several hosts decide at
/// once, from numbers that are a moment old. With three replicas, this keeps their sum below the difference, however
/// many hosts there are. A result below 1 is taken as the probability of handing over one group.
fn surplus(own: u32, theirs: u32, shared: impl FnOnce() -> usize, rng: &mut impl Rng) -> u32 {
    let difference = own.saturating_sub(theirs);
    if difference <= DIFFERENCE_MAX.max(own / 10) {
        return 0;
    }
    let share = f64::from(difference) / 4.0 * shared() as f64 / f64::from(own);
    if share < 1.0 { rng.random_bool(share).into() } else { (share as u32).min(TRANSFERS_MAX) }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn leaders_move_only_while_the_difference_is_clear() {
        let surplus = |own, theirs| surplus(own, theirs, || own as usize, &mut StdRng::seed_from_u64(1));
        assert_eq!([surplus(4, 0), surplus(340, 320), surplus(0, 500), surplus(500, u32::MAX)], [0; 4]);
        assert_eq!([surplus(5, 0), surplus(100, 20), surplus(5_000, 0)], [1, 20, TRANSFERS_MAX]);
    }

    /// The rates of the groups that move from a host that leads these.
    fn moved(rates: &[u32], groups: u32, load: u32) -> Vec<u32> {
        let own = LeaderLoad { groups: rates.len() as u32, load: rates.iter().sum() };
        let round = BalanceRound { own, others: vec![(2, LeaderLoad { groups, load })], moves_busy: true };
        let led = rates.iter().map(|rate| (*rate, *rate)).collect();
        round.choose(led, |_, _| true, &mut StdRng::seed_from_u64(1)).into_iter().map(|(rate, _)| rate).collect()
    }

    #[test]
    fn many_hosts_together_give_a_returning_one_no_more_than_they_keep() {
        let rng = &mut StdRng::seed_from_u64(1);
        let led = |groups| LeaderLoad { groups, load: 0 };
        for (hosts, each) in [(3, 100), (30, 10), (64, 150)] {
            let others = || (2..hosts).map(|id| (id, led(each))).chain([(1, led(0))]).collect();
            let round = || BalanceRound { own: led(each), others: others(), moves_busy: false };
            // With three replicas, it votes in three times as many groups as a host leads.
            let votes = |group: &u64, id| id == 1 && *group < 3 * u64::from(each) / (hosts - 1);
            let groups = || (0..each.into()).map(|group| (0, group)).collect();
            let given: usize = (1..hosts).map(|_| round().choose(groups(), votes, rng).len()).sum();
            assert!((1..each as usize).contains(&given), "{given} from {hosts} hosts with {each}");
        }
    }

    #[test]
    fn busy_groups_move_only_if_that_evens_out_the_load() {
        assert_eq!(moved(&[900, 900, 0], 3, 0), [900]);
        assert_eq!(moved(&[500, 500, 500, 500], 100, 0), [500, 500]);
        assert!(moved(&[5_000, 0], 2, 0).is_empty(), "it would move back");
        assert!(moved(&[90, 90], 2, 0).is_empty(), "the load is small");
        assert!(moved(&[500, 500], u32::MAX, 0).is_empty(), "the other host is stopping");
        assert!(moved(&[500, 500], 2, u32::MAX).is_empty(), "it has an older version");
        assert_eq!(moved(&[500, 0, 0, 0, 0, 0], 1, 500), [0], "an idle one evens out the numbers");
    }
}
