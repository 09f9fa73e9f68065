//! Whole-cluster tests of an author's workflow: a project is created, built, run by `dev`, and swapped when it changes,
//! while its data is kept. Also tests the commands of a project's README.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use telegraft_modules::{BEACON, CHAT, KV};
use telegraft_tests::{
    command::telegraft,
    dev::{Dev, DevPorts},
    polling::PATIENCE,
    probe::{PROBE, Probe},
};

/// Time limit of a build, including all dependencies if it is the first on this computer.
const BUILD: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewritten_component_is_swapped_on_every_host_and_its_data_is_kept() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let module = folder.path().join("module.wasm");
    let replace = |bytes: &[u8]| -> Result<()> {
        // Replaces the file atomically, like a careful build. (`dev` waits until a file that is
        // written in place has settled.)
        fs::write(folder.path().join("next"), bytes)?;
        Ok(fs::rename(folder.path().join("next"), &module)?)
    };
    replace(CHAT)?;
    let ports = DevPorts::reserve()?;
    let mut dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
    ensure!(dev.introduction["module"]["name"] == "chat", "{}", dev.introduction);
    let alice = r#"{"name": "alice"}"#;
    dev.call(1, "chat.v1.Chat/CreateUser", alice).await?;

    replace(KV)?;
    let swapped = dev.event("swapped", PATIENCE).await?;
    ensure!(swapped["module"]["name"] == "kv", "{swapped}");
    dev.wait_until_active(swapped["module"]["digest"].as_str().context("no digest")?).await?;
    dev.call(2, "kv.v1.Kv/Put", r#"{"key": "a", "value": "YQ=="}"#).await?;

    // An invalid module is refused, and the previous one stays active. Restoring the file is not a swap.
    fs::write(&module, "no module")?;
    let failed = dev.event("failed", PATIENCE).await?;
    ensure!(failed["error"]["reason"] == "BAD_MODULE", "{failed}");
    dev.call(3, "kv.v1.Kv/Put", r#"{"key": "b", "value": "Yg=="}"#).await?;
    replace(KV)?;
    dev.event("same", PATIENCE).await?;

    replace(CHAT)?;
    let swapped = dev.event("swapped", PATIENCE).await?;
    ensure!(swapped["module"]["name"] == "chat", "{swapped}");
    let again = dev.ask(1, &["call", "chat.v1.Chat/CreateUser", alice]).await?;
    ensure!(again.stderr.contains("ALREADY_EXISTS"), "alice is gone: {again:?}");
    ensure!(dev.stop().await?.success());

    let dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
    ensure!(dev.introduction["data_bytes"].as_u64().is_some_and(|bytes| bytes > 0), "{}", dev.introduction);
    let again = dev.ask(1, &["call", "chat.v1.Chat/CreateUser", alice]).await?;
    ensure!(again.stderr.contains("ALREADY_EXISTS"), "alice is gone after a restart: {again:?}");
    ensure!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lines_and_failed_calls_are_printed_once_and_every_machine_of_the_module_is_updated() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let module = folder.path().join("module.wasm");
    let probe = folder.path().join("probe.wasm");
    fs::write(&module, BEACON)?;
    fs::write(&probe, PROBE.build()?)?;
    let ports = DevPorts::reserve()?;
    let mut dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
    dev.ask(1, &["machine", "create", "venue", "--from", "main"]).await?.json()?;
    dev.ask(1, &["machine", "create", "other", "--module", &probe.to_string_lossy()]).await?.json()?;

    let script = r#"{"steps": [{"log": "looking"}, {"fail": "sold out"}]}"#;
    let refused = dev.ask(2, &["call", "Run", script, "--machine", "venue"]).await?;
    let index = serde_json::from_str::<Value>(&refused.stderr)?["error"]["index"].clone();
    let mut events = dev.events_until(|event| event["event"] == "rejected").await?;
    // Each replica has had the write before its read, so a further copy would be printed before the last read.
    for host in 1..=3 {
        let fresh = ["call", "Try", script, "--machine", "venue", "--consistency", "linearizable"];
        ensure!(dev.ask(host, &fresh).await?.code == 1);
        events.extend(dev.events_until(|event| event["event"] == "rejected").await?);
    }
    let seen: Vec<_> = events.iter().map(|event| json!([event["source"], event["text"], event["message"]])).collect();
    let of = |source| [json!([source, "looking", null]), json!([source, null, "sold out"])];
    ensure!(seen == ["command", "read", "read", "read"].map(of).concat(), "{events:?}");
    ensure!(events.iter().all(|event| event["machine"] == "venue") && events[0]["index"] == index, "{events:?}");
    let command = format!("telegraft machine explain {index} --machine venue --host {}", dev.address(1));
    ensure!(events[1]["explain"] == command && events[3]["explain"].is_null(), "{events:?}");

    // The same module with an empty custom section.
    fs::write(folder.path().join("next"), [BEACON, &[0, 1, 0]].concat())?;
    fs::rename(folder.path().join("next"), &module)?;
    let digest = dev.event("swapped", PATIENCE).await?["module"]["digest"].clone();
    let updated = dev.event("updated", PATIENCE).await?;
    ensure!(updated["machines"] == json!(["venue"]), "{updated}");
    for (machine, has_it) in [("venue", true), ("other", false)] {
        let listed = dev.ask(3, &["module", "list", "--machine", machine]).await?.json()?;
        let active = listed["modules"].as_array().context("no modules")?.iter().find(|one| one["active"] == true);
        ensure!(active.is_some_and(|one| (one["digest"] == digest) == has_it), "{listed}");
    }
    ensure!(dev.stop().await?.success());
    Ok(())
}

/// Creates a Rust project in a fixed folder, with the target folder of the previous one, so that their dependencies are
/// compiled once. `host/tools/author/tests/projects.rs` uses the same folder. The lock excludes other runs.
async fn project(name: &str) -> Result<(File, PathBuf)> {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("projects");
    fs::create_dir_all(&root)?;
    let lock = File::create(root.join("lock"))?;
    lock.lock()?;
    let project = root.join("project");
    let kept = root.join("kept");
    if project.join("target").exists() {
        fs::rename(project.join("target"), &kept)?;
    }
    if project.exists() {
        fs::remove_dir_all(&project)?;
    }
    let made = telegraft(&["--json", "module", "new", name, "--language", "rust", &project.to_string_lossy()]).await?;
    let made = made.json()?;
    ensure!(made["files"].as_array().is_some_and(|files| files.iter().any(|file| file == "src/lib.rs")), "{made}");
    if kept.exists() {
        fs::rename(&kept, project.join("target"))?;
    }
    Ok((lock, project))
}

/// Replaces a text in a file, which must contain it.
fn edit(file: &Path, from: &str, to: &str) -> Result<()> {
    let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
    ensure!(text.contains(from), "{} does not contain {from:?}", file.display());
    Ok(fs::write(file, text.replace(from, to))?)
}

/// The lines of the README that call the service.
fn calls_of_readme(project: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(project.join("README.md"))?;
    let calls: Vec<String> =
        text.lines().filter_map(|line| line.strip_prefix("    telegraft call ")).map(str::to_owned).collect();
    ensure!(calls.len() >= 5, "the README has too few calls: {calls:?}");
    Ok(calls)
}

/// Splits a line into words like a shell: single quotes protect blanks.
fn words(line: &str) -> Vec<String> {
    let parts = line.split('\'').enumerate();
    parts
        .flat_map(|(number, part)| match number % 2 {
            1 => vec![part.to_owned()],
            _ => part.split_whitespace().map(str::to_owned).collect(),
        })
        .collect()
}

/// Runs the README's calls verbatim, with the id that the first one returned. Returns that id.
async fn run_calls_of_readme(dev: &Dev, project: &Path) -> Result<String> {
    let mut poll = String::new();
    for (host, call) in (1..).zip(calls_of_readme(project)?) {
        let call = words(&call.replace('…', &poll));
        let [method, request, options @ ..] = call.as_slice() else { anyhow::bail!("not a call: {call:?}") };
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let ran = dev.ask(host, &[&["call", method, request], &options[..]].concat()).await?;
        let reply = ran.json().with_context(|| format!("the README's {call:?}"))?["reply"].clone();
        if let Some(id) = reply["pollId"].as_str() {
            id.clone_into(&mut poll);
        }
    }
    Ok(poll)
}

/// Checks the README's other commands, which need no cluster.
async fn check_build_and_inspect(project: &Path) -> Result<()> {
    let built = telegraft(&["--json", "module", "build", &project.to_string_lossy()]).await?.json()?;
    let digest = built["digest"].clone();
    ensure!(digest.as_str().is_some_and(|digest| digest.len() == 64), "{built}");
    let file = project.join("ship-poll.wasm").to_string_lossy().into_owned();
    let inspected = telegraft(&["--json", "module", "inspect", &file]).await?.json()?;
    ensure!(inspected["digest"] == digest && inspected["version"] == "0.2.0", "{inspected}\n{built}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_versions_are_removed_but_for_those_of_the_newest_rollbacks() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let module = folder.path().join("module.wasm");
    fs::write(&module, PROBE.build()?)?;
    let ports = DevPorts::reserve()?;
    let mut dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
    ensure!(dev.introduction["data_bytes"] == 0, "{}", dev.introduction);
    for version in ["1.1.0", "1.2.0", "1.3.0", "1.4.0"] {
        fs::write(folder.path().join("next"), Probe { version, ..PROBE }.build()?)?;
        fs::rename(folder.path().join("next"), &module)?;
        let swapped = dev.event("swapped", PATIENCE).await?;
        ensure!(swapped["module"]["version"] == version, "{swapped}");
    }
    let listed = dev.ask(1, &["module", "list"]).await?.json()?;
    let versions = listed["modules"].as_array().context("no modules")?.iter().map(|module| &module["version"]);
    ensure!(versions.eq(["1.2.0", "1.3.0", "1.4.0"]), "{listed}");
    ensure!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_project_is_rebuilt_and_swapped_when_its_sources_change_and_its_data_is_kept() -> Result<()> {
    let (_lock, project) = project("ship-poll").await?;
    let folder = tempfile::tempdir()?;
    let manifest = project.join("Cargo.toml");
    let library = project.join("src/lib.rs");
    let ports = DevPorts::reserve()?;
    let mut dev = Dev::start(&ports, &project, folder.path(), BUILD).await?;
    let introduced = dev.introduction["module"].clone();
    ensure!(introduced["name"] == "ship-poll" && introduced["version"] == "0.1.0", "{introduced}");
    ensure!(project.join("ship-poll.wasm").is_file(), "the component is not in the project");

    let poll = run_calls_of_readme(&dev, &project).await?;
    let get = json!({ "pollId": poll }).to_string();
    let kept = dev.read(1, "poll.v1.Polls/GetPoll", &get).await?;
    ensure!(kept["closed"] == true && kept["options"][1]["votes"].to_string().contains('1'), "{kept}");

    // Changed code and another version, with the same schema version.
    edit(&library, "the poll is closed\"", "voting has ended\"")?;
    edit(&manifest, "version = \"0.1.0\"", "version = \"0.2.0\"")?;
    let mut swapped = dev.event("swapped", BUILD).await?;
    if swapped["module"]["version"] == "0.1.0" {
        // On a slow disk the watcher may look between the two edits.
        swapped = dev.event("swapped", BUILD).await?;
    }
    ensure!(swapped["module"]["version"] == "0.2.0" && swapped["module"]["schema"] == 1, "{swapped}");
    dev.wait_until_active(swapped["module"]["digest"].as_str().context("no digest")?).await?;
    ensure!(dev.read(2, "poll.v1.Polls/GetPoll", &get).await? == kept, "the data has changed");
    let vote = json!({ "pollId": poll, "voter": "eve" }).to_string();
    let refused = dev.ask(3, &["call", "poll.v1.Polls/Vote", &vote]).await?;
    ensure!(refused.stderr.contains("voting has ended"), "{refused:?}");

    // Sources that do not compile: `dev` reports the compiler's output, and the module stays active.
    let before = fs::read(project.join("ship-poll.wasm"))?;
    edit(&library, "use std::collections::BTreeSet;", "use std::collections::BTreeSett;")?;
    let failed = dev.event("failed", BUILD).await?;
    let words = failed["error"]["output"].as_str().context("no output")?;
    ensure!(words.contains("BTreeSett") && words.contains("src/lib.rs"), "{failed}");
    ensure!(dev.read(1, "poll.v1.Polls/GetPoll", &get).await? == kept, "the old module is not active");
    ensure!(fs::read(project.join("ship-poll.wasm"))? == before, "the component was overwritten");
    edit(&library, "use std::collections::BTreeSett;", "use std::collections::BTreeSet;")?;
    dev.event("same", BUILD).await?;

    // A higher schema version runs the migration. A lower one is refused, and the higher one stays active.
    let source = fs::read_to_string(&library)?;
    edit(
        &library,
        "STRICT, WITHOUT ROWID\",\n])];",
        "STRICT, WITHOUT ROWID\",\n]), Migration::new(&[\"UPDATE polls SET question = question || '!'\"])];",
    )?;
    let swapped = dev.event("swapped", BUILD).await?;
    ensure!(swapped["module"]["schema"] == 2, "{swapped}");
    let migrated = dev.read(1, "poll.v1.Polls/GetPoll", &get).await?;
    ensure!(migrated["question"] == format!("{}!", kept["question"].as_str().unwrap_or_default()), "{migrated}");
    fs::write(&library, source)?;
    let refused = dev.event("failed", BUILD).await?;
    ensure!(refused["error"]["message"].to_string().contains("has had 2 migrations"), "{refused}");
    let listed = dev.ask(2, &["module", "list"]).await?.json()?;
    let active = listed["modules"].as_array().context("no modules")?.iter().find(|module| module["active"] == true);
    ensure!(active.is_some_and(|module| module["schema"] == 2), "{listed}");
    ensure!(dev.read(3, "poll.v1.Polls/GetPoll", &get).await? == migrated, "the data has changed");
    ensure!(dev.stop().await?.success());

    check_build_and_inspect(&project).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_of_an_author_are_reported_with_exit_code_2() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    fs::create_dir(at("taken"))?;
    fs::write(at("taken/file"), "mine")?;
    for (arguments, part) in [
        (vec!["module", "new", "My Poll", "--language", "rust", &at("a")], "lowercase"),
        (vec!["module", "new", "my-poll", "--language", "cobol", &at("a")], "cobol"),
        (vec!["module", "new", "my-poll", "--language", "rust", &at("taken")], "not empty"),
        (vec!["module", "build", &at("taken")], "telegraft module new"),
        (vec!["module", "build", &at("taken/file")], "is a file; name the module's folder"),
        (vec!["module", "build", &at("nowhere")], "does not exist"),
        (vec!["dev", "--module", &at("taken"), "--data", &at("data")], "telegraft module new"),
        (vec!["dev", "--module", &at("none.wasm"), "--watch", "--data", &at("data")], "none.wasm"),
    ] {
        let ran = telegraft(&arguments).await?;
        ensure!(ran.code == 2 && ran.stderr.contains(part), "{arguments:?}: {ran:?}");
    }
    ensure!(!folder.path().join("a").exists() && !folder.path().join("data").exists(), "something was created");

    // The suggested commands can be pasted into a shell.
    let made = telegraft(&["module", "new", "my-poll", "--language", "python", &at("two words")]).await?;
    ensure!(made.code == 0 && made.stdout.contains(&format!("  cd '{}'\n", at("two words"))), "{made:?}");

    // With --json, the error is an object.
    let ran = telegraft(&["--json", "module", "build", &at("taken")]).await?;
    let error: Value = serde_json::from_str(&ran.stderr).with_context(|| format!("{ran:?}"))?;
    ensure!(ran.code == 2 && error["error"]["message"].is_string(), "{error}");
    Ok(())
}

#[tokio::test]
async fn dev_starts_again_with_a_machine_that_is_not_on_every_host() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let module = folder.path().join("kv.wasm");
    fs::write(&module, KV)?;
    for name in ["first", "second"] {
        let dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
        let created = dev.ask(1, &["machine", "create", name, "--replicas", "1"]).await?;
        ensure!(created.code == 0, "{created:?}");
        ensure!(dev.stop().await?.success());
    }
    Ok(())
}
