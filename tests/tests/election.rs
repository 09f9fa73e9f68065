//! Whole-cluster tests of elections: a leader is elected soon, a term never has two leaders, and a failed leader is
//! replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use telegraft_disk::Call;
use telegraft_proto::v1::Role;
use telegraft_tests::{
    chat,
    client::HostClient,
    cluster::{Cluster, Plan, machine_of},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::task::JoinHandle;

/// Polls all hosts, and records for each term which hosts claim to lead.
struct Watch {
    over: Arc<AtomicBool>,
    claims: JoinHandle<BTreeMap<u64, BTreeSet<u64>>>,
}

impl Watch {
    fn begin(hosts: &[HostClient]) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let hosts = hosts.to_vec();
        let stop = Arc::clone(&over);
        let claims = tokio::spawn(async move {
            let mut claims: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
            while !stop.load(Ordering::Relaxed) {
                for (id, host) in (1_u64..).zip(&hosts) {
                    let Ok(Ok(machine)) = host.status(false).await.map(machine_of) else { continue };
                    if machine.role() == Role::Leader {
                        claims.entry(machine.term).or_default().insert(id);
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            claims
        });
        Self { over, claims }
    }

    /// Stops polling, and returns the leaders seen in each term. Fails if a term has two.
    async fn end(self) -> Result<BTreeMap<u64, BTreeSet<u64>>> {
        self.over.store(true, Ordering::Relaxed);
        let claims = self.claims.await?;
        ensure!(claims.values().all(|leaders| leaders.len() == 1), "two leaders in one term: {claims:?}");
        Ok(claims)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_hosts_elect_a_leader_within_five_seconds() -> Result<()> {
    let mut cluster = Cluster::prepare(Default::default()).await?;
    cluster.start_all().await?;
    let leader = cluster.wait_for_leader_within(Duration::from_secs(5)).await?;
    ensure!(leader.term > 0);
    for id in cluster.ids() {
        until("every host to know the leader and its address", Duration::from_secs(5), async || {
            let machine = cluster.machine(id).await?;
            let known = cluster.client(machine.leader_id)?.address().to_string();
            ensure!(machine.leader_address == known, "host {id} returned {:?}", machine.leader_address);
            Ok(())
        })
        .await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_leader_is_replaced_without_a_call_after_heartbeats_have_slowed_down() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // Hosts without Raft messages pause their heartbeats after two seconds.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let frozen = cluster.wait_for_leader().await?.id;
    cluster.host_mut(frozen)?.pause()?;
    until("another leader", PATIENCE, async || {
        let leader = cluster.machine(frozen % 3 + 1).await?.leader_id;
        ensure!(![0, frozen].contains(&leader), "the leader is {leader}");
        Ok(())
    })
    .await?;
    cluster.host_mut(frozen)?.resume()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_term_has_two_leaders_while_leaders_are_killed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let watch = Watch::begin(cluster.clients());
    let mut terms = vec![cluster.wait_for_leader().await?];
    for _ in 0..3 {
        let old = cluster.wait_for_leader().await?;
        cluster.kill(old.id)?;
        let new = cluster.wait_for_leader().await?;
        ensure!(new.term > old.term && new.id != old.id, "{old:?} was followed by {new:?}");
        cluster.start_host(old.id).await?;
        terms.push(new);
    }
    let claims = watch.end().await?;
    ensure!(claims.len() >= 3, "too few terms were observed: {claims:?}");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_is_replaced_and_follows_after_it_resumes() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let old = cluster.wait_for_leader().await?;
    let watch = Watch::begin(cluster.clients());

    cluster.host_mut(old.id)?.pause()?;
    let new = cluster.wait_for_leader().await?;
    ensure!(new.id != old.id && new.term > old.term, "{old:?} was followed by {new:?}");
    let others: Vec<HostClient> =
        cluster.live().into_iter().map(|id| cluster.client(id).cloned()).collect::<Result<_>>()?;
    let meanwhile = chat::send(&others, 0, &alice, "sent while the old leader was paused").await?;

    cluster.host_mut(old.id)?.resume()?;
    until("the resumed host to step down", Duration::from_secs(10), async || {
        let machine = cluster.machine(old.id).await?;
        ensure!(machine.term > old.term, "it is still in term {}", machine.term);
        Ok(())
    })
    .await?;
    let seen = chat::read_all(cluster.client(old.id)?, &alice.user, meanwhile.index).await?;
    ensure!(chat::counted(&seen).get("sent while the old leader was paused") == Some(&1), "{seen:?}");
    watch.end().await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_host_is_its_own_majority() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    chat::send(cluster.clients(), 0, &alice, "to myself").await?;
    cluster.kill(1)?;
    cluster.start_host(1).await?;
    cluster.wait_for_leader().await?;
    cluster.wait_until_applied().await?;
    ensure!(chat::read_all(cluster.client(1)?, &alice.user, 0).await?.len() == 1);
    cluster.passed()
}

/// Waits until a write through one host is seen by a linearizable read through another.
async fn write_and_read(cluster: &Cluster, writer: u64, reader: u64) -> Result<()> {
    let put = ["call", "kv.v1.Kv/Put", r#"{"key":"color","value":"cmVk"}"#, "--json"];
    until("a write", 2 * PATIENCE, async || at(cluster.client(writer)?, &put).await?.json()).await?;
    let get = ["call", "kv.v1.Kv/Get", r#"{"key":"color"}"#, "--consistency", "linearizable", "--json"];
    let reply = until("a read", 2 * PATIENCE, async || at(cluster.client(reader)?, &get).await?.json()).await?;
    ensure!(reply.to_string().contains("cmVk"), "{reply}");
    Ok(())
}

/// The two hosts of three that are not `leader`.
fn followers_of(leader: u64) -> [u64; 2] {
    [leader % 3 + 1, (leader + 1) % 3 + 1]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_elects_a_leader_although_a_vote_takes_longer_to_store_than_the_timeout() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::default()).await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.simulate_disk()?;
    }
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let [fast, slow] = followers_of(leader);

    cluster.host(slow)?.disk()?.slow(Call::Sync, Duration::from_millis(700), "log/")?;
    cluster.kill(leader)?;
    write_and_read(&cluster, fast, slow).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_elects_a_leader_and_reads_although_a_round_trip_takes_longer_than_the_timeout() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { network: true, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let [first, second] = followers_of(leader);

    cluster.network()?.make_distant(Duration::from_millis(250));
    cluster.kill(leader)?;
    // One of these reads is on the new leader, and the other on its follower.
    write_and_read(&cluster, first, second).await?;
    write_and_read(&cluster, second, first).await?;
    cluster.passed()
}
