//! Whole-cluster tests of machines that have replicas only on some hosts: every host serves them, and their replicas
//! move.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{PutRequest, kv_client::KvClient},
    v1::{GetLimits, ListHosts},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at},
    http,
    polling::{PATIENCE, until},
};

/// Starts four hosts. Returns the file of the key-value module.
async fn four_hosts() -> Result<(Cluster, String)> {
    let mut cluster = Cluster::start().await?;
    join(&mut cluster).await?;
    let module = key_value_module(&cluster)?;
    Ok((cluster, module))
}

/// Adds a host, and waits until it is a member.
async fn join(cluster: &mut Cluster) -> Result<u64> {
    let id = cluster.join(1)?;
    until("the new host to be a member", PATIENCE, async || {
        let status = cluster.client(id)?.status(false).await?;
        ensure!(status.host_id == id && !status.machines.is_empty(), "{status:?}");
        Ok(id)
    })
    .await
}

fn key_value_module(cluster: &Cluster) -> Result<String> {
    let module = cluster.folder()?.join("kv.wasm");
    fs::write(&module, telegraft_modules::KV)?;
    Ok(module.to_string_lossy().into_owned())
}

async fn run(cluster: &Cluster, id: u64, arguments: &[&str]) -> Result<Ran> {
    at(cluster.client(id)?, &[&["--json"], arguments].concat()).await
}

async fn put(cluster: &Cluster, id: u64, machine: &str, key: &str) -> Result<Value> {
    let request = format!("{{\"key\": \"{key}\", \"value\": \"cmVk\"}}");
    run(cluster, id, &["call", "kv.v1.Kv/Put", &request, "--machine", machine]).await?.json()
}

/// Reads a key through a host. Fails if it is not there.
async fn get(cluster: &Cluster, id: u64, machine: &str, key: &str, consistency: &str) -> Result<()> {
    let request = format!("{{\"key\": \"{key}\"}}");
    let arguments = ["call", "kv.v1.Kv/Get", &request, "--machine", machine, "--consistency", consistency];
    let reply = run(cluster, id, &arguments).await?.json()?;
    ensure!(reply["reply"]["value"] == "cmVk", "{key} through host {id}: {reply}");
    Ok(())
}

/// The number of a machine's group, and the hosts that vote on its log.
async fn placed(cluster: &Cluster, machine: &str) -> Result<(u64, BTreeSet<u64>)> {
    let list = run(cluster, 1, &["machine", "list", machine]).await?.json()?;
    let found = list["machines"].as_array().and_then(|machines| machines.first()).context("no such machine")?.clone();
    let voters = found["voters"].as_array().context("no voters")?.iter().filter_map(Value::as_u64).collect();
    Ok((found["group"].as_u64().context("no group")?, voters))
}

