//! Modules in Rust as authors write them: common crates work, the clock and the random source are the entry's, and the
//! first message of each mistake names its cause and its line. One project, `rust-module/`, has all of it. Its crates
//! come from the network.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::Path,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use telegraft_author::{Language, NewProject, build, new};
use telegraft_ports::{Machine as _, chain};
use telegraft_proto::internal::{Limits, SetLimits, command::Body};

use crate::rig::{CallOutcome, EPOCH_US, Rig, component, edit};

const SOURCE: &str = include_str!("rust-module/lib.rs");

/// With the features that `cargo add` writes. `chrono` gets the time through `js-sys`, whose version fixes that of
/// `wasm-bindgen`.
const CRATES: &str = r#"[dependencies]
chrono = "=0.4.46"
getrandom = "=0.2.17"
js-sys = { version = "=0.3.108", default-features = false }
rand = "=0.10.5"
uuid = { workspace = true, features = ["v4", "v7"] }
"#;

/// Each mistake: its name, a part of the reply, a part of the log, and the names of further lines of its stack.
const MISTAKES: [(&str, &str, &str, &[&str]); 14] = [
    ("panic", "a panic", "the len is 2 but the index is 5", &["calls seat"]),
    ("loop", "(fuel)", "poll::spin", &["calls spin"]),
    ("recursion", "trapped", "stack is exhausted", &[]),
    ("memory", "(memory_bytes)", "memory limit", &[]),
    ("steps", "(sql_steps)", "SQL steps", &[]),
    ("rows", "(rows)", "rows", &[]),
    ("events", "cannot emit this event", "at most", &[]),
    ("statement", "(database_bytes)", "data would exceed", &[]),
    ("alarm", "(database_bytes)", "data would exceed", &[]),
    ("instant", "a panic", "no Instant. For the entry's time, use cx.now_us()", &[]),
    ("file", "a panic", "no files, sockets or processes. Keep data in tables", &[]),
    ("socket", "a panic", "call servers with cx.http", &[]),
    ("thread", "a panic", "no threads", &[]),
    ("zone", "a panic", "For time zones use UTC or chrono-tz", &[]),
];

/// Creates the project in a fixed folder, with the compiled crates of the previous run. The lock excludes other runs.
fn project() -> Result<(File, NewProject)> {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("rust-module");
    fs::create_dir_all(&root)?;
    let lock = File::create(root.join("lock"))?;
    lock.lock()?;
    let folder = root.join("project");
    let kept = root.join("kept");
    if folder.join("target").exists() {
        fs::rename(folder.join("target"), &kept)?;
    }
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let project = new("poll", Language::Rust, &folder)?;
    if kept.exists() {
        fs::rename(&kept, folder.join("target"))?;
    }
    fs::write(folder.join("src/lib.rs"), SOURCE)?;
    fs::write(folder.join("proto/poll.proto"), include_str!("rust-module/tries.proto"))?;
    edit(&project, "Cargo.toml", "[dependencies]\n", CRATES)?;
    Ok((lock, project))
}

fn attempt(rig: &mut Rig, method: &str, text: &str) -> Result<CallOutcome> {
    rig.call(method, &serde_json::json!({ "text": text }).to_string())
}

fn reply(rig: &mut Rig, method: &str, text: &str) -> Result<String> {
    let CallOutcome { answer, log } = attempt(rig, method, text)?;
    let reply = answer.map_err(|rejection| anyhow!("{text}: {rejection:?}\n{log}"))?;
    Ok(reply["text"].as_str().context("no text")?.to_owned())
}

/// How a stack shows the line of the source that has this name.
fn place(name: &str) -> Result<String> {
    let index = SOURCE.lines().position(|line| line.ends_with(&format!("// {name}"))).context("no such line")?;
    Ok(format!("(src/lib.rs:{})", index + 1))
}

fn check_mistakes(rig: &mut Rig) -> Result<()> {
    let limits = Some(Limits { database_bytes: 50_000, ..Limits::default() });
    rig.succeed(Body::SetLimits(SetLimits { limits }))?;
    for (name, in_reply, in_log, callers) in MISTAKES {
        let CallOutcome { answer, log } = attempt(rig, "Attempt", name)?;
        let message = answer.err().with_context(|| format!("{name} succeeds"))?.message();
        println!("{name}: {message}\n{log}\n");
        ensure!(message.contains(in_reply) && !message.contains("lib.rs") && log.contains(in_log), "{name}");
        // The frames of a recursion fill the stack.
        let handler = (name != "recursion").then_some(&"handler");
        let mut rest = log.as_str();
        for line in [&name].into_iter().chain(callers).chain(handler) {
            rest = rest.split_once(&place(line)?).with_context(|| format!("{name}: the stack lacks {line:?}"))?.1;
        }
    }
    let CallOutcome { answer, log } = attempt(rig, "Attempt", "reply")?;
    let from = format!("(reply_bytes); the reply is from:\n    at Tries::attempt {}", place("begins")?);
    ensure!(answer.is_err() && log.ends_with(&from), "{log}");
    let shown = reply(rig, "Attempt", "shown")?;
    ensure!(shown.starts_with("Err(\"A module has no files") && shown.ends_with("cx.http\")"), "{shown}");
    Ok(())
}

