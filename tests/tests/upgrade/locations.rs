//! Continues in the `backups.folder` of a release's cluster `papers`, so that two versions have written to one location.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::stored::{Release, ask, compare, items, wait_for_engine};
use crate::backups::scheduled::{expect, files, until_backed_up, until_removed};

/// Settings with which the host archives its log in bundles and checks all files, but removes nothing.
const CHECKING: &str = "interval = \"50 years\"";
/// Settings with which the host replaces all older backups.
const REMOVING: &str = "interval = \"1s\"\nkept = 1";

/// A state of `main`, with reports that `compare` takes.
struct Point {
    index: u64,
    reports: Value,
}

fn index_in_name(backup: &str) -> Result<u64> {
    Ok(backup.trim_end_matches(".tar").rsplit_once('-').context("no index")?.1.parse()?)
}

/// The last index in the archive of a machine.
fn last_archived_index(folder: &Path) -> Result<u64> {
    let (newest, _) = files(folder, ".segment").pop_last().context("there is no segment")?;
    Ok(newest.file_name().context("no name")?.to_string_lossy()[..20].parse()?)
}

/// The states that the release has reported: those of its backups, and the last one of its archive.
fn points_of(release: &Release, main: &Path) -> Result<Vec<Point>> {
    let reported = &release.reported["papers"];
    let mut points = Vec::new();
    for backup in items(&reported["backups"])? {
        let index = index_in_name(backup["name"].as_str().context("no name")?)?;
        points.push(Point { index, reports: backup["reports"].clone() });
    }
    points.push(Point { index: last_archived_index(main)?, reports: reported["main"].clone() });
    Ok(points)
}

/// Changes a row of `main`. Returns the state after that, as the queries of an `earlier` point show it.
async fn change_row(host: &HostClient, row: u32, earlier: &Point) -> Result<Point> {
    ask(host, "main", &["sql", "--write", &format!("UPDATE bulk SET note = 'upgraded' WHERE id = {row}")]).await?;
    let index = ask(host, "main", &["call", "Put", r#"{"key": "a"}"#]).await?["index"].as_u64().context("no index")?;
    let arguments = &earlier.reports[0]["arguments"];
    let words: Vec<&str> = items(arguments)?.iter().filter_map(Value::as_str).collect();
    let rows = ask(host, "main", &words).await?["rows"].take();
    ensure!(rows != earlier.reports[0]["output"]["rows"], "the row {row} has not changed");
    Ok(Point { index, reports: json!([{ "arguments": arguments, "output": { "rows": rows } }]) })
}

/// Waits until the host's own check has found no damage in the files of `main`, up to this index.
async fn until_checked(main: &Path, index: u64) -> Result<()> {
    until("a check that reaches the index", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
        let check = &listed["checks"][0];
        ensure!(check["restorable"]["index"].as_u64() >= Some(index) && check["damaged"] == json!({}), "{listed}");
        Ok(())
    })
    .await
}

/// Waits until every point from the release's first backup up to this index is offered.
async fn until_archived(main: &Path, index: u64) -> Result<()> {
    until("the write in the archive", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
        let ranges = items(&listed["ranges"])?;
        ensure!(ranges.len() == 1 && ranges[0]["to"]["index"].as_u64() >= Some(index), "{listed}");
        Ok(())
    })
    .await
}

async fn check_restore(host: &HostClient, main: &Path, point: &str, reports: &Value) -> Result<()> {
    let machine = format!("at-{point}");
    at(host, &["--json", "restore", &main.to_string_lossy(), "--at", point, "--into", &machine]).await?.json()?;
    compare(host, &machine, reports).await
}

/// Starts a host that belongs to no cluster yet.
async fn start_empty_host(release: &Release) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(release.plan("papers")?).await?;
    cluster.host_mut(1)?.start()?;
    until("the host to answer", PATIENCE, async || Ok(cluster.client(1)?.status(false).await?)).await?;
    Ok(cluster)
}

/// Starts the release's host with this version, and with `place` as its `backups.folder`.
async fn start_upgraded_host(release: &Release, place: &str) -> Result<Cluster> {
    let mut plan = release.plan("papers")?;
    plan.tables +=
        &format!("[backups]\nfolder = {place:?}\nlog_interval = \"200ms\"\ncheck_interval = \"1s\"\n{CHECKING}\n");
    let mut cluster = Cluster::prepare(plan).await?;
    fs::rename(release.path("papers/host-1/data"), cluster.host(1)?.data_dir())?;
    cluster.host_mut(1)?.start()?;
    wait_for_engine(&cluster).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_location_of_a_release_is_continued_checked_pruned_and_restored() -> Result<()> {
    for release in Release::with_cluster("papers")? {
        let place = release.path("papers/backups");
        let main = Path::new(&place).join("main");
        let mut points = points_of(&release, &main)?;
        let mut old_files: Vec<PathBuf> = files(&main, ".tar").into_keys().collect();
        old_files.extend(files(&main, ".segment").into_keys());
        let (old_pack, _) = files(&main, ".pack").into_iter().max_by_key(|(_, bytes)| *bytes).context("no pack")?;

        // The new entries continue the release's archive, and the host takes the release's files for its own.
        let mut cluster = start_upgraded_host(&release, &place).await?;
        let last_of_release = points.last().context("no point")?;
        let archived = change_row(cluster.client(1)?, 3, last_of_release).await?;
        until_archived(&main, archived.index).await?;
        // The host's own check does not read bundles, but `backup verify` does.
        until_checked(&main, last_of_release.index).await?;
        expect(&["backup", "verify", &place], 0, "all backups are complete and undamaged").await?;
        points.push(archived);
        let other = start_empty_host(&release).await?;
        let newest = points.last().context("no point")?;
        at(other.client(1)?, &["--json", "cluster", "init", "--from", &place]).await?.json()?;
        compare(other.client(1)?, "main", &newest.reports).await?;
        for point in &points {
            check_restore(other.client(1)?, &main, &point.index.to_string(), &point.reports).await?;
        }

        // New backups displace those of the release, but still need the pack with the rows that have not changed.
        cluster.kill(1)?;
        let config = cluster.host(1)?.config();
        fs::write(&config, fs::read_to_string(&config)?.replace(CHECKING, REMOVING))?;
        cluster.start_host(1).await?;
        let backed_up = change_row(cluster.client(1)?, 4, newest).await?;
        until_backed_up(&main, backed_up.index).await?;
        until_removed(&old_files).await?;
        until_checked(&main, backed_up.index).await?;
        ensure!(old_pack.exists(), "the new backup shares no chunks with those of the release");
        ensure!(files(Path::new(&place), ".tar").keys().all(|file| !file.to_string_lossy().contains("_branch-")));
        cluster.passed()?;

        expect(&["backup", "verify", &place], 0, "all backups are complete and undamaged").await?;
        check_restore(other.client(1)?, &main, "latest", &backed_up.reports).await?;
        other.passed()?;
    }
    Ok(())
}
