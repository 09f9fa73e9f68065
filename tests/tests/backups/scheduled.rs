//! What the tests of scheduled backups have in common.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_proto::{kv::PutRequest, v1::WriteCall};
use telegraft_tests::{
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::backups_in;

/// The sizes of the files below a folder whose names have this text.
pub fn files(folder: &Path, text: &str) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for file in fs::read_dir(folder).into_iter().flatten().flatten() {
        match file.metadata() {
            Ok(is) if is.is_dir() => found.extend(files(&file.path(), text)),
            Ok(is) if file.file_name().to_string_lossy().contains(text) => found.extend([(file.path(), is.len())]),
            _ => {}
        }
    }
    found
}

/// Bytes that cannot be compressed.
pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    fastrand::Rng::with_seed(seed).fill(&mut noise);
    noise
}

/// Creates a machine with the module of `main`.
pub async fn create_machine(cluster: &Cluster, name: &str) -> Result<()> {
    let created = at(cluster.client(1)?, &["machine", "create", name, "--from", "main"]).await?;
    ensure!(created.code == 0, "{created:?}");
    Ok(())
}

/// Writes a value through host 1, and returns the index of that write.
pub async fn put_to(cluster: &Cluster, machine: &str, key: &str, value: Vec<u8>) -> Result<u64> {
    let payload = PutRequest { key: key.to_owned(), value: value.into() }.encode_to_vec().into();
    let put =
        WriteCall { machine: machine.to_owned(), method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() };
    until("a write", PATIENCE, async || Ok(cluster.client(1)?.write(put.clone(), PATIENCE).await?.index)).await
}

/// Waits until a machine's folder has a backup with the entry at `index`, and no other one is being written. Returns the
/// backup's name.
pub async fn until_backed_up(folder: &Path, index: u64) -> Result<String> {
    until("a backup with the write", PATIENCE, async || {
        let newest = backups_in(folder)?.pop().context("there is none")?;
        let name = newest.file_name().context("no name")?.to_string_lossy().into_owned();
        let (_, has) = name.trim_end_matches(".tar").rsplit_once('-').context("no index")?;
        ensure!(has.parse::<u64>()? >= index && files(folder, "unfinished-").is_empty(), "{name}");
        Ok(name)
    })
    .await
}

/// Runs a command that needs no host, and checks its exit code and its output.
pub async fn expect(arguments: &[&str], code: i32, text: &str) -> Result<()> {
    let ran = telegraft(arguments).await?;
    ensure!(ran.code == code && format!("{}{}", ran.stdout, ran.stderr).contains(text), "{arguments:?}: {ran:?}");
    Ok(())
}
