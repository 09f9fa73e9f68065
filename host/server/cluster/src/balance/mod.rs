//! Spreads the leaders of the machines over the hosts. Each host tells the others how many groups it leads, and how
//! many entries a second these have. One with clearly more of either hands some over. Without this, the host that was
//! restarted last would lead none.

pub mod choice;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::is_on_all_hosts;
use telegraft_raft::{Index, NodeId};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::{condition, leading::LeaderLoad, state::HostState};
use telegraft_server_replica::Replica;

use self::choice::BalanceRound;
use crate::machines::{Machines, RunningMachines};

/// Interval at which a host counts the groups that it leads, and hands some over.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time over which entries are counted. Busy groups move only at its end.
const WINDOW: Duration = Duration::from_secs(5);

/// The entries a second of this host's groups, whoever leads them.
struct Rates {
    window_started_at: Instant,
    /// Whether a whole window has been measured.
    are_known: bool,
    /// Where each log ended when the current window began, and the rate in the window before.
    by_group: BTreeMap<u64, (Index, u32)>,
}

impl Rates {
    /// Begins the next window if it is due. Returns whether it was.
    fn update(&mut self, replicas: &[Arc<Replica>]) -> bool {
        let time = self.window_started_at.elapsed();
        if time < WINDOW {
            return false;
        }
        let measure = |replica: &Arc<Replica>| {
            let id = replica.group.id;
            let last = replica.group.positions.last.get();
            let entries = self.by_group.get(&id).map_or(0, |(before, _)| last.saturating_sub(*before));
            (id, (last, (entries as f64 / time.as_secs_f64()) as u32))
        };
        *self = Self {
            window_started_at: Instant::now(),
            are_known: !self.by_group.is_empty(),
            by_group: replicas.iter().map(measure).collect(),
        };
        true
    }

    fn rate_of(&self, replica: &Replica) -> u32 {
        self.by_group.get(&replica.group.id).map_or(0, |(_, rate)| *rate)
    }
}

/// Starts the controller that spreads the leaders.
pub fn start_controller(machines: &Machines) {
    let rates = Rates { window_started_at: Instant::now(), are_known: false, by_group: BTreeMap::new() };
    machines.controllers.start(LeaderBalancer {
        host: machines.host.clone(),
        running: machines.running.clone(),
        rates: Mutex::new(rates),
    });
}

/// Hands leaderships to hosts with fewer of them or with less load.
struct LeaderBalancer {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    rates: Mutex<Rates>,
}

impl Controller for LeaderBalancer {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("leader_balance", Scope::Host).scan_every(INTERVAL)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let transfers = self.choose_transfers();
        // The transfers are spread over half of the interval. All at once, they would delay the calls of other
        // machines.
        let pause = INTERVAL / 2 / u32::try_from(transfers.len()).unwrap_or(u32::MAX).max(1);
        let offers = (0..).zip(transfers).map(|(number, (replica, id))| async move {
            tokio::time::sleep(pause * number).await;
            if replica.transfers.is_quick_to_take_over(id) {
                replica.transfers.offer_to(id).await;
            }
        });
        futures::future::join_all(offers).await;
        Ok(Next::AtNextScan)
    }
}

impl LeaderBalancer {
    /// Publishes this host's load. Returns the groups to hand over now, each with the host that is to get it.
    fn choose_transfers(&self) -> Vec<(Arc<Replica>, NodeId)> {
        let host = &self.host;
        let mut rates = self.rates.lock();
        let mut led = self.running.replicas();
        let moves_busy = rates.update(&led);
        led.retain(|replica| replica.group.leads());
        let load = led.iter().map(|replica| rates.rate_of(replica)).fold(0, u32::saturating_add);
        let own = LeaderLoad { groups: u32::try_from(led.len()).unwrap_or(u32::MAX), load };
        host.leading.set_load(LeaderLoad { load: if rates.are_known { load } else { u32::MAX }, ..own });
        // Ticks are stretched because some host has too many groups awake.
        if host.peers.stretch() > 1 {
            // Each transfer would wake another group.
            return Vec::new();
        }
        let peers = host.peers.all();
        let directory = host.directory.current();
        let fit = peers.values().filter(|peer| condition::is_fit_to_lead(host, peer) && peer.has_same_engine());
        let others = fit.map(|peer| (peer.address.id, LeaderLoad::from_condition(&peer.condition()))).collect();
        let votes = |replica: &Arc<Replica>, id: NodeId| {
            let record = directory.machines.get(&replica.group.id).filter(|record| !is_on_all_hosts(record));
            record.is_some_and(|record| record.voters.contains(&id)) && replica.group.members().voters.contains(&id)
        };
        let led = led.into_iter().map(|replica| (rates.rate_of(&replica), replica)).collect();
        BalanceRound { own, others, moves_busy }.choose(led, votes, &mut rand::rng())
    }
}