/// The build names each use of what is not available, also one whose error the module ignores.
fn check_warnings(output: &[String]) -> Result<()> {
    let warnings: Vec<&String> = output.iter().filter(|line| line.contains("is not available in a module")).collect();
    let expected = [
        ("ignored", "File::open", "include_bytes!"),
        ("shown", "fs::read", "include_bytes!"),
        ("instant", "Instant::now", "cx.now_us()"),
        ("file", "fs::read_to_string", "include_bytes!"),
        ("socket", "TcpListener::bind", "cx.http"),
        ("thread", "thread::spawn", "cx.set_alarm"),
    ];
    ensure!(warnings.len() == expected.len(), "{warnings:#?}");
    for (warning, (line, function, instead)) in warnings.into_iter().zip(expected) {
        let start = format!("warning: `{function}` {}", place(line)?);
        ensure!(warning.starts_with(&start) && warning.contains(instead), "{warning}");
    }
    Ok(())
}

fn check_time_and_entropy(rig: &mut Rig, module: &[u8]) -> Result<()> {
    // The other replica has a new instance for its last write, and this one a restored instance.
    let mut other = Rig::new(module)?;
    let mut values = Vec::new();
    for _ in 0..8 {
        values.push(reply(rig, "Attempt", "random")?);
    }
    let different: BTreeSet<&str> = values.iter().flat_map(|values| values.split(' ')).collect();
    ensure!(different.len() == 8 * 4, "{values:#?}");
    ensure!(!cfg!(target_os = "linux") || rig.compiler.restored_bytes() > 0, "the module is not restorable");
    for _ in 0..7 {
        ensure!(attempt(&mut other, "Attempt", "panic")?.answer.is_err());
    }
    ensure!(Some(&reply(&mut other, "Attempt", "random")?) == values.last());
    let read = reply(rig, "Read", "")?;
    ensure!(read == reply(&mut other, "Read", "")?);
    ensure!(read.split(' ').all(|value| !different.contains(value)), "a read draws a write's values: {read}");

    rig.skipped_us = 86_400_123_000;
    let times = reply(rig, "Attempt", "times")?;
    let us = EPOCH_US + rig.skipped_us + rig.machine.applied_index();
    ensure!(times == format!("{us} {0} {0}", us / 1_000), "{times}");
    Ok(())
}

#[test]
fn common_crates_work_and_each_mistake_names_its_cause_and_its_line() -> Result<()> {
    let (_lock, project) = project()?;
    let mut output = Vec::new();
    let built = build(&project.folder, &mut |line| output.push(line.to_owned()));
    let module = fs::read(built.with_context(|| output.join("\n"))?.file)?;
    check_warnings(&output)?;
    let folder = project.folder.to_string_lossy();
    ensure!(!module.windows(folder.len()).any(|bytes| bytes == folder.as_bytes()), "the module contains {folder}");
    ensure!(module.len() < 512 << 10, "the module has {} bytes", module.len());

    let mut rig = Rig::new(&module)?;
    check_time_and_entropy(&mut rig, &module)?;
    check_mistakes(&mut rig)?;
    ensure!(reply(&mut rig, "Attempt", "large frame")? == "65536");
    ensure!(attempt(&mut rig, "Attempt", "7")?.log == "got 7");

    edit(&project, "src/lib.rs", "Text { text: random() }", "Text { txet: random() }")?;
    let error = chain(&*component(&project).unwrap_err());
    ensure!(error.contains("no field named `txet`") && !error.contains("does not compile for modules"), "{error}");
    let of_c = "Text { text: { unsafe extern \"C\" { safe fn getpid() -> i32; } getpid().to_string() } }";
    edit(&project, "src/lib.rs", "Text { txet: random() }", of_c)?;
    let error = chain(&*component(&project).unwrap_err());
    ensure!(error.contains("Tries::read (src/lib.rs:") && error.contains("calls `getpid`"), "{error}");
    Ok(())
}
