//! Whole-cluster tests that kill a host in the middle of each command that changes the cluster: before and after each
//! sync of its log and of its directory, one after the other. The command is repeated until it succeeds, and no
//! acknowledged write is lost.
//!
//! All steps take many minutes, so by default only the first one of each command is tried; `make test-steps` tries all.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use telegraft_disk::{Call, Failpoint, Failure, FileKind};
use telegraft_proto::{
    kv::{GetReply, GetRequest, PutReply, PutRequest},
    v1::{Consistency, ReadCall},
};
use telegraft_tests::{
    client::{HostClient, Session, decoded},
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::sync::oneshot;

use self::Verb::{Create, Drain, Drop, Join, Remove, Rename, Replace, Resume, Transfer};

/// The host that gets the commands, and the one that they are about.
const OPERATOR: u64 = 2;
const SUBJECT: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Create,
    Rename,
    Drop,
    Transfer,
    Drain,
    Resume,
    Remove,
    Replace,
    Join,
}

fn tries_all() -> bool {
    std::env::var_os("TELEGRAFT_TEST_ALL_STEPS").is_some()
}

/// The kills that are tried, and at how many syncs each at most. A host that joins syncs on and on while it catches up,
/// and each attempt leaves more for the next one to catch up with.
fn kills(files: &[FileKind]) -> (Vec<Failpoint>, u32) {
    let at = |file: &FileKind| {
        [Failure::KillAfter, Failure::KillBefore].map(|failure| Failpoint { file: *file, call: Call::Sync, failure })
    };
    let all = files.iter().flat_map(at);
    if tries_all() { (all.collect(), 20) } else { (all.take(1).collect(), 1) }
}

/// Runs a command until it succeeds, or fails because an earlier attempt has succeeded.
async fn insist(host: &HostClient, command: &[&str]) -> Result<()> {
    until(&command.join(" "), PATIENCE, async || {
        let ran = at(host, command).await?;
        let is_done =
            ["already exists", "already is host", "there is no machine"].iter().any(|it| ran.stderr.contains(it));
        ensure!(ran.code == 0 || is_done, "{ran:?}");
        Ok(())
    })
    .await
}

