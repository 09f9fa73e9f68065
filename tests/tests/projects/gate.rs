//! Each way to change a module meets each kind of loss. It is refused, and changes nothing, until it names that loss.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use serde_json::Value;
use telegraft_modules::{BEACON, TELLER};
use telegraft_proto::v1::{ActivateModule, RollbackModule};
use telegraft_tests::{
    command::Ran,
    probe::{PROBE, Probe},
};
use tonic::Code;
use tonic_types::StatusExt as _;

use super::Desk;
use crate::access::closed::{ADMIN, refused, with_token};

const FILLED: Probe =
    Probe { init: "CREATE TABLE t AS SELECT value AS k, 'secret ' || value AS v FROM json_each('[1, 2, 3]')", ..PROBE };
const SECOND: Probe = Probe { version: "2", schema: 2, init: "", downgrade: Some(""), ..PROBE };
/// Sets an alarm that is not due during a test.
const SET_ALARM: &str = r#"call Run {"steps":[{"setAlarm":{"name":"lease","inUs":"86400000000"}}]}"#;

/// A command that changes modules. NAME stands for its own machine, prefix and folder.
#[derive(Clone, Copy)]
struct Way {
    name: &'static str,
    /// The command that brings the new module.
    forward: &'static str,
    /// The command that undoes that, if the way is a rollback.
    back: Option<&'static str>,
    /// The machines of its project.
    machines: &'static str,
}

const ACTIVATE: &str = "module activate FOLDER/NAME/a.wasm --machine NAME/1";
const ROLL_OUT: &str = "module activate FOLDER/NAME/a.wasm --machine NAME/*";
const DEPLOY: &str = "deploy FOLDER/NAME";

const fn way(name: &'static str, machines: &'static str, forward: &'static str, back: Option<&'static str>) -> Way {
    Way { name, forward, back, machines }
}

const FORWARD: [Way; 5] = [
    way("activate", "1", ACTIVATE, None),
    way("rollout", "*", ROLL_OUT, None),
    way("template", "*", "template set NAME/* --module FOLDER/NAME/a.wasm", None),
    way("deploy", "1", DEPLOY, None),
    way("deploy-prefix", "*", DEPLOY, None),
];

const BACK: [Way; 5] = [
    way("rollback", "1", ACTIVATE, Some("module rollback --machine NAME/1")),
    way("revert", "*", ROLL_OUT, Some("module rollback --machine NAME/*")),
    way("rollout-back", "*", ROLL_OUT, Some("rollout rollback NUMBER")),
    way("deploy-back", "1", DEPLOY, Some("deploy FOLDER/NAME --rollback")),
    way("deploy-prefix-back", "*", DEPLOY, Some("deploy FOLDER/NAME --rollback")),
];

/// A kind of loss, which the change from one module to another has, or its rollback.
#[derive(Default)]
struct Loss {
    old: Vec<u8>,
    new: Vec<u8>,
    /// A command that gives the machine something to lose, just before the change.
    setup: Option<&'static str>,
    /// Whether the host cannot create the folders of trials at the time of the change.
    breaks_trials: bool,
    /// What the refusal says.
    words: &'static str,
    /// The options that accept it.
    acceptance: &'static str,
}

/// The machine of one way.
struct Subject<'a> {
    desk: &'a Desk,
    way: Way,
    /// The command that meets the loss.
    change: String,
    digest_before: Value,
}

impl<'a> Subject<'a> {
    /// Brings the machine to the moment before the change.
    async fn prepare(desk: &'a Desk, way: Way, loss: &Loss) -> Result<Self> {
        let Way { name, machines, .. } = way;
        let run = async |line: &str| desk.run(&line.replace("NAME", name)).await.with_context(|| name);
        let folder = desk.0.file(name);
        fs::create_dir(&folder)?;
        let project = format!("name = '{name}'\nmachines.'{name}/{machines}'.module = 'a.wasm'");
        fs::write(folder.join("telegraft.toml"), project)?;
        fs::write(folder.join("a.wasm"), &loss.old)?;
        run(DEPLOY).await?;
        if machines == "*" {
            run("machine create NAME/1 --replicas 1").await?;
        }
        run("sql SELECT(1) --machine NAME/1").await?;
        fs::write(folder.join("a.wasm"), &loss.new)?;
        let mut change = way.forward.to_owned();
        if let Some(back) = way.back {
            change = back.replace("NUMBER", &run(way.forward).await?["rollout"].to_string());
        }
        if let Some(setup) = loss.setup {
            run(&format!("{setup} --machine NAME/1")).await?;
        }
        let mut subject = Self { desk, way, change: change.replace("NAME", name), digest_before: Value::Null };
        subject.digest_before = subject.active_digest().await?;
        Ok(subject)
    }

