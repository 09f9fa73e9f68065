//! Hosts also check the files that belong to no present machine, and `status` says up to when the cluster can be restored.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::{
    checks::{OFTEN, flip_bit, largest_pack},
    scheduled::{
        create_machine, expect, files, next_backup, put_large, put_to, start_with_backups, until_backed_up,
        until_condition, verdicts_on_main,
    },
};

async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let ran = at(cluster.client(1)?, arguments).await?;
    ensure!(ran.code == 0, "{ran:?}");
    Ok(())
}

/// Creates a machine, and waits until a backup has its data. Returns that backup's name.
async fn create_backed_up(cluster: &Cluster, folder: &Path, name: &str) -> Result<String> {
    create_machine(cluster, name).await?;
    until_backed_up(&folder.join(name), put_large(cluster, name, 0).await?).await
}

async fn until_records_exist(folder: &Path) -> Result<()> {
    until("records", PATIENCE, async || files(folder, ".records").pop_first().map(drop).context("there are none")).await
}

/// Waits until `status` has a condition of the kind `backup_damaged` with this text.
async fn until_damage_is_reported(cluster: &Cluster, text: &str) -> Result<()> {
    until("the report of the damage", PATIENCE, async || {
        let status = at(cluster.client(1)?, &["--json", "status"]).await?.json()?;
        let is_about_it = |condition: &Value| {
            condition["kind"] == "backup_damaged" && condition["message"].as_str().is_some_and(|it| it.contains(text))
        };
        ensure!(status["conditions"].as_array().is_some_and(|all| all.iter().any(is_about_it)), "{status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_to_the_backups_of_a_dropped_machine_is_reported_until_they_are_gone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    let gone = folder.path().join("gone");
    let mut cluster = start_with_backups(1, place, OFTEN).await?;
    let backup = create_backed_up(&cluster, folder.path(), "gone").await?;
    run(&cluster, &["machine", "drop", "gone", "--yes"]).await?;
    // After a restart, only the folder tells the host of that machine.
    cluster.kill(1)?;
    flip_bit(&gone.join(&backup))?;
    cluster.start_host(1).await?;
    until_damage_is_reported(&cluster, &format!("{backup} of the former machine gone")).await?;
    let refusal = format!("{backup} of gone cannot be restored");
    until("the stored verdict", PATIENCE, async || {
        expect(&["backup", "list", &gone.to_string_lossy()], 0, &refusal).await
    })
    .await?;

    // It is a warning, because nobody can write another backup of that machine.
    until("a passing status", PATIENCE, async || run(&cluster, &["status"]).await).await?;
    fs::remove_file(gone.join(&backup))?;
    until_condition(&cluster, "backup_damaged", false).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_a_dropped_machines_backups_is_reported_until_they_are_back_or_given_up() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let elsewhere = tempfile::tempdir()?;
    let gone = folder.path().join("gone");
    let moved = elsewhere.path().join("gone");
    let mut cluster = start_with_backups(1, folder.path(), OFTEN).await?;
    let backup = create_backed_up(&cluster, folder.path(), "gone").await?;
    run(&cluster, &["machine", "drop", "gone", "--yes"]).await?;
    let verdict = until("a verdict that names the backup", PATIENCE, async || {
        let names_it = |file: &PathBuf| fs::read_to_string(file).is_ok_and(|text| text.contains(&backup));
        files(&folder.path().join("_checks"), ".json").into_keys().find(names_it).context("there is none")
    })
    .await?;
    // After a restart, only that verdict tells the host of the machine.
    cluster.kill(1)?;
    fs::rename(&gone, &moved)?;
    cluster.start_host(1).await?;
    until_damage_is_reported(&cluster, "the former machine gone has lost").await?;
    fs::rename(&moved, &gone)?;
    until_condition(&cluster, "backup_damaged", false).await?;

    fs::remove_file(gone.join(&backup))?;
    until_damage_is_reported(&cluster, &format!("has lost 1 of its backups, among them {backup}")).await?;
    cluster.kill(1)?;
    fs::remove_dir_all(verdict.parent().context("no folder")?)?;
    cluster.start_host(1).await?;
    // The report of other damage shows that the checks run again.
    let other = create_backed_up(&cluster, folder.path(), "other").await?;
    run(&cluster, &["machine", "drop", "other", "--yes"]).await?;
    flip_bit(&folder.path().join("other").join(other))?;
    until_damage_is_reported(&cluster, "of the former machine other").await?;
    let status = at(cluster.client(1)?, &["status"]).await?;
    ensure!(!status.stdout.contains("has lost"), "{status:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backups_of_a_replaced_machine_and_those_under_a_former_name_are_checked() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = start_with_backups(1, folder.path(), OFTEN).await?;
    let of_first_name = create_backed_up(&cluster, folder.path(), "first").await?;
    run(&cluster, &["machine", "rename", "first", "second"]).await?;
    let index = put_to(&cluster, "second", "small", Vec::new()).await?;
    let of_second_name = until_backed_up(&folder.path().join("second"), index).await?;
    let file = folder.path().join("first").join(&of_first_name);
    let content = flip_bit(&file)?;
    until_damage_is_reported(&cluster, &format!("{of_first_name} of the former machine first")).await?;
    fs::write(&file, content)?;
    until_condition(&cluster, "backup_damaged", false).await?;

    run(&cluster, &["restore", &file.to_string_lossy(), "--into", "second", "--replace", "--yes"]).await?;
    flip_bit(&folder.path().join("second").join(&of_second_name))?;
    until_damage_is_reported(&cluster, &format!("{of_second_name} of the former machine second")).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_pack_of_a_dropped_machine_takes_its_backups_out_of_the_list() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let gone = folder.path().join("gone");
    let cluster = start_with_backups(3, folder.path(), OFTEN).await?;
    let backup = create_backed_up(&cluster, folder.path(), "gone").await?;
    run(&cluster, &["machine", "drop", "gone", "--yes"]).await?;
    fs::remove_file(largest_pack(&gone)?)?;
    until_damage_is_reported(&cluster, "of the former machine gone").await?;
    until("a list without the backup", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", &gone.to_string_lossy()]).await?.json()?;
        ensure!(listed["ranges"].is_array() && !listed["ranges"].to_string().contains(&backup), "{listed}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_records_get_a_successor_and_are_reported_until_they_are_gone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = &*folder.path().to_string_lossy();
    // Without a check, the host would look at its records again only after a day.
    let cluster = start_with_backups(1, place, "check_interval = \"1s\"\nlog_interval = \"200ms\"").await?;
    until_backed_up(&folder.path().join("main"), 0).await?;
    until_records_exist(folder.path()).await?;
    create_machine(&cluster, "last").await?;
    until("records with the machine", PATIENCE, async || {
        let listed = telegraft(&["--json", "backup", "list", place]).await?.json()?;
        let mut machines = listed["clusters"][0]["machines"].as_array().into_iter().flatten();
        ensure!(machines.any(|machine| machine["name"] == "last" && machine["since"].is_string()), "{listed}");
        Ok(())
    })
    .await?;
    let mut records = files(folder.path(), ".records").into_keys();
    let newest = records.next_back().context("there are no records")?;
    let spare = records.next_back().context("there are no earlier records")?;
    let name = newest.file_name().context("no name")?.to_string_lossy();
    flip_bit(&newest)?;
    until_damage_is_reported(&cluster, &name).await?;
    let line = format!("the records {name} cannot be used");
    until("the stored verdict", PATIENCE, async || expect(&["backup", "list", place], 0, &line).await).await?;
    expect(&["backup", "verify", place], 2, &line).await?;

    ensure!(spare.exists(), "the damaged file has taken the place of the sound one");

    fs::remove_file(&newest)?;
    until_condition(&cluster, "backup_damaged", false).await?;

    files(folder.path(), ".records").keys().try_for_each(fs::remove_file)?;
    until_records_exist(folder.path()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_no_moment_whose_backups_were_removed_also_after_a_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let keys = "interval = \"1s\"\nkept = 1\ncheck_interval = \"1h\"\nlog_interval = \"0s\"";
    let mut cluster = start_with_backups(1, folder.path(), keys).await?;
    let main = folder.path().join("main");
    until("the first check", PATIENCE, async || verdicts_on_main(folder.path()).pop().context("there is none")).await?;
    for _ in 0..2 {
        until("a status without a moment", PATIENCE, async || {
            next_backup(&cluster, &main).await?;
            let status = at(cluster.client(1)?, &["--json", "status"]).await?.json()?;
            let listed = telegraft(&["--json", "backup", "list", &main.to_string_lossy()]).await?.json()?;
            ensure!(status["backups"]["unchecked_machines"] == 1, "{status}");
            ensure!(listed["checks"][0].is_object() && listed["checks"][0]["restorable"].is_null(), "{listed}");
            Ok(())
        })
        .await?;
        cluster.kill(1)?;
        cluster.start_host(1).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_the_moment_up_to_which_all_hosts_have_checked_their_machines() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = start_with_backups(3, folder.path(), OFTEN).await?;
    for name in ["a", "b", "c"] {
        create_machine(&cluster, name).await?;
    }
    let moment_after = async |earlier: &str| {
        until("a checked moment", PATIENCE, async || {
            let status = at(cluster.client(1)?, &["--json", "status"]).await?.json()?;
            let backups = &status["backups"];
            ensure!(backups["machines"] == 4 && backups["unchecked_machines"] == 0, "{backups}");
            let moment = backups["checked_to"].as_str().context("there is no moment")?;
            ensure!(moment > earlier, "{backups}");
            Ok(moment.to_owned())
        })
        .await
    };
    // The moment advances although all machines are idle.
    moment_after(&moment_after("").await?).await?;
    until("the line", PATIENCE, async || {
        let status = at(cluster.client(1)?, &["status"]).await?;
        ensure!(status.stdout.contains("\nbackups: checks have shown that all machines can be restored"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