/// Runs a command while `victim` has a failpoint, and starts that host again. Returns whether the failpoint was hit.
async fn run_with_kill(cluster: &mut Cluster, operator: u64, command: &[&str], victim: u64) -> Result<bool> {
    let client = cluster.client(operator)?.clone();
    let disk = cluster.host(victim)?.disk()?;
    let mut run = std::pin::pin!(insist(&client, command));
    let mut is_done = false;
    while !disk.is_hit() && !is_done {
        is_done = tokio::time::timeout(Duration::from_millis(10), &mut run).await.ok().transpose()?.is_some();
    }
    if is_done {
        // Some steps follow the answer.
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let host = cluster.host_mut(victim)?;
    let was_hit = disk.is_hit();
    if was_hit {
        host.wait_for_end(PATIENCE)?;
    }
    host.end();
    disk.repair()?;
    host.start()?;
    if !is_done {
        run.await?;
    }
    Ok(was_hit)
}

/// Stops a host, and empties its data folder.
fn wipe(cluster: &mut Cluster, id: u64) -> Result<()> {
    let host = cluster.host_mut(id)?;
    host.end();
    host.wipe()
}

/// Prepares what a verb needs, runs it with a kill, and restores three voters. Returns whether the failpoint was hit.
async fn try_step(cluster: &mut Cluster, verb: Verb, victim: u64, kill: Failpoint, spared: u32) -> Result<bool> {
    let operator = cluster.client(OPERATOR)?.clone();
    let id = &*cluster.client(SUBJECT)?.status(false).await?.host_id.to_string();
    let create = ["machine", "create", "new"];
    let drop = ["machine", "drop", "new", "--yes"];
    let (before, command, after): (&[&str], &[&str], &[&str]) = match verb {
        Create => (&[], &create, &drop),
        Rename => (&["machine", "create", "old"], &["machine", "rename", "old", "new"], &drop),
        Drop => (&create, &drop, &[]),
        Transfer => (&["cluster", "transfer-leader", "--to", "2"], &["cluster", "transfer-leader", "--to", "1"], &[]),
        Drain => (&[], &["cluster", "drain", id], &["cluster", "resume", id]),
        Resume => (&["cluster", "drain", id], &["cluster", "resume", id], &[]),
        Remove => (&[], &["cluster", "remove", id], &[]),
        Replace => (&[], &["cluster", "replace", id], &[]),
        // Only a member answers this.
        Join => (&["cluster", "remove", id], &["cluster", "hosts"], &[]),
    };
    if !before.is_empty() {
        insist(&operator, before).await?;
    }
    let is_new = matches!(verb, Replace | Join);
    if is_new {
        wipe(cluster, SUBJECT)?;
    }
    cluster.host(victim)?.disk()?.set(kill, spared)?;
    if is_new {
        cluster.host_mut(SUBJECT)?.start()?;
    }
    let was_hit = run_with_kill(cluster, if verb == Join { SUBJECT } else { OPERATOR }, command, victim).await?;
    if matches!(verb, Create | Rename | Drop) {
        let expected = if verb == Drop { ["main", "orders"].as_slice() } else { &["main", "new", "orders"] };
        until("the machines on the host that was killed", PATIENCE, async || {
            let mut names: Vec<_> =
                cluster.client(victim)?.status(false).await?.machines.into_iter().map(|it| it.machine).collect();
            names.sort();
            ensure!(names == expected, "{names:?}");
            Ok(())
        })
        .await?;
    }
    if !after.is_empty() {
        insist(&operator, after).await?;
    }
    if verb == Remove {
        wipe(cluster, SUBJECT)?;
        cluster.host_mut(SUBJECT)?.start()?;
    }
    cluster.wait_for_members(3).await?;
    Ok(was_hit)
}

/// Writes keys until it is stopped. Returns how many were acknowledged.
async fn write_keys(hosts: Vec<HostClient>, mut stop: oneshot::Receiver<()>) -> Result<usize> {
    let mut session = Session::with_machine("steps", "orders");
    let mut count = 0;
    while tokio::time::timeout(Duration::from_millis(250), &mut stop).await.is_err() {
        let put = PutRequest { key: count.to_string(), value: "kept".into() };
        session.write::<PutReply>(&hosts, count, "kv.v1.Kv/Put", &put, PATIENCE).await?;
        count += 1;
    }
    Ok(count)
}

/// Checks that a host has so many keys of [`write_keys`].
async fn has_keys(host: &HostClient, count: usize) -> Result<()> {
    for key in 0..count {
        let payload = prost::Message::encode_to_vec(&GetRequest { key: key.to_string() }).into();
        let machine = "orders".to_owned();
        let method = "kv.v1.Kv/Get".to_owned();
        let read =
            ReadCall { machine, method, payload, consistency: Consistency::Linearizable.into(), ..ReadCall::default() };
        decoded::<GetReply>(host.query(read, PATIENCE).await?)?;
    }
    Ok(())
}

async fn create_orders(cluster: &Cluster) -> Result<()> {
    let module = cluster.folder()?.join("kv.wasm");
    fs::write(&module, telegraft_modules::KV)?;
    insist(cluster.client(OPERATOR)?, &["machine", "create", "orders", "--module", &module.to_string_lossy()]).await
}

async fn start_on_simulated_disks(hosts: u64) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Plan { hosts, ..Plan::default() }).await?;
    cluster.ids().into_iter().try_for_each(|id| cluster.host_mut(id)?.simulate_disk())?;
    cluster.start_all().await?;
    Ok(cluster)
}

