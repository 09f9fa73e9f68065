//! What every client library must do, with separate calls and with streams. Each `Put` raises its key's version by one,
//! so versions count how often writes were applied.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::{Consistency, CreateMachine, stream_call::Call};
use telegraft_tests::{
    client::{Answer, HostClient},
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;
use tonic::Code;

use crate::{
    driver::Driver,
    kv::{GetReply, GetRequest},
    links,
    proxy::{Proxy, RETRY_DELAY, TOKEN},
    subscriptions, tokens,
};

/// Number of concurrent writers under faults. Half of them share a client with a stream, the others one without.
const WRITERS: usize = 8;

pub fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.clients().iter().map(|host| host.address().to_string()).collect()
}

/// Runs all checks on a cluster with the key-value module.
pub async fn all(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    for stream in [false, true] {
        let proxy = Proxy::start(cluster.client(1)?.clone()).await?;
        // Attempts are counted, so a slow host must not add any.
        let client =
            json!({ "hosts": [proxy.address], "stream": stream, "token": TOKEN, "grpc": true, "attempt_ms": 30_000 });
        writes_follow_the_rules(driver, cluster, &proxy, &client).await.with_context(|| client.to_string())?;
        reads_carry_the_index(driver, &proxy, &client).await.with_context(|| client.to_string())?;
    }
    a_write_that_reaches_no_host_is_not_applied(driver).await?;
    writes_go_to_the_leader(driver, cluster).await?;
    links::all(driver, cluster).await?;
    each_machine_has_its_own_index(driver, cluster).await?;
    clients_continue_when_their_name_gets_another_machine(driver, cluster).await?;
    a_first_write_creates_its_machine(driver, cluster).await?;
    each_write_is_applied_once_while_leaders_fail(driver, cluster).await?;
    subscriptions::all(driver, cluster).await?;
    tokens::all(driver, cluster).await?;
    certificates_and_tokens_are_verified(driver, cluster).await
}

/// The version of a key at the newest index, according to a host and not to a library; 0 if the key does not exist.
async fn version(cluster: &mut Cluster, key: &str) -> Result<u64> {
    let index = cluster.wait_until_applied().await?;
    let host: &HostClient = cluster.client(1)?;
    match host.read("kv.v1.Kv/Get", &GetRequest { key: key.to_owned() }, index).await {
        Ok(Answer::<GetReply> { message, .. }) => Ok(message.version),
        Err(status) if status.code() == Code::NotFound => Ok(0),
        Err(status) => Err(status.into()),
    }
}

async fn writes_follow_the_rules(driver: &Driver, cluster: &mut Cluster, proxy: &Proxy, client: &Value) -> Result<()> {
    // The events, the number of attempts, the error's reason and `applied`, and how often the write is applied.
    for (events, attempts, error, applied) in [
        ("lost lost", 3, None, 1),
        ("overloaded", 2, None, 1),
        ("late", 2, None, 1),
        ("lost late", 2, Some(("WRITE_EXPIRED", "unknown")), 1),
        ("replaced", 2, None, 1),
        ("lost replaced", 2, Some(("OTHER_ORIGIN", "unknown")), 1),
        ("full", 1, Some(("DISK_FULL", "no")), 0),
        ("lost overloaded full", 3, Some(("DISK_FULL", "unknown")), 1),
    ] {
        let key = format!("{events}:{}", client["stream"]);
        let answer = driver.put(client, &key).await?;
        let seen = proxy.take_seen().await;
        let all = format!("{key}: {answer} after {seen:#?}");
        match error {
            None => ensure!(answer["version"] == 1, "{all}"),
            Some((reason, applied)) => ensure!(answer["reason"] == reason && answer["applied"] == applied, "{all}"),
        }
        let warns = answer["text"].as_str().is_some_and(|text| text.contains("may have been applied"));
        ensure!(warns == (answer["applied"] == "unknown"), "{all}");
        ensure!(seen.len() == attempts, "{all}");
        ensure!(seen.iter().all(|one| client["stream"] == one.streamed), "{all}");
        ensure!(!events.starts_with("lost") || seen.iter().all(|one| one.call == seen[0].call), "{all}");
        ensure!(events != "overloaded" || seen[1].at - seen[0].at >= RETRY_DELAY, "{all}");
        ensure!(version(cluster, &key).await? == applied, "{all}");
    }
    // The module's rejection holds for all attempts, and is not retried.
    let answer = driver.put(client, "").await?;
    ensure!(answer["code"] == Code::InvalidArgument as i32 && answer["reason"] == "REJECTED", "{answer}");
    ensure!(answer["applied"] == "no" && proxy.take_seen().await.len() == 1, "{answer}");
    Ok(())
}

