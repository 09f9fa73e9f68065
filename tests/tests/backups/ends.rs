//! Orderly ends: before a replica is removed or its host stops, the rest of its log is archived, or someone is told.
//! Also a location of backups that hangs.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft},
    polling::{PATIENCE, until},
};

/// A cluster with the key-value store whose hosts write their first backups soon, and hardly ever a segment by
/// themselves.
async fn start(hosts: u64, folder: &Path, machines: &[(&str, &str)]) -> Result<Cluster> {
    let tables = format!("[backups]\nfolder = {folder:?}\ninterval = \"2s\"\nkept = 1000\nlog_interval = \"1 day\"\n");
    let mut cluster = Cluster::start_with(Plan { hosts, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    for (name, replicas) in machines {
        run(&cluster, 1, &["machine", "create", name, "--from", "main", "--replicas", replicas]).await?;
    }
    Ok(cluster)
}

async fn run(cluster: &Cluster, host: u64, arguments: &[&str]) -> Result<Ran> {
    let ran = at(cluster.client(host)?, arguments).await?;
    ensure!(ran.code == 0, "{ran:?}");
    Ok(ran)
}

/// The newest index of a machine that can be restored.
async fn archived(folder: &Path, machine: &str) -> Result<u64> {
    let listed = telegraft(&["--json", "backup", "list", &folder.join(machine).to_string_lossy()]).await?.json()?;
    let ranges = listed["ranges"].as_array().context("no ranges")?;
    ranges.iter().filter_map(|range| range["to"]["index"].as_u64()).max().context("no backup")
}

/// Waits until a segment has an entry. A backup that happens to have it does not count.
async fn until_in_segment(folder: &Path, machine: &str, index: u64) -> Result<()> {
    let has_it = |file: fs::DirEntry| {
        let numbers: Vec<u64> = file.file_name().to_string_lossy().split('-').flat_map(str::parse).collect();
        matches!(numbers[..], [last, first] if (first..=last).contains(&index))
    };
    until("a segment with the write", PATIENCE, async || {
        let archives = fs::read_dir(folder.join(machine))?.flatten().flat_map(|file| fs::read_dir(file.path()));
        ensure!(archives.flatten().flatten().any(has_it), "{machine} lacks {index}");
        Ok(())
    })
    .await
}

/// Writes to a machine after its first backup. Returns the write's index.
async fn write(cluster: &Cluster, folder: &Path, machine: &str) -> Result<u64> {
    until("the first backup", PATIENCE, async || archived(folder, machine).await).await?;
    let put = ["--json", "call", "kv.v1.Kv/Put", r#"{"key":"last"}"#, "--machine", machine];
    let put = until("a write", PATIENCE, async || run(cluster, 1, &put).await?.json()).await?;
    put["index"].as_u64().with_context(|| format!("no index: {put}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_of_a_log_is_archived_before_a_drop_a_replacement_a_move_and_a_stop() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    let mut cluster = start(3, folder, &[("orders", "3"), ("solo", "1"), ("moved", "1")]).await?;
    let listed = run(&cluster, 1, &["--json", "machine", "list"]).await?.json()?;
    let host_of = |name: &str| {
        let machine = listed["machines"].as_array()?.iter().find(|machine| machine["name"] == name)?;
        machine["voters"][0].as_u64()
    };

    // The host that is asked has no replica.
    let index = write(&cluster, folder, "solo").await?;
    let other = host_of("solo").context("no host")? % 3 + 1;
    let dropped = run(&cluster, other, &["machine", "drop", "solo", "--yes"]).await?;
    ensure!(archived(folder, "solo").await? >= index && dropped.stderr.is_empty(), "{dropped:?}");
    until_in_segment(folder, "solo", index).await?;

    let index = write(&cluster, folder, "orders").await?;
    let file = format!("{}/other.tar", folder.display());
    until("a backup", PATIENCE, async || run(&cluster, 1, &["backup", &file, "--machine", "main"]).await).await?;
    let replaced = run(&cluster, 1, &["restore", &file, "--into", "orders", "--replace", "--yes"]).await?;
    ensure!(archived(folder, "orders").await? >= index && !replaced.stderr.contains("warning"), "{replaced:?}");
    until_in_segment(folder, "orders", index).await?;

    let index = write(&cluster, folder, "moved").await?;
    let from = host_of("moved").context("no host")?;
    run(&cluster, 1, &["cluster", "drain", &from.to_string()]).await?;
    // A host keeps its replicas while it is drained.
    run(&cluster, 1, &["cluster", "resume", &from.to_string()]).await?;
    until_in_segment(folder, "moved", index).await?;

    let index = write(&cluster, folder, "main").await?;
    for id in cluster.ids() {
        ensure!(cluster.host_mut(id)?.terminate(PATIENCE)?.success());
    }
    until_in_segment(folder, "main", index).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drop_and_a_stop_say_what_they_cannot_archive() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path().join("backups");
    fs::create_dir(&folder)?;
    let mut cluster = start(1, &folder, &[("orders", "1")]).await?;
    let of_orders = write(&cluster, &folder, "orders").await?;
    let of_main = write(&cluster, &folder, "main").await?;
    // As if its disk were no longer mounted.
    fs::rename(&folder, all.path().join("away"))?;
    let dropped = run(&cluster, 1, &["machine", "drop", "orders", "--yes"]).await?;
    ensure!(dropped.stderr.contains("warning: writes of the dropped machine orders may be missing"), "{dropped:?}");
    ensure!(cluster.host_mut(1)?.terminate(PATIENCE)?.success());
    let output = cluster.host(1)?.output()?;
    for (name, index) in [("orders", of_orders), ("main", of_main)] {
        let (before, _) = output.split_once(&format!(" of the machine {name}: cannot")).context(output.clone())?;
        let (first, last) = before
            .rsplit_once("has not archived the entries ")
            .and_then(|(_, range)| range.split_once(" to "))
            .context(output.clone())?;
        ensure!((first.parse()?..=last.parse()?).contains(&index), "{name} lacks {index}, not {first} to {last}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_folder_a_log_file_and_a_key_file_that_hang_hold_up_nothing_else() -> Result<()> {
    let outside = tempfile::tempdir()?;
    let [folder, key, pipe, file] = ["backups", "key", "pipe", "main.tar"].map(|name| outside.path().join(name));
    fs::write(&key, "5a".repeat(32))?;
    let tables = format!("[backups]\nfolder = {folder:?}\ninterval = \"2s\"\n[secrets]\nkey_file = {key:?}\n");
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    let host = cluster.host_mut(1)?;
    host.simulate_disk()?;
    // Only files in the data folder can be stalled.
    let mount = host.data_dir().join("mount");
    let disk = host.disk()?;
    symlink(mount.join("stderr"), host.log_file()).and_then(|()| fs::create_dir_all(&mount))?;
    // Otherwise the write of this file would hang, before any backup.
    fs::create_dir(mount.join("_cluster")).and_then(|()| fs::write(mount.join("_cluster/shared-files"), ""))?;
    cluster.start_all().await?;
    disk.stall(telegraft_disk::Call::Write, "mount/")?;
    symlink(&mount, &folder)?;
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
    fs::rename(pipe, key)?;

    until("a backup that hangs, and the reports", PATIENCE, async || {
        let mut files = fs::read_dir(mount.join("main"))?.flatten();
        ensure!(files.any(|file| file.file_name().to_string_lossy().starts_with("unfinished-")));
        let status = at(cluster.client(1)?, &["status"]).await?.stdout;
        ensure!(status.contains("a write to stderr") && status.contains("tokens, keys or certificates"), "{status}");
        Ok(())
    })
    .await?;
    cluster.install(telegraft_modules::KV).await?;
    let backup = ["backup", &file.to_string_lossy(), "--machine", "main"];
    until("a client's backup", PATIENCE, async || run(&cluster, 1, &backup).await).await?;
    disk.resume()?;
    until("the scheduled backup", PATIENCE, async || archived(&folder, "main").await).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_ends_during_a_drop_leaves_the_data_to_the_running_replica() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.host_mut(1)?;
    host.simulate_disk()?;
    let folder = host.data_dir().join("machines/2");
    let disk = host.disk()?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    run(&cluster, 1, &["machine", "create", "orders", "--from", "main"]).await?;
    let put = ["call", "kv.v1.Kv/Put", r#"{"key":"last"}"#, "--machine", "orders", "--timeout", "2s"];
    until("a write", PATIENCE, async || run(&cluster, 1, &put).await).await?;

    disk.stall(telegraft_disk::Call::Sync, "machines/2/snapshots")?;
    let snapshot = at(cluster.client(1)?, &["machine", "snapshot", "--machine", "orders", "--timeout", "5m"]);
    let meanwhile = async {
        let has_files = async || fs::read_dir(folder.join("snapshots/new"))?.next().context("no file").map(drop);
        until("a snapshot that hangs", PATIENCE, has_files).await?;
        // The replica cannot stop before this write is applied.
        disk.stall(telegraft_disk::Call::Write, "machines/2/machine.db")?;
        at(cluster.client(1)?, &put).await?;
        run(&cluster, 1, &["machine", "drop", "orders", "--yes", "--force"]).await?;
        anyhow::Ok(disk.stall(telegraft_disk::Call::Sync, "no file")?)
    };
    tokio::try_join!(snapshot, meanwhile)?;
    // This one gets its turn when the other has ended.
    run(&cluster, 1, &["machine", "snapshot"]).await?;
    ensure!(folder.join("machine.db").exists());
    disk.resume()?;
    until("the removal", PATIENCE, async || (!folder.exists()).then_some(()).context("the data is there")).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_folder_of_a_dropped_machine_outlasts_the_work_in_it() -> Result<()> {
    /// How long a host waits for that work.
    const STOP_PATIENCE: Duration = Duration::from_secs(10);
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.host_mut(1)?;
    host.simulate_disk()?;
    let folder = host.data_dir().join("machines/2");
    let disk = host.disk()?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    let create = async |name: &str| {
        run(&cluster, 1, &["machine", "create", name, "--from", "main"]).await?;
        let put = ["call", "kv.v1.Kv/Put", r#"{"key":"last"}"#, "--machine", name];
        until("a write", PATIENCE, async || run(&cluster, 1, &put).await).await
    };
    create("orders").await?;

    disk.stall(telegraft_disk::Call::Sync, "machines/2/snapshots")?;
    let snapshot = at(cluster.client(1)?, &["machine", "snapshot", "--machine", "orders", "--timeout", "5m"]);
    let meanwhile = async {
        let has_files = async || fs::read_dir(folder.join("snapshots/new"))?.next().context("no file").map(drop);
        until("a snapshot that hangs", PATIENCE, has_files).await?;
        let begun = Instant::now();
        run(&cluster, 1, &["machine", "drop", "orders", "--yes", "--force"]).await?;
        // The host begins this after the drop, which must not hold it up.
        create("other").await?;
        ensure!(folder.join("machine.db").exists() || begun.elapsed() >= STOP_PATIENCE, "it was removed too early");
        anyhow::Ok(disk.resume()?)
    };
    tokio::try_join!(snapshot, meanwhile)?;
    cluster.host(1)?.until_logged("the machine was dropped").await?;
    until("the removal", PATIENCE, async || (!folder.exists()).then_some(()).context("the data is there")).await?;
    ensure!(!cluster.host(1)?.output()?.contains(" is damaged"));
    cluster.passed()
}
