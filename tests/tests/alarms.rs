//! Whole-cluster tests of alarms (docs/modules/alarms.md). Alarms are set minutes ahead, and the hosts' clocks are
//! moved, so that a test decides when they are due, however slow the computer is.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_proto::{
    ON_ALARM,
    beacon::{Firing, Step, step::Action},
    v1::{ChangeAlarm, ListAlarms, WriteCall, alarms_client::AlarmsClient},
};
use telegraft_tests::{
    alarms::{SECOND_US, fired, list, once_and_not_early, park, run, set, set_clocks_ahead, step},
    cluster::{Cluster, Plan},
    command::{Ran, at},
    http,
    polling::{PATIENCE, until},
};
use tonic::Code;

/// Seconds between the times for which a test sets its alarms: longer than any test.
const PERIOD_S: u64 = 1_000;
const PERIOD_US: u64 = PERIOD_S * SECOND_US;

/// Starts hosts with the module `beacon`, whose clocks can be moved one after the other.
async fn start(hosts: u64, tables: &str) -> Result<Cluster> {
    let tables = format!("[clock]\nmax_offset = \"10h\"\n{tables}");
    let mut cluster = Cluster::prepare(Plan { hosts, tables, ..Plan::default() }).await?;
    set_clocks_ahead(&cluster, 0)?;
    // A full disk can be simulated later only if the host starts with the file of conditions.
    cluster.host(1)?.simulate("")?;
    cluster.start_all().await?;
    cluster.wait_for_leader().await?;
    cluster.install(telegraft_modules::BEACON).await?;
    Ok(cluster)
}

/// A step that sets `count` alarms, whose names begin with `name`.
fn many(name: &str, count: u32, in_us: u64) -> Step {
    Step { repeats: count - 1, ..set(name, in_us, Vec::new()) }
}

async fn metric(cluster: &Cluster, id: u64, name: &str) -> Result<u64> {
    let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
    let value = page.lines().find_map(|line| line.strip_prefix("telegraft_")?.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name} in\n{page}"))?.parse()?)
}

async fn until_metric(cluster: &Cluster, id: u64, name: &str, holds: impl Fn(u64) -> bool) -> Result<()> {
    until(name, PATIENCE, async || {
        let value = metric(cluster, id, name).await?;
        ensure!(holds(value), "it is {value}");
        Ok(())
    })
    .await
}

/// Waits until `count` alarms have fired on all live hosts, and checks that no others have, and none early or twice.
async fn until_fired(cluster: &mut Cluster, machine: &str, count: usize) -> Result<Vec<Firing>> {
    let mut firings = Vec::new();
    for id in cluster.live() {
        firings = until("the alarms", PATIENCE, async || {
            let firings = fired(cluster.client(id)?, machine).await?;
            ensure!(firings.len() >= count, "{} of {count} have fired on host {id}", firings.len());
            Ok(firings)
        })
        .await?;
        ensure!(once_and_not_early(&firings)?.len() == count, "{} have fired instead of {count}", firings.len());
    }
    Ok(firings)
}

/// Runs a command against host 1. Its arguments are separated by spaces.
async fn command(cluster: &Cluster, line: &str) -> Result<Ran> {
    at(cluster.client(1)?, &line.split(' ').collect::<Vec<_>>()).await
}

