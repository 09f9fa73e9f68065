//! When hosts remove backups, with their chunks and segments.

use std::{fs, path::PathBuf, time::SystemTime};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    command::{at, shell},
    polling::{PATIENCE, until},
};

use super::{
    backups_in,
    scheduled::{
        create_machine, expect, files, next_backup, put_large, start_with_backups, until_archived, until_backed_up,
        until_removed,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_restore_keeps_its_backup_with_its_chunks_and_segments() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let here = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let keys = "interval = \"2s\"\nkept = 1\nlog_interval = \"200ms\"\ncheck_interval = \"1 day\"";
    let cluster = start_with_backups(1, folder.path(), keys).await?;
    next_backup(&cluster, &main).await?;

    // The command is stopped as soon as it has announced itself, which stands for a long download. `$0` is the program
    // itself: a signal to the shell's function `telegraft` would not reach it. The stop may meet a request, whose deadline
    // must outlast it.
    let script = format!(
        "\"$0\" restore {main} --at latest --into copy --host {host} --timeout 5m & \
         until ls {main}/../_cluster/reading-* >/dev/null 2>&1; do :; done; kill -STOP $!; touch stopped; \
         until [ -e continue ]; do sleep 0.1; done; kill -CONT $!; wait $!",
        main = main.display(),
        host = cluster.client(1)?.address(),
    );
    let meanwhile = async {
        until("the stop", PATIENCE, async || Ok(fs::metadata(here.path().join("stopped"))?)).await?;
        // A removal that began before the announcement has ended once the machine's next backup exists.
        let index = put_large(&cluster, "main", 1).await?;
        let backup = main.join(until_backed_up(&main, index).await?);
        let mut needed: Vec<PathBuf> = files(&main, ".pack").into_keys().chain([backup]).collect();
        for seed in 2..5 {
            let index = put_large(&cluster, "main", seed).await?;
            needed.push(until_archived(&main, index).await?);
            until_backed_up(&main, index).await?;
        }
        ensure!(needed.iter().all(|file| file.exists()), "{needed:?}");
        // Pages that never change stay in their packs.
        needed.retain(|file| file.extension().is_some_and(|extension| extension != "pack"));
        Ok(needed)
    };
    let then_continue = async {
        let needed = meanwhile.await;
        fs::write(here.path().join("continue"), "")?;
        needed
    };
    let (ran, needed) = tokio::join!(shell(cluster.client(1)?, here.path(), &script), then_continue);
    let ran = ran?;
    ensure!(ran.code == 0, "{ran:?}");
    until_removed(&needed?).await?;
    expect(&["backup", "verify", &main.to_string_lossy()], 0, "undamaged").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_idle_and_dropped_machines_expire_only_with_the_setting() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let dropped = folder.path().join("dropped");
    let keys = "interval = \"1s\"\nkept = 50\nlog_interval = \"200ms\"";
    let mut cluster = start_with_backups(1, folder.path(), keys).await?;
    create_machine(&cluster, "dropped").await?;
    until_backed_up(&dropped, put_large(&cluster, "dropped", 0).await?).await?;
    let ran = at(cluster.client(1)?, &["machine", "drop", "dropped", "--yes"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    let foreign = folder.path().join("other/2020-01-01T00-00-00Z-0a1b2c3d.2-5.tar");
    fs::create_dir(folder.path().join("other"))?;
    fs::write(&foreign, "")?;
    // The age of a dropped machine's files does not count: it may have been idle for years.
    for file in files(folder.path(), ".tar").keys().filter(|file| !file.starts_with(&main)) {
        fs::File::options().append(true).open(file)?.set_modified(SystemTime::UNIX_EPOCH)?;
    }
    // A backup or a segment with the machine's last entry may still be under way.
    let mut dropped_files = files(&dropped, "");
    dropped_files.retain(|file, _| !file.to_string_lossy().contains("unfinished-"));
    for _ in 0..3 {
        next_backup(&cluster, &main).await?;
    }
    ensure!(dropped_files.keys().all(|file| file.exists()) && files(&dropped, "ended-").is_empty());
    ensure!(backups_in(&main)?.len() >= 3);

    let config = cluster.host(1)?.config();
    let without_expiry = fs::read_to_string(&config)?;
    let set_expiry =
        |time: &str| fs::write(&config, without_expiry.replace(keys, &format!("{keys}\nexpire_after = {time:?}")));
    cluster.kill(1)?;
    set_expiry("1 day")?;
    cluster.start_host(1).await?;
    until("the marker", PATIENCE, async || files(&dropped, "ended-").pop_first().context("there is none")).await?;
    for _ in 0..3 {
        next_backup(&cluster, &main).await?;
    }
    ensure!(dropped_files.keys().all(|file| file.exists()));

    cluster.kill(1)?;
    set_expiry("2s")?;
    let mut expired = backups_in(&main)?;
    expired.pop();
    expired.push(dropped);
    cluster.start_host(1).await?;
    until_removed(&expired).await?;
    ensure!(foreign.exists() && !backups_in(&main)?.is_empty());
    expect(&["backup", "verify", &main.to_string_lossy()], 0, "undamaged").await?;
    cluster.passed()
}
