//! A cluster and a copy of its disks write to the same `backups.folder`.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};

use super::scheduled::{
    expect, files, next_backup, put_to, start_with_backups, until_archived, until_backed_up, until_condition,
};

const KEYS: &str = "interval = \"1s\"\nkept = 2\nlog_interval = \"200ms\"";
const ONLY_BACKUPS: &str = "interval = \"1s\"\nkept = 2\nlog_interval = \"0s\"";
const ONLY_SEGMENTS: &str = "interval = \"1 day\"\nkept = 2\nlog_interval = \"200ms\"";

/// The file for which a copy waits.
enum SavedIn {
    Backup,
    Segment,
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    cluster.ids().into_iter().try_for_each(|id| cluster.kill(id))
}

async fn start_all(cluster: &mut Cluster) -> Result<()> {
    for id in cluster.ids() {
        cluster.host_mut(id)?.start()?;
    }
    cluster.wait_for_leader().await.map(drop)
}

/// Lets a copy of all disks make `count` writes and save them, and then puts the original disks back. The
/// hosts stay stopped. Returns the index of the copy's last write.
async fn run_copy(cluster: &mut Cluster, main: &Path, count: usize, saved_in: SavedIn) -> Result<u64> {
    let originals = tempfile::tempdir()?;
    kill_all(cluster)?;
    let copy = |from: &Path, to: &Path| {
        ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success());
        Ok(())
    };
    for id in cluster.ids() {
        copy(&cluster.host(id)?.data_dir(), &originals.path().join(id.to_string()))?;
    }
    start_all(cluster).await?;
    let mut index = 0;
    for _ in 0..count {
        index = put_to(cluster, "main", "order", b"test".to_vec()).await?;
    }
    match saved_in {
        SavedIn::Backup => drop(until_backed_up(main, index).await?),
        SavedIn::Segment => drop(until_archived(main, index).await?),
    }
    kill_all(cluster)?;
    for id in cluster.ids() {
        let data_dir = cluster.host(id)?.data_dir();
        fs::remove_dir_all(&data_dir)?;
        copy(&originals.path().join(id.to_string()), &data_dir)?;
    }
    Ok(index)
}

/// Lets the cluster write up to an index before it looks into the folder again. Its hosts then stay stopped, and have
/// other keys.
async fn overtake(cluster: &mut Cluster, folder: &Path, index: u64, keys: &str, new_keys: &str) -> Result<()> {
    let mut configs = Vec::new();
    for id in cluster.ids() {
        let config = cluster.host(id)?.config();
        let with_folder = fs::read_to_string(&config)?;
        fs::write(&config, with_folder.replace(&format!("{folder:?}"), "\"\""))?;
        configs.push((config, with_folder));
    }
    start_all(cluster).await?;
    while put_to(cluster, "main", "order", b"production".to_vec()).await? < index {}
    // Host 1 has applied all writes once it has answered a linearizable read.
    let read = at(cluster.client(1)?, &["sql", "--consistency", "linearizable", "SELECT 1"]).await?;
    ensure!(read.code == 0, "{read:?}");
    // A host that is killed may have to apply its last entries again, which takes a majority.
    for id in cluster.ids() {
        ensure!(cluster.host_mut(id)?.terminate(PATIENCE)?.success());
    }
    for (config, with_folder) in configs {
        fs::write(config, with_folder.replace(keys, new_keys))?;
    }
    Ok(())
}