async fn reads_carry_the_index(driver: &Driver, proxy: &Proxy, client: &Value) -> Result<()> {
    let before = driver.get(client, "missing").await?;
    ensure!(before["code"] == Code::NotFound as i32 && before["applied"] == "no", "{before}");
    let index = driver.put(client, "read").await?["index"].as_u64().context("no index")?;
    ensure!(before["index"].as_u64() < Some(index), "{before}, then {index}");
    let mut other = client.clone();
    other["name"] = "another client".into();
    for (call, consistency, min_index) in [
        (json!({ "client": client }), Consistency::AtLeast, index),
        (json!({ "client": other, "observe": index }), Consistency::AtLeast, index),
        (json!({ "client": client, "linearizable": true }), Consistency::Linearizable, 0),
    ] {
        let mut call = call;
        (call["key"], call["put"]) = ("read".into(), false.into());
        proxy.take_seen().await;
        let answer = driver.call(call).await?;
        let Some(Call::Read(read)) = proxy.take_seen().await.pop().map(|seen| seen.call) else { bail!("{answer}") };
        ensure!(answer["version"].is_u64(), "{answer}");
        ensure!(read.consistency() == consistency && read.min_index >= min_index, "{read:?}");
    }
    Ok(())
}

async fn a_write_that_reaches_no_host_is_not_applied(driver: &Driver) -> Result<()> {
    let client = json!({ "hosts": ["127.0.0.1:2"], "stream": false });
    let answer = driver.call(json!({ "client": client, "key": "a", "put": true, "timeout_ms": 200 })).await?;
    ensure!(answer["applied"] == "no" && answer["text"].to_string().contains("127.0.0.1:2"), "{answer}");
    Ok(())
}

async fn writes_go_to_the_leader(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    // A client moves once the leader has answered its probe. The leader may change meanwhile.
    until("a client that has moved to the leader", PATIENCE, async || {
        let leader = cluster.wait_for_leader().await?.id;
        let leader = cluster.client(leader)?.address().to_string();
        let mut hosts = addresses(cluster);
        hosts.sort_by_key(|host| *host == leader);
        let answer = driver.put(&json!({ "hosts": hosts, "stream": false, "name": "writer" }), "leader").await?;
        ensure!(answer["version"].is_u64() && answer["host"] == leader, "{answer}");
        // Each call has a new client of the machine, made from one that is at a follower. A read does not look for the
        // leader.
        let parent = json!({ "hosts": hosts, "stream": false, "name": "parent" });
        for put in [true, false] {
            let answer = driver.call(json!({ "client": parent, "anew": "main", "key": "leader", "put": put })).await?;
            ensure!(answer["version"].is_u64() && answer["host"] == leader, "{answer}");
        }
        Ok(())
    })
    .await
}

/// Two of the hosts have no replica of the second machine, whose log is shorter than the first one's.
async fn each_machine_has_its_own_index(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    let create = CreateMachine { name: "second".to_owned(), replicas: 1, from: "main".to_owned(), own_module: false };
    cluster.client(1)?.machines().create(create).await?;
    let of_main = cluster.wait_until_applied().await?;
    for (version, host) in (1..).zip(addresses(cluster)) {
        let client = json!({ "hosts": [host], "stream": version == 2, "machine": "second" });
        until("the machine on this host", PATIENCE, async || {
            let answer = driver.get(&client, "missing").await?;
            ensure!(answer["code"] == Code::NotFound as i32 && answer["reason"] == "REJECTED", "{answer}");
            Ok(())
        })
        .await?;
        for answer in [driver.put(&client, "leader").await?, driver.get(&client, "leader").await?] {
            ensure!(answer["version"] == version && answer["index"].as_u64() < Some(of_main), "{answer}");
        }
    }
    Ok(())
}

/// The same client creates the machine again after it was dropped.
async fn a_first_write_creates_its_machine(driver: &Driver, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    let file = cluster.folder()?.join("kv.wasm");
    fs::write(&file, telegraft_modules::KV)?;
    let set =
        ["template", "set", "new/*", "--create-on-write", "--quota", "1", "--replicas", "1", "--json", "--module"];
    at(host, &[&set[..], &[&file.to_string_lossy()]].concat()).await?.json()?;
    for stream in [false, true] {
        let client = json!({ "hosts": addresses(cluster), "stream": stream, "machine": "new/1" });
        let read = driver.get(&client, "k").await?;
        ensure!(read["code"] == Code::NotFound as i32 && read["reason"] == "BAD_CALL", "{read}");
        for _ in 0..2 {
            for answer in [driver.put(&client, "k").await?, driver.get(&client, "k").await?] {
                ensure!(answer["version"] == 1, "{answer}");
            }
            at(host, &["machine", "drop", "new/1", "--yes", "--json"]).await?.json()?;
        }
    }
    Ok(())
}

