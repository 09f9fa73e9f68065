//! Hosts read their backups again, repair what they can, and report the rest.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    command::{at, telegraft},
    http,
    polling::{PATIENCE, until},
};

use super::{
    backups_in,
    scheduled::{
        expect, files, next_backup, noise, put_large, put_to, start_with_backups, until_archived, until_backed_up,
        until_condition, until_removed, verdicts_on_main,
    },
};

pub const OFTEN: &str = "interval = \"1s\"\nkept = 50\ncheck_interval = \"2s\"\nlog_interval = \"0s\"";

/// Changes one bit in the middle of a file. Returns the file's earlier content.
pub fn flip_bit(file: &Path) -> Result<Vec<u8>> {
    let content = fs::read(file)?;
    let mut changed = content.clone();
    changed[content.len() / 2] ^= 1;
    fs::write(file, changed)?;
    Ok(content)
}

pub fn largest_pack(folder: &Path) -> Result<PathBuf> {
    Ok(files(folder, ".pack").into_iter().max_by_key(|(_, bytes)| *bytes).context("there is no pack")?.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_wrong_bit_in_the_backups_of_an_idle_machine_is_repaired_in_all_of_them() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    let main = folder.path().join("main");
    let cluster = start_with_backups(3, place, OFTEN).await?;
    for _ in 0..3 {
        next_backup(&cluster, &main).await?;
    }
    let before = backups_in(&main)?;
    let pack = largest_pack(&main)?;
    let content = flip_bit(&pack)?;
    until("the repair", PATIENCE, async || (fs::read(&pack)? == content).then_some(()).context("it differs")).await?;
    for backup in before {
        expect(&["backup", "verify", &backup.to_string_lossy()], 0, "undamaged").await?;
    }
    expect(&["backup", "verify", place], 0, "all backups are complete and undamaged").await?;
    until("a verdict without damage", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", place]).await?.json()?;
        let cluster = &listed["clusters"][0];
        let damaged = cluster["machines"][0]["check"]["damaged"].as_object();
        ensure!(cluster["checked_to"].is_string() && damaged.is_some_and(|files| files.is_empty()), "{listed}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_cannot_be_repaired_is_reported_also_after_a_restart_until_its_backups_are_gone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(1, place, OFTEN).await?;
    let old = next_backup(&cluster, &main).await?;
    let pack = largest_pack(&main)?;
    // No later backup has the chunks of the first value.
    let new = until_backed_up(&main, put_large(&cluster, "main", 1).await?).await?;
    flip_bit(&pack)?;
    until_condition(&cluster, "backup_damaged", true).await?;

    // With these intervals, the host knows of the damage only from the stored verdict.
    until("the stored verdict", PATIENCE, async || {
        expect(&["backup", "list", place], 0, &format!("{old} of main cannot be restored")).await
    })
    .await?;
    cluster.kill(1)?;
    let config = cluster.host(1)?.config();
    let often = fs::read_to_string(&config)?;
    fs::write(&config, often.replace(OFTEN, "kept = 50\nlog_interval = \"0s\""))?;
    let verdicts = verdicts_on_main(folder.path());
    cluster.start_host(1).await?;
    let message = until_condition(&cluster, "backup_damaged", true).await?;
    ensure!(message.contains("can be restored up to index"), "{message}");
    ensure!(verdicts_on_main(folder.path()) == verdicts, "the host has checked again");
    let metrics = http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    ensure!(metrics.contains("telegraft_backups_damaged 1\n"), "{metrics}");

    let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
    let offered = listed["ranges"].to_string();
    ensure!(offered.contains(&new) && !offered.contains(&old), "{listed}");
    expect(&["backup", "verify", place], 2, &format!("{old} cannot be restored")).await?;

    cluster.kill(1)?;
    fs::write(&config, often)?;
    backups_in(&main)?.iter().filter(|backup| **backup < main.join(&new)).try_for_each(fs::remove_file)?;
    cluster.start_host(1).await?;
    until("a verdict without damage", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
        ensure!(listed["checks"][0]["damaged"].as_object().is_some_and(|files| files.is_empty()), "{listed}");
        Ok(())
    })
    .await?;
    until_condition(&cluster, "backup_damaged", false).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_segment_or_whole_file_is_followed_by_an_early_backup() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    // The next regular backup is due in a day.
    let keys = "whole_files = true\ncheck_interval = \"1s\"\nlog_interval = \"200ms\"";
    let cluster = start_with_backups(1, folder.path(), keys).await?;
    until_backed_up(&main, 0).await?;
    let index = put_to(&cluster, "main", "last", noise(1, 10_000)).await?;
    flip_bit(&until_archived(&main, index).await?)?;
    let early = main.join(until_backed_up(&main, index).await?);
    // A name has whole seconds, and the next backup should not get the same one.
    until("a check of that backup", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
        ensure!(listed["checks"][0]["restorable"]["index"].as_u64() >= Some(index), "{listed}");
        Ok(())
    })
    .await?;
    flip_bit(&early)?;
    until("a sound backup", PATIENCE, async || {
        let newest = backups_in(&main)?.pop().context("there is none")?;
        expect(&["backup", "verify", &newest.to_string_lossy()], 0, "undamaged").await
    })
    .await?;
    let restored =
        at(cluster.client(1)?, &["restore", &main.to_string_lossy(), "--at", "latest", "--into", "copy"]).await?;
    ensure!(restored.code == 0, "{restored:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_segment_is_damage_and_is_followed_by_an_early_backup() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(1, place, "check_interval = \"1s\"\nlog_interval = \"200ms\"").await?;
    until_backed_up(&main, 0).await?;
    let mut segments = Vec::new();
    let mut index = 0;
    for key in ["first", "second", "third"] {
        index = put_to(&cluster, "main", key, Vec::new()).await?;
        segments.push(until_archived(&main, index).await?);
    }
    fs::remove_file(&segments[1])?;
    until_backed_up(&main, index).await?;

    cluster.kill(1)?;
    expect(&["backup", "verify", place], 0, "all backups are complete and undamaged").await?;
    fs::remove_file(backups_in(&main)?.pop().context("there is no backup")?)?;
    expect(&["backup", "verify", place], 2, "before it are missing").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_folder_is_reported_and_gets_the_backups_of_idle_machines_again() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = folder.path().join("backups");
    fs::create_dir(&place)?;
    let main = place.join("main");
    let keys = "interval = \"1s\"\ncheck_interval = \"1h\"\nlog_interval = \"0s\"";
    let cluster = start_with_backups(1, &place, keys).await?;
    let index = put_to(&cluster, "main", "last", Vec::new()).await?;
    until_backed_up(&main, index).await?;
    fs::rename(&place, folder.path().join("unmounted"))?;
    fs::create_dir(&place)?;
    let message = until_condition(&cluster, "backup_damaged", true).await?;
    ensure!(message.contains("has lost its files"), "{message}");
    until_backed_up(&main, index).await?;
    expect(&["backup", "verify", &place.to_string_lossy()], 0, "all backups are complete and undamaged").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_the_newest_segment_is_followed_by_an_early_backup() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    // The next regular backup is due in a day.
    let cluster = start_with_backups(1, folder.path(), "check_interval = \"1s\"\nlog_interval = \"200ms\"").await?;
    until_backed_up(&main, 0).await?;
    let index = put_to(&cluster, "main", "last", Vec::new()).await?;
    fs::remove_file(until_archived(&main, index).await?)?;
    until_backed_up(&main, index).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_backup_is_replaced_as_soon_as_the_draft_of_another_host_is_gone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let mut cluster = start_with_backups(1, folder.path(), "log_interval = \"200ms\"").await?;
    let lost = until_backed_up(&main, 0).await?;
    cluster.kill(1)?;
    fs::remove_file(main.join(&lost))?;
    let origin = lost.rsplit('-').nth(1).context("no origin")?;
    let [own_draft, other_draft] = [1, 2].map(|host| main.join(format!("unfinished-{origin}-{host}")));
    fs::write(&own_draft, "")?;
    fs::write(&other_draft, "")?;
    cluster.start_host(1).await?;
    // The host removes its own draft after the listing in which it sees the other one.
    until_removed([&own_draft]).await?;
    fs::remove_file(other_draft)?;
    until_backed_up(&main, 0).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draft_that_another_host_has_left_delays_backups_by_at_most_one_interval() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let main = folder.path().join("main");
    let cluster = start_with_backups(1, folder.path(), OFTEN).await?;
    let first = until_backed_up(&main, 0).await?;
    let origin = first.rsplit('-').nth(1).context("no origin")?;
    let other_draft = main.join(format!("unfinished-{origin}-2"));
    fs::write(&other_draft, "")?;
    // The first of these may have begun before the draft was there.
    for _ in 0..2 {
        let index = put_to(&cluster, "main", "small", Vec::new()).await?;
        until("a backup beside the draft", PATIENCE, async || {
            let newest = backups_in(&main)?.pop().context("there is none")?;
            let name = newest.to_string_lossy();
            let (_, saved_index) = name.trim_end_matches(".tar").rsplit_once('-').context("no index")?;
            ensure!(saved_index.parse::<u64>()? >= index, "{name}");
            Ok(())
        })
        .await?;
    }
    ensure!(other_draft.exists(), "the draft protects its writer's chunks until it is abandoned");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_names_of_dropped_machines_outlast_damaged_records() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    let cluster = start_with_backups(1, place, OFTEN).await?;
    let until_listed =
        async |text| until(text, PATIENCE, async || expect(&["backup", "list", place], 0, text).await).await;
    at(cluster.client(1)?, &["--json", "machine", "create", "gone"]).await?.json()?;
    // A backup may list the machine before the records have it, and only they remember its name after the drop.
    until("records with the machine", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", place]).await?.json()?;
        let mut machines = listed["clusters"][0]["machines"].as_array().into_iter().flatten();
        ensure!(machines.any(|machine| machine["name"] == "gone" && machine["since"].is_string()), "{listed}");
        Ok(())
    })
    .await?;
    at(cluster.client(1)?, &["--json", "machine", "drop", "gone", "--yes"]).await?.json()?;
    until_listed("dropped or replaced").await?;

    let damaged = files(folder.path(), ".records");
    damaged.keys().try_for_each(|file| flip_bit(file).map(drop))?;
    until("new records", PATIENCE, async || {
        ensure!(files(folder.path(), ".records").keys().any(|file| !damaged.contains_key(file)), "there are none");
        Ok(())
    })
    .await?;
    until_listed("dropped or replaced").await?;
    cluster.passed()
}