    async fn active_digest(&self) -> Result<Value> {
        let listed = self.desk.run(&format!("module list --machine {}/1", self.way.name)).await?;
        let active = listed["modules"].as_array().into_iter().flatten().find(|module| module["active"] == true);
        Ok(active.context("no active module")?["digest"].clone())
    }

    async fn attempt(&self, options: &str) -> Result<Ran> {
        self.desk.0.run(1, ADMIN, &format!("{} {options}", self.change)).await
    }

    async fn check(&self, loss: &Loss) -> Result<()> {
        let change = &self.change;
        let ran = self.attempt("--allow-data-loss another").await?;
        let said = format!("{}{}", ran.stdout, ran.stderr);
        ensure!(ran.code == 1 && said.contains(loss.words) && said.contains(loss.acceptance), "{change}: {ran:?}");
        ensure!(self.active_digest().await? == self.digest_before, "{change} has changed the module");
        let ran = self.attempt(loss.acceptance).await?;
        ensure!(ran.code == 0, "{change} {}: {ran:?}", loss.acceptance);
        ensure!(self.active_digest().await? != self.digest_before, "{change} has not changed the module");
        Ok(())
    }
}

async fn check_ways(ways: &[Way], loss: Loss) -> Result<()> {
    // A rollout tries a host for `timeout_max` before it gives a machine up. All ways upload at the same time.
    let desk = Desk::start_with(1, "[requests]\ntimeout_max = '10s'\n[overload]\nuploads_max = 32").await?;
    let subjects = try_join_all(ways.iter().map(|way| Subject::prepare(&desk, *way, &loss))).await?;
    if loss.breaks_trials {
        let trials = desk.0.cluster.host(1)?.data_dir().join("trials");
        fs::remove_dir_all(&trials)?;
        fs::write(&trials, "")?;
    }
    try_join_all(subjects.iter().map(|subject| subject.check(&loss))).await?;
    // People who may only inspect the cluster see these.
    for line in ["audit --after 0", "rollout list --json"] {
        let shown = desk.0.run(1, ADMIN, line).await?.stdout;
        ensure!(!shown.contains("secret 1"), "{line} shows a machine's data: {shown}");
    }
    desk.0.cluster.passed()
}

