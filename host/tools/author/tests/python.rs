//! A module in Python makes each usual mistake, and the message must name the cause. It also uses clocks, random
//! sources and packages, and makes calls. One component serves for all of it, because each costs most of a minute of
//! CPU time.

use std::{collections::BTreeSet, fs, path::Path, process::Command, time::Duration};

use crate::rig::{EPOCH_US, Rig, build, edit, json_to_bytes};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use prost::Message as _;
use telegraft_author::{Language, new};
use telegraft_machine::CallFilter;
use telegraft_ports::{Code, Machine as _};
use telegraft_proto::{
    internal::{Caller, ChangeSettings, EndCalls, EndedCall, Limits, SetLimits, Setting, command::Body},
    v1::{
        CallError, CallResult, HttpHeader, HttpResponse, OutgoingCall, OutgoingHeader, OutgoingRequest,
        call_result::Outcome, outgoing_call::Target,
    },
};
use telegraft_wasm::watch;

const MODULE: &str = include_str!("python/module.py");
const SOURCES: &str = include_str!("python/sources.py");
const MISTYPED: &str = include_str!("python/mistyped.py");

const FILES: [(&str, &str); 13] = [
    ("module.py", MODULE),
    ("sources.py", SOURCES),
    ("ticketing.py", include_str!("python/ticketing.py")),
    ("mistyped.py", MISTYPED),
    ("statements.json", include_str!("statements.json")),
    ("test_calls.py", include_str!("python/test_calls.py")),
    ("test_module.py", include_str!("python/test_module.py")),
    ("test_parts.py", include_str!("python/test_parts.py")),
    ("test_tokens.py", include_str!("python/test_tokens.py")),
    ("proto/lab.proto", include_str!("python/lab.proto")),
    ("proto/loyalty.proto", include_str!("python/loyalty.proto")),
    ("proto/mirror.proto", include_str!("../../../../tests/modules/mirror/proto/mirror.proto")),
    ("proto/shop/money.proto", include_str!("../../../../tests/modules/mirror/proto/shop/money.proto")),
];

/// `PyYAML` has optional native code, and pydantic needs its own.
const PACKAGES: &str = "attrs==26.2.0\npython-dateutil==4.0.0\ntzdata==2026.6\nPyYAML==6.0.5\npydantic==2.14.4\n";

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
        let on_host = text(rig, "Write", case)?;
        let index = rig.machine.applied_index();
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
        ("socket", "socket.socket", "store.http"),
        ("urllib", "urllib.request", "store.http"),
        ("thread", "threading.Thread", "call the function directly"),
        ("asyncio", "asyncio", "call the function directly"),
        ("subprocess", "subprocess", "store.http"),
        ("import", "colorsys", "add `import colorsys` at the top"),
    ] {
        let called = rig.call("Write", &request(case))?;
        let rejection = called.answer.err().with_context(|| format!("{case} succeeded"))?;
        has_all(&rejection.message(), &[&format!("{what} is not available"), alternative])?;
        // The command line's hint names the log.
        ensure!(!rejection.message().contains("telegraft logs"), "{rejection:?}");
        has_all(&called.log, &[what, &place("runs the case")?])?;
    }
    Ok(())
}

/// A case, its code and a part of its message, and the comments of the lines that its log must have: the innermost one
/// first.
type Mistake = (&'static str, Code, &'static str, &'static [&'static str]);

