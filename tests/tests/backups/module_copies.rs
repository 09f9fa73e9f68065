//! A cluster's backup has each module once, however many machines use it, and tells whether a program runs them all.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use telegraft_modules::{CHAT, KV};
use telegraft_proto::v1::BackupMachine;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, shell},
    polling::{PATIENCE, until},
};

use super::scheduled::{create_machine, put_to};

/// Starts a host whose machines `a`, `b` and `main` have the key-value module. `a` and `b` have their names as a key.
async fn start_with_one_module() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(KV).await?;
    for name in ["a", "b"] {
        create_machine(&cluster, name).await?;
        put_to(&cluster, name, name, Vec::new()).await?;
    }
    Ok(cluster)
}

/// The places at which a file has all bytes of a module.
fn copies(file: &[u8], module: &[u8]) -> Vec<usize> {
    (0..file.len()).filter(|at| file[*at..].starts_with(module)).collect()
}

fn digest_of(module: &[u8]) -> String {
    let digits: Vec<String> = Sha256::digest(module).iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat()
}

fn entry_name(module: &[u8]) -> String {
    format!("modules/{}.wasm", digest_of(module))
}

async fn run(cluster: &Cluster, line: &str) -> Result<Ran> {
    shell(cluster.client(1)?, &cluster.folder()?, line).await
}

async fn succeed(cluster: &Cluster, line: &str) -> Result<()> {
    let ran = run(cluster, line).await?;
    ensure!(ran.code == 0, "{line}: {ran:?}");
    Ok(())
}

