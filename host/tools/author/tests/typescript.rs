//! Modules in TypeScript: a new project passes its own checks, each mistake gets a message that names the cause, and
//! the language's globals and some packages work. Needs node and npm, and their packages from the network.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use telegraft_author::{Language, NewProject, check};
use telegraft_ports::chain;
use telegraft_proto::internal::{Limits, SetLimits, command::Body};
use telegraft_wasm::watch;

use crate::rig::{CallOutcome, EPOCH_US, Rig, build, component, edit, is_read, json_to_bytes, project};

const PROBE: &str = include_str!("typescript/module.ts");

/// The files of the project with [`PROBE`].
const FILES: [(&str, &str); 11] = [
    ("statements.json", include_str!("statements.json")),
    ("module.ts", PROBE),
    ("calls.ts", include_str!("typescript/calls.ts")),
    ("forms.ts", include_str!("typescript/forms.ts")),
    ("positions.ts", include_str!("typescript/positions.ts")),
    ("released.ts", include_str!("typescript/released.ts")),
    ("shortcuts.ts", include_str!("typescript/shortcuts.ts")),
    ("module.test.ts", include_str!("typescript/module.test.ts")),
    ("config.json", include_str!("typescript/config.json")),
    ("proto/poll.proto", include_str!("typescript/probe.proto")),
    ("proto/loyalty.proto", include_str!("typescript/loyalty.proto")),
];

/// The packages that [`PROBE`] uses.
const PACKAGES: [&str; 6] =
    ["dayjs@1.12.1", "decimal.js@10.6.0", "luxon@3.7.2", "@types/luxon@3.7.7", "uuid@14.0.3", "zod@4.7.4"];

/// The cases of [`PROBE`] that fail at their own line, and a part of the rejection or of the log.
const LOCATED: [(&str, &str); 16] = [
    ("exception", "TypeError: cannot read property 'seat' of null"),
    ("endless", "fuel"),
    ("memory", "memory"),
    ("allocation", "memory_bytes"),
    ("inPackage", "decimal.mjs"),
    ("event", "cannot emit this event"),
    ("luxon", "a date with these options is not available in a module"),
    ("sql", "no such column: seet"),
    ("steps", "steps"),
    ("fetch", "fetch is not available in a module: make the request with module.http"),
    ("timer", "setTimeout is not available in a module: set an alarm"),
    ("promise", "waiting for a promise is not available in a module"),
    ("thread", "Worker is not available in a module: a call has one thread"),
    ("zone", "a date in this locale is not available in a module: use en-US"),
    ("locale", "Number.toLocaleString is not available in a module"),
    ("buffer", "Buffer is not available in a module: use Uint8Array"),
];

/// The cases with a wrong reply, and a part of the rejection.
const WRONG_REPLIES: [(&str, &str); 7] = [
    ("field", "the reply of Try is wrong: probe.Outcome has no field seet; it has text, seats, byId, choice"),
    ("inList", "probe.Seat has no field cost"),
    ("inLongList", "probe.Seat has no field cost"),
    ("inMap", "probe.Seat has no field cost"),
    ("inOneof", "one of the cases seat"),
    ("type", "probe.Outcome.text takes a string, not number"),
    ("fraction", "probe.Seat.cents takes an integer"),
];

fn run(project: &NewProject, program: &str, arguments: &[&str]) -> Result<String> {
    let ran = Command::new(program).args(arguments).current_dir(&project.folder).output()?;
    let printed = format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    ensure!(ran.status.success(), "{program} {arguments:?}: {printed}");
    Ok(printed)
}

/// The place of the line of [`PROBE`] that has this text.
fn place(text: &str) -> Result<String> {
    let line = PROBE.lines().position(|line| line.contains(text)).with_context(|| format!("no {text}"))?;
    Ok(format!("module.ts:{}", line + 1))
}