const MISTAKES: [Mistake; 18] = [
    ("exception", Code::Internal, "ValueError", &["raises", "runs the case", "divides", "calls divide"]),
    ("field", Code::Internal, r#"lab.v1.Text has no field "txet""#, &["answers"]),
    ("sleep", Code::Internal, "time.sleep", &["sleeps"]),
    ("loop", Code::Aborted, "fuel", &["loops", "runs the case"]),
    ("later_loop", Code::Aborted, "fuel", &["loops later", "runs the case"]),
    ("package_loop", Code::Aborted, "fuel", &["loops in a package", "runs the case"]),
    ("native_loop", Code::Aborted, "fuel", &["loops in C", "runs the case"]),
    ("recursion", Code::Internal, "RecursionError", &["recurses", "runs the case"]),
    ("native_recursion", Code::Aborted, "stack", &["is entered", "recurses through C"]),
    ("memory", Code::ResourceExhausted, "memory_bytes", &["allocates", "runs the case"]),
    ("allocation", Code::ResourceExhausted, "memory_bytes", &["allocates at once", "runs the case"]),
    ("steps", Code::ResourceExhausted, "sql_steps", &["scans"]),
    ("reply", Code::ResourceExhausted, "reply_bytes", &["answers at length"]),
    ("refused event", Code::Aborted, "changes/", &["emits", "is refused"]),
    ("refused events", Code::ResourceExhausted, "bytes", &["emits much", "is refused"]),
    ("refused alarm", Code::ResourceExhausted, "bytes", &["sets", "is refused"]),
    ("refused request", Code::Aborted, "header", &["requests", "is refused"]),
    ("refused call", Code::Aborted, "no name", &["calls", "is refused"]),
];

/// The mistakes of a machine whose data is at its limit.
const WHEN_FULL: [Mistake; 2] = [
    ("rows", Code::ResourceExhausted, "database_bytes", &["inserts"]),
    ("alarms", Code::ResourceExhausted, "database_bytes", &["sets much"]),
];

fn check_mistake(rig: &mut Rig, mistake: Mistake) -> Result<()> {
    let (case, code, cause, comments) = mistake;
    let called = rig.call("Write", &request(case))?;
    let rejection = called.answer.err().with_context(|| format!("{case} succeeded"))?;
    ensure!(rejection.code() == code && !rejection.message().contains(".py"), "{case}: {rejection:?}");
    has_all(&rejection.message(), &[cause])?;
    comments.iter().try_for_each(|comment| has_all(&called.log, &[cause, &place(comment)?]))?;
    let innermost = called.log.lines().find(|line| line.contains(" module.py:")).unwrap_or_default();
    has_all(innermost, &[&place(comments[0])?]).with_context(|| called.log.clone())
}

/// Fails with the errors of all checks, so that one build shows them.
fn all(checks: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors: Vec<_> = checks.into_iter().filter_map(|check| Some(format!("{:#}", check.err()?))).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n\n"));
    Ok(())
}

fn set_limits(rig: &mut Rig, limits: Limits) -> Result<()> {
    rig.succeed(Body::SetLimits(SetLimits { limits: Some(limits) }))
}

/// Leaves the machine with low limits.
fn check_places(rig: &mut Rig) -> Result<()> {
    ensure!(text(rig, "Write", "timeouts")? == "[True, False, True]");
    assert_eq!(text(rig, "Write", "deepest")?, "reached");
    assert_eq!(text(rig, "Write", "callback")?, "200");
    let log = rig.call("Write", &request("logs"))?.log;
    ensure!(log == "WARNING:shop:sold 2\nno line feed", "{log}");

    set_limits(rig, Limits { fuel: 300_000_000, ..Limits::default() })?;
    let checks = MISTAKES.map(|mistake| check_mistake(rig, mistake));
    set_limits(rig, Limits { database_bytes: 100_000, ..Limits::default() })?;
    all(checks.into_iter().chain(WHEN_FULL.map(|mistake| check_mistake(rig, mistake))))
}

/// Each line of `mistyped.py` with a call has an error, and no other line of the project has one.
fn check_types(project: &Path) -> Result<()> {
    let (_, printed) = python(project, &["-m", "mypy", "ticketing.py", "mistyped.py"])?;
    let found: BTreeSet<_> =
        printed.lines().filter_map(|line| Some(line.split_once(": error")?.0.to_owned())).collect();
    let calls = (1..).zip(MISTYPED.lines()).filter(|(_, line)| line.contains("lambda store"));
    ensure!(found == calls.map(|(number, _)| format!("mistyped.py:{number}")).collect(), "{printed}");
    Ok(())
}

fn check_settings_and_calling_machine(rig: &mut Rig) -> Result<()> {
    ensure!(text(rig, "GetSetting", "provider")? == "None");
    let set = vec![Setting { name: "provider".to_owned(), value: "https://a.invalid".to_owned() }];
    rig.succeed(Body::ChangeSettings(ChangeSettings { set, ..ChangeSettings::default() }))?;
    ensure!(text(rig, "GetSetting", "provider")? == "'https://a.invalid'");

    let principal = "machine:venue/1".to_owned();
    let roles = vec!["venue".to_owned()];
    rig.caller = Some(Caller { principal, roles, ..Caller::default() });
    text(rig, "Note", "a")?;
    rig.caller = None;
    has_all(&text(rig, "GetNotes", "")?, &["a venue/1 machine False venue"])
}

fn check_files(rig: &mut Rig) -> Result<()> {
    rig.upload("a")?;
    has_all(&text(rig, "Write", "attach")?, &["[('text/plain', 3), None, False]"])?;
    has_all(&text(rig, "Read", "link")?, &["/files/a?download"])
}

/// The machine's newest call that has not ended.
fn newest_call(rig: &Rig) -> Result<OutgoingCall> {
    let mut list = rig.reader.list_calls(&CallFilter::default(), 0, 100)?;
    list.calls.pop().and_then(|listed| listed.call).context("no call")
}

/// Ends the newest call. Returns the newest note of the module, and the log of the handler.
fn end_call(rig: &mut Rig, outcome: Outcome) -> Result<(String, String)> {
    let result = CallResult { id: newest_call(rig)?.id, outcome: Some(outcome), ..CallResult::default() };
    let calls = vec![EndedCall { result: result.encode_to_vec().into(), ..EndedCall::default() }];
    let (entered, log) = rig.logged(|rig| rig.enter(Body::EndCalls(EndCalls { calls })));
    ensure!(entered?.is_ok() == log.is_empty(), "{log:?}");
    Ok((text(rig, "GetNotes", "")?.lines().last().unwrap_or_default().to_owned(), log.join("\n")))
}

/// Needs the setting `provider`.
fn check_calls(rig: &mut Rig) -> Result<()> {
    text(rig, "Buy", "ada")?;
    let call = newest_call(rig)?;
    let Some(Target::Request(sent)) = call.target else { bail!("{call:?}") };
    let headers =
        [("authorization", "Bearer ", "payments"), ("x-customer", "ada", ""), ("content-type", "application/json", "")];
    let header = |(name, value, secret): (&str, &str, &str)| OutgoingHeader {
        name: name.into(),
        value: value.into(),
        secret: secret.into(),
    };
    let expected = OutgoingRequest {
        method: "POST".into(),
        url: "https://a.invalid/charges".into(),
        headers: headers.map(header).into(),
        idempotency_key: sent.idempotency_key.clone(),
        timeout_ms: 7_000,
        attempts: 30,
        first_pause_ms: 200,
        pause_max_ms: 900,
        give_up_after_ms: 1 << 33,
        statuses: vec![409],
    };
    ensure!(sent == expected && call.body == r#"{"cents":4500}"# && call.handler == "paid", "{sent:?} {:?}", call.body);

    let response = |status| {
        let headers = vec![HttpHeader { name: "content-type".into(), value: "text/json".into() }];
        Outcome::Response(HttpResponse { status, headers, body: r#"{"id": "c1"}"#.into() })
    };
    has_all(&end_call(rig, response(201))?.0, &["Purchase(customer='ada', cents=4500) c1 text/json"])?;
    let message = |name: &str, json| json_to_bytes(rig.pool.get_message_by_name(name).context("no message")?, json);
    let award = message("loyalty.v1.Award", r#"{"customer": "ada", "points": 45}"#)?;
    let balance = message("loyalty.v1.Balance", r#"{"points": 50}"#)?;
    let call = newest_call(rig)?;
    let Some(Target::Write(write)) = &call.target else { bail!("{call:?}") };
    ensure!(write.machine == "loyalty" && write.method == "loyalty.v1.Loyalty/Award" && call.body == award, "{call:?}");
    has_all(&end_call(rig, Outcome::Reply(balance.into()))?.0, &["45 of 50"])?;

    text(rig, "Buy", "bob")?;
    let late = CallError { code: 4, message: "late".into(), may_have_arrived: true };
    let parts = ["'bob'", "CallError(code='DEADLINE_EXCEEDED', message='late', may_have_arrived=True)"];
    has_all(&end_call(rig, Outcome::Failure(late))?.0, &parts)?;
    text(rig, "Buy", "eve")?;
    has_all(&end_call(rig, response(402))?.1, &["status 402, after 0 failures", &place("declines")?])?;

    // The first of these has no callback.
    text(rig, "Tell", "other")?;
    let list = rig.reader.list_calls(&CallFilter::default(), call.id, 100)?;
    let handlers: Vec<_> = list.calls.into_iter().filter_map(|listed| Some(listed.call?.handler)).collect();
    ensure!(handlers == ["paid", "", "noted", "noted", "noted", "noted"], "{handlers:?}");
    Ok(())
}

fn check_costs(rig: &mut Rig) -> Result<()> {
    let case = rig.pool.get_message_by_name("lab.v1.Case").context("no Case")?;
    let payload = json_to_bytes(case, &request("nothing"))?;
    let mut kept = BTreeSet::from([0]);
    for _ in 0..6 {
        let call = || rig.ask_by_path("lab.v1.Lab/Write".to_owned(), false, payload.clone());
        let (outcome, seen) = watch(Duration::ZERO, call);
        // This is little more than an instance needs for its later calls.
        ensure!(outcome?.is_ok() && matches!(&seen.slow[..], [call] if call.fuel < 330_000), "{seen:?}");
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
    assert_eq!(text(rig, "Write", "lazy")?, "1");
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
    edit(&project, "requirements-build.txt", "componentize-py==", "mypy==2.5.0\ncomponentize-py==")?;
    // With the right guess, the component is built only once.
    fs::create_dir_all(project.folder.join(".telegraft/generated"))?;
    fs::write(project.folder.join(".telegraft/generated/world"), "state-machine-with-files")?;
    let mut lines = Vec::new();
    let built = build(&project.folder, &mut |line| lines.push(line.to_owned()))?;
    let said = lines.join("\n");
    has_all(&said, &[&format!("warning:{}uses the clock during the build", place("frozen")?)])?;
    ensure!(said.matches("during the build").count() == 1, "{said}");

    let (succeeded, printed) = python(&project.folder, &["-m", "unittest"])?;
    ensure!(succeeded && printed.contains("Ran 22 tests"), "{printed}");

    let mut rig = Rig::new(&fs::read(built.file)?)?;
    all([
        check_costs(&mut rig),
        check_time_and_entropy(&mut rig, &project.folder),
        check_what_is_not_available(&mut rig),
        check_packages(&mut rig, &project.folder, &said),
        check_types(&project.folder),
        check_settings_and_calling_machine(&mut rig),
        check_calls(&mut rig),
        check_files(&mut rig),
        check_places(&mut rig),
    ])
}
