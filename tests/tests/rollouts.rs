//! Whole-cluster tests of rollouts, through the command line.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::{GetHistory, WriteCall};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{Ran, at},
    http,
    polling::{INTERVAL, PATIENCE, until},
    probe::{PROBE, Probe, RUN},
};

/// Its migration is refused by a machine in which two rows have the same value.
const UNIQUE: Probe =
    Probe { version: "2", schema: 2, init: "CREATE UNIQUE INDEX u ON t(v)", downgrade: Some("DROP INDEX u"), ..PROBE };
/// It cannot migrate back.
const WIDER: Probe = Probe { version: "3", schema: 3, init: "ALTER TABLE t ADD COLUMN w", ..PROBE };

/// Runs commands against one host. In them, `FOLDER` has the modules as `1.wasm` to `3.wasm`.
#[derive(Clone)]
struct Operator {
    host: HostClient,
    folder: PathBuf,
}

impl Operator {
    /// Creates the machines `t/0` to `t/{last}`, and one with a single replica for each host, `t/solo1` and so on.
    async fn with_machines(cluster: &Cluster, last: u32) -> Result<Self> {
        let this = Self { host: cluster.client(1)?.clone(), folder: cluster.folder()? };
        fs::write(this.folder.join("1.wasm"), Probe { version: "1", ..PROBE }.build()?)?;
        for module in [UNIQUE, WIDER] {
            fs::write(this.folder.join(format!("{}.wasm", module.version)), module.build_after(&PROBE)?)?;
        }
        for number in 0..=last {
            this.json(&format!("machine create t/{number} --module FOLDER/1.wasm")).await?;
        }
        for number in cluster.ids() {
            this.json(&format!("machine create t/solo{number} --replicas 1 --module FOLDER/1.wasm")).await?;
        }
        Ok(this)
    }

    async fn run(&self, line: &str) -> Result<Ran> {
        at(&self.host, &line.replace("FOLDER", &self.folder.to_string_lossy()).split(' ').collect::<Vec<_>>()).await
    }

    async fn json(&self, line: &str) -> Result<Value> {
        self.run(&format!("{line} --json")).await?.json()
    }

    /// The report of a command that must fail.
    async fn failed(&self, line: &str) -> Result<Value> {
        let ran = self.run(&format!("{line} --json")).await?;
        ensure!(ran.code == 1, "{ran:?}");
        serde_json::from_str(&ran.stdout).with_context(|| format!("{ran:?}"))
    }

    async fn refuses(&self, line: &str, words: &str) -> Result<()> {
        let ran = self.run(line).await?;
        ensure!(ran.code != 0 && ran.stderr.contains(words), "{line}: {ran:?}");
        Ok(())
    }

    /// Writes once, without a retry.
    async fn write(&self, machine: &str, sql: &str) -> Result<()> {
        let machine = machine.to_owned();
        let payload = sql.to_owned().into();
        self.host
            .request(WriteCall { machine, method: RUN.to_owned(), payload, ..Default::default() }, PATIENCE)
            .await?;
        Ok(())
    }

    /// Waits until exactly these machines, apart from `main`, have another version than the `usual` one.
    async fn until_all_have(&self, usual: &str, others: &[&str]) -> Result<()> {
        until("the expected modules", PATIENCE, async || {
            let listed = self.json("machine list").await?;
            let machines = listed["machines"].as_array().context("no machines")?.iter();
            let odd = machines.filter(|one| one["name"] != "main" && one["module"]["version"] != usual);
            ensure!(odd.map(|one| &one["name"]).eq(others), "{listed}");
            Ok(())
        })
        .await
    }

    /// Waits until a machine's history has exactly these changes of its module, the oldest first.
    async fn until_history(&self, machine: &str, expected: &[&str]) -> Result<()> {
        until("the expected history", PATIENCE, async || {
            let asked = GetHistory { machine: machine.to_owned(), limit: 0 };
            let entries = self.host.machines().history(asked).await?.into_inner().entries;
            let lines = entries.iter().rev().filter(|entry| !entry.version.is_empty() && entry.what != "limits-set");
            let lines: Vec<_> = lines.map(|entry| format!("{} {}", entry.what, entry.version)).collect();
            ensure!(lines == expected, "{machine}: {lines:?}");
            Ok(())
        })
        .await
    }

