//! Time zones in TypeScript and Python: packages for dates give the results of Node.js, and a native test has the
//! outcomes of a host. Needs npm and pip, and their packages from the network.

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_author::{Language, NewProject, new};
use telegraft_ports::chain;

use crate::rig::{Rig, component, edit, project};

const FILES: [(&str, &str); 4] = [
    ("module.ts", include_str!("zones/module.ts")),
    ("conversions.ts", include_str!("zones/conversions.ts")),
    ("outcomes.ts", include_str!("zones/outcomes.ts")),
    ("proto/poll.proto", include_str!("zones/zones.proto")),
];

const PACKAGES: [&str; 6] = [
    "@date-fns/tz@1.5.0",
    "@types/luxon@3.7.7",
    "dayjs@1.12.1",
    "luxon@3.7.2",
    "rrule@2.8.1",
    "temporal-polyfill@1.0.9",
];

/// The keys of `CONVERSIONS` in `conversions.ts`.
const LIBRARIES: [&str; 5] = ["luxon", "dayjs", "dateFns", "rrule", "temporal"];

/// A zone, and an instant at which it changes its clocks.
const CHANGES: [(&str, &str); 8] = [
    ("Europe/Berlin", "2021-03-28T01:00:00Z"),
    ("Europe/London", "2021-10-31T01:00:00Z"),
    ("America/New_York", "2021-03-14T07:00:00Z"),
    ("America/New_York", "2021-11-07T06:00:00Z"),
    // By half an hour.
    ("Australia/Lord_Howe", "2021-04-03T15:00:00Z"),
    // The day has no midnight.
    ("America/Sao_Paulo", "2018-11-04T03:00:00Z"),
    // A whole day is skipped.
    ("Pacific/Apia", "2011-12-30T10:00:00Z"),
    // After the end of the module's table.
    ("Europe/Berlin", "2090-10-29T01:00:00Z"),
];

/// The cases of `module.ts`, and a part of the reply or of the rejection.
const CASES: [(&str, &str); 18] = [
    ("validZones", "true,false"),
    ("presentTime", "2023-11-15 07:13"),
    ("systemZone", "0,2021-01-01T00:00:00.000Z,UTC"),
    ("dateMethods", "1970-01-01,12:00:00 AM,Invalid Date"),
    ("topLevelFormat", "1970-01-01 01:00"),
    ("topLevelLocale", "a date in this locale is not available in a module"),
    ("longZoneName", "a date with these options is not available in a module"),
    ("caught", "caught"),
    ("fetch", "fetch is not available in a module"),
    ("timer", "setTimeout is not available in a module"),
    ("promise", "waiting for a promise is not available in a module"),
    ("subtle", "crypto.subtle.digest is not available in a module"),
    ("collation", "localeCompare with a locale or options is not available in a module"),
    ("buffer", "the module failed with"),
    ("nodeGlobals", "undefined,undefined"),
    ("variables", "1,1,2,1"),
    ("classes", "1,1"),
    ("newGlobal", "false,true"),
];

/// What `outcomes.ts` has printed.
struct NodeRun {
    outcomes: Vec<String>,
    warnings: String,
}

enum Runner {
    /// Node.js with its own zones, on a computer in UTC.
    Plain,
    /// A native test, on a computer with another zone and locale.
    Native,
}

fn run_in_node(project: &NewProject, calls: &[Value], runner: &Runner) -> Result<NodeRun> {
    let mut command = Command::new("node");
    command.args(["--import", "@telegraft/module/loader", "outcomes.ts", &serde_json::to_string(calls)?]);
    match runner {
        Runner::Plain => command.arg("plain").env("TZ", "UTC"),
        Runner::Native => command.env("TZ", "America/Los_Angeles").env("LC_ALL", "de_DE.UTF-8"),
    };
    let output = command.current_dir(&project.folder).output()?;
    let warnings = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{warnings}");
    let outcomes: Vec<String> = serde_json::from_slice(&output.stdout)?;
    ensure!(outcomes.len() == calls.len());
    Ok(NodeRun { outcomes, warnings })
}

