//! Spreads the leaders of the machines over the hosts. Each host tells the others how many groups it leads, and one that leads
//! clearly more than another hands some over. Without this, the host that was restarted last would lead none.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rand::seq::SliceRandom as _;
use telegraft_directory::is_everywhere;
use telegraft_machine::engine_name;

use super::{Machines, replica::Replica};
use crate::server::state::{beat, condition, host::PeerState};

/// Interval at which a host counts the groups that it leads, and hands some over.
const INTERVAL: Duration = Duration::from_secs(1);
/// The difference between two hosts that is left alone, unless a tenth of the larger number is more. So in a cluster with few
/// machines, the leaders stay where an operator has put them.
const DIFFERENCE_MAX: u32 = 4;
/// Maximum number of transfers in one interval.
const TRANSFERS_MAX: u32 = 64;

/// Hands leaderships to hosts with fewer of them, as long as this host runs.
pub async fn spread(machines: Arc<Machines>) {
    let host = &machines.shared.host;
    loop {
        beat::wait(INTERVAL).await;
        let mut led = machines.replicas();
        led.retain(|replica| replica.group.leads());
        let mut own = u32::try_from(led.len()).unwrap_or(u32::MAX);
        host.leads.store(own, Relaxed);
        // A group that cannot move must not be the only one that is tried.
        led.shuffle(&mut rand::rng());
        let is_fit = |peer: &&Arc<PeerState>| {
            condition::is_fit(host, peer) && peer.engine().is_some_and(|name| *name == *engine_name())
        };
        let (peers, directory, mut transfers) = (host.peers(), host.directory.current(), Vec::new());
        for peer in peers.values().map(|(peer, _)| peer).filter(is_fit) {
            let (id, count) = (peer.address.id, surplus(own, peer.leads.load(Relaxed)));
            let may_move = |replica: &mut Arc<Replica>| {
                let record = directory.machines.get(&replica.group.id).filter(|record| !is_everywhere(record));
                record.is_some_and(|record| record.voters.contains(&id)) && replica.group.members().voters.contains(&id)
            };
            for replica in led.extract_if(.., may_move).take(count as usize) {
                own -= 1;
                transfers.push(async move { replica.transfers.offer_to(id).await });
            }
        }
        futures::future::join_all(transfers).await;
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
}
