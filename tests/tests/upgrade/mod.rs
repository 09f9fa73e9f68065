//! Whole-cluster tests of upgrades to a version with another engine, one host at a time, as docs/operating/upgrade.md
//! describes them, and of what the releases have stored and offered.

mod builds;
mod deployed;
mod indexes;
mod json_calls;
mod killed;
mod locations;
mod managed;
mod papers;
mod shops;
pub mod stored;
mod tenants;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    chat::{self, Member},
    client::{ATTEMPT, HostClient, may_try_again, reason},
    cluster::{Cluster, Plan},
    command::at,
    host, http,
    polling::{INTERVAL, PATIENCE, until},
    ports::PortBlock,
};
use tokio::task::JoinHandle;

/// The engine of the new version.
const NEW: &str = "version two";
/// Time limit for a host to stop.
const STOP: Duration = Duration::from_secs(10);

/// Clients that send messages all the time.
struct Load {
    stop: Arc<AtomicBool>,
    /// Number of acknowledged messages.
    sent: Arc<AtomicUsize>,
    clients: Vec<JoinHandle<Result<Sent>>>,
}

/// The messages of one client.
#[derive(Default)]
struct Sent {
    acknowledged: Vec<String>,
    /// Messages without a session for which the answer was that they may have been applied.
    unknown: Vec<String>,
}

impl Load {
    /// Starts one client with sessions at each host, and one without.
    fn start(cluster: &Cluster, alice: &Member) -> Self {
        static LOADS: AtomicUsize = AtomicUsize::new(0);
        let load = LOADS.fetch_add(1, Relaxed);
        let (stop, sent) = <(Arc<AtomicBool>, Arc<AtomicUsize>)>::default();
        let hosts = cluster.clients().to_vec();
        let clients = (0..hosts.len() * 2).map(|number| {
            let stop = stop.clone();
            let sent = sent.clone();
            let alice = alice.clone();
            let hosts = hosts.clone();
            tokio::spawn(async move {
                let mut own = Sent::default();
                for message in 0.. {
                    if stop.load(Relaxed) {
                        break;
                    }
                    let content = format!("load {load}, client {number}, message {message}");
                    let is_sent = if number < hosts.len() {
                        chat::send(&hosts, number, &alice, &content).await.with_context(|| content.clone())?;
                        true
                    } else {
                        send_once(&hosts, number, &alice, &content).await?
                    };
                    if is_sent {
                        own.acknowledged.push(content);
                        sent.fetch_add(1, Relaxed);
                    } else {
                        own.unknown.push(content);
                        tokio::time::sleep(INTERVAL).await;
                    }
                }
                Ok(own)
            })
        });
        let clients = clients.collect();
        Self { stop, sent, clients }
    }

    /// Waits until more messages were acknowledged.
    async fn until_more(&self) -> Result<()> {
        let before = self.sent.load(Relaxed);
        until("more writes", PATIENCE, async || {
            let sent = self.sent.load(Relaxed);
            ensure!(sent > before + 50, "{sent} after {before}");
            Ok(())
        })
        .await
    }

    /// Stops the clients. Checks that each acknowledged message exists once, and no other more than once.
    async fn check(self, cluster: &mut Cluster, alice: &Member) -> Result<()> {
        self.stop.store(true, Relaxed);
        let mut all = Sent::default();
        for client in self.clients {
            let Sent { acknowledged, unknown } = client.await??;
            all.acknowledged.extend(acknowledged);
            all.unknown.extend(unknown);
        }
        let agreed = cluster.wait_for_agreement().await?;
        for host in cluster.clients() {
            let messages = chat::read_all(host, &alice.user, agreed.index).await?;
            let counted = chat::counted(&messages);
            for content in &all.acknowledged {
                ensure!(counted.get(&**content) == Some(&1), "{content}: {:?} times", counted.get(&**content));
            }
            let twice = all.unknown.iter().find(|content| counted.get(&***content).is_some_and(|times| *times > 1));
            ensure!(twice.is_none(), "{twice:?} was applied twice");
        }
        Ok(())
    }
}

