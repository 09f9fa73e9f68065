//! Migrations that are interrupted, and folders that are refused.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use telegraft_disk::{Call, Failpoint, Failure, FileKind, Loss};
use telegraft_tests::{
    cluster::Cluster,
    host::CACHE,
    polling::{PATIENCE, until},
};

use super::old::{Old, insist};

/// All files below a folder, with their content.
fn files(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for item in fs::read_dir(folder)? {
        let path = item?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(found)
}

/// Gives host 1 its old folder again. The compiled modules stay.
fn begin_again(old: &Old, cluster: &mut Cluster) -> Result<PathBuf> {
    let host = cluster.host_mut(1)?;
    host.end();
    let data = host.data_dir();
    for item in fs::read_dir(&data)? {
        match item?.path() {
            path if path.ends_with(CACHE) => {}
            path if path.is_dir() => fs::remove_dir_all(path)?,
            path => fs::remove_file(path)?,
        }
    }
    old.put_into(cluster)?;
    Ok(data)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_survives_a_power_loss_at_each_of_its_steps() -> Result<()> {
    use FileKind::{Directory, Folder, Identity, LogManifest, LogTable, LogWal, Other};
    let old = Old::named("one-host-stopped")?;
    let mut cluster = old.prepare().await?;
    cluster.host_mut(1)?.simulate_disk()?;
    // A folder is synced after each new name. `Other` has the renames of the pending identity and of the machine.
    let syncs = [Folder, LogWal, LogTable, LogManifest, Directory].map(|file| (file, Call::Sync));
    for (file, call) in syncs.into_iter().chain([(Other, Call::Rename), (Identity, Call::Rename)]) {
        let kill = Failpoint { file, call, failure: Failure::KillBefore };
        for spared in 0.. {
            let data = begin_again(&old, &mut cluster)?;
            let host = cluster.host_mut(1)?;
            let disk = host.disk()?;
            disk.set(kill, spared)?;
            host.start()?;
            let has_ended = || disk.is_hit() || data.join("identity").exists();
            until("the end of the migration", PATIENCE, async || has_ended().then_some(()).context("not yet")).await?;
            host.end();
            let is_done = data.join("identity").exists();
            ensure!(!is_done || spared > 0, "{kill} is no step");
            host.note(&format!("{kill} after {spared} calls"))?;
            disk.repair()?;
            disk.lose_power(Loss::All, &mut fastrand::Rng::with_seed(0))?;
            cluster.start_host(1).await?;
            old.answers("keys", cluster.client(1)?).await?;
            old.has_rows("rows", &data).await?;
            if is_done {
                println!("{kill}: {spared} steps");
                break;
            }
        }
    }
    old.is_all_in(&mut cluster).await?;
    cluster.passed()
}

/// Starts host 1, which must refuse its folder with these words, and leave it unchanged.
fn is_refused(cluster: &mut Cluster, words: &[&str]) -> Result<()> {
    let host = cluster.host_mut(1)?;
    let before = files(&host.data_dir())?;
    host.start()?;
    ensure!(!host.wait_for_end(PATIENCE)?.success());
    let said = host.tail(1);
    ensure!(words.iter().all(|part| said.contains(part)), "{words:?} is not in {said}");
    ensure!(!said.contains("host repair") && !said.contains("machine rebuild"), "these need a migrated folder: {said}");
    ensure!(files(&host.data_dir())? == before, "the folder was changed: {said}");
    Ok(())
}

/// Overwrites some bytes of the largest file with this ending.
fn overwrite(folder: &Path, ending: &str, at: fn(usize) -> usize) -> Result<()> {
    let found = files(folder)?.into_iter().filter(|(path, _)| path.to_string_lossy().ends_with(ending));
    let (path, mut bytes) = found.max_by_key(|(_, bytes)| bytes.len()).context("no such file")?;
    let at = at(bytes.len());
    bytes[at..at + 16].fill(0x55);
    Ok(fs::write(path, bytes)?)
}

/// Overwrites the head of a page. It is in the database's file only after a WAL checkpoint.
fn damage_a_page(data: &Path, at: fn(usize) -> usize) -> Result<()> {
    rusqlite::Connection::open(data.join("machine/machine.db"))?.execute_batch("PRAGMA wal_checkpoint")?;
    overwrite(data, "machine.db", at)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_that_cannot_be_migrated_is_left_unchanged() -> Result<()> {
    type Damage = fn(&Path) -> Result<()>;
    let old = Old::named("one-host-stopped")?;
    let mut cluster = old.prepare().await?;
    let cases: [(Damage, &[&str]); 6] = [
        (|data| overwrite(data, ".log", |bytes| bytes / 2), &["write-ahead file", "a copy of the whole data folder"]),
        (|data| overwrite(data, ".sst", |_| 0), &["is damaged", "a copy of the whole data folder"]),
        (|data| Ok(fs::remove_dir_all(data.join("log"))?), &["CURRENT is missing"]),
        (|data| damage_a_page(data, |_| 0), &["rebuilds them from the log"]),
        (|data| damage_a_page(data, |_| 2 * 4096), &["rebuilds them from the log"]),
        (
            |data| Ok(fs::remove_dir_all(data.join("machine"))?),
            &["machine.db is missing", "rebuilds them from the log"],
        ),
    ];
    for (damage, words) in cases {
        damage(&begin_again(&old, &mut cluster)?)?;
        is_refused(&mut cluster, &[words, &["Nothing was changed"]].concat())?;
    }

    let data = begin_again(&old, &mut cluster)?;
    let lock_of_the_release = File::open(data.join("log/telegraft.lock"))?;
    lock_of_the_release.lock()?;
    is_refused(&mut cluster, &["is in use"])?;
    lock_of_the_release.unlock()?;

    let config = cluster.host(1)?.config();
    fs::write(&config, fs::read_to_string(&config)?.replace("id = 1", "id = 2"))?;
    is_refused(&mut cluster, &["has the hosts [1], but the settings have [2]"])?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_damaged_host_of_three_is_replaced_as_its_message_says() -> Result<()> {
    let old = Old::named("three-hosts-killed")?;
    let mut cluster = old.prepare().await?;
    overwrite(&cluster.host(1)?.data_dir(), ".log", |bytes| bytes / 2)?;
    is_refused(&mut cluster, &["start this host with an empty one, and run `telegraft cluster replace 1`"])?;
    cluster.host(1)?.wipe()?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.start()?;
    }
    insist(cluster.client(2)?, &["cluster", "replace", "1"]).await?;
    cluster.wait_for_members(3).await?;
    old.is_all_in(&mut cluster).await?;
    cluster.passed()
}