/// The text of the reply, or the message of the rejection.
fn outcome_on_host(rig: &mut Rig, call: &Value) -> Result<String> {
    let method = call["method"].as_str().context("no method")?;
    Ok(match rig.call(method, &call["request"].to_string())?.answer {
        Ok(reply) => reply["text"].as_str().context("no text")?.to_owned(),
        Err(rejection) => rejection.message(),
    })
}

fn check_conversions(project: &NewProject, rig: &mut Rig) -> Result<()> {
    let mut calls = Vec::new();
    for library in LIBRARIES {
        for (zone, change) in CHANGES {
            let request = json!({ "library": library, "zone": zone, "change": change });
            calls.push(json!({ "method": "Convert", "request": request }));
        }
    }
    let plain = run_in_node(project, &calls, &Runner::Plain)?;
    let native = run_in_node(project, &calls, &Runner::Native)?;
    ensure!(native.warnings.is_empty(), "{}", native.warnings);
    for (at, call) in calls.iter().enumerate() {
        let expected = &plain.outcomes[at];
        let on_host = outcome_on_host(rig, call)?;
        ensure!(on_host == *expected, "{call} on a host:\n{on_host}\nin Node.js:\n{expected}");
        ensure!(
            native.outcomes[at] == *expected,
            "{call} in a test:\n{}\nin Node.js:\n{expected}",
            native.outcomes[at]
        );
    }
    Ok(())
}

/// Runs each case twice, because the second call must not see what the first has left in memory.
fn check_native_tests(project: &NewProject, rig: &mut Rig) -> Result<()> {
    let cases = [CASES, CASES].concat();
    let calls: Vec<_> = cases.iter().map(|case| json!({ "method": "Try", "request": { "name": case.0 } })).collect();
    let native = run_in_node(project, &calls, &Runner::Native)?;
    for (at, (case, expected)) in cases.into_iter().enumerate() {
        let on_host = outcome_on_host(rig, &calls[at])?;
        ensure!(on_host.contains(expected), "{case} on a host: {on_host}");
        ensure!(native.outcomes[at].contains(expected), "{case} in a test: {}", native.outcomes[at]);
    }
    for warning in ["without it: Number.toLocaleString is not available", "Buffer is not available in a module: use"] {
        ensure!(native.warnings.contains(warning), "{}", native.warnings);
    }
    ensure!(!native.warnings.contains("fetch"), "an uncaught error has a warning: {}", native.warnings);
    Ok(())
}

fn has_zones(module: &[u8]) -> bool {
    let name = b"Antarctica/Vostok";
    module.windows(name.len()).any(|window| window == name)
}