async fn json(cluster: &Cluster, line: &str) -> Result<Value> {
    command(cluster, &format!("{line} --json")).await?.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_fire_once_and_never_early_across_leaders_snapshots_upgrades_and_restarts() -> Result<()> {
    let mut cluster = start(3, "[snapshots]\nentries = 40\n").await?;
    let steps = vec![
        many("a", 10, PERIOD_US),
        many("b", 200, 2 * PERIOD_US),
        set("canceled", PERIOD_US, Vec::new()),
        step(Action::CancelAlarm("canceled".to_owned())),
        set("moved", PERIOD_US, Vec::new()),
        set("moved", 4 * PERIOD_US, vec![set("chained", 1_000, Vec::new())]),
    ];
    run(cluster.clients(), "", steps).await?;

    // No call wakes the group: its next leader finds the alarms by itself.
    let first = cluster.wait_for_leader().await?.id;
    until_metric(&cluster, first, "machines_quiescent", |machines| machines == 1).await?;
    cluster.kill(first)?;
    set_clocks_ahead(&cluster, PERIOD_S)?;
    until_fired(&mut cluster, "", 10).await?;

    // A leader is killed while it fires alarms.
    cluster.start_host(first).await?;
    let second = cluster.wait_for_leader().await?.id;
    set_clocks_ahead(&cluster, 2 * PERIOD_S)?;
    until_metric(&cluster, second, "module_alarms{machine=\"main\"}", |alarms| alarms < 201).await?;
    cluster.kill(second)?;
    let last = until_fired(&mut cluster, "", 210).await?.last().context("none has fired")?.index;

    // The next leader has its alarms only from a snapshot, and another module.
    let set_at = run(cluster.clients(), "", vec![many("c", 10, PERIOD_US)]).await?.index.max(last);
    for id in cluster.live() {
        until("a compacted log", PATIENCE, async || {
            run(cluster.clients(), "", Vec::new()).await?;
            ensure!(metric(&cluster, id, "raft_first_index{machine=\"main\"}").await? > set_at);
            Ok(())
        })
        .await?;
    }
    cluster.start_host(second).await?;
    // An empty custom section gives the module another digest.
    cluster.install(&[telegraft_modules::BEACON, &[0, 1, 0]].concat()).await?;
    until("the transfer", PATIENCE, async || json(&cluster, &format!("cluster transfer-leader --to {second}")).await)
        .await?;
    set_clocks_ahead(&cluster, 3 * PERIOD_S + PERIOD_S / 2)?;
    until_fired(&mut cluster, "", 220).await?;

    // Alarms become due while no host runs.
    cluster.ids().into_iter().try_for_each(|id| cluster.kill(id))?;
    set_clocks_ahead(&cluster, 4 * PERIOD_S)?;
    cluster.start_all().await?;
    let firings = until_fired(&mut cluster, "", 222).await?;
    ensure!(firings.iter().rev().take(2).map(|firing| &*firing.name).eq(["chained", "moved"]), "{firings:?}");
    cluster.wait_for_agreement().await?;
    ensure!(list(cluster.client(1)?, "").await?.count == 0);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_cost_entries_only_when_they_can_fire() -> Result<()> {
    let mut cluster = start(1, "").await?;
    for part in 0..10 {
        run(cluster.clients(), "", vec![many(&format!("far/{part}/"), 10_000, 100 * PERIOD_US)]).await?;
    }
    let done =
        run(cluster.clients(), "", vec![set("soon", 300_000, Vec::new()), many("burst", 300, PERIOD_US)]).await?;
    let firings = until_fired(&mut cluster, "", 1).await?;
    ensure!(firings[0].index == done.index + 1, "one entry, at the right time: {firings:?} after {done:?}");

    cluster.host(1)?.simulate("free_bytes = 0")?;
    until_metric(&cluster, 1, "disk_shortage", |level| level >= 2).await?;
    set_clocks_ahead(&cluster, PERIOD_S + 10)?;
    until_metric(&cluster, 1, "module_alarms_late_seconds{machine=\"main\"}", |late| late >= 10).await?;
    // Nothing shows that the leader has looked at the alarms, so it gets some time to do wrong.
    tokio::time::sleep(Duration::from_millis(100)).await;
    ensure!(cluster.machine(1).await?.last_index == done.index + 1, "a full disk takes no entries");
    cluster.host(1)?.simulate("")?;
    until_fired(&mut cluster, "", 301).await?;
    let entries = cluster.wait_until_applied().await? - done.index;
    ensure!(entries < 301 + 64, "{entries} entries for 301 alarms");
    until_metric(&cluster, 1, "module_alarms_fired_total", |fired| fired == 301).await?;

    let listed = json(&cluster, "machine alarms --limit 2500").await?;
    let names: Vec<&str> =
        listed["alarms"].as_array().into_iter().flatten().filter_map(|a| a["name"].as_str()).collect();
    ensure!(names.len() == 2_500 && names.is_sorted_by(|a, b| a < b), "{} alarms", names.len());
    ensure!(listed["count"] == 100_000 && listed["truncated"] == true);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_fire_in_closed_machines_and_in_restored_ones() -> Result<()> {
    let mut cluster = start(1, "[machine]\nopen_max = 1\n").await?;
    run(cluster.clients(), "", vec![set("before", 0, Vec::new()), many("after", 3, PERIOD_US)]).await?;
    until_fired(&mut cluster, "", 1).await?;
    let file = cluster.folder()?.join("main.tar");
    json(&cluster, &format!("backup {}", file.display())).await?;
    json(&cluster, &format!("restore {} --into copy", file.display())).await?;
    until_metric(&cluster, 1, "machines_open", |open| open <= 1).await?;
    set_clocks_ahead(&cluster, PERIOD_S)?;
    // Unlike a read, this opens no machine.
    until_metric(&cluster, 1, "module_alarms_fired_total", |fired| fired == 7).await?;
    until_fired(&mut cluster, "main", 4).await?;
    until_fired(&mut cluster, "copy", 4).await?;
    check_refusals(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_holds_alarms_across_restarts_until_the_machine_is_released() -> Result<()> {
    let mut cluster = start(1, "").await?;
    run(cluster.clients(), "", vec![many("a", 3, PERIOD_US)]).await?;
    let file = cluster.folder()?.join("machine.tar").display().to_string();
    json(&cluster, &format!("backup {file} --machine main")).await?;
    // The second backup is of a machine that has had a release.
    json(&cluster, &format!("restore {file} --into held/1 --hold-alarms")).await?;
    json(&cluster, &format!("restore {file} --into released --hold-alarms")).await?;
    json(&cluster, "machine calls release --machine released").await?;
    json(&cluster, &format!("backup {file} --machine released")).await?;
    set_clocks_ahead(&cluster, PERIOD_S)?;
    json(&cluster, "machine create held/2 --replicas 1").await?;
    let restored = json(&cluster, &format!("restore {file} --into held/2 --replace --yes --hold-alarms")).await?;
    ensure!(restored["alarms_held"] == true, "{restored}");
    cluster.kill(1)?;
    cluster.start_all().await?;
    cluster.wait_for_leader().await?;
    for machine in ["held/1", "held/2"] {
        run(cluster.clients(), machine, vec![set("new", 0, Vec::new())]).await?;
    }
    run(cluster.clients(), "released", vec![set("new", 0, Vec::new())]).await?;
    until_fired(&mut cluster, "released", 4).await?;
    until_metric(&cluster, 1, "machines_with_held_alarms", |held| held == 2).await?;
    for machine in ["held/1", "held/2"] {
        let listed = json(&cluster, &format!("machine alarms --machine {machine}")).await?;
        ensure!(listed["held"] == true && listed["count"] == 4, "{listed}");
    }
    let status = command(&cluster, "status").await?;
    let table = command(&cluster, "machine alarms --machine held/1").await?;
    ensure!(status.code == 0 && status.stdout.contains("alarms (4 set) are held"), "{status:?}");
    ensure!(table.stdout.contains("calls release --machine held/1"), "{table:?}");

    json(&cluster, "machine alarms cancel new --machine held/1").await?;
    json(&cluster, "machine calls release --machine held/* --yes").await?;
    until_fired(&mut cluster, "held/1", 3).await?;
    until_fired(&mut cluster, "held/2", 4).await?;
    ensure!(!list(cluster.client(1)?, "held/1").await?.held);
    cluster.passed()
}

async fn check_refusals(cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    let call = WriteCall { method: ON_ALARM.to_owned(), ..WriteCall::default() };
    let mut alarms = AlarmsClient::new(host.channel());
    for refused in [
        host.request(call, PATIENCE).await.map(drop),
        alarms.list(ListAlarms { limit: 1_001, ..ListAlarms::default() }).await.map(drop),
        alarms.list(ListAlarms { page_token: "soon:a".to_owned(), ..ListAlarms::default() }).await.map(drop),
        alarms.change(ChangeAlarm { name: "a".repeat(257), ..ChangeAlarm::default() }).await.map(drop),
    ] {
        ensure!(refused.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument), "{refused:?}");
    }
    // A page of the largest alarms fits into a client's usual limit.
    for name in ["a", "b"] {
        let large = set(name, PERIOD_US, vec![step(Action::Sql("-".repeat(60_000)))]);
        run(cluster.clients(), "", vec![Step { repeats: 49, ..large }]).await?;
    }
    let page = list(host, "").await?;
    ensure!(page.alarms.len() < 100 && !page.next_page_token.is_empty(), "{} alarms", page.alarms.len());
    ensure!(json(cluster, "machine alarms").await?["alarms"].as_array().map(Vec::len) == Some(100));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_traps_is_retried_with_growing_pauses_and_then_parked() -> Result<()> {
    let mut cluster = start(1, "").await?;
    let sql = |sql: &str| step(Action::Sql(sql.to_owned()));
    let trap = || vec![step(Action::TrapIf("SELECT 1 FROM links".to_owned()))];
    let steps = vec![sql("INSERT INTO links VALUES ('a', 'b')"), set("first", 0, trap()), set("second", 0, trap())];
    let set_us = run(cluster.clients(), "", steps).await?.time_us;
    for (failures, due_us) in park(&cluster, "").await? {
        ensure!(due_us - set_us >= ((1 << failures) - 1) * SECOND_US, "after {failures} failures: {due_us} - {set_us}");
    }
    until_metric(&cluster, 1, "module_alarms_parked{machine=\"main\"}", |parked| parked == 2).await?;
    until_metric(&cluster, 1, "module_alarms_failed_total", |failed| failed == 20).await?;
    ensure!(metric(&cluster, 1, "machines_with_parked_alarms").await? == 1);
    let status = command(&cluster, "status").await?;
    ensure!(status.code == 1 && status.stdout.contains("2 of the module's alarms failed 10 times"), "{status:?}");

    // Parked alarms hold up no others, and their attempts have left nothing.
    let steps = vec![set("healthy", 0, Vec::new()), set("later", PERIOD_US, Vec::new()), sql("DELETE FROM links")];
    run(cluster.clients(), "", steps).await?;
    until_fired(&mut cluster, "", 1).await?;
    let table = command(&cluster, "machine alarms").await?.stdout;
    let names: Vec<&str> = table.lines().filter_map(|line| line.split(' ').next()).collect();
    ensure!(
        names == ["NAME", "later", "first", "second", "", "3"] && table.ends_with("3 alarms, 2 parked\n"),
        "{table}"
    );
    println!("{table}{}", status.stdout);
    let parked = json(&cluster, "machine alarms --parked").await?;
    let first = &parked["alarms"][0];
    ensure!(first["name"] == "first" && first["failures"] == 10 && first["parked"] == true, "{parked}");
    ensure!(first["failure"].to_string().contains("trap") && first["payload"] != "", "{parked}");

    for (line, words) in [("retry later", "no parked alarm"), ("cancel none", "no alarm"), ("cancel --parked", "--yes")]
    {
        let refused = command(&cluster, &format!("machine alarms {line}")).await?;
        ensure!(refused.code == 1 && refused.stderr.contains(words), "{refused:?}");
    }
    let unconfirmed = command(&cluster, "machine alarms cancel second --machine *").await?;
    ensure!(unconfirmed.code == 1 && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    ensure!(json(&cluster, "machine alarms --machine *").await?["machines"][0]["parked"] == 2);
    ensure!(json(&cluster, "machine alarms retry later --machine *").await?["machines"][0]["changed"] == 0);
    ensure!(json(&cluster, "machine alarms cancel second").await?["changed"] == 1);
    ensure!(json(&cluster, "machine alarms retry --parked --machine *").await?["machines"][0]["changed"] == 1);
    ensure!(until_fired(&mut cluster, "", 2).await?[1].name == "first");
    let left = list(cluster.client(1)?, "").await?;
    ensure!((left.count, left.parked) == (1, 0), "{left:?}");
    ensure!(!command(&cluster, "status").await?.stdout.contains("module's alarms"));
    cluster.passed()
}
