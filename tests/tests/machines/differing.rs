//! Tests a replica that differs from the others: it is detected, halts and reports the reason. Replicas that agree
//! need no entries for that.

use telegraft_proto::kv::{GetReply, kv_client::KvClient};

use super::*;

async fn put(host: &HostClient, key: &str) -> Result<u64> {
    let payload = PutRequest { key: key.to_owned(), value: b"value".to_vec().into() }.encode_to_vec().into();
    let call = WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..Default::default() };
    Ok(host.write(call, PATIENCE).await?.index)
}

/// Checks that a host whose replica has halted gets its answers from another one. Its own has a wrong version of the
/// key.
async fn check_forwards_reads(host: &HostClient) -> Result<()> {
    let request = GetRequest { key: "a".to_owned() };
    let right_reply = KvClient::new(host.channel()).get(request.clone()).await?.into_inner();
    ensure!((1..=2).contains(&right_reply.version), "{right_reply:?}");
    for consistency in [Consistency::Local, Consistency::AtLeast, Consistency::Linearizable] {
        let call = ReadCall {
            method: "kv.v1.Kv/Get".to_owned(),
            payload: request.encode_to_vec().into(),
            consistency: consistency.into(),
            min_index: 1,
            ..Default::default()
        };
        let reply = GetReply::decode(host.query(call, PATIENCE).await?.payload)?;
        ensure!(reply == right_reply, "{consistency:?}: {reply:?}");
    }
    let called = at(host, &["call", "Kv/Get", r#"{"key": "a"}"#]).await?;
    ensure!(called.code == 0, "{called:?}");
    KvClient::new(host.channel()).put(PutRequest { key: "b".to_owned(), ..Default::default() }).await?;
    // An operator still learns of the halt.
    let refused = at(host, &["sql", "SELECT 1"]).await?;
    ensure!(refused.stderr.contains("HALTED"), "{refused:?}");
    Ok(())
}

/// Makes host `id` the leader.
async fn make_leader(cluster: &mut Cluster, id: u64) -> Result<()> {
    until("the transfer", PATIENCE, async || {
        let request = TransferLeadership { machine: String::new(), to: id };
        ClusterClient::new(cluster.client(id)?.channel()).transfer_leader(request).await?;
        ensure!(cluster.wait_for_leader().await?.id == id, "the leadership moved on");
        Ok(())
    })
    .await
}

async fn halted(cluster: &Cluster, id: u64) -> Result<MachineStatus> {
    until("the machine to halt", PATIENCE, async || {
        let machine = cluster.machine(id).await?;
        ensure!(!machine.halted.is_empty(), "it has not halted: {machine:?}");
        Ok(machine)
    })
    .await
}

/// The value of a metric of the machine.
fn metric(page: &str, name: &str) -> Option<u64> {
    let line = page.lines().find(|line| line.starts_with(&format!("{name}{{")))?;
    line.split_whitespace().last()?.parse().ok()
}

async fn health(host: &HostClient) -> Result<ServingStatus> {
    let mut client = HealthClient::new(host.channel());
    Ok(client.check(HealthCheckRequest { service: String::new() }).await?.into_inner().status())
}

/// Stops a host, changes a row of its machine's database, and starts it again.
async fn tamper(cluster: &mut Cluster, id: u64) -> Result<()> {
    cluster.wait_until_applied().await?;
    ensure!(cluster.host_mut(id)?.terminate(PATIENCE)?.success());
    let file = cluster.host(id)?.data_dir().join("machines/1").join("machine.db");
    // With valid checksums, so that the change is no damage.
    telegraft_sqlite::checksums::register();
    let database = rusqlite::Connection::open(&file)?;
    let changed = database.execute("UPDATE pairs SET version = version + 5 WHERE key = CAST('a' AS BLOB)", [])?;
    ensure!(changed == 1, "{changed} rows were changed");
    drop(database);
    cluster.start_host(id).await
}

/// Checks that the host with the halted machine does not stay the leader, even if it is elected again.
async fn check_does_not_lead(cluster: &mut Cluster, victim: u64) -> Result<()> {
    let leader = until("another leader", PATIENCE, async || {
        let leader = cluster.wait_for_leader().await?;
        ensure!(leader.id != victim, "it is still the leader");
        Ok(leader.id)
    })
    .await?;
    let request = TransferLeadership { machine: String::new(), to: victim };
    let _ = ClusterClient::new(cluster.client(leader)?.channel()).transfer_leader(request).await;
    until("another leader again", PATIENCE, async || {
        ensure!(cluster.wait_for_leader().await?.id != victim, "it is still the leader");
        Ok(())
    })
    .await?;
    Ok(())
}

/// Checks that the host with the halted machine forwards reads and writes to a host that can answer them, and
/// reports the problem in its status, health and metrics.
async fn check_serves_nothing(cluster: &Cluster, victim: u64, other: u64) -> Result<()> {
    let host = cluster.client(victim)?.clone();
    check_forwards_reads(&host).await?;
    put(&host, "b").await?;
    let addresses = cluster.host(victim)?.addresses();
    let ready = http::get(addresses.http, "/readyz").await?;
    ensure!(ready.status == 503 && ready.body.contains("halted"), "{ready:?}");
    let metrics = http::get(addresses.http, "/metrics").await?.body;
    ensure!(metric(&metrics, "telegraft_machine_halted") == Some(1), "{metrics}");
    until("the health service to notice", PATIENCE, async || {
        ensure!(health(&host).await? == ServingStatus::NotServing, "it reports that it serves");
        Ok(())
    })
    .await?;
    let status = at(cluster.client(other)?, &["--json", "status"]).await?;
    let seen: Value = serde_json::from_str(&status.stdout)?;
    ensure!(status.code == 1 && seen["ok"] == false && seen["troubles"].to_string().contains("halted"), "{seen}");
    let table = at(cluster.client(other)?, &["status"]).await?;
    ensure!(table.stdout.contains("halted"), "{}", table.stdout);
    let upload = cluster.client(victim)?.modules().list(ListModules::default()).await;
    ensure!(upload.is_ok(), "listing modules must still work: {upload:?}");
    Ok(())
}

/// Checks that the other hosts continue, agree with each other, and have an alarm.
async fn check_others_continue(cluster: &Cluster, others: &[u64]) -> Result<()> {
    let index = put(cluster.client(others[1])?, "c").await?;
    for id in others {
        until("another comparison", PATIENCE, async || {
            let machine = cluster.machine(*id).await?;
            ensure!(machine.verified_index > index && machine.halted.is_empty(), "{machine:?}");
            ensure!(!machine.alarms.is_empty(), "no alarm");
            Ok(())
        })
        .await?;
        let page = http::get(cluster.host(*id)?.addresses().http, "/metrics").await?.body;
        ensure!(metric(&page, "telegraft_machine_halted") == Some(0), "{page}");
        ensure!(metric(&page, "telegraft_alarms").is_some_and(|alarms| alarms > 0), "{page}");
        ensure!(metric(&page, "telegraft_effect_digest_verified_index").is_some_and(|at| at > index), "{page}");
        ensure!(health(cluster.client(*id)?).await? == ServingStatus::Serving);
    }
    let history = history_of(cluster.client(others[0])?).await?;
    ensure!(history.iter().any(|entry| entry.what == "replicas-differ"), "{history:?}");
    Ok(())
}

/// Checks that rebuilding the state from the log works, as the message of the halted machine recommends, but
/// not while no other replica runs.
async fn check_rebuild(cluster: &mut Cluster, victim: u64) -> Result<()> {
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != victim).collect();
    others.iter().try_for_each(|id| cluster.kill(*id))?;
    let refused = at(cluster.client(victim)?, &["host", "repair"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("may have the only good data"), "{refused:?}");
    cluster.start_all().await?;
    until("the repair", PATIENCE, async || {
        let repaired = at(cluster.client(victim)?, &["host", "repair"]).await?;
        ensure!(repaired.code == 0 && repaired.stdout.contains("has rebuilt main"), "{repaired:?}");
        Ok(())
    })
    .await?;
    cluster.wait_for_leader().await?;
    let index = put(cluster.client(victim)?, "e").await?;
    until("the rebuilt machine to agree with the others", PATIENCE, async || {
        let machine = cluster.machine(victim).await?;
        ensure!(machine.verified_index >= index && machine.halted.is_empty(), "{machine:?}");
        Ok(())
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_differs_is_detected_and_stops_serving_and_the_others_continue() -> Result<()> {
    let plan = Plan { tables: INTERVAL.to_owned(), ..Default::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(KV).await?;
    put(cluster.client(1)?, "a").await?;
    // Each host reports that the replicas agree.
    for id in cluster.ids() {
        until("a comparison", PATIENCE, async || {
            let machine = cluster.machine(id).await?;
            ensure!(machine.verified_index > 0 && machine.halted.is_empty(), "{machine:?}");
            Ok(())
        })
        .await?;
    }
    let victim = cluster.wait_for_leader().await?.id % 3 + 1;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != victim).collect();
    tamper(&mut cluster, victim).await?;
    // Make this host the leader, so that its wrong effects are compared with those of two followers.
    cluster.wait_for_leader().await?;
    make_leader(&mut cluster, victim).await?;
    let begun = Instant::now();
    put(cluster.client(others[0])?, "a").await?;
    let machine = halted(&cluster, victim).await?;
    println!("detected after {:?}: {}", begun.elapsed(), machine.halted);

    check_does_not_lead(&mut cluster, victim).await?;
    check_serves_nothing(&cluster, victim, others[0]).await?;
    check_others_continue(&cluster, &others).await?;

    // After a restart the machine is still halted, but the host votes: with another host killed there is still a
    // majority.
    cluster.kill(victim)?;
    cluster.start_host(victim).await?;
    halted(&cluster, victim).await?;
    cluster.kill(others[0])?;
    put(cluster.client(others[1])?, "d").await?;
    ensure!(cluster.host_mut(victim)?.is_live());
    cluster.start_host(others[0]).await?;

    ensure!(machine.halted.contains("telegraft machine rebuild"), "the message has no fix: {}", machine.halted);
    check_rebuild(&mut cluster, victim).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// Waits until all hosts know that the replicas agree up to this entry.
async fn until_verified(cluster: &mut Cluster, index: u64) -> Result<()> {
    until("the comparison", PATIENCE, async || {
        for machine in cluster.machines().await?.values() {
            ensure!(machine.verified_index >= index, "{machine:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_agree_are_verified_without_a_checkpoint_also_after_a_restart() -> Result<()> {
    // No checkpoint is proposed in the first interval.
    let plan = Plan { tables: "[machine]\ndigest_interval = \"1h\"\n".to_owned(), ..Default::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(KV).await?;
    let index = put(cluster.client(1)?, "a").await?;
    until_verified(&mut cluster, index).await?;
    let leader = cluster.wait_for_leader().await?.id;
    cluster.kill(leader)?;
    cluster.start_host(leader).await?;
    until_verified(&mut cluster, index).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_makes_one_comparison_and_then_writes_nothing() -> Result<()> {
    let plan = Plan { tables: INTERVAL.to_owned(), ..Default::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(&PROBE.build()?).await?;
    write(cluster.client(1)?, RUN, "INSERT INTO t(v) VALUES ('x')").await?;
    // Wait for the last comparison, after which there are only its own entries.
    let idle = async |cluster: &mut Cluster| {
        until("an idle cluster", PATIENCE, async || {
            let before = cluster.wait_until_applied().await?;
            tokio::time::sleep(Duration::from_millis(700)).await;
            let after = cluster.wait_until_applied().await?;
            ensure!(before == after, "{} entries more", after - before);
            Ok(after)
        })
        .await
    };
    until_verified(&mut cluster, 1).await?;
    let idle_index = idle(&mut cluster).await?;
    let verified: Vec<u64> = cluster.machines().await?.values().map(|machine| machine.verified_index).collect();
    ensure!(verified.iter().all(|index| *index > 0 && *index <= idle_index), "{verified:?}");
    // One write causes one comparison. If digests take longer than this short interval, that is a checkpoint, and a
    // report of each host.
    let index = write(cluster.client(2)?, RUN, "INSERT INTO t(v) VALUES ('y')").await?.index;
    let idle_index = until("the comparison", PATIENCE, async || {
        for machine in cluster.machines().await?.values() {
            ensure!(machine.verified_index >= index, "{machine:?}");
        }
        idle(&mut cluster).await
    })
    .await?;
    ensure!(idle_index - index <= 8, "{} entries for one comparison", idle_index - index);
    let digests: Vec<String> = cluster.machines().await?.into_values().map(|machine| machine.effect_digest).collect();
    ensure!(digests[0].len() == 64 && digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
    cluster.passed()
}

/// The reason with which a call is refused; `None` if it succeeds.
async fn refusal(host: &HostClient, consistency: Option<Consistency>) -> Result<String> {
    let within = Duration::from_secs(3);
    let answer = match consistency {
        Some(consistency) => {
            let payload = GetRequest { key: "a".to_owned() }.encode_to_vec().into();
            let method = "kv.v1.Kv/Get".to_owned();
            host.query(ReadCall { method, payload, consistency: consistency.into(), ..Default::default() }, within)
                .await
        }
        None => {
            let payload = PutRequest { key: "b".to_owned(), value: b"b".to_vec().into() }.encode_to_vec().into();
            host.request(WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..Default::default() }, within).await
        }
    };
    let Err(status) = answer else { return Ok("answered".to_owned()) };
    Ok(reason(&status).with_context(|| format!("no ErrorInfo in {status:?}"))?.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_that_differ_answer_nothing_that_must_be_right_until_the_third_settles_it() -> Result<()> {
    let plan = Plan { tables: INTERVAL.to_owned(), ..Default::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(KV).await?;
    put(cluster.client(1)?, "a").await?;
    cluster.wait_until_applied().await?;
    cluster.kill(3)?;
    tamper(&mut cluster, 2).await?;
    put(cluster.client(1)?, "a").await?;
    for id in [1, 2] {
        let host = cluster.client(id)?.clone();
        until("the difference to be found", PATIENCE, async || {
            let refused = refusal(&host, Some(Consistency::Linearizable)).await?;
            ensure!(refused == "REPLICAS_DIFFER", "host {id}, a linearizable read: {refused}");
            Ok(())
        })
        .await?;
        let written = refusal(&host, None).await?;
        ensure!(written == "REPLICAS_DIFFER", "host {id}, a write: {written}");
        let local = refusal(&host, Some(Consistency::Local)).await?;
        ensure!(local == "answered", "host {id}, a local read: {local}");
        let ready = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 503 && ready.body.contains("replicas differ"), "{ready:?}");
    }
    let status = at(cluster.client(1)?, &["--json", "status"]).await?;
    ensure!(status.code == 1 && status.stdout.contains("no digest has a majority"), "{status:?}");
    // It is known after a restart as well.
    cluster.kill(1)?;
    cluster.start_host(1).await?;
    let host = cluster.client(1)?.clone();
    until("a leader", PATIENCE, async || {
        let refused = refusal(&host, Some(Consistency::Linearizable)).await?;
        ensure!(refused == "REPLICAS_DIFFER", "after a restart: {refused}");
        Ok(())
    })
    .await?;

    cluster.start_host(3).await?;
    halted(&cluster, 2).await?;
    put(cluster.client(1)?, "c").await?;
    let settled = refusal(cluster.client(3)?, Some(Consistency::Linearizable)).await?;
    ensure!(settled == "answered", "after the third has reported: {settled}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_that_an_operator_has_settled_does_not_return_with_a_restart() -> Result<()> {
    // The digests arrive well within half of this interval.
    let tables = "[machine]\ndigest_interval = \"2s\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 2, tables, ..Default::default() }).await?;
    cluster.install(KV).await?;
    put(cluster.client(1)?, "a").await?;
    tamper(&mut cluster, 2).await?;
    put(cluster.client(1)?, "a").await?;
    for id in [1, 2] {
        halted(&cluster, id).await?;
    }
    // The steps of docs/operating/repair/replicas-differ.md, where host 1 is right.
    let folders = [cluster.host(1)?.data_dir().join("machines/1"), cluster.host(2)?.data_dir().join("machines/1")];
    for (id, folder) in (1..).zip(&folders) {
        cluster.kill(id)?;
        fs::write(folder.join("ignore-differences"), "")?;
    }
    for name in ["machine.db", "machine.db-wal", "machine.db-shm"] {
        let _ = fs::remove_file(folders[1].join(name));
    }
    let _ = fs::remove_dir_all(folders[1].join("snapshots"));
    cluster.start_all().await?;
    let index = put(cluster.client(1)?, "c").await?;
    // An agreement alone ends at the write.
    until_verified(&mut cluster, index + 1).await?;
    for folder in &folders {
        fs::remove_file(folder.join("ignore-differences"))?;
    }

    let follower = cluster.wait_for_leader().await?.id % 2 + 1;
    cluster.kill(follower)?;
    cluster.start_host(follower).await?;
    let host = cluster.client(follower)?.clone();
    until("a linearizable read", PATIENCE, async || {
        let answer = refusal(&host, Some(Consistency::Linearizable)).await?;
        ensure!(answer == "answered", "{answer}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
