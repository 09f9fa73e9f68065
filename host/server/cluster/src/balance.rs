//! Spreads the leaders of the machines over the hosts. Each host tells the others how many groups it leads, and how many entries a
//! second these have. One with clearly more of either hands some over. Without this, the host that was restarted last would lead
//! none.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use rand::seq::SliceRandom as _;
use telegraft_directory::is_everywhere;
use telegraft_raft::Index;
use telegraft_server_base::process::beat;
use telegraft_server_member::host::{condition, leading::Led};
use telegraft_server_replica::Replica;

use crate::machines::Machines;

/// Interval at which a host counts the groups that it leads, and hands some over.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time over which entries are counted. Busy groups move only at its end.
const WINDOW: Duration = Duration::from_secs(5);
/// The difference between two hosts that is left alone, unless a tenth of the larger number is more. So in a cluster with few
/// machines, the leaders stay where an operator has put them.
const DIFFERENCE_MAX: u32 = 4;
/// The same for their loads, in entries a second, unless a quarter of the larger load is more.
const LOAD_DIFFERENCE_MAX: u32 = 200;
/// Entries a second from which a group is busy.
const BUSY: u32 = 10;
/// Maximum number of transfers to one host in one interval.
const TRANSFERS_MAX: u32 = 64;

/// The entries a second of this host's groups, whoever leads them.
struct Rates {
    begun: Instant,
    /// Whether a whole window has been measured.
    are_known: bool,
    /// Where each log ended when the current window began, and the rate in the window before.
    of_group: BTreeMap<u64, (Index, u32)>,
}

impl Rates {
    /// Begins the next window if it is due. Returns whether it was.
    fn update(&mut self, replicas: &[Arc<Replica>]) -> bool {
        let time = self.begun.elapsed();
        if time < WINDOW {
            return false;
        }
        let measure = |replica: &Arc<Replica>| {
            let (id, last) = (replica.group.id, replica.group.positions.last.get());
            let entries = self.of_group.get(&id).map_or(0, |(before, _)| last.saturating_sub(*before));
            (id, (last, (entries as f64 / time.as_secs_f64()) as u32))
        };
        *self = Self {
            begun: Instant::now(),
            are_known: !self.of_group.is_empty(),
            of_group: replicas.iter().map(measure).collect(),
        };
        true
    }

    fn of(&self, replica: &Replica) -> u32 {
        self.of_group.get(&replica.group.id).map_or(0, |(_, rate)| *rate)
    }
}

/// Hands leaderships to hosts with fewer of them or with less load, as long as this host runs.
pub async fn spread(machines: Arc<Machines>) {
    let host = &machines.shared().host;
    let mut rates = Rates { begun: Instant::now(), are_known: false, of_group: BTreeMap::new() };
    loop {
        beat::wait(machines.scan_interval(INTERVAL)).await;
        let mut led = machines.replicas();
        let moves_busy = rates.update(&led);
        led.retain(|replica| replica.group.leads());
        let load = led.iter().map(|replica| rates.of(replica)).fold(0, u32::saturating_add);
        let mut own = Led { groups: u32::try_from(led.len()).unwrap_or(u32::MAX), load };
        host.leading.counted(Led { load: if rates.are_known { load } else { u32::MAX }, ..own });
        if host.peers.stretch() > 1 {
            // Each transfer would wake another group.
            continue;
        }
        // A group or a host that refuses must not be the only one that is tried. Busy groups come first.
        led.shuffle(&mut rand::rng());
        led.sort_by_cached_key(|replica| rates.of(replica) < BUSY);
        let (peers, directory, mut transfers) = (host.peers.all(), host.directory.current(), Vec::new());
        let mut fit: Vec<_> =
            peers.values().filter(|peer| condition::is_fit(host, peer) && peer.has_same_engine()).collect();
        fit.shuffle(&mut rand::rng());
        for peer in fit {
            let id = peer.address.id;
            let mut handover = Handover::new(own, Led::of(&peer.condition()), moves_busy);
            let moves = |replica: &mut Arc<Replica>| {
                let rate = rates.of(replica);
                let record = || directory.machines.get(&replica.group.id).filter(|record| !is_everywhere(record));
                let votes = || record().is_some_and(|record| record.voters.contains(&id));
                let moves = handover.wants(rate) && votes() && replica.group.members().voters.contains(&id);
                if moves {
                    handover.take(rate);
                }
                moves
            };
            transfers.extend(led.extract_if(.., moves).map(|replica| (replica, id)));
            own = handover.own;
        }
        // All at once would delay the calls of other machines.
        let pause = INTERVAL / 2 / u32::try_from(transfers.len()).unwrap_or(u32::MAX).max(1);
        let offers = (0..).zip(transfers).map(|(number, (replica, id))| async move {
            tokio::time::sleep(pause * number).await;
            replica.transfers.offer_to(id).await;
        });
        futures::future::join_all(offers).await;
    }
}