    /// The name of a machine whose only replica is on this host.
    async fn solo_on(&self, id: u64) -> Result<String> {
        let listed = self.json("machine list t/solo").await?;
        let found = listed["machines"].as_array().into_iter().flatten().find(|one| one["voters"] == json!([id]));
        Ok(found
            .and_then(|one| one["name"].as_str())
            .with_context(|| format!("none on host {id}: {listed}"))?
            .to_owned())
    }
}

/// The machines of a report, by their outcomes.
fn outcomes(report: &Value) -> BTreeMap<&str, Vec<&str>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for one in report["machines"].as_array().into_iter().flatten() {
        all.entry(one["outcome"].as_str().unwrap_or("?")).or_default().extend(one["machine"].as_str());
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_stops_pauses_ends_and_is_rolled_back_while_every_write_succeeds() -> Result<()> {
    let cluster = Cluster::start().await?;
    let operator = Operator::with_machines(&cluster, 7).await?;
    for id in cluster.ids() {
        // Whichever host drives, it has no replica of two machines.
        operator.solo_on(id).await?;
    }
    operator.write("t/5", "INSERT INTO t VALUES (1, hex(zeroblob(3000))), (2, hex(zeroblob(3000)))").await?;
    for medium in ["t/6", "t/7"] {
        operator.write(medium, "INSERT INTO t VALUES (1, hex(zeroblob(1000)))").await?;
    }
    let is_over = AtomicBool::new(false);
    let writes = async {
        for machine in ["t/0", "t/5", "t/solo1", "t/solo2", "t/solo3"].iter().cycle() {
            operator.write(machine, "INSERT OR REPLACE INTO t(k, v) VALUES (9, 'written')").await?;
            tokio::time::sleep(INTERVAL).await;
            if is_over.load(Relaxed) {
                break;
            }
        }
        anyhow::Ok(())
    };
    let story = async {
        the_largest_machine_refuses(&cluster, &operator).await?;
        the_rollout_pauses_and_follows_its_machines(&operator).await?;
        only_what_it_has_changed_is_rolled_back(&operator).await?;
        is_over.store(true, Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(writes, story)?;
    data_is_discarded_only_on_request(&operator).await?;
    cluster.passed()
}

async fn the_largest_machine_refuses(cluster: &Cluster, operator: &Operator) -> Result<()> {
    operator.refuses("module activate FOLDER/2.wasm --machine x/*", "no machine matches x/*").await?;
    operator.refuses("module activate FOLDER/2.wasm --machine t/1 --detach", "are for a rollout").await?;
    let report = operator.failed("module activate FOLDER/2.wasm --machine t/*").await?;
    ensure!(report["state"] == "stopped" && report["first"][0] == "t/5" && report["pending"] == 10, "{report}");
    ensure!(outcomes(&report)["refused"] == ["t/5"], "{report}");
    let shown = operator.run("rollout show").await?.stdout;
    ensure!(
        ["1 machine refused: t/5", "in a dry run", "UNIQUE", "rollout resume 1"]
            .iter()
            .all(|part| shown.contains(part)),
        "{shown}"
    );
    operator.until_all_have("1", &[]).await?;
    operator.until_history("t/5", &["activated 1"]).await?;
    until("the warning and the metric", PATIENCE, async || {
        let status = operator.run("status").await?;
        ensure!(format!("{status:?}").contains("rollout 1 for t/* has stopped"), "{status:?}");
        let metrics = http::get(cluster.host(2)?.addresses().http, "/metrics").await?.body;
        ensure!(metrics.contains("telegraft_rollouts_stopped 1"), "no metric");
        Ok(())
    })
    .await
}

async fn the_rollout_pauses_and_follows_its_machines(operator: &Operator) -> Result<()> {
    operator.write("t/5", "DELETE FROM t WHERE k = 2").await?;
    let paused = operator.json("module activate FOLDER/2.wasm --machine t/* --pause-after-first").await?;
    ensure!(paused["rollout"] == 1 && paused["state"] == "paused", "{paused}");
    ensure!(outcomes(&paused)["changed"] == ["t/5", "t/6", "t/7"], "{paused}");
    operator.refuses("module activate FOLDER/3.wasm --machine t/1*", "rollout 1 for t/* is paused").await?;

    // This machine never got the module's bytes.
    let digest = paused["module"]["digest"].as_str().context("no digest")?;
    operator.json(&format!("module activate {} --machine t/1", &digest[..8])).await?;
    for line in ["rename t/2 moved", "drop t/3 --yes", "create t/new --module FOLDER/1.wasm"] {
        operator.json(&format!("machine {line}")).await?;
    }
    let done = operator.json("rollout resume 1").await?;
    ensure!(done["state"] == "done" && done["changed"] == 10 && outcomes(&done)["unchanged"] == ["t/1"], "{done}");
    operator.until_all_have("2", &[]).await?;
    let repeated = operator.json("module activate FOLDER/2.wasm --machine t/*").await?;
    ensure!(repeated["succeeded"] == 10 && repeated["changed"] == 0, "{repeated}");
    for machine in ["t/1", "t/5", "moved", "t/solo2"] {
        operator.until_history(machine, &["activated 1", "activated 2"]).await?;
    }
    Ok(())
}

async fn only_what_it_has_changed_is_rolled_back(operator: &Operator) -> Result<()> {
    let back = operator.failed("rollout rollback 1").await?;
    ensure!(back["left"]["machines"] == json!(["t/1"]), "{back}");
    ensure!(back["state"] == "rolled-back" && outcomes(&back)["unchanged"] == ["t/1"], "{back}");
    operator.until_all_have("1", &["t/1"]).await?;
    let rest = operator.json("module rollback --machine t/*").await?;
    ensure!(outcomes(&rest)["changed"] == ["t/1"], "{rest}");
    let twice = operator.run("module rollback --machine t/*").await?;
    ensure!(twice.code == 1 && twice.stderr.contains("--from DIGEST") && !twice.stderr.contains("upload"), "{twice:?}");
    operator.until_all_have("1", &[]).await?;

    let audit = operator.run("audit --json").await?.stdout;
    let actions = audit.lines().filter_map(|line| line.split_once("\"rollout.")?.1.split('"').next());
    let expected = "start stop resume pause resume finish start finish rollback finish rollback finish";
    ensure!(actions.eq(expected.split(' ')), "{audit}");
    Ok(())
}

async fn data_is_discarded_only_on_request(operator: &Operator) -> Result<()> {
    // This machine cannot take the new column.
    operator.write("t/solo1", "ALTER TABLE t ADD COLUMN w").await?;
    let report = operator.failed("module activate FOLDER/3.wasm --machine t/solo* --max-failures 1").await?;
    ensure!(report["changed"] == 2 && outcomes(&report)["refused"] == ["t/solo1"], "{report}");
    let refused = operator.failed("module rollback --machine t/solo*").await?;
    ensure!(
        refused["rollout"] == report["rollout"] && outcomes(&refused)["refused"] == ["t/solo2", "t/solo3"],
        "{refused}"
    );
    operator.refuses("module rollback --machine t/solo* --discard-since-activation", "--yes").await?;
    operator.json("module rollback --machine t/solo* --discard-since-activation --yes").await?;
    operator.until_all_have("1", &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_and_its_command_survive_the_death_of_the_leader() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let operator = Operator::with_machines(&cluster, 3).await?;
    // The rollout cannot end while this machine is down.
    let waiting = operator.solo_on(3).await?;
    cluster.kill(3)?;
    until("the start", PATIENCE, async || operator.json("module activate FOLDER/2.wasm --machine t/* --detach").await)
        .await?;
    until("all other machines", PATIENCE, async || {
        let report = operator.json("rollout show 1").await?;
        ensure!(outcomes(&report).get("pending") == Some(&vec![&*waiting]), "{report}");
        Ok(())
    })
    .await?;
    ensure!(operator.json("rollout pause 1").await?["state"] == "paused");
    operator.json("rollout resume 1 --detach").await?;
    let driver = until("a driver", PATIENCE, async || {
        let drives = |id: &u64| {
            let output = cluster.host(*id).and_then(|host| host.output()).unwrap_or_default();
            output.matches("this host drives a rollout").count() > output.matches("part of a rollout is over").count()
        };
        [1, 2].into_iter().find(drives).context("none")
    })
    .await?;
    let first = cluster.client(driver)?.clone();
    let other = cluster.client(3 - driver)?.clone();
    let watch = format!("rollout watch 1 --host {}", other.address());
    let watcher = Operator { host: first, ..operator.clone() };
    // Its host may die before it has the first answer.
    let watched = until("the end", PATIENCE, async || watcher.json(&watch).await);
    let failover = async {
        watcher.json("rollout show 1").await?;
        cluster.kill(driver)?;
        cluster.start_host(3).await
    };
    let (done, ()) = tokio::try_join!(watched, failover)?;
    ensure!(done["state"] == "done" && done["changed"] == 7, "{done}");

    cluster.start_host(driver).await?;
    operator.until_all_have("2", &[]).await?;
    for machine in ["t/0", "t/3", &waiting] {
        operator.until_history(machine, &["activated 1", "activated 2"]).await?;
    }
    let restarted = Operator { host: cluster.client(driver)?.clone(), ..operator };
    ensure!(restarted.json("rollout rollback 1").await?["changed"] == 7);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_does_not_answer_is_reported_and_holds_up_no_other() -> Result<()> {
    let tables = "[requests]\ntimeout = \"5s\"\ntimeout_max = \"5s\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    let operator = Operator::with_machines(&cluster, 0).await?;
    let down = operator.solo_on(3).await?;
    cluster.kill(3)?;
    let activate = "module activate FOLDER/2.wasm --machine t/*";
    let report = until("the report", PATIENCE, async || operator.failed(activate).await).await?;
    ensure!(report["changed"] == 3 && outcomes(&report)["unavailable"] == [&down], "{report}");
    cluster.start_host(3).await?;
    let done = until("the rest", PATIENCE, async || operator.json(activate).await).await?;
    ensure!(done["rollout"] == 1 && done["changed"] == 4, "{done}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_returns_the_template_or_names_what_keeps_the_module() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let operator = Operator::with_machines(&cluster, 3).await?;
    for version in ["4", "5"] {
        fs::write(operator.folder.join(format!("{version}.wasm")), Probe { version, ..PROBE }.build()?)?;
    }
    let of_template = async || anyhow::Ok(operator.json("template show t/*").await?["module"]["version"].take());
    operator.json("template set t/* --module FOLDER/1.wasm").await?;
    let first = operator.json("module activate FOLDER/4.wasm --machine t/*").await?["rollout"].take();
    let second =
        operator.json("module activate FOLDER/5.wasm --machine t/* --pause-after-first").await?["rollout"].take();
    ensure!(of_template().await? == "4", "new machines get the module during the pause");
    operator.json(&format!("rollout resume {second}")).await?;
    operator.json("machine create t/new").await?;

    operator.failed(&format!("rollout rollback {first}")).await?;
    let report = operator.failed(&format!("rollout rollback {second}")).await?;
    ensure!(report["left"] == json!({ "machines": ["t/new"], "templates": [] }), "{report}");
    operator.json(&format!("rollout rollback {first}")).await?;
    ensure!(of_template().await? == "1");
    operator.json("template set t/* --module FOLDER/4.wasm --only-new").await?;
    ensure!(of_template().await? == "4");
    operator.until_all_have("1", &["t/new"]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_for_few_machines_pauses_too() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let operator = Operator::with_machines(&cluster, 0).await?;
    let paused = operator.json("module activate FOLDER/2.wasm --machine t/* --pause-after-first").await?;
    ensure!(paused["state"] == "paused" && paused["changed"] == 1, "{paused}");
    let done = operator.json("rollout resume 1").await?;
    ensure!(done["state"] == "done" && done["changed"] == 2, "{done}");
    cluster.passed()
}