/// Checks that a restored machine runs the key-value module, and has the key `b`.
async fn check_copy_of_b(cluster: &Cluster, machine: &str) -> Result<()> {
    let get = ["--json", "call", "Get", r#"{"key": "b"}"#, "--machine", machine];
    let got = until("a read", PATIENCE, async || at(cluster.client(1)?, &get).await?.json()).await?;
    ensure!(got["reply"]["version"] == "1", "{got}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_is_sent_and_stored_once_and_restored_with_each_machine() -> Result<()> {
    let cluster = start_with_one_module().await?;
    for options in ["", "--survivor", "--from whole.tar"] {
        let name = if options.is_empty() { "whole.tar" } else { "other.tar" };
        succeed(&cluster, &format!("telegraft backup {name} {options}")).await?;
        assert_eq!(copies(&fs::read(cluster.folder()?.join(name))?, KV).len(), 1, "{options}");
    }
    // The module is stored after `a`, so `b` needs bytes from before its own entry.
    succeed(&cluster, "telegraft restore whole.tar --machine b --into from-file").await?;
    check_copy_of_b(&cluster, "from-file").await?;
    succeed(&cluster, "telegraft backup - --compress zstd | telegraft restore - --machine b --into from-pipe").await?;
    check_copy_of_b(&cluster, "from-pipe").await?;

    for (known, expected_copies) in [(CHAT, 1), (KV, 0)] {
        let known_modules = vec![Sha256::digest(known).to_vec().into(), "no digest".into()];
        let request = BackupMachine { machine: "b".to_owned(), known_modules, ..BackupMachine::default() };
        let begin = async || Ok(cluster.client(1)?.machines().backup(request.clone()).await?.into_inner());
        let mut parts = until("a backup", PATIENCE, begin).await?;
        let mut sent = Vec::new();
        while let Some(part) = parts.message().await? {
            sent.extend_from_slice(&part.data);
        }
        assert_eq!(copies(&sent, KV).len(), expected_copies);
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_or_missing_module_is_named_and_machines_are_rescued_as_the_manual_says() -> Result<()> {
    let cluster = start_with_one_module().await?;
    let folder = cluster.folder()?;
    succeed(&cluster, "telegraft machine create plain && telegraft backup whole.tar").await?;
    let whole = fs::read(folder.join("whole.tar"))?;
    let start = *copies(&whole, KV).first().context("the file lacks the module")?;
    let entry = entry_name(KV);

    let mut damaged = whole.clone();
    damaged[start + KV.len() / 2] ^= 1;
    fs::write(folder.join("damaged.tar"), damaged)?;
    let without_entry = [&whole[..start - 512], &whole[start + KV.len().next_multiple_of(512)..]].concat();
    fs::write(folder.join("missing.tar"), without_entry)?;
    for (file, problem) in [("damaged.tar", "has another SHA-256"), ("missing.tar", "is missing")] {
        for line in [format!("backup verify {file}"), format!("restore {file} --machine b --into refused")] {
            let refused = run(&cluster, &format!("telegraft {line}")).await?;
            ensure!(refused.code != 0 && refused.stderr.contains(&format!("{entry} {problem}")), "{line}: {refused:?}");
        }
    }
    ensure!(!run(&cluster, "telegraft machine list").await?.stdout.contains("refused"));
    succeed(&cluster, "telegraft restore damaged.tar --machine plain --into unaffected").await?;

    // The steps of docs/operating/backup.md, with a sound copy of the module from elsewhere.
    succeed(&cluster, "tar xf damaged.tar").await?;
    fs::write(folder.join(entry), KV)?;
    let rescue = "tar rf machines/2.tar $(tar xOf machines/2.tar backup.json | grep -o 'modules/.*wasm')
                  telegraft restore machines/2.tar --into rescued";
    succeed(&cluster, rescue).await?;
    check_copy_of_b(&cluster, "rescued").await?;
    cluster.passed()
}

/// A type section with `enum { login, login }`, which stands for anything that only an earlier engine has accepted.
const EQUAL_NAMES: &[u8] = b"\x07\x0f\x01\x6d\x02\x05login\x05login";
/// A type section with `enum { log-in, login }`. Hosts up to 0.6.0 accepted these two names, which Wasmtime now refuses.
const SIMILAR_NAMES: &[u8] = b"\x07\x10\x01\x6d\x02\x06log-in\x05login";

/// Makes the backup of a machine in `folder` look as if an earlier release had accepted `module`, and activated it.
fn add_active_module(folder: &Path, module: &[u8]) -> Result<()> {
    let digest = digest_of(module);
    let description = folder.join("backup.json");
    let mut info: Value = serde_json::from_slice(&fs::read(&description)?)?;
    let entry = json!({ "name": entry_name(module), "bytes": module.len(), "sha256": digest });
    info["files"].as_array_mut().context("the description has no files")?.push(entry);
    info["module"] = "shop 1.2.0".into();
    info["state"]["module_digest"] = digest.into();
    fs::write(description, info.to_string())?;
    Ok(fs::write(folder.join(entry_name(module)), module)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_before_an_upgrade_starts_every_module_and_names_one_that_does_not_run() -> Result<()> {
    let cluster = start_with_one_module().await?;
    let folder = cluster.folder()?;
    fs::write(folder.join("chat.wasm"), CHAT)?;
    succeed(&cluster, "telegraft template set 'room/*' --module chat.wasm").await?;
    let line = "telegraft backup - --compress zstd | telegraft --json backup verify - --modules";
    let checked = run(&cluster, line).await?.json()?;
    let modules = checked["modules"].as_array().context("no modules")?;
    let find =
        |module| modules.iter().find(|found| found["digest"] == digest_of(module)).context("a module is missing");
    assert_eq!(find(KV)?["active_in"], json!(["a", "b", "main"]));
    assert_eq!((&find(CHAT)?["in_records"], &find(CHAT)?["machines"]), (&json!(true), &json!([])));
    ensure!(modules.len() == 2 && modules.iter().all(|found| found["module"].is_string()), "{checked}");

    succeed(&cluster, "telegraft backup a.tar --machine a && tar xf a.tar").await?;
    let refused_module = [KV, EQUAL_NAMES].concat();
    add_active_module(&folder, &refused_module)?;
    succeed(&cluster, "tar cf old.tar backup.json machine.db modules/*.wasm").await?;
    let refused = run(&cluster, "telegraft backup verify old.tar --modules").await?;
    let named = format!("shop 1.2.0 ({}), active in a:", &digest_of(&refused_module)[..12]);
    for part in ["does not run 1 of the backup's 2 modules", &named, "`login` conflicts with"] {
        ensure!(refused.code == 1 && refused.stderr.contains(part), "{part}: {refused:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_with_names_that_differ_only_in_hyphens_is_verified_and_restored() -> Result<()> {
    let cluster = start_with_one_module().await?;
    fs::write(cluster.folder()?.join("old.wasm"), [KV, SIMILAR_NAMES].concat())?;
    succeed(&cluster, "telegraft machine create old --module old.wasm").await?;
    succeed(&cluster, r#"telegraft call Put '{"key": "a", "value": "cmVk"}' --machine old"#).await?;
    succeed(&cluster, "telegraft backup old.tar --machine old && telegraft backup verify old.tar --modules").await?;
    succeed(&cluster, "telegraft restore old.tar --into copy").await?;
    let read = run(&cluster, r#"telegraft call Get '{"key": "a"}' --machine copy --consistency linearizable"#).await?;
    ensure!(read.stdout.contains("cmVk"), "{read:?}");
    cluster.passed()
}
