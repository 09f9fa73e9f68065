//! No module takes over the alarms of a module of another name unless the command says so.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_modules::BEACON;
use telegraft_tests::{
    dev::{Dev, DevPorts},
    polling::PATIENCE,
    probe::PROBE,
};

use super::Desk;
use crate::access::closed::{ADMIN, refused};

/// Sets an alarm that is not due during a test.
const SET_LEASE: &str = r#"{"steps":[{"setAlarm":{"name":"lease","inUs":"86400000000"}}]}"#;
const FROM_BEACON: &str = "takes over 1 pending alarm (lease) from beacon";

fn lease_of(module: &str) -> Value {
    json!({ "module": module, "alarms": 1, "alarm_names": ["lease"], "results": 0, "handlers": [] })
}

/// A project whose machines run `beacon`. Only the second one has an alarm. The project's module is then replaced
/// by `probe`.
async fn desk_with_lease() -> Result<Desk> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("telegraft.toml"), "name = 'desk'\nmachines.'t/*'.module = 'a.wasm'")?;
    fs::write(desk.0.file("a.wasm"), BEACON)?;
    desk.deploy("").await?;
    for name in ["t/1", "t/2"] {
        desk.run(&format!("machine create {name} --replicas 1")).await?;
    }
    desk.run(&format!("call Run {SET_LEASE} --machine t/2")).await?;
    fs::write(desk.0.file("a.wasm"), PROBE.build()?)?;
    Ok(desk)
}

/// Runs a command that must succeed, and print these words.
async fn warns(desk: &Desk, line: &str, words: &str) -> Result<()> {
    let ran = desk.0.run(1, ADMIN, line).await?;
    ensure!(ran.code == 0 && (ran.stdout.contains(words) || ran.stderr.contains(words)), "{line}: {ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn activations_rollouts_and_rollbacks_name_the_alarms_that_another_module_gets() -> Result<()> {
    let desk = desk_with_lease().await?;
    let activate = "module activate FOLDER/a.wasm --machine";
    let accept = "--allow-data-loss pending-work";
    for machines in ["t/2", "t/*"] {
        warns(&desk, &format!("{activate} {machines} --dry-run {accept}"), FROM_BEACON).await?;
    }
    // Scripts of 0.6.0 ask for the refusal.
    refused(&desk.0.run(1, ADMIN, &format!("{activate} t/2 --refuse-data-loss")).await?, &[FROM_BEACON, accept])?;
    assert_eq!(desk.run(&format!("{activate} t/2 --dry-run {accept}")).await?["pending_work"], lease_of("beacon"));
    assert_eq!(desk.run(&format!("{activate} t/1 --dry-run")).await?.get("pending_work"), Some(&Value::Null));

    warns(&desk, &format!("{activate} t/2 {accept}"), FROM_BEACON).await?;
    let rollback = format!("module rollback {accept} --machine");
    warns(&desk, &format!("{rollback} t/2"), "beacon takes over 1 pending alarm (lease) from probe").await?;
    let confirmed = desk.run(&format!("{activate} t/2 {accept}")).await?;
    assert_eq!(confirmed["pending_work"], lease_of("beacon"));
    assert_eq!(desk.run(&format!("{activate} t/2")).await?["pending_work"], Value::Null);
    assert_eq!(desk.run(&format!("{rollback} t/2")).await?["pending_work"], lease_of("probe"));

    warns(&desk, &format!("{activate} t/* {accept}"), "in t/2, the active module takes over 1 pending alarm from")
        .await?;
    let reverted = desk.run(&format!("{rollback} t/*")).await?;
    assert_eq!(reverted["pending_work"], json!([{ "machine": "t/2", "alarms": 1, "results": 0 }]));
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_project_gives_alarms_to_another_module_only_if_that_is_confirmed() -> Result<()> {
    let desk = desk_with_lease().await?;
    let words = ["nothing was changed", "t/2: probe", FROM_BEACON, "--allow-data-loss pending-work"];
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &words)?;
    warns(&desk, "deploy FOLDER --allow-data-loss pending-work", FROM_BEACON).await?;
    warns(
        &desk,
        "deploy FOLDER --rollback --allow-data-loss pending-work",
        "takes over 1 pending alarm (lease) from probe",
    )
    .await?;

    // The machines know both names now, so no migration runs, and the first machine has no alarm.
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &words)?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_names_the_alarms_that_a_renamed_module_gets() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let module = folder.path().join("a.wasm");
    fs::write(&module, BEACON)?;
    let mut dev = Dev::start_with(&ports, &["--watch", "--module"], &module, folder.path(), PATIENCE).await?;
    dev.ask(1, &["call", "Run", SET_LEASE]).await?.json()?;
    fs::write(&module, PROBE.build()?)?;
    dev.events_until(|event| event["event"] == "swapped").await?;
    let errors = dev.errors();
    ensure!(errors.contains(FROM_BEACON), "{errors}");
    ensure!(dev.stop().await?.success());
    Ok(())
}
