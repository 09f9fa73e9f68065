//! Whole-cluster tests of trials: the reports of dry runs and rehearsals are correct even while the state changes, and
//! trials change nothing.

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use telegraft_modules::{CHAT, KV};
use telegraft_proto::{
    kv::{PutReply, PutRequest},
    v1::{
        DryRunReport, ListModules, RehearsalDifference, RehearsalEvent, RehearsalReport, TryModule,
        modules_client::ModulesClient, rehearsal_event::Event,
    },
};
use telegraft_tests::{
    client::{HostClient, Session, may_try_again, reason},
    cluster::{Cluster, Plan},
    command::{Ran, telegraft},
    polling::{PATIENCE, until},
    probe::{LOOP, PROBE, Probe, RUN, write},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// Splits a module into messages, like a client does.
fn parts(bytes: &[u8], last: u64) -> Vec<TryModule> {
    let mut parts: Vec<_> =
        bytes.chunks(256 << 10).map(|data| TryModule { data: data.to_vec().into(), ..Default::default() }).collect();
    if let Some(first) = parts.first_mut() {
        first.last = last;
    }
    parts
}

async fn dry_run(host: &HostClient, bytes: &[u8]) -> Result<DryRunReport, Status> {
    let answer = host.modules().dry_run(tokio_stream::iter(parts(bytes, 0))).await;
    answer.map(tonic::Response::into_inner)
}

async fn begin_rehearsal(host: &HostClient, bytes: &[u8], last: u64) -> Result<Streaming<RehearsalEvent>, Status> {
    let answer = host.modules().rehearse(tokio_stream::iter(parts(bytes, last))).await;
    answer.map(tonic::Response::into_inner)
}

/// The result of a rehearsal.
struct Rehearsed {
    report: RehearsalReport,
    differences: Vec<RehearsalDifference>,
    /// Versions of the modules that were active, each with its activation's index.
    modules: Vec<(String, u64)>,
    stages: Vec<String>,
}

async fn rehearse(host: &HostClient, bytes: &[u8], last: u64) -> Result<Rehearsed, Status> {
    let mut events = begin_rehearsal(host, bytes, last).await?;
    let mut differences = Vec::new();
    let mut modules = Vec::new();
    let mut stages = Vec::new();
    while let Some(RehearsalEvent { event }) = events.message().await? {
        match event {
            Some(Event::Progress(progress)) => stages.push(progress.stage),
            Some(Event::Difference(difference)) => differences.push(difference),
            Some(Event::Module(module)) => {
                let module = module.module.unwrap_or_default();
                modules.push((module.version, module.activated_index));
            }
            Some(Event::Report(report)) => {
                stages.dedup();
                return Ok(Rehearsed { report, differences, modules, stages });
            }
            None => {}
        }
    }
    Err(Status::internal("the stream ended without a report"))
}

/// Folder in which a host keeps the copies of trials.
fn trials_of(cluster: &Cluster, id: u64) -> Result<PathBuf> {
    Ok(cluster.folder()?.join(format!("host-{id}")).join("data").join("trials"))
}

fn nothing_is_left(cluster: &Cluster, id: u64) -> Result<()> {
    let left: Vec<_> = fs::read_dir(trials_of(cluster, id)?).context("listing the trials")?.collect();
    ensure!(left.is_empty(), "{left:?}");
    Ok(())
}

/// Writes rows until it is told to stop. Counts the acknowledged ones in `written`.
async fn load(over: Arc<AtomicBool>, hosts: Vec<HostClient>, written: Arc<AtomicU64>) -> Result<()> {
    for number in 0_usize.. {
        if over.load(Relaxed) {
            break;
        }
        // Every tenth text is a duplicate.
        let text = if number % 10 == 9 { number - 1 } else { number };
        let sql = format!("INSERT INTO t VALUES({}, 'text {text}')", 1_000 + number);
        match write(&hosts[number % hosts.len()], RUN, &sql).await {
            Ok(_) => written.fetch_add(1, Relaxed),
            // The leader may change under load, and a call with an unknown outcome may have written the row.
            Err(status) if may_try_again(&status) || status.code() == Code::FailedPrecondition => continue,
            Err(status) => bail!("row {number}: {status:?}"),
        };
    }
    Ok(())
}

/// Checks the reports of dry runs on each host, including the leader, during the writes.
async fn check_dry_runs(cluster: &Cluster, hosts: &[HostClient]) -> Result<()> {
    let rows = Probe { version: "2.0.0", schema: 2, init: "UPDATE t SET v = v || '!'", ..PROBE }.build()?;
    let unique = Probe { schema: 2, init: "CREATE INDEX by_v ON t(v)", ..PROBE }.build()?;
    let failing = Probe { version: "3.0.0", schema: 3, init: "CREATE UNIQUE INDEX by_v ON t(v)", ..PROBE }.build()?;
    for (id, host) in (1..).zip(hosts) {
        let before = cluster.machine(id).await?.applied_index;
        let report = dry_run(host, &rows).await?;
        let after = cluster.machine(id).await?.applied_index;
        ensure!(report.refused.is_empty() && report.init_runs && report.from_schema == Some(1), "{report:?}");
        ensure!((before..=after).contains(&report.index), "{before} {} {after}", report.index);
        let [changes] = report.table_changes.as_slice() else { bail!("{report:?}") };
        // The report counts all rows: no more than entries, and no fewer than those acknowledged before.
        ensure!(changes.table == "t" && changes.updated >= 200 && changes.updated < report.index, "{report:?}");
        ensure!((changes.inserted, changes.deleted) == (0, 0), "{report:?}");
        ensure!(
            report.schema_changes.is_empty() && report.fuel > 0 && report.sql_steps > changes.updated,
            "{report:?}"
        );

        let report = dry_run(host, &unique).await?;
        let [change] = report.schema_changes.as_slice() else { bail!("{report:?}") };
        ensure!((change.change.as_str(), change.kind.as_str(), change.name.as_str()) == ("created", "index", "by_v"));
        ensure!(change.before.is_empty() && change.after == "CREATE INDEX by_v ON t(v)", "{change:?}");

        let report = dry_run(host, &failing).await?;
        ensure!(report.refused.contains("UNIQUE") && report.refused.contains("init"), "{report:?}");
        ensure!(report.refused_code != 0 && report.schema_changes.is_empty(), "{report:?}");
    }
    Ok(())
}

/// Checks the reports of rehearsals, during the writes.
async fn check_rehearsals(hosts: &[HostClient]) -> Result<()> {
    // A module with the same behavior and other bytes has no differences. (The reply of every write is the module's
    // version.)
    let alike = Probe { init: "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT) -- ", ..PROBE }.build()?;
    let same = rehearse(&hosts[1], &alike, 150).await?;
    ensure!(same.report.differing == 0 && same.differences.is_empty(), "{:?}", same.differences.first());
    // On a slow computer, the hosts compare their digests between the writes.
    let has_no_warning = same.report.notes.iter().all(|note| note.ends_with("the hosts' own"));
    ensure!(same.report.commands == 150 && has_no_warning, "{:?}", same.report);
    let order = ["compiling", "rebuilding the state", "copying the state", "replaying"];
    ensure!(same.stages == order, "{:?}", same.stages);
    ensure!(same.modules.len() == 1 && same.modules[0].0 == "1.0.0", "{:?}", same.modules);
    let before = same.report.before.context("a cost")?;
    let after = same.report.after.context("a cost")?;
    ensure!(before.replies == 150 && after.replies == 150, "{before:?} {after:?}");
    ensure!(
        before.fuel > 0 && (before.fuel, before.sql_steps) == (after.fuel, after.sql_steps),
        "{before:?} {after:?}"
    );
    ensure!(before.time_ns > 0 && after.time_ns_max > 0, "{before:?} {after:?}");

    // A module with a unique index cannot be activated on this data. One with another version differs in every reply.
    let strict = Probe { init: "CREATE UNIQUE INDEX by_v ON t(v)", ..PROBE };
    let strict = Probe { schema: 2, ..strict }.build()?;
    let found = rehearse(&hosts[2], &strict, 5).await?;
    let refused = found.report.activation.context("an activation")?.refused;
    ensure!(refused.contains("UNIQUE") && found.report.commands == 0, "{refused:?}");
    let other = Probe { version: "2.0.0", ..PROBE }.build()?;
    let found = rehearse(&hosts[2], &other, 50).await?;
    ensure!((found.report.commands, found.report.differing, found.differences.len()) == (50, 50, 50));
    for difference in &found.differences {
        let before = difference.before.clone().context("before")?;
        let after = difference.after.clone().context("after")?;
        ensure!(before.reply == b"1.0.0"[..] && after.reply == b"2.0.0"[..], "{difference:?}");
        ensure!(difference.method == RUN && before.fuel > 0 && after.time_ns > 0, "{difference:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trials_under_load_report_correctly_and_change_nothing() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(&PROBE.build()?).await?;
    let hosts = cluster.clients().to_vec();
    let over = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let loading = tokio::spawn(load(over.clone(), hosts.clone(), written.clone()));
    let enough = |wanted: u64| {
        let written = written.clone();
        async move {
            until("rows written", PATIENCE, async || {
                let now = written.load(Relaxed);
                ensure!(now >= wanted, "{now} rows");
                Ok(now)
            })
            .await
        }
    };
    enough(200).await?;

    check_dry_runs(&cluster, &hosts).await?;
    let so_far = written.load(Relaxed);
    check_rehearsals(&hosts).await?;
    // The machine kept applying entries meanwhile.
    enough(so_far + 50).await?;
    over.store(true, Relaxed);
    loading.await??;

    for (id, host) in (1..).zip(&hosts) {
        let modules = host.modules().list(ListModules::default()).await?.into_inner().modules;
        ensure!(modules.len() == 1 && modules[0].active && modules[0].version == "1.0.0", "{modules:?}");
        nothing_is_left(&cluster, id)?;
        // The cache has the active module, and the last one that was tried.
        let compiled = fs::read_dir(cluster.host(id)?.data_dir().join("modules"))?.count();
        ensure!(compiled <= 2, "host {id} has {compiled} compiled modules");
    }
    // No index was created, so the text can be inserted again.
    write(&hosts[0], RUN, "INSERT INTO t VALUES(1, 'text 0'), (2, 'text 0')").await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_trial_runs_at_a_time_and_ends_when_the_caller_is_gone() -> Result<()> {
    let tables = "[machine]\nfuel = 20000000\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Default::default() }).await?;
    let host = cluster.client(1)?.clone();
    let probe = PROBE.build()?;
    let Err(none) = rehearse(&host, &probe, 1).await else { bail!("there was something to compare with") };
    ensure!(none.code() == Code::FailedPrecondition, "{none:?}");
    ensure!(reason(&none).is_some_and(|(reason, _)| reason == "NO_MODULE"), "{none:?}");
    cluster.install(&probe).await?;
    let Err(early) = rehearse(&host, &probe, 1).await else { bail!("there was something to replay") };
    ensure!(early.code() == Code::FailedPrecondition && early.message().contains("no write"), "{early:?}");
    for bytes in [&b"no module"[..], &[]] {
        let Err(bad) = dry_run(&host, bytes).await else { bail!("{bytes:?} was accepted") };
        ensure!(reason(&bad).is_some_and(|(reason, _)| reason == "BAD_MODULE"), "{bad:?}");
    }

    // Writes that run for long.
    for _ in 0..40 {
        let Err(endless) = write(&host, LOOP, "").await else { bail!("an endless loop succeeded") };
        ensure!(endless.message().contains("fuel"), "{endless:?}");
    }
    let mut events = begin_rehearsal(&host, &probe, 40).await?;
    until("the replay", PATIENCE, async || {
        let event = events.message().await?.and_then(|event| event.event);
        let progress = match event {
            Some(Event::Progress(progress)) => progress,
            Some(Event::Module(_)) => bail!("the replay has not begun yet"),
            event => return Ok(Err(anyhow::anyhow!("{event:?}"))),
        };
        ensure!(progress.stage == "replaying" && progress.done > 0, "{progress:?}");
        Ok(Ok(()))
    })
    .await??;
    let Err(second) = dry_run(&host, &probe).await else { bail!("two trials ran at once") };
    ensure!(second.code() == Code::ResourceExhausted && second.message().contains("another trial"), "{second:?}");
    // The machine does not wait for a trial.
    write(&host, RUN, "INSERT INTO t VALUES(1, 'meanwhile')").await?;
    drop(events);
    until("the trial to end", PATIENCE, async || Ok(dry_run(&host, &probe).await?)).await?;
    nothing_is_left(&cluster, 1)?;

    // Files left by a killed host are removed at its restart.
    cluster.kill(1)?;
    let left = trials_of(&cluster, 1)?.join("left-over");
    fs::create_dir_all(&left)?;
    fs::write(left.join("machine.db"), b"half a copy")?;
    cluster.start_host(1).await?;
    ensure!(!left.exists(), "{} is still there", left.display());
    cluster.passed()
}

/// Whether a trial was refused because another one is running.
fn is_busy(refused: &Status) -> bool {
    refused.code() == Code::ResourceExhausted && refused.message().contains("another trial")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trial_counts_as_running_before_its_module_has_arrived() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    let host = cluster.client(1)?.clone();
    let probe = PROBE.build()?;
    cluster.install(&probe).await?;

    // Begin a trial that sends only the first message of its module. If the second call arrives first, try again.
    let (parts, slow) = until("the trial to be running", PATIENCE, async || {
        let (parts, stream) = tokio::sync::mpsc::channel(1);
        parts.send(TryModule { data: probe[..100].to_vec().into(), last: 1, ..Default::default() }).await?;
        let slow = host.clone();
        let slow = tokio::spawn(async move { slow.modules().dry_run(ReceiverStream::new(stream)).await });
        match dry_run(&host, &probe).await {
            Err(refused) if is_busy(&refused) => Ok((parts, slow)),
            other => {
                drop(parts);
                bail!("{other:?}, and then {:?}", slow.await?)
            }
        }
    })
    .await?;
    let Err(refused) = begin_rehearsal(&host, &probe, 1).await else { bail!("two trials ran at once") };
    ensure!(is_busy(&refused), "{refused:?}");
    // This call is refused before its module has been sent, whatever its size.
    let (_unsent, nothing) = tokio::sync::mpsc::channel::<TryModule>(1);
    let refused = tokio::time::timeout(PATIENCE, host.modules().dry_run(ReceiverStream::new(nothing))).await?;
    ensure!(refused.as_ref().is_err_and(is_busy), "{refused:?}");

    // The end of a trial allows the next one, even if it failed: 100 bytes are not a valid module.
    drop(parts);
    let Err(half) = slow.await? else { bail!("half a module was accepted") };
    ensure!(reason(&half).is_some_and(|(reason, _)| reason == "BAD_MODULE"), "{half:?}");
    dry_run(&host, &probe).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_whose_client_does_not_read_ends_with_an_error() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    let host = cluster.client(1)?.clone();
    cluster.install(&PROBE.build()?).await?;
    // Each write gets a different reply, and is reported with its request. This is far more data than the connection
    // and the host buffer for a client.
    for number in 0..100 {
        write(&host, RUN, &format!("INSERT INTO t VALUES({number}, '{}')", "x".repeat(48 << 10))).await?;
    }
    let other = Probe { version: "2.0.0", ..PROBE }.build()?;
    let narrow = tonic::transport::Endpoint::from_shared(format!("http://{}", host.address()))?
        .initial_stream_window_size(65_535)
        .connect_lazy();
    let parts = tokio_stream::iter(parts(&other, 100));
    let begun = Instant::now();
    let mut events = ModulesClient::new(narrow).rehearse(parts).await?.into_inner();
    until("the rehearsal to be running", PATIENCE, async || match dry_run(&host, &other).await {
        Err(refused) if is_busy(&refused) => Ok(()),
        other => bail!("{other:?}"),
    })
    .await?;
    until("the trial to end", PATIENCE * 3, async || Ok(dry_run(&host, &other).await?)).await?;
    // The host waits a while for a slow client.
    ensure!(begun.elapsed() > Duration::from_secs(20), "{:?}", begun.elapsed());
    nothing_is_left(&cluster, 1)?;

    // Buffered events still arrive, and then the error.
    let mut differences = 0;
    let end = loop {
        match events.message().await {
            Ok(Some(RehearsalEvent { event: Some(Event::Difference(_)) })) => differences += 1,
            Ok(Some(RehearsalEvent { event: Some(Event::Report(report)) })) => bail!("it succeeded: {report:?}"),
            Ok(Some(_)) => {}
            Ok(None) => bail!("it ended without an error"),
            Err(status) => break status,
        }
    };
    ensure!(end.code() == Code::DeadlineExceeded && end.message().contains("30 s"), "{end:?}");
    ensure!((1..100).contains(&differences), "{differences} of 100 differences");
    // A client that reads gets all events.
    ensure!(rehearse(&host, &other, 100).await?.differences.len() == 100);
    cluster.passed()
}

/// Runs a command against the host at `address`.
async fn run_at(address: &str, arguments: &[&str]) -> Result<Ran> {
    telegraft(&[arguments, &["--host", address]].concat()).await
}

/// Checks the output of dry runs of a valid and of a failing module, on a state at log index `index`.
async fn check_dry_run_output(address: &str, chat: &str, failing: &str, index: u64) -> Result<()> {
    let ran = run_at(address, &["module", "activate", chat, "--dry-run"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    for part in ["would be activated", "created", "CREATE TABLE", "init runs", "fuel", "nothing was changed"] {
        ensure!(ran.stdout.contains(part), "{part} is missing in\n{}", ran.stdout);
    }
    let seen = run_at(address, &["module", "activate", chat, "--dry-run", "--json"]).await?.json()?;
    ensure!(seen["would_activate"] == true && seen["refused"].is_null() && seen["from_schema"].is_null(), "{seen}");
    ensure!(seen["fuel"].as_u64() > Some(0) && seen["index"].as_u64() == Some(index), "{seen}");
    let ran = run_at(address, &["module", "activate", failing, "--dry-run"]).await?;
    ensure!(ran.code == 1 && ran.stdout.contains("would be refused") && ran.stdout.contains("nowhere"), "{ran:?}");
    let ran = run_at(address, &["module", "activate", "0123456789", "--dry-run"]).await?;
    ensure!(ran.code == 2 && ran.stderr.contains("file"), "{ran:?}");
    Ok(())
}

/// Checks the output of rehearsals of the active module, of another one, and of a failing one.
async fn check_rehearsal_output(address: &str, kv: &str, chat: &str, failing: &str) -> Result<()> {
    let ran = run_at(address, &["module", "rehearse", kv, "--last", "20"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    for part in ["20 writes", "every write gets the same reply", "replies", "fuel, total", "time, longest"] {
        ensure!(ran.stdout.contains(part), "{part} is missing in\n{}", ran.stdout);
    }
    let seen = run_at(address, &["module", "rehearse", kv, "--json"]).await?.json()?;
    ensure!(seen["safe"] == true && seen["commands"] == 30 && seen["differing"] == 0, "{seen}");
    ensure!(seen["before"]["cost"]["fuel"] == seen["after"]["cost"]["fuel"], "{seen}");
    ensure!(seen["notes"][0].as_str().is_some_and(|note| note.contains("1000 writes were requested")), "{seen}");

    // A different module, which has none of the methods.
    let ran = run_at(address, &["module", "rehearse", chat, "--last", "25"]).await?;
    ensure!(ran.code == 1, "{ran:?}");
    let parts =
        ["25 writes get different replies", r#"{"version":"#, r#""key":"key 9""#, "UNIMPLEMENTED", "and 5 more"];
    for part in parts {
        ensure!(ran.stdout.contains(part), "{part} is missing in\n{}", ran.stdout);
    }
    let ran = run_at(address, &["module", "rehearse", chat, "--last", "3", "--json"]).await?;
    ensure!(ran.code == 1, "{ran:?}");
    let seen: serde_json::Value = serde_json::from_str(&ran.stdout)?;
    ensure!(seen["safe"] == false && seen["differences"].as_array().is_some_and(|all| all.len() == 3), "{seen}");
    ensure!(seen["differences"][2]["before"]["reply"] == json!({ "version": "3" }), "{seen}");
    ensure!(seen["differences"][2]["after"]["code"] == "UNIMPLEMENTED", "{seen}");
    ensure!(run_at(address, &["module", "rehearse", failing]).await?.code == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_shows_whether_an_activation_is_safe() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    cluster.install(KV).await?;
    let hosts = cluster.clients().to_vec();
    let mut session = Session::new("put");
    for number in 0..30 {
        let request = PutRequest { key: format!("key {}", number % 10), value: b"v".to_vec().into() };
        session.write::<PutReply>(&hosts, 0, "kv.v1.Kv/Put", &request, PATIENCE).await?;
    }
    let files = tempfile::tempdir()?;
    let file = |name: &str, bytes: &[u8]| -> Result<String> {
        let path = files.path().join(name);
        fs::write(&path, bytes)?;
        Ok(path.to_string_lossy().into_owned())
    };
    let kv = file("kv.wasm", KV)?;
    let chat = file("chat.wasm", CHAT)?;
    let failing = Probe { name: "kv", schema: 9, init: "INSERT INTO nowhere VALUES(1)", ..PROBE };
    let failing = file("failing.wasm", &failing.build()?)?;
    let address = hosts[0].address().to_string();
    let before = cluster.wait_for_agreement().await?;

    check_dry_run_output(&address, &chat, &failing, before.index).await?;
    check_rehearsal_output(&address, &kv, &chat, &failing).await?;
    ensure!(cluster.wait_for_agreement().await? == before, "a trial has changed something");

    // Right after a swap, the writes are replayed with the module that answered them.
    ensure!(run_at(&address, &["module", "activate", &chat]).await?.code == 0);
    let ran = run_at(&address, &["module", "rehearse", &kv, "--last", "20"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    for part in [
        "20 writes",
        "replayed with the original modules",
        "every write gets the same reply",
        "the candidate stayed active",
    ] {
        ensure!(ran.stdout.contains(part), "{part} is missing in\n{}", ran.stdout);
    }
    let ran = run_at(&address, &["module", "rehearse", &chat, "--last", "3", "--json"]).await?;
    let seen: serde_json::Value = serde_json::from_str(&ran.stdout)?;
    let names = |modules: &serde_json::Value| -> Vec<String> {
        let modules = modules.as_array().cloned().unwrap_or_default();
        modules.iter().map(|module| module["name"].to_string()).collect()
    };
    ensure!(names(&seen["before"]["modules"]) == [r#""kv""#, r#""chat""#], "{seen}");
    ensure!(seen["differences"].as_array().is_some_and(|all| all.len() == 3), "{seen}");
    ensure!(seen["differences"][0]["module_before"].as_str().is_some_and(|label| label.starts_with("kv ")), "{seen}");
    ensure!(seen["differences"][2]["before"]["reply"] == json!({ "version": "3" }), "{seen}");
    cluster.passed()
}