fn data_of(cluster: &Cluster, id: u64, group: u64) -> Result<PathBuf> {
    Ok(cluster.host(id)?.data_dir().join("machines").join(group.to_string()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_host_serves_a_machine_that_is_on_one_of_them() -> Result<()> {
    let (mut cluster, module) = four_hosts().await?;
    run(&cluster, 1, &["machine", "create", "solo", "--replicas", "1", "--module", &module]).await?.json()?;
    let (group, voters) = placed(&cluster, "solo").await?;
    ensure!(voters.len() == 1, "{voters:?}");
    for id in cluster.ids() {
        put(&cluster, id, "solo", &format!("by-{id}")).await?;
        ensure!(data_of(&cluster, id, group)?.exists() == voters.contains(&id), "host {id} of {voters:?}");
    }
    for id in cluster.ids() {
        for consistency in ["local", "linearizable"] {
            get(&cluster, id, "solo", "by-1", consistency).await?;
            get(&cluster, id, "solo", "by-4", consistency).await?;
        }
        // Commands on the machine work through any host, too.
        let limits =
            run(&cluster, id, &["machine", "limits", "--set", "rows=77", "--machine", "solo"]).await?.json()?;
        ensure!(limits.to_string().contains("77"), "{limits}");
        let uploaded = run(&cluster, id, &["module", "upload", &module, "--machine", "solo"]).await?.json()?;
        ensure!(uploaded["existed"] == true, "{uploaded}");
        let refused = run(&cluster, id, &["call", "kv.v1.Kv/Get", "{\"key\": \"none\"}", "--machine", "solo"]).await?;
        ensure!(refused.code == 1 && refused.stderr.contains("NOT_FOUND"), "{refused:?}");
        // Many calls over one connection between the hosts.
        for _ in 0..120 {
            cluster.client(id)?.machines().limits(GetLimits { machine: "solo".into() }).await?;
        }
        // A client that only knows the module's service.
        let mut request = tonic::Request::new(telegraft_proto::kv::GetRequest { key: "by-2".into() });
        request.metadata_mut().insert(MACHINE_METADATA, "solo".parse()?);
        let mut kv = KvClient::new(cluster.client(id)?.channel());
        ensure!(kv.get(request).await?.into_inner().value == b"red"[..], "host {id}");
    }
    // A new machine gets the module of one that may be elsewhere, and may be elsewhere itself.
    for id in cluster.ids() {
        let name = format!("copy-{id}");
        run(&cluster, id, &["machine", "create", &name, "--replicas", "1", "--from", "solo"]).await?.json()?;
        put(&cluster, id, &name, "a").await?;
    }
    let status = at(cluster.client(1)?, &["status", "--machine", "solo"]).await?;
    ensure!(status.code == 0 && status.stdout.matches("no replica").count() == 3, "{status:?}");
    // When its only host is down, the others name the machine.
    let lost = *voters.first().context("no voter")?;
    cluster.kill(lost)?;
    until("status to name the machine", PATIENCE, async || {
        let status = at(cluster.client(lost % 4 + 1)?, &["status"]).await?;
        ensure!(format!("{status:?}").contains("no host of the machine solo is connected"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

/// Without the pause the new voter often ignores the transfer. A busy computer only makes the pause longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_lets_a_new_voter_apply_its_promotion_before_it_transfers_leadership() -> Result<()> {
    let cluster = Cluster::start().await?;
    run(&cluster, 1, &["machine", "create", "solo", "--replicas", "1"]).await?.json()?;
    let (group, voters) = placed(&cluster, "solo").await?;
    let leader = *voters.first().context("no voter")?;
    run(&cluster, 1, &["cluster", "drain", &leader.to_string()]).await?.json()?;
    let group = format!(" group={group} ");
    let second_of = |text: &str| -> Result<f64> {
        let output = cluster.host(leader)?.output()?;
        let line = output.lines().find(|line| line.contains(&group) && line.contains(text));
        let time = line.and_then(|line| line.split(['T', 'Z']).nth(1)).with_context(|| format!("{text}: {output}"))?;
        time.split(':').try_fold(0.0, |sum, part| Ok(sum * 60.0 + part.parse::<f64>()?))
    };
    let transferred = until("the transfer's line", PATIENCE, async || second_of("transfers leadership first")).await?;
    let pause = (transferred - second_of("kind: AddNode")?).rem_euclid(86_400.0);
    ensure!(pause >= 0.1, "{pause} s");
    cluster.passed()
}

/// Number of clients' calls of a kind that each of these hosts has taken, as a leader or a follower.
async fn taken(cluster: &Cluster, kind: &str, hosts: &BTreeSet<u64>) -> Result<Vec<f64>> {
    let mut counts = Vec::new();
    for id in hosts {
        let page = http::get(cluster.host(*id)?.addresses().http, "/metrics").await?.body;
        let lines = page.lines().filter(|line| line.starts_with(&format!("telegraft_calls_total{{kind=\"{kind}\"")));
        counts.push(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum());
    }
    Ok(counts)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_replica_forwards_writes_straight_to_the_leader_and_reads_to_its_own_choice() -> Result<()> {
    let (cluster, module) = four_hosts().await?;
    run(&cluster, 1, &["machine", "create", "far", "--module", &module]).await?.json()?;
    let (_, voters) = placed(&cluster, "far").await?;
    let outsider = cluster.ids().into_iter().find(|id| !voters.contains(id)).context("all hosts vote")?;
    let read = async || {
        let mut request = tonic::Request::new(telegraft_proto::kv::GetRequest { key: "key".into() });
        request.metadata_mut().insert(MACHINE_METADATA, "far".parse()?);
        request.metadata_mut().insert("telegraft-consistency", "linearizable".parse()?);
        anyhow::Ok(KvClient::new(cluster.client(outsider)?.channel()).get(request).await?)
    };
    let mut readers = BTreeSet::new();
    let write = async || {
        let mut request = tonic::Request::new(PutRequest { key: "key".into(), ..PutRequest::default() });
        request.metadata_mut().insert(MACHINE_METADATA, "far".parse()?);
        let reply = KvClient::new(cluster.client(outsider)?.channel()).put(request).await?;
        ensure!(!reply.metadata().contains_key("telegraft-forwarded-hint"), "{reply:?}");
        Ok(())
    };
    for leader in &voters {
        // The leader may change meanwhile.
        until("a write that only the leader takes", PATIENCE, async || {
            run(&cluster, 1, &["cluster", "transfer-leader", "--to", &leader.to_string(), "--machine", "far"])
                .await?
                .json()?;
            write().await?;
            let before = taken(&cluster, "write", &voters).await?;
            write().await?;
            let after = taken(&cluster, "write", &voters).await?;
            let takers: Vec<_> =
                voters.iter().zip(before.iter().zip(&after)).filter(|(_, (old, new))| new > old).collect();
            ensure!(takers.iter().map(|(id, _)| *id).eq([leader]), "{takers:?}, although host {leader} leads");
            Ok(())
        })
        .await?;
        read().await?;
        let before = taken(&cluster, "read", &voters).await?;
        read().await?;
        readers.insert(before.iter().zip(taken(&cluster, "read", &voters).await?).position(|(old, new)| new > *old));
    }
    // A voter that is late for a moment is avoided.
    ensure!(readers.len() < voters.len() && !readers.contains(&None), "reads follow the leader: {readers:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_move_and_return_and_no_write_is_lost() -> Result<()> {
    let (mut cluster, module) = four_hosts().await?;
    run(&cluster, 1, &["machine", "create", "orders", "--module", &module]).await?.json()?;
    let (group, first) = placed(&cluster, "orders").await?;
    ensure!(first.len() == 3, "{first:?}");
    let all: BTreeSet<u64> = cluster.ids().into_iter().collect();
    let mut written = 0;
    // Each host drains in turn, so that each replica leaves and returns.
    for round in 0..5 {
        let (_, voters) = placed(&cluster, "orders").await?;
        let leaves = *voters.first().context("none")?;
        let other = *voters.last().context("none")?;
        let returns = all.difference(&voters).copied().next().context("all vote")?;
        let drained = run(&cluster, other, &["cluster", "drain", &leaves.to_string()]).await?;
        ensure!(drained.code == 0, "{drained:?}");
        for _ in 0..5 {
            put(&cluster, leaves, "orders", &format!("k{written}")).await?;
            written += 1;
        }
        ensure!(placed(&cluster, "orders").await?.1.contains(&returns), "host {returns} has not replaced {leaves}");
        let resumed = run(&cluster, other, &["cluster", "resume", &leaves.to_string()]).await?;
        ensure!(resumed.code == 0, "{resumed:?}");
        let data = data_of(&cluster, leaves, group)?;
        until("the data to leave the host", PATIENCE, async || {
            ensure!(!data.exists(), "host {leaves} still has it in round {round}");
            Ok(())
        })
        .await?;
        if round == 2 {
            cluster.kill(leaves)?;
            cluster.start_host(leaves).await?;
        }
    }
    // The new replicas alone have everything: one of the three is down.
    let (_, voters) = placed(&cluster, "orders").await?;
    let down = *voters.first().context("none")?;
    cluster.kill(down)?;
    for id in all.iter().filter(|id| **id != down) {
        for key in 0..written {
            let key = format!("k{key}");
            until("a read", PATIENCE, async || get(&cluster, *id, "orders", &key, "linearizable").await).await?;
        }
    }
    cluster.start_host(down).await?;
    let hosts = cluster.client(down)?.cluster().hosts(ListHosts {}).await?.into_inner().hosts;
    ensure!(hosts.len() == 4, "{hosts:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_hosts_get_their_share_of_the_machines() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let module = key_value_module(&cluster)?;
    let names: Vec<String> = (0..8).map(|number| format!("m{number}")).collect();
    for name in &names {
        run(&cluster, 1, &["machine", "create", name, "--module", &module]).await?.json()?;
        put(&cluster, 1, name, "before").await?;
    }
    let id = join(&mut cluster).await?;
    let votes = async || {
        let hosts = run(&cluster, id, &["cluster", "hosts"]).await?.json()?;
        let hosts = hosts["hosts"].as_array().context("no hosts")?.clone();
        anyhow::Ok(hosts.iter().filter_map(|host| host["votes"].as_u64()).collect::<Vec<u64>>())
    };
    let before = votes().await?;
    ensure!(before.iter().max() > Some(&8) && before.last() == Some(&0), "{before:?}");
    for _ in 0..2 {
        let balanced = run(&cluster, id, &["cluster", "balance"]).await?;
        ensure!(balanced.code == 0, "{balanced:?}");
        let after = votes().await?;
        ensure!(after.iter().max() <= after.iter().min().map(|least| least + 2).as_ref(), "{before:?} {after:?}");
    }
    for name in &names {
        put(&cluster, id, name, "after").await?;
        for host in cluster.ids() {
            get(&cluster, host, name, "before", "linearizable").await?;
        }
    }
    cluster.passed()
}

/// Starts three hosts with the machine `large`, whose so many `values` of 64 KiB take six seconds to move. Adds a
/// fourth host, and returns its id.
async fn before_a_slow_move(values: u32) -> Result<(Cluster, u64)> {
    let tables = format!("[machine]\nmove_rate_max = \"{}KiB\"\n", values * 64 / 6);
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    run(&cluster, 1, &["machine", "create", "large", "--module", &key_value_module(&cluster)?]).await?.json()?;
    put(&cluster, 1, "large", "small").await?;
    for key in 0..values {
        // Snapshots are compressed.
        let mut value = vec![0; 64 << 10];
        fastrand::fill(&mut value);
        let put = PutRequest { key: key.to_string(), value: value.into() };
        let mut request = tonic::Request::new(put);
        request.metadata_mut().insert(MACHINE_METADATA, "large".parse()?);
        KvClient::new(cluster.client(1)?.channel()).put(request).await?;
    }
    run(&cluster, 1, &["cluster", "transfer-leader", "--to", "1", "--machine", "large"]).await?.json()?;
    let id = join(&mut cluster).await?;
    Ok((cluster, id))
}

/// Moves a replica of a machine with so many values of 64 KiB, at a rate at which that takes six seconds. Checks
/// whether the new host gets a snapshot.
async fn move_slowly(values: u32, by_snapshot: bool) -> Result<()> {
    let (cluster, id) = before_a_slow_move(values).await?;
    let begun = Instant::now();
    // Through the host whose replica is catching up, which takes longer than the command waits for an answer.
    run(&cluster, id, &["cluster", "drain", "3", "--timeout", "2s"]).await?.json()?;
    // A slow computer can only make it take longer.
    ensure!(begun.elapsed() > Duration::from_secs(4), "{:?}", begun.elapsed());
    get(&cluster, id, "large", "small", "linearizable").await?;
    let host = cluster.host(id)?;
    let arrived = "a snapshot has arrived";
    if by_snapshot {
        host.until_logged(arrived).await?;
    } else {
        ensure!(!host.output()?.contains(arrived));
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_replica_moves_by_its_log_at_a_limited_rate_and_votes_only_when_it_has_the_data() -> Result<()> {
    move_slowly(24, false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_replica_moves_by_snapshot_at_a_limited_rate() -> Result<()> {
    move_slowly(48, true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_ends_when_other_hosts_have_the_votes() -> Result<()> {
    let (mut cluster, module) = four_hosts().await?;
    for name in ["a", "b", "c", "d"] {
        run(&cluster, 1, &["machine", "create", name, "--module", &module]).await?.json()?;
    }
    cluster.kill(3)?;
    until("host 3 to be replaced", PATIENCE, async || run(&cluster, 1, &["cluster", "replace", "3"]).await?.json())
        .await?;
    // No machine needs host 3 or this one for a majority any more.
    cluster.kill(2)?;
    for name in ["main", "a", "b", "c", "d"] {
        let request = ["cluster", "transfer-leader", "--to", "4", "--machine", name];
        until("host 4 to lead", PATIENCE, async || run(&cluster, 1, &request).await?.json()).await?;
    }
    let resumed = run(&cluster, 1, &["cluster", "resume", "3"]).await?;
    ensure!(resumed.stderr.contains("permanently removed by an anonymous caller"), "{resumed:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_joining_until_it_has_its_votes() -> Result<()> {
    let (mut cluster, _) = four_hosts().await?;
    let is = async |cluster: &Cluster, state: &str| {
        let hosts = run(cluster, 1, &["cluster", "hosts"]).await?.json()?;
        ensure!(hosts["hosts"][3]["state"] == state, "{hosts}");
        Ok(())
    };
    until("host 4 to be active", PATIENCE, async || is(&cluster, "active").await).await?;
    cluster.kill(4)?;
    // With five hosts, the fourth one is to vote too.
    join(&mut cluster).await?;
    until("host 4 to be joining", PATIENCE, async || is(&cluster, "joining").await).await?;
    cluster.start_host(4).await?;
    until("host 4 to be active again", PATIENCE, async || is(&cluster, "active").await).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_become_quiescent_while_a_drained_host_is_stopped_and_it_catches_up_afterwards() -> Result<()> {
    let (mut cluster, module) = four_hosts().await?;
    let names = ["a", "b", "c"];
    for name in names {
        run(&cluster, 1, &["machine", "create", name, "--module", &module]).await?.json()?;
    }
    run(&cluster, 1, &["cluster", "drain", "3"]).await?.json()?;
    cluster.kill(3)?;
    for name in names {
        put(&cluster, 1, name, "meanwhile").await?;
    }
    for id in [1, 2, 4] {
        until("all machines to be quiescent", PATIENCE, async || {
            let metrics = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
            ensure!(metrics.contains("telegraft_machines_quiescent 4\n"), "host {id} is awake");
            Ok(())
        })
        .await?;
    }
    cluster.start_host(3).await?;
    for name in names {
        until("host 3 to have the write", PATIENCE, async || get(&cluster, 3, name, "meanwhile", "local").await)
            .await?;
    }
    run(&cluster, 1, &["cluster", "resume", "3"]).await?.json()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_does_not_begin_to_move_to_a_host_that_is_down() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    run(&cluster, 1, &["machine", "create", "orders", "--module", &key_value_module(&cluster)?]).await?.json()?;
    put(&cluster, 1, "orders", "before").await?;
    run(&cluster, 1, &["cluster", "transfer-leader", "--to", "1", "--machine", "orders"]).await?.json()?;
    let id = join(&mut cluster).await?;
    let (group, _) = placed(&cluster, "orders").await?;
    cluster.kill(id)?;
    // The drain waits for that host.
    let operator = cluster.client(1)?.clone();
    let drain = tokio::spawn(async move { at(&operator, &["cluster", "drain", "3"]).await });
    until("the move to be decided", PATIENCE, async || {
        placed(&cluster, "orders").await?.1.contains(&id).then_some(()).context("not yet")
    })
    .await?;
    // A slow computer can only make the test miss a move.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let changed = format!("changing the members group={group} ");
    ensure!(!cluster.host(1)?.output()?.contains(&changed), "{}", cluster.host(1)?.tail(10));
    cluster.start_host(id).await?;
    let drained = drain.await??;
    ensure!(drained.code == 0, "{drained:?}");
    cluster.host(1)?.until_logged(&changed).await?;
    get(&cluster, id, "orders", "before", "linearizable").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_pauses_while_its_machine_could_lose_no_further_voter() -> Result<()> {
    let (mut cluster, id) = before_a_slow_move(24).await?;
    let copied = async |cluster: &Cluster| {
        let machines = cluster.client(id)?.status(false).await?.machines;
        anyhow::Ok(machines.iter().find(|one| one.machine == "large").map_or(0, |one| one.last_index))
    };
    cluster.kill(2)?;
    let operator = cluster.client(1)?.clone();
    let drain = tokio::spawn(async move { at(&operator, &["cluster", "drain", "3", "--timeout", "60s"]).await });
    until("the move to be decided", PATIENCE, async || {
        placed(&cluster, "large").await?.1.contains(&id).then_some(()).context("not yet")
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(copied(&cluster).await? == 0, "the move has begun");

    cluster.start_host(2).await?;
    until("the move to begin", PATIENCE, async || (copied(&cluster).await? > 0).then_some(()).context("not yet"))
        .await?;
    cluster.kill(2)?;
    // Longer than the whole move.
    tokio::time::sleep(Duration::from_secs(8)).await;
    put(&cluster, 1, "large", "meanwhile").await?;
    ensure!(copied(&cluster).await? < 24 && !drain.is_finished(), "the move has continued");

    cluster.start_host(2).await?;
    let drained = drain.await??;
    ensure!(drained.code == 0 && drained.stderr.contains("waiting for host 2, which is down"), "{drained:?}");
    get(&cluster, id, "large", "meanwhile", "linearizable").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_who_is_too_late_is_told_who_has_changed_the_machine() -> Result<()> {
    let cluster = Cluster::start().await?;
    let told = async |command: &str, done: &str| {
        let ran = run(&cluster, 2, &command.split(' ').collect::<Vec<_>>()).await?;
        let says = ran.stderr.contains("an anonymous caller (at 127.0.0.1:") && ran.stderr.contains(done);
        ensure!(ran.code == 1 && says, "{ran:?}");
        Ok(())
    };
    run(&cluster, 1, &["machine", "create", "old"]).await?.json()?;
    told("machine create old", "has created it").await?;
    run(&cluster, 1, &["machine", "rename", "old", "new"]).await?.json()?;
    told("machine rename old other", "has renamed it").await?;
    told("machine create new", "has given it this name").await?;
    run(&cluster, 1, &["machine", "drop", "new", "--yes"]).await?.json()?;
    told("machine drop new --yes", "has dropped it").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_and_the_status_succeed_only_when_the_new_host_votes() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    run(&cluster, 1, &["machine", "create", "orders", "--module", &key_value_module(&cluster)?]).await?.json()?;
    put(&cluster, 1, "orders", "before").await?;
    cluster.kill(3)?;
    cluster.host(3)?.wipe()?;
    let replace = async |cluster: &Cluster| run(cluster, 1, &["cluster", "replace", "3"]).await?.json();
    let begun = until("host 3 to be replaced", PATIENCE, async || replace(&cluster).await).await?;
    ensure!(begun["left_to_do"].to_string().contains("no new host has joined"), "{begun}");
    for id in [1, 2] {
        let status = run(&cluster, id, &["status"]).await?;
        ensure!(status.code == 1 && status.stdout.contains("host 3 was replaced"), "{status:?}");
    }
    cluster.host_mut(3)?.start()?;
    until("the replacement to be complete", PATIENCE, async || {
        replace(&cluster).await?["left_to_do"].is_null().then_some(()).context("not yet")
    })
    .await?;
    cluster.kill(2)?;
    until("a write without host 2", PATIENCE, async || put(&cluster, 1, "orders", "after").await).await?;
    cluster.start_host(2).await?;
    until("a healthy cluster", PATIENCE, async || run(&cluster, 3, &["status"]).await?.json()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_may_be_stopped_and_votes_when_it_is_resumed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    run(&cluster, 1, &["cluster", "drain", "3"]).await?.json()?;
    cluster.kill(3)?;
    for id in [1, 2] {
        until("a healthy cluster", PATIENCE, async || run(&cluster, id, &["status"]).await?.json()).await?;
    }
    let early = run(&cluster, 1, &["cluster", "resume", "3"]).await?.json()?;
    ensure!(early["left_to_do"].to_string().contains("host 3 is down"), "{early}");
    cluster.start_host(3).await?;
    until("host 3 to be seen", PATIENCE, async || {
        let resumed = run(&cluster, 1, &["cluster", "resume", "3"]).await?.json()?;
        resumed["left_to_do"].is_null().then_some(()).context("not yet")
    })
    .await?;
    ensure!(cluster.machine(1).await?.voters == [1, 2, 3]);
    cluster.passed()
}

/// Follows the steps of docs/operating/repair/lost-machine-majority.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_without_a_majority_continues_from_its_survivor_while_the_others_serve() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    run(&cluster, 1, &["machine", "create", "orders", "--module", &key_value_module(&cluster)?]).await?.json()?;
    join(&mut cluster).await?;
    join(&mut cluster).await?;
    until("a healthy cluster", PATIENCE, async || run(&cluster, 1, &["status"]).await?.json()).await?;
    let recover = ["machine", "recover", "orders", "--yes"];
    let needless = run(&cluster, 4, &recover).await?;
    ensure!(needless.code == 1 && needless.stderr.contains("needs no recovery"), "{needless:?}");
    run(&cluster, 1, &["cluster", "transfer-leader", "--to", "2", "--machine", "orders"]).await?.json()?;
    // This write needs host 1, which may not learn that it is committed.
    cluster.kill(3)?;
    put(&cluster, 2, "orders", "acknowledged").await?;
    cluster.kill(2)?;
    let (old, _) = placed(&cluster, "orders").await?;
    let dry_run = async || run(&cluster, 4, &["machine", "recover", "orders", "--dry-run"]).await?.json();
    ensure!(until("the survivor", PATIENCE, dry_run).await?["host_id"] == 1);
    let unconfirmed = run(&cluster, 4, &recover[..3]).await?;
    ensure!(unconfirmed.code == 1 && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    run(&cluster, 4, &recover).await?.json()?;
    get(&cluster, 5, "orders", "acknowledged", "linearizable").await?;
    put(&cluster, 1, "orders", "after").await?;

    cluster.start_host(2).await?;
    cluster.start_host(3).await?;
    for id in [2, 3] {
        until("the old replica to go", PATIENCE, async || {
            ensure!(!data_of(&cluster, id, old)?.exists());
            get(&cluster, id, "orders", "after", "linearizable").await
        })
        .await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_is_recovered_although_one_of_its_new_voters_is_lost() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let module = key_value_module(&cluster)?;
    run(&cluster, 1, &["machine", "create", "orders", "--module", &module]).await?.json()?;
    put(&cluster, 1, "orders", "before").await?;
    // Host 3 stays a voter of the directory, but loses its replica.
    let (group, _) = placed(&cluster, "orders").await?;
    cluster.wait_for_agreement().await?;
    until("host 1 to have it", PATIENCE, async || get(&cluster, 1, "orders", "before", "local").await).await?;
    cluster.kill(3)?;
    let promises = cluster.host(3)?.data_dir().join("given-up");
    fs::create_dir_all(&promises)?;
    fs::write(promises.join(group.to_string()), "{")?;
    cluster.start_host(3).await?;
    cluster.kill(2)?;
    until("a refusal because of host 3", PATIENCE, async || {
        let ran = run(&cluster, 1, &["machine", "recover", "orders", "--dry-run"]).await?;
        ensure!(
            ran.code == 1 && ran.stderr.contains("host 3 is up") && ran.stderr.contains("cannot be started"),
            "{ran:?}"
        );
        Ok(())
    })
    .await?;
    // Now the replica starts without data, and with promises that keep it from voting for host 1.
    fs::write(
        promises.join(group.to_string()),
        r#"{"term":1000,"log_term":1000,"log_index":1000,"is_removed":false}"#,
    )?;
    let dry_run = async || run(&cluster, 1, &["machine", "recover", "orders", "--dry-run"]).await?.json();
    until("the survivor", PATIENCE, dry_run).await?;
    run(&cluster, 1, &["machine", "recover", "orders", "--yes"]).await?.json()?;
    get(&cluster, 3, "orders", "before", "linearizable").await?;
    until("host 2 to be replaced", PATIENCE, async || run(&cluster, 1, &["cluster", "replace", "2"]).await?.json())
        .await?;
    cluster.passed()
}