/// A loss of the modules `FILLED` and `second`.
fn of_second(second: Probe, words: &'static str, acceptance: &'static str) -> Result<Loss> {
    Ok(Loss { old: FILLED.build()?, new: second.build_after(&FILLED)?, words, acceptance, ..Loss::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_deletes_rows_unasked() -> Result<()> {
    let second = Probe { init: "DELETE FROM t WHERE k > 1", ..SECOND };
    check_ways(&FORWARD, of_second(second, "2 rows of t", "--allow-data-loss t")?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_drops_values_unasked() -> Result<()> {
    let second = Probe { init: "ALTER TABLE t DROP COLUMN v", ..SECOND };
    check_ways(&FORWARD, of_second(second, "3 values of t.v", "--allow-data-loss t.v")?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rollback_deletes_rows_unasked() -> Result<()> {
    let second = Probe { downgrade: Some("DELETE FROM t WHERE k > 1"), ..SECOND };
    check_ways(&BACK, of_second(second, "2 rows of t", "--allow-data-loss t")?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rollback_drops_values_unasked() -> Result<()> {
    let second = Probe { downgrade: Some("ALTER TABLE t DROP COLUMN v"), ..SECOND };
    check_ways(&BACK, of_second(second, "3 values of t.v", "--allow-data-loss t.v")?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_or_rollback_goes_untried_unasked() -> Result<()> {
    let loss = of_second(SECOND, "the trial failed", "--allow-data-loss not-tried")?;
    check_ways(&[FORWARD, BACK].concat(), Loss { breaks_trials: true, ..loss }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_skips_the_edit_of_a_migration_unasked() -> Result<()> {
    let edited = Probe { version: "2", init: "CREATE TABLE t(k, v, w)", ..PROBE };
    let loss = Loss { old: PROBE.build()?, new: edited.build()?, ..Loss::default() };
    check_ways(&FORWARD, Loss { words: "was edited after it ran", acceptance: "--allow-edited-migrations", ..loss })
        .await
}

fn of_alarm(old: &[u8], new: &[u8]) -> Loss {
    Loss {
        old: old.to_vec(),
        new: new.to_vec(),
        setup: Some(SET_ALARM),
        breaks_trials: false,
        words: "takes over 1 pending alarm",
        acceptance: "--allow-data-loss pending-work",
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_gives_alarms_to_another_module_unasked() -> Result<()> {
    check_ways(&FORWARD, of_alarm(BEACON, &PROBE.build()?)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rollback_gives_alarms_to_another_module_unasked() -> Result<()> {
    check_ways(&BACK, of_alarm(&PROBE.build()?, BEACON)).await
}

/// `TELLER`, in which the method `Deposit` has another name.
fn teller_without_deposit() -> Result<Vec<u8>> {
    // The name with its tag and its length, as in a MethodDescriptorProto.
    let name = b"\x0a\x07Deposit\x12";
    let start = TELLER.windows(name.len()).position(|window| window == name).context("no such method")?;
    let mut module = TELLER.to_vec();
    module[start + 2] = b'R';
    Ok(module)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_new_version_breaks_clients_unasked() -> Result<()> {
    let loss = Loss { old: TELLER.to_vec(), new: teller_without_deposit()?, ..Loss::default() };
    check_ways(&FORWARD, Loss { words: "Deposit is removed", acceptance: "--allow-breaking-changes", ..loss }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swap_and_a_rollback_need_no_option_although_methods_disappear() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("teller.wasm"), TELLER)?;
    fs::write(desk.0.file("next.wasm"), teller_without_deposit()?)?;
    desk.run("module activate FOLDER/teller.wasm").await?;
    desk.run("module activate FOLDER/next.wasm --allow-breaking-changes").await?;
    desk.run("module rollback").await?;
    let tried = desk.0.run(1, ADMIN, "module activate FOLDER/kv.wasm --dry-run").await?;
    ensure!(tried.code == 0 && tried.stdout.contains("teller.v1.Teller is removed"), "{tried:?}");
    desk.run("module activate FOLDER/kv.wasm").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_without_a_migration_needs_no_trial_on_a_copy() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("probe.wasm"), FILLED.build()?)?;
    desk.run("module activate FOLDER/probe.wasm").await?;
    desk.run("module activate FOLDER/kv.wasm").await?;
    let trials = desk.0.cluster.host(1)?.data_dir().join("trials");
    fs::remove_dir_all(&trials)?;
    fs::write(&trials, "")?;
    desk.run("module rollback").await?;
    desk.run("module activate FOLDER/kv.wasm").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swap_in_between_hides_no_edit_of_a_migration() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("probe.wasm"), PROBE.build()?)?;
    fs::write(desk.0.file("edited.wasm"), Probe { init: "CREATE TABLE t(k, v, w)", ..PROBE }.build()?)?;
    desk.run("module activate FOLDER/probe.wasm").await?;
    desk.run("module activate FOLDER/kv.wasm").await?;
    refused(&desk.0.run(1, ADMIN, "module activate FOLDER/edited.wasm").await?, &["was edited after it ran"])?;
    desk.run("module activate FOLDER/probe.wasm").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swap_in_between_hides_no_breaking_change() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("teller.wasm"), TELLER)?;
    fs::write(desk.0.file("next.wasm"), teller_without_deposit()?)?;
    desk.run("module activate FOLDER/teller.wasm").await?;
    desk.run("module activate FOLDER/kv.wasm").await?;
    refused(&desk.0.run(1, ADMIN, "module activate FOLDER/next.wasm").await?, &["Deposit is removed"])?;
    assert_eq!(desk.0.run(1, ADMIN, "module activate FOLDER/next.wasm --dry-run").await?.code, 1);
    desk.run("module activate FOLDER/teller.wasm").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_stubs_meet_the_gate() -> Result<()> {
    let desk = Desk::start(1).await?;
    let second = Probe { init: "DELETE FROM t WHERE k = 1", downgrade: Some("DROP TABLE t"), ..SECOND };
    fs::write(desk.0.file("first.wasm"), FILLED.build()?)?;
    fs::write(desk.0.file("second.wasm"), second.build_after(&FILLED)?)?;
    desk.run("module activate FOLDER/first.wasm").await?;
    let uploaded = desk.run("module upload FOLDER/second.wasm").await?;
    let digest = uploaded["digest"].as_str().context("no digest")?.to_owned();
    let mut modules = desk.0.cluster.client(1)?.modules();
    let check = |status: Option<tonic::Status>| {
        let status = status.context("the change was made")?;
        let info = status.get_details_error_info().context("no details")?;
        assert_eq!((status.code(), &*info.metadata["cause"]), (Code::FailedPrecondition, "LOSS_NOT_ACCEPTED"));
        anyhow::Ok(())
    };

    let activation = ActivateModule { digest, ..ActivateModule::default() };
    check(modules.activate(with_token(ADMIN, activation.clone())?).await.err())?;
    modules.activate(with_token(ADMIN, ActivateModule { allowed_losses: vec!["T".into()], ..activation })?).await?;
    check(modules.rollback(with_token(ADMIN, RollbackModule::default())?).await.err())?;
    let rollback = RollbackModule { allowed_losses: vec!["t".into()], ..RollbackModule::default() };
    modules.rollback(with_token(ADMIN, rollback)?).await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_tries_each_machine_before_its_own_step() -> Result<()> {
    let desk = Desk::start(1).await?;
    let second = Probe { init: "DELETE FROM t WHERE k = 4", downgrade: Some("DELETE FROM t WHERE k = 1"), ..SECOND };
    fs::write(desk.0.file("first.wasm"), FILLED.build()?)?;
    fs::write(desk.0.file("second.wasm"), second.build_after(&FILLED)?)?;
    for number in 1..=5 {
        desk.run(&format!("machine create t/{number} --replicas 1 --module FOLDER/first.wasm")).await?;
    }
    let paused = desk.run("module activate FOLDER/second.wasm --machine t/* --pause-after-first").await?;
    let number = &paused["rollout"];
    let mut machines = paused["machines"].as_array().into_iter().flatten();
    let waiting = machines.find(|machine| machine["outcome"] == "pending").context("no machine waits")?;
    let waiting = waiting["machine"].as_str().context("no name")?;

    // This row did not exist when the rollout began.
    desk.run(&format!("sql --write INSERT/**/INTO/**/t(k)VALUES(4) --machine {waiting}")).await?;
    let stopped = desk.0.run(1, ADMIN, &format!("rollout resume {number}")).await?;
    ensure!(stopped.code == 1 && stopped.stdout.contains("1 row of t"), "{stopped:?}");
    desk.run(&format!("rollout resume {number} --allow-data-loss t")).await?;

    // The acceptance was for the migration.
    let back = desk.0.run(1, ADMIN, &format!("rollout rollback {number}")).await?;
    ensure!(back.code == 1 && back.stdout.contains("the downgrades would lose data"), "{back:?}");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rollback_of_a_rollout_asks_nothing_about_a_machine_that_it_leaves_alone() -> Result<()> {
    let desk = Desk::start(1).await?;
    let second = Probe { downgrade: Some("DELETE FROM t WHERE k = 4"), ..SECOND };
    fs::write(desk.0.file("first.wasm"), FILLED.build()?)?;
    fs::write(desk.0.file("second.wasm"), second.build_after(&FILLED)?)?;
    for name in ["t/early", "t/late"] {
        desk.run(&format!("machine create {name} --replicas 1 --module FOLDER/first.wasm")).await?;
    }
    desk.run("module activate FOLDER/second.wasm --machine t/early").await?;
    desk.run("sql --write INSERT/**/INTO/**/t(k)VALUES(4) --machine t/early").await?;
    let number = desk.run("module activate FOLDER/second.wasm --machine t/*").await?["rollout"].clone();
    desk.0.run(1, ADMIN, &format!("rollout rollback {number}")).await?;
    assert_eq!(desk.run(&format!("rollout show {number}")).await?["state"], "rolled-back");
    desk.0.cluster.passed()
}
