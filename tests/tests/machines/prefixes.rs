//! Commands for all machines of a prefix (docs/operating/machines.md). One cluster serves all checks.

use serde_json::json;
use telegraft_proto::v1::TryModule;
use telegraft_tests::command::Ran;

use super::*;

/// The next version of [`PROBE`]. Its migration fails where two rows have the same value.
const UNIQUE: Probe = Probe { version: "2.0.0", schema: 2, init: "CREATE UNIQUE INDEX once ON t(v)", ..PROBE };

/// The machines of `v/*`, each with its number of replicas and its rows.
const VENUES: [(&str, u32, &str); 3] =
    [("v/1", 3, "(1, 'a')"), ("v/2", 1, "(1, 'b'), (2, 'b')"), ("v/3", 1, "(1, '=c')")];

/// A cluster with the [`VENUES`], and with `w`, which has no module.
struct Venues(Cluster);

impl Venues {
    async fn create() -> Result<Self> {
        let this = Self(Cluster::start().await?);
        let other = Probe { name: "other", init: "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT, more TEXT)", ..PROBE };
        for (file, module) in
            [("1.wasm", PROBE.build()?), ("2.wasm", UNIQUE.build_after(&PROBE)?), ("other.wasm", other.build()?)]
        {
            fs::write(this.0.folder()?.join(file), module)?;
        }
        for (name, replicas, rows) in VENUES {
            this.json(&format!("machine create {name} --replicas {replicas} --module FOLDER/1.wasm"), 0).await?;
            let payload = format!("INSERT INTO t VALUES {rows}").into();
            let call = WriteCall { machine: name.into(), method: RUN.into(), payload, ..WriteCall::default() };
            this.0.client(1)?.write(call, PATIENCE).await?;
        }
        this.json("machine create w", 0).await?;
        Ok(this)
    }

    /// Runs a command at a host. Its arguments are separated by spaces, and `~` stands for a space within one.
    async fn run_at(&self, host: u64, line: &str) -> Result<Ran> {
        let folder = self.0.folder()?.to_string_lossy().into_owned();
        let words: Vec<String> =
            line.split(' ').map(|word| word.replace('~', " ").replace("FOLDER", &folder)).collect();
        at(self.0.client(host)?, &words.iter().map(String::as_str).collect::<Vec<_>>()).await
    }

    async fn json(&self, line: &str, code: i32) -> Result<Value> {
        let ran = self.run_at(1, &format!("{line} --json")).await?;
        ensure!(ran.code == code, "`{line}`: {ran:?}");
        Ok(serde_json::from_str(&ran.stdout)?)
    }

    async fn says(&self, line: &str, code: i32, words: &[&str]) -> Result<Ran> {
        let ran = self.run_at(1, line).await?;
        let has = |word: &&str| ran.stdout.contains(word) || ran.stderr.contains(word);
        ensure!(ran.code == code && words.iter().all(has), "expected {words:?} of `{line}`: {ran:?}");
        Ok(ran)
    }
}

/// One value of each machine in a report.
fn each(report: &Value, pointer: &str) -> Value {
    let machines = report["machines"].as_array().into_iter().flatten();
    machines.map(|machine| machine.pointer(pointer).cloned().unwrap_or_default()).collect()
}

async fn every_host_lists_modules_and_sizes(them: &Venues) -> Result<()> {
    for (host, selector) in [(1, "v/"), (2, "v/*"), (3, "--machine v/*")] {
        until("the details", PATIENCE, async || {
            let list = them.run_at(host, &format!("machine list {selector} --json")).await?.json()?;
            ensure!(each(&list, "/name") == json!(["v/1", "v/2", "v/3"]), "{list}");
            ensure!(each(&list, "/module/version") == json!(["1.0.0", "1.0.0", "1.0.0"]), "{list}");
            ensure!(each(&list, "/module/schema") == json!([1, 1, 1]), "{list}");
            let sizes = each(&list, "/database_bytes");
            ensure!(sizes[1].as_u64() > sizes[0].as_u64() && sizes[0].as_u64() > Some(0), "{list}");
            Ok(())
        })
        .await?;
    }
    them.says("machine list", 0, &["SCHEMA", "SIZE", "probe", "1.0.0", "none"]).await.map(drop)
}