/// Chooses the leaderships that this host hands to another one now.
struct Handover {
    own: Led,
    theirs: Led,
    moves_busy: bool,
    /// Number of groups that are still to move because of the hosts' numbers of them.
    surplus: u32,
    taken: u32,
}

impl Handover {
    fn new(own: Led, theirs: Led, moves_busy: bool) -> Self {
        Self { own, theirs, moves_busy, surplus: surplus(own.groups, theirs.groups), taken: 0 }
    }

    /// Whether a group with so many entries a second should move. A busy one moves only if that makes the loads clearly more
    /// even, so that it does not move back.
    fn wants(&self, rate: u32) -> bool {
        if self.taken >= TRANSFERS_MAX || self.theirs.groups == u32::MAX {
            return false;
        }
        if rate < BUSY {
            return self.surplus > 0;
        }
        let difference = self.own.load.saturating_sub(self.theirs.load);
        let is_uneven = self.surplus > 0 || difference > LOAD_DIFFERENCE_MAX.max(self.own.load / 4);
        self.moves_busy && is_uneven && rate <= difference / 3 * 2
    }

    fn take(&mut self, rate: u32) {
        self.own = Led { groups: self.own.groups.saturating_sub(1), load: self.own.load.saturating_sub(rate) };
        self.theirs.load = self.theirs.load.saturating_add(rate);
        (self.surplus, self.taken) = (self.surplus.saturating_sub(1), self.taken + 1);
    }
}

/// How many of its `own` leaderships a host hands to one with `theirs` now. Not all of the surplus: other hosts may hand over
/// some too, and the numbers are a moment old.
fn surplus(own: u32, theirs: u32) -> u32 {
    let difference = own.saturating_sub(theirs);
    if difference > DIFFERENCE_MAX.max(own / 10) { (difference / 4).min(TRANSFERS_MAX) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_move_only_while_the_difference_is_clear() {
        assert_eq!([surplus(4, 0), surplus(340, 320), surplus(0, 500), surplus(500, u32::MAX)], [0; 4]);
        assert_eq!([surplus(5, 0), surplus(100, 20), surplus(5_000, 0)], [1, 20, TRANSFERS_MAX]);
    }

    /// The rates of the groups that move from a host that leads these.
    fn moved(rates: &[u32], (groups, load): (u32, u32)) -> Vec<u32> {
        let own = Led { groups: rates.len() as u32, load: rates.iter().sum() };
        let mut handover = Handover::new(own, Led { groups, load }, true);
        let moves = |rate: &u32| handover.wants(*rate).then(|| handover.take(*rate)).is_some();
        rates.iter().copied().filter(moves).collect()
    }

    #[test]
    fn busy_groups_move_only_if_that_evens_out_the_load() {
        assert_eq!(moved(&[1_000, 900, 0], (3, 0)), [1_000]);
        assert_eq!(moved(&[500, 500, 500, 500], (100, 0)), [500, 500]);
        assert!(moved(&[5_000, 0], (2, 0)).is_empty(), "it would move back");
        assert!(moved(&[90, 90], (2, 0)).is_empty(), "the load is small");
        assert!(moved(&[500, 500], (u32::MAX, 0)).is_empty(), "the other host is stopping");
        assert!(moved(&[500, 500], (2, u32::MAX)).is_empty(), "it has an older version");
        assert_eq!(moved(&[500, 0, 0, 0, 0, 0], (1, 500)), [0], "an idle one evens out the numbers");
    }
}