/// The machine that gets the name is the older one, and has the shorter log.
async fn clients_continue_when_their_name_gets_another_machine(driver: &Driver, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    for name in ["spare", "shop"] {
        host.machines()
            .create(CreateMachine { name: name.to_owned(), replicas: 1, from: "main".to_owned(), own_module: false })
            .await?;
    }
    let [writer, reader] =
        [false, true].map(|stream| json!({ "hosts": addresses(cluster), "stream": stream, "machine": "shop" }));
    for version in 1..=20 {
        let answer = driver.put(if version % 2 == 0 { &reader } else { &writer }, "k").await?;
        ensure!(answer["version"] == version, "{answer}");
    }
    until("the replacement", PATIENCE, async || {
        at(host, &["machine", "rename", "spare", "shop", "--replace", "--yes", "--json"]).await?.json()
    })
    .await?;
    until("the new machine on every host", PATIENCE, async || {
        for host in cluster.clients() {
            ensure!(!at(host, &["machine", "list"]).await?.stdout.contains("spare"));
        }
        Ok(())
    })
    .await?;
    for answer in [driver.put(&writer, "k").await?, driver.get(&writer, "k").await?, driver.get(&reader, "k").await?] {
        ensure!(answer["version"] == 1 && answer["index"].as_u64() < Some(20), "{answer}");
    }
    Ok(())
}

async fn each_write_is_applied_once_while_leaders_fail(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    let counts = Arc::<[AtomicU64; WRITERS]>::default();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let driver = driver.clone();
        let stop = stop.clone();
        let counts = counts.clone();
        let client = json!({ "hosts": addresses(cluster), "stream": writer % 2 == 1 });
        let key = format!("{writer}");
        writers.spawn(async move {
            while !stop.load(Relaxed) {
                let count = counts[writer].load(Relaxed) + 1;
                for answer in [driver.put(&client, &key).await?, driver.get(&client, &key).await?] {
                    ensure!(answer["version"] == count, "write {count} of {key} with {client}: {answer}");
                }
                counts[writer].store(count, Relaxed);
            }
            Ok(())
        });
    }
    let mut progress = async || {
        let before: Vec<u64> = counts.iter().map(|count| count.load(Relaxed)).collect();
        let waiting = until("more writes of every writer", 2 * PATIENCE, async || {
            ensure!(counts.iter().zip(&before).all(|(count, before)| count.load(Relaxed) >= before + 5), "{counts:?}");
            Ok(())
        });
        tokio::select! {
            done = waiting => done,
            Some(failed) = writers.join_next() => failed?,
        }
    };
    for pause in [false, false, true] {
        progress().await?;
        let leader = cluster.wait_for_leader().await?.id;
        if pause { cluster.host_mut(leader)?.pause() } else { cluster.kill(leader) }?;
        progress().await?;
        if pause { cluster.host_mut(leader)?.resume() } else { cluster.start_host(leader).await }?;
    }
    progress().await?;
    stop.store(true, Relaxed);
    writers.join_all().await.into_iter().collect::<Result<()>>()?;
    for (writer, count) in counts.iter().enumerate() {
        let applied = version(cluster, &writer.to_string()).await?;
        ensure!(applied == count.load(Relaxed), "{count:?} writes of {writer} were acknowledged, {applied} applied");
    }
    Ok(())
}

/// Restarts host 1 with TLS and access control on its client port, which the test's own clients cannot use afterwards.
async fn certificates_and_tokens_are_verified(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    let folder = cluster.folder()?.join("certs").display().to_string();
    let names = ["--for-host=one=127.0.0.1", "--for-client=ada"];
    telegraft(&[&["certs", "create", "--json", "--folder", &folder], &names[..]].concat()).await?.json()?;
    let token = at(cluster.client(1)?, &["token", "create", "ada", "--role", "write@main"]).await?.stdout;
    let tls = format!(
        "[access]\nrequired = true\n[tls]\nrequire_client_cert = true\n[tls.client]\nca = '{folder}/client-ca.pem'\n\
         cert = '{folder}/hosts/one/server.pem'\nkey = '{folder}/hosts/one/server.key'\n"
    );
    let host = cluster.host_mut(1)?;
    host.kill()?;
    fs::write(host.config(), format!("{}\n{tls}", fs::read_to_string(host.config())?))?;
    host.start()?;
    let pem = |name: &str| fs::read_to_string(format!("{folder}/{name}"));
    let mut client =
        json!({ "hosts": [host.addresses().client.to_string()], "grpc": true, "ca": pem("client-ca.pem")? });
    (client["cert"], client["key"]) = (pem("clients/ada/client.pem")?.into(), pem("clients/ada/client.key")?.into());
    for (version, stream) in [(1, false), (2, true)] {
        (client["stream"], client["token"]) = (stream.into(), "a-wrong-token".into());
        let answer = driver.put(&client, "tls").await?;
        ensure!(answer["code"] == Code::Unauthenticated as i32 && answer["applied"] == "no", "{answer}");
        client["token"] = token.trim().into();
        let answer = driver.put(&client, "tls").await?;
        ensure!(answer["version"] == version, "{answer}");
    }
    client["ca"] = pem("hosts/one/peer-ca.pem")?.into();
    let answer = driver.call(json!({ "client": client, "key": "tls", "put": true, "timeout_ms": 300 })).await?;
    ensure!(answer["applied"] == "no", "a host with a certificate of another CA: {answer}");
    Ok(())
}