/// Restores the newest state of `main` from a location, and returns the value of its key `order`.
async fn restored_order(cluster: &Cluster, location: &Path, into: &str) -> Result<String> {
    let main = location.join("main");
    let ran = at(cluster.client(1)?, &["restore", &main.to_string_lossy(), "--at", "latest", "--into", into]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    let sql = "SELECT CAST(value AS TEXT) FROM pairs WHERE CAST(key AS TEXT) = 'order'";
    let ran = at(cluster.client(1)?, &["sql", "--machine", into, "--csv", sql]).await?;
    Ok(ran.stdout.lines().nth(1).with_context(|| format!("{ran:?}"))?.trim_matches('"').to_owned())
}

/// Checks that the original continues in a branch, also after a restart, and that both histories can be restored.
async fn check_branch(cluster: &mut Cluster, folder: &Path) -> Result<()> {
    until_condition(cluster, "backup_forked", true).await?;
    ensure!(at(cluster.client(1)?, &["status"]).await?.code == 1);
    let index = put_to(cluster, "main", "order", b"production".to_vec()).await?;
    let branch = until("a backup in the branch", PATIENCE, async || {
        // Each host may begin a branch, and all follow the last one.
        let mut names = BTreeSet::new();
        for host in cluster.clients() {
            let conditions = host.status(false).await?.conditions.unwrap_or_default().conditions;
            let fork = conditions.iter().find(|condition| condition.kind == "backup_forked").context("no fork")?;
            let name = fork.message.split([' ', ',', '/']).find(|word| word.starts_with("_branch-"));
            names.insert(name.context("no branch")?.to_owned());
        }
        ensure!(names.len() == 1, "{names:?}");
        let name = names.first().context("no host")?;
        ensure!(!files(&folder.join(name).join("main"), ".tar").is_empty());
        Ok(folder.join(name))
    })
    .await?;
    until_backed_up(&branch.join("main"), index).await?;
    let of_copy = files(&folder.join("main"), "");

    kill_all(cluster)?;
    start_all(cluster).await?;
    for _ in 0..3 {
        next_backup(cluster, &branch.join("main")).await?;
    }
    ensure!(files(&folder.join("main"), "") == of_copy, "the files of the copy have changed");
    ensure!(restored_order(cluster, &branch, "original").await? == "production");
    ensure!(restored_order(cluster, folder, "copy").await? == "test");
    expect(&["backup", "list", &folder.to_string_lossy()], 0, "may be the backups of the copy").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_finds_a_backup_beyond_its_log_continues_in_a_branch() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(3, folder.path(), KEYS).await?;
    next_backup(&cluster, &main).await?;
    run_copy(&mut cluster, &main, 100, SavedIn::Backup).await?;
    start_all(&mut cluster).await?;
    check_branch(&mut cluster, folder.path()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_log_has_overtaken_that_of_its_copy_notices_the_other_entries() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(1, folder.path(), KEYS).await?;
    next_backup(&cluster, &main).await?;
    let index = run_copy(&mut cluster, &main, 5, SavedIn::Backup).await?;
    overtake(&mut cluster, folder.path(), index + 25, KEYS, KEYS).await?;
    start_all(&mut cluster).await?;
    check_branch(&mut cluster, folder.path()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_copy_is_noticed_where_the_log_has_the_empty_entry_of_an_election() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(1, folder.path(), ONLY_BACKUPS).await?;
    next_backup(&cluster, &main).await?;
    let index = run_copy(&mut cluster, &main, 5, SavedIn::Backup).await?;
    // The host's next start adds the entry at `index`.
    overtake(&mut cluster, folder.path(), index - 1, ONLY_BACKUPS, ONLY_BACKUPS).await?;
    start_all(&mut cluster).await?;
    until_condition(&cluster, "backup_forked", true).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_backup_joins_the_segments_of_a_copy_and_no_segment_its_backup() -> Result<()> {
    for (keys, saved_in) in [(ONLY_SEGMENTS, SavedIn::Segment), (ONLY_BACKUPS, SavedIn::Backup)] {
        let folder = tempfile::tempdir()?;
        let main = folder.path().join("main");
        let mut cluster = start_with_backups(1, folder.path(), keys).await?;
        until_backed_up(&main, 0).await?;
        let index = run_copy(&mut cluster, &main, 5, saved_in).await?;
        let of_copy = [".tar", ".segment"].map(|suffix| files(&main, suffix));
        overtake(&mut cluster, folder.path(), index + 5, keys, KEYS).await?;
        start_all(&mut cluster).await?;
        until_condition(&cluster, "backup_forked", true).await?;
        until("a backup in the branch", PATIENCE, async || {
            ensure!(files(folder.path(), ".tar").keys().any(|backup| !backup.starts_with(&main)));
            Ok(())
        })
        .await?;
        let now = [".tar", ".segment"].map(|suffix| files(&main, suffix));
        ensure!(now == of_copy, "{of_copy:?} have become {now:?}");
        cluster.passed()?;
    }
    Ok(())
}

/// Starts one host of three on its original disk. It hears from no leader, and must notice the copy by itself.
async fn check_start_without_majority(keys: &str, saved_in: SavedIn) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(3, folder.path(), keys).await?;
    until_backed_up(&main, 0).await?;
    let index = run_copy(&mut cluster, &main, 5, saved_in).await?;
    let of_copy = [".tar", ".segment"].map(|suffix| files(&main, suffix));
    overtake(&mut cluster, folder.path(), index + 5, keys, KEYS).await?;

    cluster.host_mut(1)?.start()?;
    until_condition(&cluster, "backup_forked", true).await?;
    let now = [".tar", ".segment"].map(|suffix| files(&main, suffix));
    ensure!(now == of_copy, "{of_copy:?} have become {now:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_majority_does_not_continue_the_segments_of_a_copy() -> Result<()> {
    check_start_without_majority(ONLY_SEGMENTS, SavedIn::Segment).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_majority_does_not_continue_the_backup_of_a_copy() -> Result<()> {
    check_start_without_majority(ONLY_BACKUPS, SavedIn::Backup).await
}