/// Kills `victim` at each step of each verb, in a cluster of its own and under writes.
async fn try_steps(victim: u64, verbs: &[Verb]) -> Result<()> {
    let mut cluster = start_on_simulated_disks(3).await?;
    create_orders(&cluster).await?;
    let (stop, stopped) = oneshot::channel();
    let writer = tokio::spawn(write_keys(cluster.clients()[..2].to_vec(), stopped));
    for &verb in verbs {
        let (failpoints, steps) = match (verb, victim) {
            (Replace | Join, SUBJECT) => kills(&[FileKind::Identity, FileKind::LogWal, FileKind::Directory]),
            _ => kills(&[FileKind::LogWal, FileKind::Directory]),
        };
        let mut hits = 0;
        for kill in &failpoints {
            for spared in 0..steps {
                if !try_step(&mut cluster, verb, victim, *kill, spared).await? {
                    break;
                }
                hits += 1;
            }
        }
        println!("{verb:?}: host {victim} was killed at {hits} steps");
        ensure!(hits > 0, "{verb:?} has no durable step on host {victim}");
    }
    drop(stop);
    has_keys(cluster.client(SUBJECT)?, writer.await??).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_survives_a_kill_of_another_host_at_each_of_its_steps() -> Result<()> {
    try_steps(1, &[Create, Rename, Drop, Transfer, Drain, Resume, Remove, Replace, Join]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_survives_a_kill_of_its_subject_at_each_of_its_steps() -> Result<()> {
    try_steps(SUBJECT, &[Drain, Resume, Remove, Replace, Join]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_survives_a_kill_of_the_host_that_gets_it_at_each_of_its_steps() -> Result<()> {
    let verbs = [Create, Rename, Drop, Transfer, Drain, Resume, Remove, Replace];
    try_steps(OPERATOR, if tries_all() { &verbs } else { &[Create] }).await
}

/// Of four hosts, three have the machine `orders`. Removing one of these copies its replica to the fourth, which is
/// killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_survives_a_kill_of_its_receiver_at_each_of_its_steps() -> Result<()> {
    let mut cluster = start_on_simulated_disks(3).await?;
    create_orders(&cluster).await?;
    let fourth = cluster.join(1)?;
    let host = cluster.host_mut(fourth)?;
    host.end();
    host.simulate_disk()?;
    host.start()?;
    insist(cluster.client(fourth)?, &["cluster", "hosts"]).await?;
    let (stop, stopped) = oneshot::channel();
    let writer = tokio::spawn(write_keys(cluster.clients()[..2].to_vec(), stopped));
    let (failpoints, steps) = kills(&[FileKind::LogWal, FileKind::Database, FileKind::DatabaseWal]);
    let mut from = SUBJECT;
    let mut to = fourth;
    let mut hits = 0;
    for kill in failpoints {
        for spared in 0..steps {
            let id = cluster.client(from)?.status(false).await?.host_id.to_string();
            cluster.host(to)?.disk()?.set(kill, spared)?;
            let was_hit = run_with_kill(&mut cluster, OPERATOR, &["cluster", "remove", &id], to).await?;
            insist(cluster.client(to)?, &["cluster", "hosts"]).await?;
            ensure!(cluster.host(to)?.data_dir().join("machines/2").exists(), "host {to} has no replica");
            wipe(&mut cluster, from)?;
            cluster.host_mut(from)?.start()?;
            insist(cluster.client(from)?, &["cluster", "hosts"]).await?;
            (from, to) = (to, from);
            if !was_hit {
                break;
            }
            hits += 1;
        }
    }
    println!("the receiver of a move was killed at {hits} steps");
    ensure!(hits > 0, "a move has no durable step");
    drop(stop);
    has_keys(cluster.client(from)?, writer.await??).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_creation_of_a_cluster_survives_a_kill_at_each_of_its_steps() -> Result<()> {
    let mut cluster = start_on_simulated_disks(1).await?;
    let (failpoints, steps) = kills(&[FileKind::Identity, FileKind::LogWal, FileKind::Directory]);
    for kill in failpoints {
        for spared in 0..steps {
            let host = cluster.host_mut(1)?;
            host.end();
            fs::remove_dir_all(host.data_dir())?;
            host.disk()?.set(kill, spared)?;
            host.start()?;
            let was_hit = run_with_kill(&mut cluster, 1, &["cluster", "init"], 1).await?;
            cluster.wait_for_members(1).await?;
            ensure!(was_hit || spared > 0, "{kill} is no step");
            if !was_hit {
                break;
            }
        }
    }
    cluster.passed()
}
