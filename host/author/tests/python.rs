//! A module in Python makes each usual mistake, and the message must name the cause. It also uses clocks, random sources and
//! packages. One component serves for all of it, because each costs most of a minute of CPU time.

mod rig;

use std::{collections::BTreeSet, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use rig::{EPOCH_US, Rig, edit};
use telegraft_author::{Language, build, new};
use telegraft_ports::{Code, Machine as _};
use telegraft_wasm::watch;

const MODULE: &str = include_str!("python/module.py");
const SOURCES: &str = include_str!("python/sources.py");

const FILES: [(&str, &str); 6] = [
    ("module.py", MODULE),
    ("sources.py", SOURCES),
    ("test_module.py", include_str!("python/test_module.py")),
    ("proto/lab.proto", include_str!("python/lab.proto")),
    ("proto/mirror.proto", include_str!("../../../tests/modules/mirror/proto/mirror.proto")),
    ("proto/shop/money.proto", include_str!("../../../tests/modules/mirror/proto/shop/money.proto")),
];

/// `PyYAML` has optional native code, and pydantic needs its own.
const PACKAGES: &str = "attrs==26.1.0\npython-dateutil==4.0.0\ntzdata==2026.6\nPyYAML==6.0.5\npydantic==2.14.4\n";

/// Prints what the native machine answers to a write with an index, a time and a case's name.
const NATIVE_WRITE: &str = "
import sys
from module import module
from telegraft.testing import Machine
machine = Machine(module)
machine.apply('Write', name='draws')
machine.index, machine.time_us = int(sys.argv[1]) - 1, int(sys.argv[2]) - 1000
print(machine.apply('Write', name=sys.argv[3]).text)
";

/// The file and the line that ends with a comment, as a stack shows them.
fn place(comment: &str) -> Result<String> {
    let ending = format!("  # {comment}");
    let find = |(file, text): (&str, &str)| {
        text.lines().position(|line| line.ends_with(&ending)).map(|at| format!(" {file}:{} ", at + 1))
    };
    FILES.into_iter().find_map(find).with_context(|| format!("no line ends with {ending:?}"))
}

fn has_all(text: &str, parts: &[&str]) -> Result<()> {
    parts.iter().try_for_each(|part| text.contains(part).then_some(()).with_context(|| format!("{part:?} in:\n{text}")))
}

fn request(case: &str) -> String {
    format!(r#"{{"name": "{case}"}}"#)
}

/// The text that a case returns.
fn text(rig: &mut Rig, method: &str, case: &str) -> Result<String> {
    let called = rig.call(method, &request(case))?;
    let reply = called.answer.map_err(|rejection| anyhow!("{case}: {rejection:?}\n{}", called.log))?;
    Ok(reply["text"].as_str().unwrap_or_default().to_owned())
}

/// Runs the project's own Python, and returns whether it succeeded, and what it printed.
fn python(project: &Path, arguments: &[&str]) -> Result<(bool, String)> {
    let mut command = Command::new(project.join(".telegraft/venv/bin/python"));
    let ran = command.args(arguments).current_dir(project).env("TZ", "JST-9").output()?;
    Ok((ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat())?.trim().to_owned()))
}

fn check_time_and_entropy(rig: &mut Rig, project: &Path) -> Result<()> {
    let clocks = text(rig, "Write", "clocks")?;
    ensure!(clocks == format!("{} 2023-11-14 22:13", EPOCH_US + rig.machine.applied_index()), "{clocks}");
    ensure!(text(rig, "Read", "clocks")? == clocks);

    let draws = [text(rig, "Write", "draws")?, text(rig, "Write", "draws")?, text(rig, "Read", "draws")?];
    let distinct: BTreeSet<&str> = draws.iter().flat_map(|draws| draws.split(' ')).collect();
    ensure!(distinct.len() == 3 * 8, "{draws:#?}");
    ensure!(text(rig, "Write", "fixed")? == "True");

    // Another interpreter in another time zone gives the same, so every replica does.
    for case in ["clocks", "draws"] {
        let (on_host, index) = (text(rig, "Write", case)?, rig.machine.applied_index());
        let native = python(project, &["-c", NATIVE_WRITE, &index.to_string(), &(EPOCH_US + index).to_string(), case])?;
        ensure!(native.1 == on_host, "{on_host}\n{}", native.1);
    }
    Ok(())
}

fn check_what_is_not_available(rig: &mut Rig) -> Result<()> {
    for (case, what, alternative) in [
        ("sleep", "time.sleep", "store.set_alarm"),
        ("file", "opening a file", "at the top of a source file"),
        ("raw_file", "io.FileIO", "at the top of a source file"),
        ("lock", "waiting for a lock", "call the function directly"),
        ("socket", "socket.socket", "emit an event"),
        ("urllib", "urllib.request", "webhook"),
        ("thread", "threading.Thread", "call the function directly"),
        ("asyncio", "asyncio", "call the function directly"),
        ("subprocess", "subprocess", "emit an event"),
        ("import", "colorsys", "add `import colorsys` at the top"),
    ] {
        let called = rig.call("Write", &request(case))?;
        let rejection = called.answer.err().with_context(|| format!("{case} succeeded"))?;
        has_all(&rejection.message(), &[&format!("{what} is not available"), alternative, "`telegraft logs`"])?;
        has_all(&called.log, &[what, &place("runs the case")?])?;
    }
    Ok(())
}

fn check_places(rig: &mut Rig) -> Result<()> {
    let mistakes: [(_, _, _, &[_]); 8] = [
        ("exception", Code::Internal, "ValueError", &["raises", "runs the case", "divides", "calls divide"]),
        ("field", Code::Internal, r#"lab.v1.Text has no field "txet""#, &["answers"]),
        ("sleep", Code::Internal, "time.sleep", &["sleeps"]),
        ("loop", Code::Aborted, "fuel", &["loops", "runs the case"]),
        ("recursion", Code::Internal, "RecursionError", &["recurses", "runs the case"]),
        ("native_recursion", Code::Aborted, "stack", &["recurses through C"]),
        ("memory", Code::ResourceExhausted, "memory_bytes", &["allocates", "runs the case"]),
        ("steps", Code::ResourceExhausted, "sql_steps", &["scans"]),
    ];
    for (case, code, cause, comments) in mistakes {
        let called = rig.call("Write", &request(case))?;
        let rejection = called.answer.err().with_context(|| format!("{case} succeeded"))?;
        ensure!(rejection.code() == code && !rejection.message().contains(".py"), "{case}: {rejection:?}");
        has_all(&rejection.message(), &[cause])?;
        comments.iter().try_for_each(|comment| has_all(&called.log, &[cause, &place(comment)?]))?;
    }
    ensure!(text(rig, "Write", "timeouts")? == "[True, False, True]");
    let log = rig.call("Write", &request("logs"))?.log;
    ensure!(log == "WARNING:shop:sold 2\nno line feed", "{log}");
    Ok(())
}

fn check_costs(rig: &mut Rig) -> Result<()> {
    let case = rig.pool.get_message_by_name("lab.v1.Case").context("no Case")?;
    let payload = rig::json_to_bytes(case, &request("nothing"))?;
    let mut kept = BTreeSet::from([0]);
    for _ in 0..6 {
        let call = || rig.ask_by_path("lab.v1.Lab/Write".to_owned(), false, payload.clone());
        let (outcome, seen) = watch(Duration::ZERO, call);
        // This is little more than an instance needs for its later calls.
        ensure!(outcome?.is_ok() && matches!(&seen.slow[..], [call] if call.fuel < 300_000), "{seen:?}");
        kept.insert(rig.compiler.restored_bytes());
    }
    // The host keeps nothing, then the module's image, and then also an instance, unless the calls grow its memory.
    ensure!(!cfg!(target_os = "linux") || kept.len() >= 3, "no instance was restored: {kept:?}");

    let called = rig.call("ListSeats", "{}")?;
    let reply = called.answer.map_err(|rejection| anyhow!("{rejection:?}\n{}", called.log))?;
    let last = serde_json::json!({"id": "seat-20000", "state": "state-20000", "soldUs": "1700000000020000"});
    ensure!(reply["seats"][19_999] == last, "{}", reply["seats"][19_999]);
    Ok(())
}

fn check_packages(rig: &mut Rig, project: &Path, said: &str) -> Result<()> {
    let found = text(rig, "Write", "packages")?;
    ensure!(found == r#"['2027-05-04T03:00:00+09:00', '{"seats": 2}', '3.30', 'e3b0c442', 'a#']"#, "{found}");
    has_all(said, &["module.py imports pydantic, which fails", "pydantic 2.", "needs native code", "pydantic<2"])?;

    // As if pip had gone back to an old version.
    let folder = project.join("lowered/attrs-20.1.0.dist-info");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("METADATA"), "Metadata-Version: 2.1\nName: attrs\nVersion: 20.1.0\n")?;
    for (requirement, is_accepted) in [("attrs>=20", false), ("attrs==20.1.0", true)] {
        fs::write(project.join("lowered.txt"), requirement)?;
        let script = include_str!("../src/python/packages.py");
        let (succeeded, printed) = python(project, &["-c", script, "lowered", "lowered.txt", "error"])?;
        ensure!(succeeded == is_accepted && printed.contains("pip chose attrs 20.1.0") != is_accepted, "{printed}");
    }
    Ok(())
}

#[test]
fn a_module_in_python_has_no_silent_wrong_value_and_its_mistakes_name_their_cause() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = new("lab", Language::Python, &folder.path().join("lab"))?;
    fs::create_dir(project.folder.join("proto/shop"))?;
    for (file, text) in FILES {
        fs::write(project.folder.join(file), text)?;
    }
    edit(&project, "telegraft.toml", "proto/poll.proto", "proto/lab.proto")?;
    edit(&project, "requirements.txt", "protobuf==", &format!("{PACKAGES}protobuf=="))?;
    let mut lines = Vec::new();
    let built = build(&project.folder, &mut |line| lines.push(line.to_owned()))?;
    let said = lines.join("\n");
    has_all(&said, &[&format!("warning:{}uses the clock during the build", place("frozen")?)])?;
    ensure!(said.matches("during the build").count() == 1, "{said}");

    let (succeeded, printed) = python(&project.folder, &["-m", "unittest"])?;
    ensure!(succeeded && printed.contains("Ran 3 tests"), "{printed}");

    let mut rig = Rig::new(&fs::read(built.file)?)?;
    let checks = [
        check_costs(&mut rig),
        check_time_and_entropy(&mut rig, &project.folder),
        check_what_is_not_available(&mut rig),
        check_places(&mut rig),
        check_packages(&mut rig, &project.folder, &said),
    ];
    ensure!(checks.iter().all(Result::is_ok), "{checks:#?}");
    Ok(())
}
