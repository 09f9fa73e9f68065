//! The checks of a scenario that the command line runs.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_modules::BEACON;
use telegraft_tests::command::telegraft;

const FAILING_ALARM: &str = r#"
hosts = 1

[[step]]
call = "Run"
request = { steps = [{ setAlarm = { name = "lease", inUs = 1_000_000, then = { steps = [{ fail = "no row" }] } } }] }

[[step]]
event = "advance-time"
by = "5s"
"#;

#[tokio::test]
async fn a_failing_alarm_fails_a_scenario_and_no_key_makes_it_a_warning() -> Result<()> {
    let project = tempfile::tempdir()?;
    let path_of = |name: &str| project.path().join(name).to_string_lossy().into_owned();
    let module = path_of("beacon.wasm");
    let scenario = path_of("scenarios/lease.toml");
    let cache = path_of("cache");
    fs::write(&module, BEACON)?;
    fs::create_dir(path_of("scenarios"))?;
    for (key, code, words) in
        [("", 1, "has failed: "), ("checks = 'warn'", 2, "lease.toml:1: checks are always strict")]
    {
        fs::write(&scenario, format!("{key}{FAILING_ALARM}"))?;
        let arguments = ["module", "test", &module, "--scenario", &scenario, "--seeds", "1", "--cache", &cache];
        let ran = telegraft(&arguments).await?;
        let is_reported = [&ran.stdout, &ran.stderr].iter().any(|text| text.contains(words));
        ensure!(ran.code == code && is_reported, "{key:?}: {ran:?}");
    }
    Ok(())
}