async fn a_wrong_selector_changes_nothing(them: &Venues) -> Result<()> {
    them.says("machine limits --machine x/*", 1, &["no machine matches x/*"]).await?;
    them.says("machine limits --machine */1", 2, &["NAME, PREFIX* or *"]).await?;
    them.says("machine limits --defaults --set rows=7 --machine v/*", 2, &["--defaults"]).await?;
    them.says("sql SELECT~1 --at-index 3 --machine v/*", 2, &["its own log"]).await?;
    for line in ["machine history --machine v/*", "machine drop v/* --yes", "call M {} --machine *"] {
        them.says(line, 2, &["takes no prefix", "name one machine"]).await?;
    }
    Ok(())
}

async fn changes_reach_the_prefix_and_no_other_machine(them: &Venues) -> Result<()> {
    them.json("machine limits --set rows=5 --machine v/2", 0).await?;
    them.says(
        "machine limits --set rows=70 --machine v/*",
        0,
        &["2 machines (v/1, v/3):", "v/2:\n  rows is 70; it was 5"],
    )
    .await?;
    until("the limits", PATIENCE, async || {
        let limits = them.json("machine limits --machine *", 0).await?;
        let rows = each(&limits, "/limits/rows");
        ensure!(each(&limits, "/machine") == json!(["main", "v/1", "v/2", "v/3", "w"]), "{limits}");
        ensure!((1..=3).all(|venue| rows[venue] == 70) && rows[0] != 70 && rows[4] != 70, "{limits}");
        Ok(())
    })
    .await?;
    let events = them.json("machine events --add-table t --machine v/*", 0).await?;
    ensure!(each(&events, "/tables") == json!([["t"], ["t"], ["t"]]), "{events}");
    them.says("setting set color=red --machine v/*", 0, &["color", "3 machines (v/1, v/2, v/3):\n  has the change"])
        .await?;
    let taken = them.json("machine snapshot v/*", 0).await?;
    ensure!(each(&taken, "/existed") == json!([false, false, false]) && taken["succeeded"] == 3, "{taken}");
    them.json("module upload FOLDER/other.wasm --machine v/3", 0).await?;
    them.says("module prune --keep 0 --machine v/*", 0, &["(v/1, v/2):\n  no module to remove", "v/3:\n  other 1.0.0"])
        .await?;
    Ok(())
}

async fn a_dry_run_names_the_machine_that_would_refuse(them: &Venues) -> Result<()> {
    let line = "module activate FOLDER/2.wasm --dry-run --machine v/*";
    let words = [
        "(v/1, v/3):\n  would be activated",
        "index once",
        "1 of 3 machines failed",
        "v/2:\n  would be refused",
        "UNIQUE",
    ];
    them.says(line, 1, &words).await?;
    let report = them.json(line, 1).await?;
    ensure!(each(&report, "/would_activate") == json!([true, null, true]), "{report}");
    ensure!(each(&report, "/error/dry_run/would_activate") == json!([null, false, null]), "{report}");
    let list = them.json("machine list v/", 0).await?;
    ensure!(each(&list, "/module/schema") == json!([1, 1, 1]), "{list}");

    // The host has kept that module, and takes no other for it.
    let digest = report["machines"][0]["digest"].as_str().context("no digest")?;
    let try_again = async |digest: &str, data: Vec<u8>| {
        let asked =
            TryModule { machine: "v/1".into(), digest: digest.into(), data: data.into(), ..TryModule::default() };
        anyhow::Ok(them.0.client(1)?.modules().dry_run(tokio_stream::iter([asked])).await)
    };
    ensure!(try_again(digest, Vec::new()).await??.into_inner().version == "2.0.0");
    ensure!(
        try_again(&"0".repeat(64), Vec::new()).await?.is_err_and(|status| status.code() == Code::FailedPrecondition)
    );
    ensure!(try_again(digest, PROBE.build()?).await?.is_err_and(|status| status.code() == Code::InvalidArgument));

    fs::write(them.0.folder()?.join("text.wasm"), "no module")?;
    let ran = them.says("module activate FOLDER/text.wasm --dry-run --machine v/*", 1, &["BAD_MODULE"]).await?;
    ensure!(!ran.stderr.contains("v/"), "it is the module's fault: {ran:?}");
    Ok(())
}

