//! A cluster's backup has each module once, however many machines use it.

use std::fs;

use anyhow::{Context as _, Result, ensure};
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

fn entry_name(module: &[u8]) -> String {
    let digits: Vec<String> = Sha256::digest(module).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("modules/{}.wasm", digits.concat())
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
