//! What a project's file means for its scenarios.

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
async fn a_scenario_without_the_key_checks_has_those_of_its_project() -> Result<()> {
    let project = tempfile::tempdir()?;
    let path_of = |name: &str| project.path().join(name).to_string_lossy().into_owned();
    let module = path_of("beacon.wasm");
    let scenario = path_of("scenarios/lease.toml");
    let cache = path_of("cache");
    fs::write(&module, BEACON)?;
    fs::create_dir(path_of("scenarios"))?;
    for (project_key, scenario_key, code) in
        [("checks = 'strict'", "", 1), ("checks = 'strict'", "checks = 'warn'", 0), ("", "", 0)]
    {
        fs::write(path_of("telegraft.toml"), format!("name = 'beacon'\n{project_key}"))?;
        fs::write(&scenario, format!("{scenario_key}{FAILING_ALARM}"))?;
        let arguments = ["module", "test", &module, "--scenario", &scenario, "--seeds", "1", "--cache", &cache];
        let ran = telegraft(&arguments).await?;
        let is_reported = [&ran.stdout, &ran.stderr].iter().any(|text| text.contains("has failed: "));
        ensure!(ran.code == code && is_reported, "{project_key:?} and {scenario_key:?}: {ran:?}");
    }
    Ok(())
}