async fn sql_joins_the_rows_that_fit_together(them: &Venues) -> Result<()> {
    let read = "sql SELECT~*~FROM~t --consistency linearizable --machine";
    let csv = them.says(&format!("{read} v/* --csv"), 0, &["different moments: v/1 at index"]).await?;
    let rows = [r#""machine","k","v""#, r#""v/1",1,"a""#, r#""v/2",1,"b""#, r#""v/2",2,"b""#, r#""v/3",1,"'=c""#];
    ensure!(csv.stdout.lines().eq(rows), "{csv:?}");
    let named = them.json("sql SELECT~1~AS~machine --machine v/*", 0).await?;
    ensure!(named["rows"][2] == json!({ "machine": "v/3", "machine:1": 1 }), "{named}");

    them.json("machine create a --module FOLDER/other.wasm", 0).await?;
    let words =
        ["MACHINE", "4 rows", "3 of 6 machines failed", "main, w:", "a:\n  the rows are left out", "(k, v, more)"];
    them.says(&format!("{read} *"), 1, &words).await?;
    let report = them.json(&format!("{read} *"), 1).await?;
    ensure!(each(&report, "/rows") == json!([null, null, 1, 2, 1, null]), "{report}");
    ensure!(report["machines"][2]["index"].as_u64() > Some(0) && report["note"].is_string(), "{report}");
    Ok(())
}

async fn a_machine_that_is_down_stops_no_other(them: &mut Venues) -> Result<()> {
    let list = them.json("machine list --machine v/2", 0).await?;
    let lost = list["machines"][0]["voters"][0].as_u64().context("no voter")?;
    them.0.kill(lost)?;
    let them = &*them;
    let host = lost % 3 + 1;
    let list = them.run_at(host, "machine list v/ --json").await?.json()?;
    ensure!(list["machines"][0]["module"]["name"] == "probe", "{list}");
    ensure!(list["machines"][1]["answered"] == false && list["machines"][1]["database_bytes"].is_null(), "{list}");
    until("a majority", PATIENCE, async || {
        let ran = them.run_at(host, "machine limits --set rows=71 --machine v/* --json").await?;
        let report: Value = serde_json::from_str(&ran.stdout)?;
        ensure!(ran.code == 1 && ran.stderr.contains("\"v/2\""), "{ran:?}");
        ensure!(report["machines"][0]["limits"]["rows"] == 71 && report["machines"][1]["ok"] == false, "{report}");
        Ok(())
    })
    .await
}

async fn a_restore_names_a_machine_that_lacks_the_module_of_its_template(them: &Venues) -> Result<()> {
    them.json("machine create old --module FOLDER/1.wasm", 0).await?;
    them.json("backup FOLDER/old.tar --machine old", 0).await?;
    them.json("template set back/* --module FOLDER/2.wasm", 0).await?;
    them.says("restore FOLDER/old.tar --into back/1", 0, &["back/1 has the module of its backup"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_works_on_all_machines_of_a_prefix() -> Result<()> {
    let mut them = Venues::create().await?;
    every_host_lists_modules_and_sizes(&them).await?;
    a_wrong_selector_changes_nothing(&them).await?;
    changes_reach_the_prefix_and_no_other_machine(&them).await?;
    a_dry_run_names_the_machine_that_would_refuse(&them).await?;
    sql_joins_the_rows_that_fit_together(&them).await?;
    a_restore_names_a_machine_that_lacks_the_module_of_its_template(&them).await?;
    a_machine_that_is_down_stops_no_other(&mut them).await?;
    them.0.passed()
}
