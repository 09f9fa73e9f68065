//! What a module knows of the time and of the breaks in it: the clock of reads, leases, and generations.

use std::time::Duration;

use anyhow::{Result, ensure};
use telegraft_modules::{BEACON, QUEUE};
use telegraft_proto::{
    beacon::Script,
    queue::{Grant, LockRequest},
};
use telegraft_tests::{
    alarms::{self, SECOND_US},
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::caller::{Caller, MACHINES, callers, now_us, outcome, plan, start, start_with_solo, ticket};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_of_an_idle_machine_has_the_present_time() -> Result<()> {
    const ROUNDING_US: u64 = 1_000;
    let cluster = start_with_solo(plan(3), BEACON).await?;
    for caller in MACHINES.into_iter().flat_map(|machine| callers(&cluster, machine)) {
        caller.in_new_session().beacon().run(Script::default()).await?;
        // The pause sets the present apart from the time of the newest entry.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let asked_us = now_us()?;
        let read_us = caller.beacon().r#try(Script::default()).await?.into_inner().time_us;
        let present = asked_us - ROUNDING_US..=now_us()? + ROUNDING_US;
        ensure!(present.contains(&read_us), "{}: {read_us} is not in {present:?}", caller.name);
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_survives_an_outage_that_is_longer_than_itself_and_ends_afterwards() -> Result<()> {
    const LEASE_S: u32 = 120;
    const OUTAGE_S: u64 = 3_600;
    let mut cluster = Cluster::prepare(plan(1)).await?;
    alarms::set_clocks_ahead(&cluster, 0)?;
    cluster.start_all().await?;
    cluster.install(QUEUE).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    let request = LockRequest { lock: "door".to_owned(), owner: "ada".to_owned(), lease_ms: LEASE_S * 1_000 };
    let grant = caller.queue().lock(request).await?.into_inner();

    cluster.kill(1)?;
    alarms::set_clocks_ahead(&cluster, OUTAGE_S)?;
    let restarted_us = now_us()? + OUTAGE_S * SECOND_US;
    cluster.start_host(1).await?;
    until("the overdue alarms to fire", PATIENCE, async || {
        let pending = alarms::list(cluster.client(1)?, "main").await?.alarms;
        ensure!(pending.iter().all(|alarm| alarm.due_us > restarted_us), "{pending:?}");
        Ok(())
    })
    .await?;
    let holder = caller.holder("door").await?;
    ensure!(holder.owner == "ada" && holder.grant == Some(grant), "{holder:?}");
    ensure!((1..=LEASE_S * 1_000).contains(&holder.remaining_ms), "{holder:?}");

    let waiter = caller.begin_lock("door", "grace");
    caller.until_waiting("door", 1).await?;
    alarms::set_clocks_ahead(&cluster, OUTAGE_S + 2 * u64::from(LEASE_S))?;
    let next = outcome(waiter).await??.into_inner();
    ensure!(next.generation == grant.generation && next.index > grant.index, "{next:?} after {grant:?}");
    cluster.passed()
}

/// Takes a lock that is free, and checks that its fencing token has a higher generation than the previous one.
async fn next_grant(caller: &Caller, lock: &str, previous: Grant) -> Result<Grant> {
    let grant = until("a lock", PATIENCE, async || caller.lock(lock, "ada").await).await?;
    ensure!(grant.generation > previous.generation, "{lock}: {grant:?} after {previous:?}");
    ensure!(grant.generation < 1 << 53, "{lock}: JavaScript cannot represent {grant:?}");
    Ok(grant)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_generation_grows_with_each_restore_rename_and_recovery() -> Result<()> {
    let mut cluster = start(plan(1), QUEUE).await?;
    let host = cluster.client(1)?.clone();
    let caller = Caller::new(&host, "main");
    let backup = cluster.folder()?.join("main.tar").display().to_string();
    at(&host, &["--json", "backup", &backup]).await?.json()?;
    let mut grant = caller.lock("first", "ada").await?;

    // Both restores begin with the same state, so a counter in the state would repeat.
    for lock in ["restored", "restored-again"] {
        at(&host, &["--json", "restore", &backup, "--into", "main", "--replace", "--yes"]).await?.json()?;
        grant = next_grant(&caller, lock, grant).await?;
    }

    // The copy has served before the machine that it replaces got its generation.
    at(&host, &["--json", "restore", &backup, "--into", "copy"]).await?.json()?;
    Caller::new(&host, "copy").lock("in-the-copy", "ada").await?;
    at(&host, &["--json", "restore", &backup, "--into", "main", "--replace", "--yes"]).await?.json()?;
    grant = next_grant(&caller, "before-the-rename", grant).await?;
    at(&host, &["--json", "machine", "rename", "copy", "main", "--replace", "--yes"]).await?.json()?;
    grant = next_grant(&caller, "renamed", grant).await?;

    cluster.kill(1)?;
    let config = cluster.host(1)?.config().display().to_string();
    telegraft(&["--json", "cluster", "recover", "--config", &config, "--yes"]).await?.json()?;
    cluster.start_host(1).await?;
    next_grant(&caller, "recovered", grant).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_ends_leases_as_the_log_did() -> Result<()> {
    let cluster = start(plan(1), QUEUE).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    let short = LockRequest { lock: "door".to_owned(), owner: "ada".to_owned(), lease_ms: 300 };
    caller.queue().lock(short).await?;
    // This answers when the first lease has ended, and the stream of renewals then finds no ticket for it.
    caller.lock("door", "grace").await?;
    let mut leases = caller.queue().keep_alive(tokio_stream::iter([ticket("door", "ada")])).await?.into_inner();
    ensure!(leases.message().await.is_err());

    let file = cluster.folder()?.join("queue.wasm");
    std::fs::write(&file, QUEUE)?;
    let rehearsal = at(cluster.client(1)?, &["--json", "module", "rehearse", &file.to_string_lossy()]).await?.json()?;
    ensure!(rehearsal["commands"] == 3 && rehearsal["differing"] == 0, "{rehearsal}");
    cluster.passed()
}
