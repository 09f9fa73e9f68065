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
    cluster::{Cluster, Plan},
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

/// Starts hosts with the key-value module, and a `main` with enough data for a pack. Their backups go to `place`, with
/// these further `keys` of the table `backups`.
pub async fn start_with_backups(hosts: u64, place: impl AsRef<Path>, keys: &str) -> Result<Cluster> {
    let tables = format!(
        "[backups]\nfolder = {:?}\n{keys}\n[machine]\ndigest_interval = \"0s\"\n[telemetry]\nlog_level = \"info\"\n",
        place.as_ref()
    );
    let mut cluster = Cluster::start_with(Plan { hosts, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    put_large(&cluster, "main", 0).await?;
    Ok(cluster)
}

/// Changes a row of `main`, whose backups are in this folder. Returns the name of the backup with that change.
pub async fn next_backup(cluster: &Cluster, folder: &Path) -> Result<String> {
    until_backed_up(folder, put_to(cluster, "main", "small", Vec::new()).await?).await
}

/// Waits until host 1 has a condition of this kind, or until it has none. Returns the condition's message.
pub async fn until_condition(cluster: &Cluster, kind: &str, holds: bool) -> Result<String> {
    until("the condition to change", PATIENCE, async || {
        let conditions = cluster.client(1)?.status(false).await?.conditions.unwrap_or_default().conditions;
        let found = conditions.iter().find(|condition| condition.kind == kind);
        ensure!(found.is_some() == holds, "{kind}: {conditions:?}");
        Ok(found.map(|condition| condition.message.clone()).unwrap_or_default())
    })
    .await
}

/// The files with the verdicts on the machine `main` in `backups.folder`, the oldest first.
pub fn verdicts_on_main(folder: &Path) -> Vec<PathBuf> {
    let all = files(&folder.join("_checks"), ".json").into_keys();
    all.filter(|file| file.parent().is_some_and(|place| place.to_string_lossy().ends_with("-main"))).collect()
}

/// Waits until these files are gone.
pub async fn until_removed<'a>(files: impl IntoIterator<Item = &'a PathBuf> + Clone) -> Result<()> {
    until("the removal", PATIENCE, async || {
        let left: Vec<_> = files.clone().into_iter().filter(|file| file.exists()).collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await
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

/// Replaces three values, which are too large for a backup's own file, and so go into a pack. Returns the last index.
pub async fn put_large(cluster: &Cluster, machine: &str, seed: u64) -> Result<u64> {
    let mut index = 0;
    for number in 0..3 {
        index = put_to(cluster, machine, &format!("large {number}"), noise(3 * seed + number, 64 << 10)).await?;
    }
    Ok(index)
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

/// Waits until a segment in a machine's folder has the entry at `index`. Returns that segment.
pub async fn until_archived(folder: &Path, index: u64) -> Result<PathBuf> {
    until("the segment", PATIENCE, async || {
        let has_entry = |file: &PathBuf| {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            name[..20].parse::<u64>().is_ok_and(|last| last >= index)
        };
        files(folder, ".segment").into_keys().find(has_entry).context("there is none")
    })
    .await
}

/// Runs a command that needs no host, and checks its exit code and its output.
pub async fn expect(arguments: &[&str], code: i32, text: &str) -> Result<()> {
    let ran = telegraft(arguments).await?;
    ensure!(ran.code == code && format!("{}{}", ran.stdout, ran.stderr).contains(text), "{arguments:?}: {ran:?}");
    Ok(())
}