fn request(case: &str) -> String {
    format!(r#"{{"name": "{case}"}}"#)
}

/// The text with which a case answers.
fn answer(rig: &mut Rig, method: &str, case: &str) -> Result<String> {
    let called = rig.call(method, &request(case))?;
    let reply = called.answer.map_err(|rejection| anyhow!("{case}: {rejection:?}\n{}", called.log))?;
    Ok(reply["text"].as_str().context("no text")?.to_owned())
}

/// The message with which a case is rejected, and its log.
fn failure(rig: &mut Rig, case: &str) -> Result<(String, String)> {
    let called = rig.call("Try", &request(case))?;
    Ok((called.answer.err().with_context(|| format!("{case} has succeeded"))?.message(), called.log))
}

fn check_mistakes(rig: &mut Rig) -> Result<()> {
    for (case, cause) in LOCATED {
        let (message, log) = failure(rig, case)?;
        let is_named = message.contains(cause) || log.contains(cause);
        ensure!(is_named && log.contains(&place(&format!("  {case}: "))?), "{case}: {message}\n{log}");
    }
    let handler = format!("at run ({})", place("function run(")?);
    for (case, cause) in WRONG_REPLIES.into_iter().chain([("large", "reply_bytes")]) {
        let (message, log) = failure(rig, case)?;
        ensure!(message.contains(cause) && log.contains(&handler), "{case}: {message}\n{log}");
    }
    let (_, log) = failure(rig, "later")?;
    ensure!(log.contains(&place("long.includes")?), "{log}");
    let CallOutcome { answer, log } = rig.call("Try", &request("caught"))?;
    ensure!(
        answer.is_ok() && log.contains("toLocaleString is not available") && log.contains(&place("  caught: ")?),
        "{log}"
    );
    let (_, log) = failure(rig, "exception")?;
    ensure!(log.contains(&format!("at run ({})", place("cases[name]")?)) && !log.contains("telegraft/"), "{log}");
    let (_, log) = failure(rig, "recursion")?;
    let frame = format!("at wrong ({})", place("wrong(depth + 1)")?);
    ensure!(log.contains("RangeError: Maximum call stack size exceeded") && log.contains(&frame), "{log}");
    let limits = Some(Limits { database_bytes: 50_000, ..Limits::default() });
    rig.succeed(Body::SetLimits(SetLimits { limits }))?;
    let (message, log) = failure(rig, "alarms")?;
    ensure!(message.contains("database_bytes") && log.contains(&handler), "{message}\n{log}");
    Ok(())
}

fn check_files(rig: &mut Rig) -> Result<()> {
    rig.upload("a")?;
    assert_eq!(answer(rig, "Try", "attach")?, "text/plain 3 false");
    assert_eq!(answer(rig, "Look", "link")?, "/files/a?download true");
    ensure!(failure(rig, "attach")?.0.contains("no such upload") && failure(rig, "link")?.0.contains("only reads"));
    Ok(())
}

fn check_guards(rig: &mut Rig) -> Result<()> {
    for (method, cause) in [("Try", "role try guarded"), ("Look", "role look guarded"), ("Hear", "Hear is internal")] {
        let refusal = rig.call(method, &request("guarded"))?.answer.err().context("the call has succeeded")?.message();
        ensure!(refusal.contains(cause), "{method}: {refusal}");
    }
    Ok(())
}

fn check_globals(rig: &mut Rig, replica: &mut Rig) -> Result<()> {
    let mut drawn = Vec::new();
    for method in ["Try", "Look", "Try"] {
        let ours = answer(rig, method, "random")?;
        ensure!(ours == answer(replica, method, "random")?, "the replicas differ");
        for value in ours.split([' ', ',']).map(str::to_owned) {
            ensure!(!drawn.contains(&value), "{value} is in {drawn:?}");
            drawn.push(value);
        }
    }
    rig.skipped_us = 60_000_000;
    let now_ms = (EPOCH_US + rig.skipped_us) / 1_000;
    for (case, expected) in [
        ("time", format!("{now_ms} 2023-11-14T22:14:20.000Z {now_ms} true").as_str()),
        ("depth", "600"),
        ("texts", "\u{e9}\u{1f600}\u{fffd}A a"),
        ("clone", "5"),
        ("packages", "2023-11-15 0.3 EUR"),
        ("valid", "true false"),
        ("url", "https://xn--bcher-kva.example/a%20b?q=%C3%A9%20%27%22%F0%9F%98%80%EF%BF%BD%7F%41~#%C3%A9 x:?'%3C"),
        ("json", r#"{"small":7,"large":"9007199254740993"}"#),
        ("ids", "false"),
    ] {
        for method in ["Try", "Look"] {
            let text = answer(rig, method, case)?;
            ensure!(text == expected, "{case}: {text}");
        }
    }
    let log = rig.call("Try", &request("print"))?.log;
    ensure!(
        log == r#"order { id: 1n, seats: [ "A1" ], at: 1970-01-01T00:00:00.000Z, by: Map { "a" => null } }"#,
        "{log}"
    );
    Ok(())
}

/// Checks that many rows fit the default fuel, and that a long list can have any values.
fn check_lists(rig: &mut Rig) -> Result<()> {
    let mut seats = |method, case| -> Result<Vec<Value>> {
        let reply = rig.call(method, &request(case))?.answer.map_err(|rejection| anyhow!("{rejection:?}"))?;
        reply["seats"].as_array().cloned().context("no seats")
    };
    let name = "\u{141}ukasz M\u{fc}ller-L\u{fc}denscheidt, Z\u{fc}rich 20000";
    for (case, last) in [
        ("", json!({ "id": format!("{:036}", 20_000), "state": name, "cents": "24500" })),
        ("texts", json!({ "id": name, "state": name, "holder": name })),
        ("numbers", json!({ "price": 3062.5, "sold": true, "kind": "STATE_SOLD" })),
        ("optional", json!({ "code": format!("{}MDIwMDAw", "MDAw".repeat(10)), "holder": "" })),
    ] {
        let got = seats(if case.is_empty() { "ListSeats" } else { "ListOthers" }, case)?;
        ensure!(got.get(19_999..) == Some(&[last][..]), "{case}: {:?}", got.last());
    }
    let odd = [
        json!({}),
        json!({ "id": "\u{e9}\u{1f600}" }),
        json!({ "id": "x".repeat(200), "cents": "-1" }),
        json!({ "cents": (1_u64 << 60).to_string() }),
        json!({ "cents": "70000" }),
    ];
    ensure!(seats("Try", "withNul")? == vec![json!({ "id": "a\0b", "state": "c" }); 70]);
    let got = seats("Try", "seats")?;
    ensure!(got == [vec![json!({ "id": "A1", "cents": "300" }); 600], odd.to_vec(), odd.to_vec()].concat(), "{got:?}");
    for number in 0..18 {
        let differences = answer(rig, "Look", &number.to_string())?;
        ensure!(differences.ends_with(": "), "the encoders differ for {differences}");
    }
    Ok(())
}

/// Runs the checks of `typescript/shortcuts.ts`. Each answers with its differences, and then a last word.
fn check_shortcuts(rig: &mut Rig) -> Result<()> {
    for case in
        ["checkBlobs", "checkByteLengths", "checkContext", "checkDecoder", "checkIds", "checkParameters", "checkRows"]
    {
        let differences = answer(rig, "Look", case)?;
        ensure!(differences == "checked", "{case}: {differences}");
    }
    Ok(())
}

/// Runs the checks of `typescript/positions.ts`.
fn check_positions(rig: &mut Rig) -> Result<()> {
    for (case, expected) in [
        ("withLimit", "500600 3"),
        ("withFormatter", "500600 0 true"),
        ("withReadOnlyLimit", "500600"),
        ("withOtherError", "500600"),
        ("withBrokenMethod", "500600"),
        ("withSourceCompiled", "500600 false"),
        ("withPackageTwice", "500600 60"),
    ] {
        let text = answer(rig, "Look", case)?;
        ensure!(text == expected, "{case}: {text}");
    }
    Ok(())
}

/// The fuel of a write of the poll's service that succeeds.
fn fuel_of_write(rig: &mut Rig, name: &str, request: &str) -> Result<u64> {
    let method = rig.method(name).with_context(|| format!("no method {name}"))?;
    let payload = json_to_bytes(method.input(), request)?;
    let (outcome, seen) = watch(Duration::ZERO, || rig.ask(name, is_read(&method), payload));
    ensure!(outcome?.is_ok(), "{name} has failed");
    Ok(seen.slow.first().context("no call was seen")?.fuel)
}

/// Bounds the fuel of a new project's calls, with an empty command and one that reads a large blob added to it.
/// The bounds leave about a tenth for the differences between builds.
fn check_fuel(project: &NewProject) -> Result<()> {
    let empty_method = "service Polls {\n  rpc Rest(ListPollsRequest) returns (ClosePollReply);";
    edit(project, "proto/poll.proto", "service Polls {", empty_method)?;
    edit(project, "module.ts", "commands: { ", "commands: { rest() {}, ")?;
    edit(project, "proto/poll.proto", "rpc Rest", "rpc Blob(ListPollsRequest) returns (ClosePollReply);\n  rpc Rest")?;
    edit(project, "module.ts", "rest() {}", r#"rest() {}, blob(store) { store.query("SELECT zeroblob(500000)"); }"#)?;
    let mut rig = Rig::new(&component(project)?)?;
    let poll = json!({ "question": "q".repeat(64), "options": ["yes", "no"] }).to_string();
    for (method, request, fuel_max) in
        [("Rest", "{}", 50_000), ("Blob", "{}", 64_000), ("CreatePoll", poll.as_str(), 135_000)]
    {
        let fuel = fuel_of_write(&mut rig, method, request)?;
        ensure!(fuel <= fuel_max, "{method} takes {fuel} fuel");
    }
    Ok(())
}

/// Builds [`PROBE`] with changes, and checks that the error has all these parts.
fn check_refused(project: &NewProject, changes: &[(&str, &str)], parts: &[&str]) -> Result<()> {
    fs::write(project.folder.join("module.ts"), PROBE)?;
    for (from, to) in changes {
        edit(project, "module.ts", from, to)?;
    }
    let error = chain(&*component(project).err().context("the build has succeeded")?);
    ensure!(parts.iter().all(|part| error.contains(part)), "not all of {parts:?} in: {error}");
    Ok(())
}

/// Types are checked beside the other steps, so each build can show a mistake of both kinds.
fn check_builds(project: &NewProject) -> Result<()> {
    let package = project.folder.join("node_modules/needy");
    fs::create_dir(&package)?;
    fs::write(package.join("index.js"), "import 'node:net';")?;
    fs::write(package.join("seeded.js"), "export const seed = Math.random();")?;
    let renamed = ("notes (text TEXT)", "notes (body TEXT)");
    check_refused(project, &[renamed], &[&place("  notes: ")?, "no such column: text"])?;
    let import = "import dayjs";
    check_refused(
        project,
        &[(import, "import 'node:fs'; import 'needy'; import dayjs"), ("    look: run,\n", "")],
        &[
            "node:fs is not available in a module: keep data in tables",
            "the package needy needs node:net",
            "Property 'look' is missing",
        ],
    )?;
    check_refused(
        project,
        &[
            ("exception: () => ", "exception: async () => await "),
            (r#"cents: bigint }>("SELECT id, state, cents"#, r#"cent: bigint }>("SELECT id, state, cents AS cent"#),
            ("State.SOLD", "7"),
        ],
        &[
            &format!("{}: await is not available", place("  exception: ")?),
            r#""the reply has no such field": "cent""#,
            "Type '7' is not",
        ],
    )?;
    check_refused(
        project,
        &[(import, "import 'needy/seeded.js'; import dayjs"), ("{ name }: Case", "{ nmae, name }: Case")],
        &[
            "Math.random() is not available at the top level",
            "The package needy does this",
            "Property 'nmae' does not exist",
        ],
    )
}

/// Runs the library's own tests in a project's copy of it, which has its packages and knows the program.
fn check_library(project: &NewProject) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../guest/typescript/tests");
    run(project, "cp", &["-R", &tests.to_string_lossy(), ".telegraft/library/tests"])?;
    let node = "node --import @telegraft/module/loader --import ./.telegraft/testing.ts";
    run(project, "sh", &["-c", &format!("{node} --test .telegraft/library/tests/*.test.ts")])?;
    Ok(fs::remove_dir_all(project.folder.join(".telegraft/library/tests"))?)
}

/// Uses one project for everything, because installing the packages takes longer than a build.
#[test]
fn a_module_in_typescript_explains_its_mistakes() -> Result<()> {
    let (_folder, project) = project(Language::Typescript)?;
    let exports = || check(&project.folder.join("poll.wasm")).map(|built| built.exports.join(" "));
    ensure!(!exports()?.contains("downgrade"));
    run(&project, "npx", &["tsc", "--strict"])?;
    run(&project, "npm", &["run", "lint"])?;
    ensure!(run(&project, "npm", &["test"])?.contains("pass 5"));
    check_library(&project)?;
    crate::derived::check_derived(&project.folder)?;
    check_fuel(&project)?;

    run(&project, "npm", &[&["install", "--no-save", "--no-audit", "--no-fund"], &PACKAGES[..]].concat())?;
    for (file, text) in FILES {
        fs::write(project.folder.join(file), text)?;
    }
    let mut said = String::new();
    let module = fs::read(build(&project.folder, &mut |line| said.push_str(line))?.file)?;
    ensure!(
        said.contains("Math.random() is not available") && said.contains(&place("attempt(() => Math.random")?),
        "{said}"
    );
    ensure!(run(&project, "npm", &["test"])?.contains("pass 4"));
    ensure!(exports()?.contains("downgrade"));
    let mut rig = Rig::new(&module)?;
    let mut replica = Rig::new(&module)?;
    check_globals(&mut rig, &mut replica)?;
    check_guards(&mut rig)?;
    check_files(&mut rig)?;
    check_lists(&mut rig)?;
    check_shortcuts(&mut rig)?;
    check_positions(&mut rig)?;
    check_mistakes(&mut rig)?;
    check_builds(&project)
}
