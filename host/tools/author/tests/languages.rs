//! The poll in Rust, Python and JavaScript: the same calls, to real components on a real machine,
//! must get byte-identical replies and leave the same rows. Creates and builds the projects as
//! authors do, so it needs python3 with venv, node and npm, and their packages from the network; a
//! missing tool fails the test with the tool's name.

use std::{collections::BTreeMap, path::Path, process::Command};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde::Deserialize;
use telegraft_author::{Language, NewProject};
use telegraft_ports::{Code, Digest, Machine, Outcome, chain};
use telegraft_proto::internal::{Call, Caller, Claim, FireAlarm, Rollback, caller::Kind, command::Body};
use telegraft_proto::{internal::stored_event, v1::TopicSelection};

use crate::rig::{EPOCH_US, Rig, build, component, edit, is_read, json_to_bytes, project, shown};

/// The content of `poll.toml`: calls with their expected answers.
#[derive(Deserialize)]
struct Table {
    call: Vec<ExpectedCall>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExpectedCall {
    method: String,
    #[serde(default)]
    request: Option<String>,
    #[serde(default)]
    bytes: Option<String>,
    #[serde(default)]
    reply: Option<String>,
    #[serde(default)]
    code: Option<String>,
    #[serde(default)]
    message: Option<String>,
    #[serde(default)]
    save: Option<String>,
    #[serde(default, rename = "as")]
    sent_as: Option<String>,
}

/// A service with awkward names and every form of message; see `tests/modules/mirror`.
const MIRROR_PROTO: [(&str, &str); 2] = [
    ("proto/mirror.proto", include_str!("../../../../tests/modules/mirror/proto/mirror.proto")),
    ("proto/shop/money.proto", include_str!("../../../../tests/modules/mirror/proto/shop/money.proto")),
];

/// What modules in Python and JavaScript add to the mirror's service: a method whose message has extensions. It is the
/// first one, so its message is loaded before the file with the extensions. The last two use events and alarms.
const EXTENDED: [(&str, &str); 2] = [
    ("import \"shop/money.proto\";\n", "import \"extended.proto\";\n"),
    (
        "service Users {\n",
        "  rpc Extend(shop.type.Money) returns (shop.type.Money);
           rpc Name(shop.extended.Names) returns (shop.extended.Names);
           rpc Ring(shop.extended.Bell) returns (shop.extended.Bell);
           rpc Hear(shop.extended.Bell) returns (stream shop.extended.Peal);\n",
    ),
];

/// An answer in the form in which the languages are compared.
#[derive(Debug, PartialEq)]
struct Answer {
    method: String,
    escaped_reply: String,
    refusal: Option<(Code, String)>,
}

/// Makes the calls of `poll.toml`, each of which must have the answer given there.
fn play(module: &[u8]) -> Result<(Vec<Answer>, Vec<String>)> {
    let table: Table = toml::from_str(include_str!("poll.toml"))?;
    let mut rig = Rig::new(module)?;
    let mut saved: BTreeMap<String, String> = BTreeMap::new();
    let mut answers = Vec::new();
    for call in &table.call {
        let method = rig.method(&call.method);
        let filled = |text: &str, saved: &BTreeMap<String, String>| {
            // Replace longer names first: "$tea.us" before "$tea".
            saved.iter().rev().fold(text.to_owned(), |text, (name, value)| text.replace(&format!("${name}"), value))
        };
        let payload = match (&call.request, &call.bytes, &method) {
            (Some(json), None, Some(method)) => json_to_bytes(method.input(), &filled(json, &saved))?,
            (None, Some(digits), _) => from_hex(digits)?,
            _ => Vec::new(),
        };
        let is_query = match (call.sent_as.as_deref(), &method) {
            (Some(kind), _) => kind == "query",
            (None, method) => method.as_ref().is_some_and(is_read),
        };
        let what = format!("{} {}", call.method, call.request.as_deref().unwrap_or("…"));
        let outcome = rig.ask(&call.method, is_query, payload)?;
        let answer = match (outcome, &call.reply, &call.code) {
            (Ok(reply), Some(expected), None) => {
                let output = method.context("a reply to an unknown method")?.output();
                let got = DynamicMessage::decode(output.clone(), reply.as_ref())?;
                if let Some(name) = &call.save {
                    let id = got.get_field_by_name("poll_id").and_then(|id| id.as_str().map(str::to_owned));
                    saved.insert(name.clone(), id.context("a reply without an id")?);
                    saved.insert(format!("{name}.us"), (EPOCH_US + rig.machine.applied_index()).to_string());
                }
                let expected = json_to_bytes(output, &filled(expected, &saved))?;
                ensure!(reply == expected, "{what}: {}", shown(&got)?);
                Answer {
                    method: call.method.clone(),
                    escaped_reply: without_ids(&reply.escape_ascii().to_string(), &saved),
                    refusal: None,
                }
            }
            (Err(refusal), None, Some(code)) => {
                ensure!(refusal.code() == code_of(code)?, "{what}: {refusal:?}");
                // The message about malformed bytes depends on each language's library.
                let message = if let Some(message) = &call.message {
                    ensure!(&refusal.message() == message, "{what}: {refusal:?}");
                    refusal.message()
                } else {
                    String::new()
                };
                Answer {
                    method: call.method.clone(),
                    escaped_reply: String::new(),
                    refusal: Some((refusal.code(), message)),
                }
            }
            (outcome, _, _) => bail!("{what}: not as expected: {outcome:?}"),
        };
        answers.push(answer);
    }
    ensure!(!cfg!(target_os = "linux") || rig.compiler.restored_bytes() > 0, "the module is not restorable");
    Ok((answers, rig.rows()?.iter().map(|row| without_ids(row, &saved)).collect()))
}

/// Replaces the `saved` ids by their names, because each language draws the random part of an id in its own way.
fn without_ids(text: &str, saved: &BTreeMap<String, String>) -> String {
    let ids = saved.iter().filter(|(name, _)| !name.ends_with(".us"));
    ids.fold(text.to_owned(), |text, (name, id)| text.replace(id, name))
}

fn from_hex(digits: &str) -> Result<Vec<u8>> {
    let pairs = (0..digits.len()).step_by(2).map(|at| digits.get(at..at + 2).context("an odd number of digits"));
    pairs.map(|pair| Ok(u8::from_str_radix(pair?, 16)?)).collect()
}

fn code_of(name: &str) -> Result<Code> {
    Ok(match name {
        "INVALID_ARGUMENT" => Code::InvalidArgument,
        "NOT_FOUND" => Code::NotFound,
        "FAILED_PRECONDITION" => Code::FailedPrecondition,
        "UNIMPLEMENTED" => Code::Unimplemented,
        _ => bail!("poll.toml has the unknown code {name}"),
    })
}

/// Checks the same calls as in Rust, the project's own tests, and the effect of mistakes.
/// Replacing the text `named` with `unnamed` in the file `main` leaves the method ClosePoll without a function.
fn check(language: Language, tests: &[&str], main: &str, named: &str, unnamed: &str) -> Result<()> {
    let (_folder, project) = project(language)?;
    let module = std::fs::read(project.folder.join("poll.wasm"))?;
    let ours = play(telegraft_modules::POLL)?;
    let theirs = play(&module)?;
    ensure!(ours == theirs, "Rust: {ours:#?}\n{language}: {theirs:#?}");

    run_tests(&project.folder, tests, 5)?;

    // A method without a function fails the build.
    edit(&project, main, named, unnamed)?;
    let error = chain(&*component(&project).unwrap_err());
    ensure!(error.contains("no function for ClosePoll"), "{error}");
    check_mirror(&project, tests, main, module.len())
}

/// Calls a module that returns its requests, with everything that protobuf can express.
fn check_replies(rig: &mut Rig, requests: &str) -> Result<()> {
    let requests: Vec<(String, serde_json::Value)> = serde_json::from_str(requests)?;
    for (path, request) in requests {
        let (service, name) = path.split_once('/').context("a method's path")?;
        let service = rig.pool.get_service_by_name(service).with_context(|| format!("no service {service}"))?;
        let method = service.methods().find(|method| method.name() == name).context("no such method")?;
        let payload = json_to_bytes(method.input(), &request.to_string())?;
        let reply = rig.ask_by_path(path.clone(), is_read(&method), payload.clone())?;
        let reply = reply.map_err(|refusal| anyhow!("{path} {request}: {refusal:?}"))?;
        let sent = payload.as_slice();
        let got = reply.as_ref();
        let sent = DynamicMessage::decode(method.input(), sent)?;
        let got = DynamicMessage::decode(method.output(), got)?;
        ensure!(sent == got, "{path}\n{}\n{}", shown(&sent)?, shown(&got)?);
    }
    Ok(())
}

/// The answers of the mirror to writes and reads of several callers, with and without a role that they must have.
fn visits(rig: &mut Rig) -> Result<Vec<Outcome>> {
    let door = rig.pool.get_message_by_name("Odd_Names.V1.Door").context("no Door")?;
    let claims =
        [("floor", "3"), ("team", "caf\u{e9}")].map(|(name, value)| Claim { name: name.into(), value: value.into() });
    let caller = |principal: &str, kind: Kind, role: &str, claims: &[Claim]| {
        Some(Caller {
            principal: principal.into(),
            kind: kind.into(),
            roles: vec![role.into()],
            claims: claims.into(),
            route: None,
        })
    };
    let mut answers = Vec::new();
    for caller in [
        caller("ada", Kind::Token, "admin", &claims),
        caller("bob", Kind::Certificate, "write", &[]),
        caller("", Kind::Anonymous, "read", &[]),
        None,
    ] {
        rig.caller = caller;
        for request in ["{}", r#"{"role": "admin"}"#] {
            for (method, is_query) in [("Enter", false), ("Look", true)] {
                let payload = json_to_bytes(door.clone(), request)?;
                answers.push(rig.ask_by_path(format!("Odd_Names.V1.Rooms/{method}"), is_query, payload)?);
            }
        }
    }
    Ok(answers)
}

/// Checks that a module selects topics, sets and cancels alarms, handles one, and emits events.
fn check_bell(rig: &mut Rig) -> Result<()> {
    const HEAR: &str = "Odd_Names.V1.Users/Hear";
    let message = |name: &str| rig.pool.get_message_by_name(name).with_context(|| format!("no {name}"));
    let bell = message("shop.extended.Bell")?;
    let peal = message("shop.extended.Peal")?;
    let bell = json_to_bytes(bell, r#"{"key": "tower"}"#)?;
    let selection = rig.ask_by_path(HEAR.to_owned(), true, bell.clone())?.map_err(|refusal| anyhow!("{refusal:?}"))?;
    let expected = TopicSelection { topics: vec!["tower".into()], prefixes: vec!["all/".into()] };
    ensure!(selection == expected.encode_to_vec(), "{selection:?}");

    let before = rig.machine.applied_index();
    rig.succeed(Body::Call(Call { method: "Odd_Names.V1.Users/Ring".into(), payload: bell.into() }))?;
    let alarms = rig.reader.alarm_summary();
    let at_us = EPOCH_US + before + 1 + 1_000;
    ensure!((alarms.count, alarms.next_us) == (1, Some(at_us)), "{alarms:?}");
    rig.skipped_us = 1_000;
    rig.succeed(Body::FireAlarm(FireAlarm {}))?;

    let range = rig.reader.events(before, usize::MAX)?.map_err(|outside| anyhow!("{outside:?}"))?;
    let events = range.entries.iter().flat_map(|entry| &entry.events);
    let found: Vec<_> = events.map(|event| (event.kind(), &*event.topic, &*event.other, &event.payload[..])).collect();
    let door = &*format!("{HEAR}/door");
    let tower = &*format!("{HEAR}/tower");
    let peal = json_to_bytes(peal, &format!(r#"{{"key": "tower", "atUs": "{at_us}"}}"#))?;
    let expected: [(_, _, _, &[u8]); 4] = [
        (stored_event::Kind::Follow, door, tower, &[]),
        (stored_event::Kind::Message, tower, "", &peal),
        (stored_event::Kind::Unfollow, door, tower, &[]),
        (stored_event::Kind::Message, "bell", "", &[]),
    ];
    ensure!(found == expected, "{found:?}");
    Ok(())
}

/// A machine with the table on which the mirror's backfills work.
fn rig_with_cells() -> Result<Rig> {
    let mut rig = Rig::new(telegraft_modules::BEACON)?;
    let script = serde_json::json!({ "steps": [
        { "sql": "CREATE TABLE cells (sheet TEXT, n INTEGER, visits INTEGER, PRIMARY KEY (sheet, n)) WITHOUT ROWID" },
        { "sql": "WITH RECURSIVE s(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM s WHERE i < 1049)
                  INSERT INTO cells SELECT i % 3, i, 0 FROM s" },
    ]});
    rig.call("Run", &script.to_string())?.answer.map_err(|refusal| anyhow!("{refusal:?}"))?;
    Ok(rig)
}

/// Checks that the mirror's backfills take their steps, and handle each cell once.
fn check_backfills(rig: &mut Rig) -> Result<()> {
    // The first counts in one step and works in two. The second counts in two and works in eleven.
    for _ in 0..16 {
        ensure!(rig.reader.alarm_summary().count == 1 && rig.has_table("telegraft_backfills")?);
        rig.succeed(Body::FireAlarm(FireAlarm {}))?;
    }
    ensure!(rig.reader.alarm_summary().count == 0 && !rig.has_table("telegraft_backfills")?);
    let done: i64 = rig.database()?.query_row("SELECT count(*) FROM cells WHERE visits = 11", [], |row| row.get(0))?;
    ensure!(done == 1_050, "{done} cells");
    Ok(())
}

/// Changes the project to a module that returns its requests, and checks its replies, services and migrations. The
/// project's first component had `first_len` bytes. (Each component costs a minute of CPU time, so this one serves for
/// all of it.)
fn check_mirror(project: &NewProject, tests: &[&str], main: &str, first_len: usize) -> Result<()> {
    let (source, named, unnamed) = match main {
        "module.py" => (include_str!("mirror/module.py"), "method=\"Users/Create\"", "method=\"Create\""),
        _ => (include_str!("mirror/module.js"), "\"Users/Create\": createUser", "create: createUser"),
    };
    let test = match main {
        "module.py" => ("test_module.py", include_str!("mirror/test_module.py")),
        _ => ("module.test.js", include_str!("mirror/module.test.js")),
    };
    let extended = ("proto/extended.proto", include_str!("mirror/extended.proto"));
    let memory_test = (main == "module.py").then_some(("test_memory.py", include_str!("mirror/test_memory.py")));
    for (file, text) in MIRROR_PROTO.into_iter().chain([extended, (main, source), test]).chain(memory_test) {
        let path = project.folder.join(file);
        std::fs::create_dir_all(path.parent().context("a folder")?)?;
        std::fs::write(path, text)?;
    }
    for (line, added) in EXTENDED {
        edit(project, "proto/mirror.proto", line, &format!("{line}{added}"))?;
    }
    edit(project, "telegraft.toml", "proto/poll.proto", "proto/mirror.proto")?;
    // Activate the module as a newer version of the poll, whose first migration step has run.
    let mut rig = rig_with_cells()?;
    rig.install(telegraft_modules::POLL)?;
    let mirror = component(project)?;
    ensure!(first_len < mirror.len() / 20 * 21, "the first has {first_len} bytes, the next one {}", mirror.len());
    rig.install(&mirror)?;
    check_backfills(&mut rig)?;
    let create = rig.pool.get_message_by_name("Odd_Names.V1.Shapes").context("no Shapes")?;
    let failing = json_to_bytes(create, r#"{"string": "fail"}"#)?;
    let refusal = rig.ask_by_path("Odd_Names.V1.Users/Create".to_owned(), false, failing)?.unwrap_err();
    ensure!(refusal.code() == Code::Internal && refusal.message().contains("the module failed with"), "{refusal:?}");
    let written: i64 = rig.database()?.query_row("SELECT count(*) FROM second", [], |row| row.get(0))?;
    ensure!(written == 0, "{written} rows");
    check_replies(&mut rig, include_str!("mirror/requests.json"))?;
    check_replies(&mut rig, include_str!("mirror/extended.json"))?;
    ensure!(visits(&mut rig)? == visits(&mut Rig::new(telegraft_fixtures::MIRROR)?)?, "{:#?}", visits(&mut rig)?);
    check_bell(&mut rig)?;
    run_tests(&project.folder, tests, if main == "module.py" { 16 } else { 8 })?;
    // The services of imported files do not belong to the module.
    let services: Vec<String> = rig.pool.services().map(|service| service.name().to_owned()).collect();
    ensure!(services == ["Users", "Rooms"], "{services:?}");

    // A rollback undoes its second migration step.
    ensure!(rig.has_table("second")?);
    let poll = Bytes::copy_from_slice(&Digest::of(telegraft_modules::POLL).0);
    rig.succeed(Body::Rollback(Rollback { digest: poll, ..Rollback::default() }))?;
    ensure!(!rig.has_table("second")? && rig.has_table("polls")?);

    // A name that two services have is refused.
    edit(project, main, named, unnamed)?;
    let error = chain(&*component(project).unwrap_err());
    ensure!(error.contains("Users and Rooms both have Create"), "{error}");
    Ok(())
}

fn run_tests(folder: &Path, command: &[&str], count: u32) -> Result<()> {
    let [program, arguments @ ..] = command else { bail!("no command") };
    let program = if program.contains('/') { folder.join(program) } else { program.into() };
    let ran = Command::new(program).args(arguments).current_dir(folder).output()?;
    let printed = format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    let counted = printed.contains(&format!("Ran {count} test")) || printed.contains(&format!("pass {count}"));
    ensure!(ran.status.success() && counted, "{printed}");
    Ok(())
}

#[test]
fn a_module_in_rust_returns_every_form_of_message() -> Result<()> {
    check_replies(&mut Rig::new(telegraft_fixtures::MIRROR)?, include_str!("mirror/requests.json"))
}

#[test]
fn the_same_sources_in_another_folder_have_the_same_inputs_until_they_are_edited() -> Result<()> {
    let inputs = |project: &NewProject| build(&project.folder, &mut |_| {}).map(|built| built.inputs);
    for (language, main) in [(Language::Typescript, "module.ts"), (Language::Python, "module.py")] {
        let (_folder, used) = project(language)?;
        let other = tempfile::tempdir()?;
        let fresh = telegraft_author::new("poll", language, &other.path().join("clone"))?;
        std::fs::remove_dir_all(fresh.folder.join(".telegraft"))?;
        if language == Language::Typescript {
            let mut npm = Command::new("npm");
            npm.args(["ci", "--no-audit"]).env("NODE_ENV", "production").current_dir(&fresh.folder);
            ensure!(npm.status()?.success(), "npm ci without the library");
        }
        // Two builds at once, of which only one may install the packages.
        let (first, second) = std::thread::scope(|scope| {
            let second = scope.spawn(|| inputs(&fresh).map_err(|error| chain(&error)));
            (inputs(&fresh), second.join().unwrap())
        });
        let first = first?;
        ensure!(second.as_ref() == Ok(&first), "{language}: {second:?}");
        ensure!(first.len() == 64 && inputs(&used)? == first, "{language}: {first}");
        edit(&used, main, "CREATE TABLE polls", "create table polls")?;
        ensure!(inputs(&used)? != first, "{language}");
        if language == Language::Typescript {
            // Both become projects of release e3f8f8e4, with its copy of the library.
            let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/releases/e3f8f8e4/files.tar.xz");
            for project in [&fresh, &used] {
                let arguments = ["-xf", archive, "--strip-components=2", "projects/typescript"];
                ensure!(Command::new("tar").args(arguments).current_dir(&project.folder).status()?.success());
            }
            let right = "INSERT INTO polls ";
            let wrong = "INSERT INTO pols ";
            let mut warned = String::new();
            edit(&used, main, right, wrong)?;
            let edited = build(&used.folder, &mut |line| warned.push_str(line))?.inputs;
            ensure!(warned.contains("warning: module.ts:41: no such table: pols"), "{warned}");
            ensure!(warned.contains("warning: module.ts:75: the statement may read every row of polls"), "{warned}");
            ensure!(edited.len() == 64 && inputs(&fresh)? != edited, "an older library: {edited}");
            edit(&fresh, main, right, wrong)?;
            ensure!(inputs(&fresh)? == edited, "an older library");
            let read = telegraft_author::read_by(&fresh.folder);
            let folder = fresh.folder.canonicalize()?;
            ensure!(read.contains(&folder.join(main)) && !read.contains(&folder), "{read:?}");
            edit(&fresh, main, wrong, right)?;
            edit(&used, main, "SELECT closed FROM", "SELECT closed, id AS closed FROM")?;
            let refusal = chain(&build(&used.folder, &mut |_| {}).err().context("a lost column has passed")?);
            ensure!(refusal.contains("the sources are refused"), "{refusal}");

            ensure!(telegraft_author::update(&fresh.folder, &mut |_| {})?.set_aside.is_empty());
            std::fs::write(fresh.folder.join("earlier.ts"), include_str!("typescript/earlier.ts"))?;
            edit(&fresh, main, "./telegraft/index.js", "./earlier.js")?;
            // That release's poll has no index for its list.
            edit(&fresh, main, "LIMIT 100", "LIMIT 100 /* full scan */")?;
            // Its stated types claim that these columns are never NULL.
            edit(&fresh, main, "option INTEGER, PRIMARY", "option INTEGER NOT NULL, PRIMARY")?;
            edit(&fresh, main, "text TEXT, PRIMARY", "text TEXT NOT NULL, PRIMARY")?;
            let mut said = String::new();
            build(&fresh.folder, &mut |line| said.push_str(line))?;
            ensure!(!said.contains("warning") && !fresh.folder.join("telegraft/build").exists(), "{said}");
            ensure!(Command::new("npm").arg("test").current_dir(&fresh.folder).status()?.success(), "once converted");
        }
    }
    Ok(())
}

#[test]
fn the_poll_in_python_gives_the_same_answers_as_in_rust() -> Result<()> {
    check(
        Language::Python,
        &[".telegraft/venv/bin/python", "-m", "unittest"],
        "module.py",
        "@module.command\ndef close_poll",
        "def close_poll",
    )
}

#[test]
fn the_poll_in_javascript_gives_the_same_answers_as_in_rust() -> Result<()> {
    check(Language::Javascript, &["npm", "test"], "module.js", "createPoll, vote, closePoll }", "createPoll, vote }")
}