/// luxon would remember the zone as invalid, in every call.
fn check_zone_at_top_level(project: &NewProject) -> Result<()> {
    edit(project, "module.ts", "let counter = 0;", r#"let counter = IANAZone.create("Europe/Berlin").offset(0);"#)?;
    let error = chain(&*component(project).err().context("the build has succeeded")?);
    ensure!(error.contains("create the zone inside a method's function"), "{error}");
    Ok(())
}

/// Only the package names the zones here, and it has a source map of its own.
fn check_zones_for_a_package(project: &NewProject) -> Result<()> {
    fs::write(project.folder.join("module.ts"), include_str!("zones/luxon.ts"))?;
    let mut rig = Rig::new(&component(project)?)?;
    let time = outcome_on_host(&mut rig, &json!({ "method": "Try", "request": { "name": "Asia/Kolkata" } }))?;
    ensure!(time == "1970-01-01T05:30:00.000+05:30", "{time}");
    Ok(())
}

/// A project of an earlier release lacks the package with the zones.
fn check_project_without_zones(project: &NewProject) -> Result<()> {
    edit(project, "package.json", r#""moment-timezone": "^0.6.6","#, r#""luxon": "3.7.2", "@types/luxon": "3.7.6","#)?;
    for file in ["conversions.ts", "outcomes.ts"] {
        fs::remove_file(project.folder.join(file))?;
    }
    let error = chain(&*component(project).err().context("the build has succeeded")?);
    ensure!(error.contains("npm install --save-dev moment-timezone"), "{error}");
    Ok(())
}

#[test]
fn packages_for_dates_work_with_named_zones_on_a_host_and_in_native_tests() -> Result<()> {
    let (_folder, project) = project(Language::Typescript)?;
    ensure!(!has_zones(&fs::read(project.folder.join("poll.wasm"))?));

    let mut npm = Command::new("npm");
    npm.args(["install", "--no-save", "--no-audit", "--no-fund"]).args(PACKAGES);
    let output = npm.current_dir(&project.folder).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::remove_file(project.folder.join("module.test.ts"))?;
    for (file, text) in FILES {
        fs::write(project.folder.join(file), text)?;
    }
    let module = component(&project)?;
    ensure!(has_zones(&module));
    let mut rig = Rig::new(&module)?;
    check_conversions(&project, &mut rig)?;
    check_native_tests(&project, &mut rig)?;
    check_zone_at_top_level(&project)?;
    check_zones_for_a_package(&project)?;
    check_project_without_zones(&project)
}

/// The cases of `module.py`, and their replies.
const PYTHON_CASES: [(&str, &str); 8] = [
    ("spring", "2021-03-28T01:59:59+01:00,2021-03-28T03:00:00+02:00"),
    ("distant", "2090-11-05T01:59:59-04:00,2090-11-05T01:00:00-05:00"),
    ("repeated", "CEST,CET"),
    ("present", "2023-11-15 07:13"),
    ("names", "True,True,False,False,False"),
    ("list", "True"),
    ("variables", "1,1,1,1,1,0"),
    ("variables", "1,1,1,1,1,0"),
];

/// The outcomes of cases in a native test, one on each line.
fn run_in_python(project: &NewProject, cases: &[&str]) -> Result<String> {
    let mut command = Command::new(project.folder.join(".telegraft/venv/bin/python"));
    let output = command.arg("outcomes.py").args(cases).current_dir(&project.folder).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn a_new_module_in_python_has_zoneinfo_on_a_host_and_in_native_tests() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = new("zones", Language::Python, &folder.path().join("zones"))?;
    fs::write(project.folder.join("module.py"), include_str!("zones/module.py"))?;
    fs::write(project.folder.join("outcomes.py"), include_str!("zones/outcomes.py"))?;
    fs::write(project.folder.join("proto/poll.proto"), include_str!("zones/zones.proto"))?;
    let mut rig = Rig::new(&component(&project)?)?;
    for (case, expected) in PYTHON_CASES {
        let on_host = outcome_on_host(&mut rig, &json!({ "method": "Try", "request": { "name": case } }))?;
        ensure!(on_host == expected, "{case} on a host: {on_host}");
    }
    let request = json!({ "zone": "Australia/Lord_Howe", "change": "2021-04-03T15:00:00Z" });
    let in_read = outcome_on_host(&mut rig, &json!({ "method": "Convert", "request": request }))?;
    ensure!(in_read == "2021-04-04T01:30:00+10:30", "{in_read}");
    let native = run_in_python(&project, &PYTHON_CASES.map(|case| case.0))?;
    ensure!(native.lines().eq(PYTHON_CASES.map(|case| case.1)), "{native}");

    // A project of an earlier release may lack the package. The zones of this computer must not hide that.
    fs::remove_dir_all(project.folder.join(".telegraft/guest/lib/site-packages/tzdata"))?;
    let native = run_in_python(&project, &["spring"])?;
    ensure!(native.contains("ZoneInfoNotFoundError"), "{native}");
    Ok(())
}