/// Sends a message without a session. Tries again on the next host only if the message was certainly not applied.
/// Returns false if it may have been.
async fn send_once(hosts: &[HostClient], first: usize, alice: &Member, content: &str) -> Result<bool> {
    let call = WriteCall {
        method: chat::SEND_MESSAGE.to_owned(),
        payload: chat::message(alice, content).encode_to_vec().into(),
        ..WriteCall::default()
    };
    for host in hosts.iter().cycle().skip(first) {
        let Err(status) = host.request(call.clone(), ATTEMPT * 3).await else { return Ok(true) };
        ensure!(may_try_again(&status), "{content}: {status:?}");
        let (_, metadata) = reason(&status).unwrap_or_default();
        if metadata.get("applied").is_none_or(|applied| applied != "no") {
            return Ok(false);
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(false)
}

/// Stops a host, and starts it with another version.
async fn upgrade(cluster: &mut Cluster, id: u64, engine: &str) -> Result<()> {
    let status = cluster.host_mut(id)?.terminate(STOP)?;
    ensure!(status.success(), "host {id} ended with {status}");
    cluster.host_mut(id)?.upgrade_to(engine);
    cluster.start_host(id).await
}

/// Waits until `telegraft status` finds no problem: then the next host can be stopped.
async fn is_healthy(cluster: &Cluster) -> Result<()> {
    until("a healthy cluster", PATIENCE, async || {
        let status = at(cluster.client(1)?, &["status"]).await?;
        ensure!(status.code == 0, "{}", status.stdout);
        Ok(())
    })
    .await
}

/// Waits until a host's `/readyz` answers 200.
async fn is_ready(cluster: &Cluster, id: u64) -> Result<()> {
    until("the host to be ready", PATIENCE, async || {
        let ready = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 200, "host {id}: {}", ready.body);
        Ok(())
    })
    .await
}

/// Waits until these hosts serve the machine on this engine.
async fn serve(cluster: &Cluster, ids: &[u64], engine: &str) -> Result<()> {
    until("the hosts to serve", PATIENCE, async || {
        for id in ids {
            let machine = cluster.machine(*id).await?;
            let module = machine.module.context("no module is active")?;
            ensure!(machine.halted.is_empty(), "host {id}: {}", machine.halted);
            ensure!(
                machine.engine.ends_with(engine) && module.engine == machine.engine,
                "host {id}: {}",
                module.engine
            );
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_hosts_are_upgraded_one_by_one_under_load() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let load = Load::start(&cluster, &alice);
    load.until_more().await?;

    upgrade(&mut cluster, 1, NEW).await?;
    is_healthy(&cluster).await?;
    load.until_more().await?;
    let waits = cluster.machine(1).await?;
    ensure!(waits.changes_engine && waits.halted.contains("waits until most hosts have its version"), "{waits:?}");
    let shown = at(cluster.client(1)?, &["status"]).await?;
    ensure!(shown.stdout.contains("waits for upgrade"), "{shown:?}");

    upgrade(&mut cluster, 2, NEW).await?;
    is_ready(&cluster, 2).await?;
    is_healthy(&cluster).await?;
    // If host 3 was stopped earlier, the log could end with writes that only its engine can apply.
    let module = cluster.machine(2).await?.module.context("no module is active")?;
    ensure!(module.engine.ends_with(NEW), "the next host may be stopped, but the machine has yet to move");
    serve(&cluster, &[1, 2], NEW).await?;
    load.until_more().await?;
    ensure!(cluster.machine(3).await?.changes_engine, "host 3 has the old engine");

    upgrade(&mut cluster, 3, NEW).await?;
    serve(&cluster, &[1, 2, 3], NEW).await?;
    is_healthy(&cluster).await?;
    load.until_more().await?;
    load.check(&mut cluster, &alice).await?;
    cluster.passed()
}

/// Upgrades two of three hosts under load, and kills the last one of the old version when the others need its state.
async fn killed_at_the_change() -> Result<(Cluster, Member, Load)> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let load = Load::start(&cluster, &alice);
    load.until_more().await?;
    upgrade(&mut cluster, 1, NEW).await?;
    is_healthy(&cluster).await?;
    load.until_more().await?;
    upgrade(&mut cluster, 2, NEW).await?;
    until("host 3 to be at the change of the engine", PATIENCE, async || {
        ensure!(cluster.machine(3).await?.changes_engine);
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    Ok((cluster, alice, load))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_host_of_the_old_version_may_be_killed_before_the_others_have_its_state() -> Result<()> {
    let (mut cluster, alice, load) = killed_at_the_change().await?;
    // It still has the old version.
    cluster.start_host(3).await?;
    serve(&cluster, &[1, 2], NEW).await?;
    load.until_more().await?;
    upgrade(&mut cluster, 3, NEW).await?;
    serve(&cluster, &[1, 2, 3], NEW).await?;
    load.check(&mut cluster, &alice).await?;
    cluster.passed()
}

/// docs/operating/upgrade.md: the last host with the old engine is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_gets_its_old_version_back_takes_the_place_of_a_lost_one() -> Result<()> {
    let (mut cluster, alice, load) = killed_at_the_change().await?;
    upgrade(&mut cluster, 1, "").await?;
    serve(&cluster, &[2], NEW).await?;
    upgrade(&mut cluster, 1, NEW).await?;
    serve(&cluster, &[1, 2], NEW).await?;
    load.until_more().await?;
    cluster.host_mut(3)?.upgrade_to(NEW);
    cluster.start_host(3).await?;
    serve(&cluster, &[1, 2, 3], NEW).await?;
    let switches = cluster.client(3)?.status(false).await?.test_switches;
    ensure!(switches.iter().any(|switch| switch == "--test-engine"), "{switches:?}");
    load.check(&mut cluster, &alice).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_that_are_all_upgraded_at_once_continue() -> Result<()> {
    for hosts in [1, 3] {
        let mut cluster = Cluster::start_with(Plan { hosts, ..Plan::default() }).await?;
        cluster.install(telegraft_modules::CHAT).await?;
        let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
        let load = Load::start(&cluster, &alice);
        load.until_more().await?;
        // With writes under way, the log could have some that no host has applied.
        load.check(&mut cluster, &alice).await?;
        for id in cluster.ids() {
            let status = cluster.host_mut(id)?.terminate(STOP)?;
            ensure!(status.success(), "host {id} ended with {status}");
            cluster.host_mut(id)?.upgrade_to(NEW);
        }
        cluster.start_all().await?;
        serve(&cluster, &cluster.ids(), NEW).await?;
        let load = Load::start(&cluster, &alice);
        load.until_more().await?;
        load.check(&mut cluster, &alice).await?;
        cluster.passed()?;
    }
    Ok(())
}

#[test]
fn no_command_flag_setting_or_metric_of_a_release_is_gone() -> Result<()> {
    let ports = PortBlock::reserve()?;
    let mut check = std::process::Command::new("python3");
    check.arg("-B").arg(stored::folder().join("offered.py")).arg("check").arg(host::binary()?);
    let ran = check.arg(format!("--port={}", ports.addresses(1).client.port())).output().context("running python3")?;
    ensure!(ran.status.success(), "{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    Ok(())
}
