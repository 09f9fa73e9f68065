//! Scheduled backups share their chunks and their modules, and lose nothing by that.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{at, shell},
    polling::{PATIENCE, until},
};

use super::{
    backups_in,
    scheduled::{expect, files, next_backup, noise, put_to, until_removed},
};

/// The data, which cannot be compressed.
const VALUES: u64 = 80;
const VALUE_BYTES: usize = 64 << 10;

fn has(file: &Path, mark: &[u8]) -> bool {
    let content = fs::read(file).unwrap_or_default();
    content.iter().enumerate().any(|(at, byte)| *byte == mark[0] && content[at..].starts_with(mark))
}

async fn put(cluster: &Cluster, key: &str, value: Vec<u8>) -> Result<u64> {
    put_to(cluster, "main", key, value).await
}

/// Takes the backups in a location, whose files are in `folder`, through a small change, damage, and a deletion.
pub async fn check_sharing(location: &str, folder: &Path, hosts: u64) -> Result<()> {
    let tables = format!("[backups]\nfolder = {location:?}\ninterval = \"1s\"\nkept = 2\nlog_interval = \"0s\"\n");
    let mut cluster = Cluster::start_with(Plan { hosts, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    for key in 0..VALUES {
        put(&cluster, &key.to_string(), noise(key, VALUE_BYTES)).await?;
    }
    let main = folder.join("main");
    let data = VALUES * VALUE_BYTES as u64;
    let next = async || anyhow::Ok(format!("{location}/main/{}", next_backup(&cluster, &main).await?));
    next().await?;
    let before = files(&main, "");
    let second = next().await?;
    let uploaded: u64 = files(&main, "").iter().filter(|file| !before.contains_key(file.0)).map(|file| file.1).sum();
    // Each host may have written it.
    ensure!(uploaded < hosts * data / 20, "{uploaded} of {data} bytes");

    let outside = tempfile::tempdir()?;
    let copy = outside.path().join("copy.tar");
    let path = &*copy.to_string_lossy();
    let secret = &noise(0, VALUE_BYTES)[30_000..30_016];
    fs::copy(backups_in(&main)?.pop().context("no backup")?, &copy)?;
    expect(&["backup", "verify", path], 2, "--from").await?;
    let piped = shell(cluster.client(1)?, outside.path(), "cat copy.tar | telegraft backup verify -").await?;
    ensure!(piped.code == 2 && piped.stderr.contains("--from"), "{piped:?}");
    expect(&["backup", path, "--from", &second], 0, "machine main").await?;
    ensure!(has(&copy, secret) && files(&main, ".pack").keys().all(|pack| !has(pack, secret)));

    // The hosts may repair the files before the command reads them.
    let mut damaged = until("the report of the damage", PATIENCE, async || {
        let newest = next().await?;
        let packs = files(folder, ".pack");
        for (file, bytes) in packs.iter().chain(&files(folder, ".wasm")) {
            fs::write(file, vec![0; *bytes as usize])?;
        }
        expect(&["backup", "verify", &newest], 2, "damaged").await?;
        Ok(packs)
    })
    .await?;
    // A module is read again only after an interval.
    until("a sound backup", PATIENCE, async || expect(&["backup", "verify", &next().await?], 0, "undamaged").await)
        .await?;
    for file in files(folder, ".pack").keys().filter(|pack| !damaged.contains_key(*pack)) {
        fs::remove_file(file)?;
    }
    files(folder, ".wasm").keys().try_for_each(fs::remove_file)?;
    put(&cluster, "0", Vec::new()).await?;
    let last = next().await?;
    expect(&["backup", path, "--from", &last], 0, "machine main").await?;
    ensure!(!has(&copy, secret), "a backup has a deleted value");
    let restored = at(cluster.client(1)?, &["restore", &last, "--into", "copy", "--replicas", "1"]).await?;
    ensure!(restored.code == 0, "{restored:?}");
    let sum =
        at(cluster.client(1)?, &["sql", "--machine", "copy", "SELECT 'sum ' || sum(length(value)) FROM pairs"]).await?;
    ensure!(sum.stdout.contains(&format!("sum {}", data - VALUE_BYTES as u64)), "{sum:?}");
    for _ in 0..10 {
        damaged.retain(|pack, _| pack.exists());
        if damaged.is_empty() {
            return cluster.passed();
        }
        next().await?;
    }
    anyhow::bail!("no backup needs {damaged:?}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_upload_only_what_has_changed_or_was_lost() -> Result<()> {
    let folder = tempfile::tempdir()?;
    check_sharing(&folder.path().to_string_lossy(), folder.path(), 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_location_has_each_module_once_and_only_while_a_file_names_it() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let outside = tempfile::tempdir()?;
    let folder = folder.path();
    let here = outside.path();
    let tables = format!("[backups]\nfolder = {folder:?}\ninterval = \"1s\"\nlog_interval = \"200ms\"\n");
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    until("the first backup", PATIENCE, async || backups_in(&folder.join("main"))?.pop().context("none")).await?;
    // With a custom section of 1 MiB.
    let module = [telegraft_modules::KV, b"\x00\x80\x80\x40\x01p", &noise(0, (1 << 20) - 2)].concat();
    cluster.install(&module).await?;
    let created =
        shell(cluster.client(1)?, here, "for n in 1 2; do telegraft machine create team/$n --from main; done").await?;
    ensure!(created.code == 0, "{created:?}");
    next_backup(&cluster, &folder.join("main")).await?;
    until("the other backups, and the segment", PATIENCE, async || {
        ensure!(!backups_in(&folder.join("team+2"))?.is_empty() && !files(&folder.join("main"), "uses-").is_empty());
        Ok(())
    })
    .await?;
    let all = files(folder, "");
    ensure!(all.values().sum::<u64>() < 2 * module.len() as u64, "{all:?}");

    // Modules that the cluster does not have: of a dropped machine's segment, of another cluster, and of nothing.
    let (used, _) = files(folder, ".wasm").pop_first().context("no module")?;
    let id = used.file_name().context("no name")?.to_string_lossy()[..8].to_owned();
    fs::create_dir(folder.join("dropped"))?;
    fs::write(folder.join(format!("dropped/uses-{id}.9-5-{}", "a".repeat(64))), "a segment")?;
    let [named, foreign, unused] = [(&*id, "a"), ("ffffffff", "b"), (&*id, "c")]
        .map(|(id, digit)| folder.join(format!("_cluster/{id}-{}.wasm", digit.repeat(64))));
    for file in [&used, &named, &foreign, &unused] {
        File::options().append(true).create(true).open(file)?.set_modified(SystemTime::UNIX_EPOCH)?;
    }
    until("the removal", PATIENCE, async || (!unused.exists()).then_some(()).context("it is there")).await?;
    ensure!(used.exists() && named.exists() && foreign.exists());
    cluster.passed()
}

/// One host with the key-value module, which keeps so many backups in a folder.
async fn one_host(folder: &Path, kept: u32) -> Result<Cluster> {
    let tables = format!(
        "[backups]\nfolder = {folder:?}\ninterval = \"1s\"\nkept = {kept}\n[machine]\ndigest_interval = \"0s\"\n\
         [telemetry]\nlog_level = \"info\"\n"
    );
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    put(&cluster, "large", noise(0, VALUE_BYTES)).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_location_with_earlier_backups_keeps_whole_files_also_when_those_are_gone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let main = folder.join("main");
    fs::create_dir(folder.join("old"))?;
    fs::write(folder.join("old/2023-11-14T22-13-20Z-0a1b2c3d.7-12.tar"), "")?;
    let mut cluster = one_host(folder, 7).await?;
    next_backup(&cluster, &main).await?;
    cluster.host(1)?.until_logged("backups.whole_files = false").await?;
    cluster.kill(1)?;
    files(folder, ".tar").keys().try_for_each(fs::remove_file)?;
    cluster.start_host(1).await?;
    let newest = main.join(next_backup(&cluster, &main).await?);
    ensure!(has(&newest, &noise(0, VALUE_BYTES)[30_000..30_016]));
    ensure!(files(folder, ".pack").is_empty() && files(folder, "uses-").is_empty());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_after_a_kill_in_the_middle_of_one_and_without_lost_packs() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = one_host(folder.path(), 50).await?;
    let main = folder.path().join("main");
    next_backup(&cluster, &main).await?;
    // The upload of the module, which is compared first, waits for this pipe.
    let (module, _) = files(folder.path(), ".wasm").pop_first().context("no module")?;
    let replace = format!("mkfifo pipe && mv pipe {}", module.display());
    ensure!(shell(cluster.client(1)?, folder.path(), &replace).await?.code == 0);
    let before = files(&main, ".pack");
    put(&cluster, "more", noise(1, VALUE_BYTES)).await?;
    until("a new pack", PATIENCE, async || {
        files(&main, ".pack").into_keys().find(|pack| !before.contains_key(pack)).context("there is none")
    })
    .await?;
    cluster.kill(1)?;
    ensure!(!files(&main, "unfinished-").is_empty());
    let mut left = files(&main, ".pack");
    left.retain(|pack, _| !before.contains_key(pack));
    fs::remove_file(module)?;
    before.keys().try_for_each(|pack| fs::write(pack, "damaged"))?;
    cluster.start_host(1).await?;
    let newest = main.join(next_backup(&cluster, &main).await?);
    expect(&["backup", "verify", &newest.to_string_lossy()], 0, "undamaged").await?;
    until_removed(left.keys()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_machine_gets_a_new_backup_when_a_shared_file_is_lost() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = one_host(folder.path(), 50).await?;
    let main = folder.path().join("main");
    next_backup(&cluster, &main).await?;
    for kind in [".pack", ".wasm"] {
        let lost = files(folder.path(), kind);
        ensure!(!lost.is_empty(), "no {kind}");
        lost.keys().try_for_each(fs::remove_file)?;
        until("a sound backup", PATIENCE, async || {
            let newest = backups_in(&main)?.pop().context("there is none")?;
            expect(&["backup", "verify", &newest.to_string_lossy()], 0, "undamaged").await
        })
        .await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_machine_gets_a_new_backup_when_its_newest_one_is_empty_or_cut_short() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = one_host(folder.path(), 50).await?;
    let main = folder.path().join("main");
    next_backup(&cluster, &main).await?;
    let newest = || backups_in(&main)?.pop().context("there is none");
    for left_bytes in [0, 1_540] {
        File::options().write(true).open(newest()?)?.set_len(left_bytes)?;
        let verify = async || expect(&["backup", "verify", &newest()?.to_string_lossy()], 0, "undamaged").await;
        until("a sound backup", PATIENCE, verify).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lost_or_damaged_module_of_a_template_is_written_again_although_no_record_changes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sources = tempfile::tempdir()?;
    let cluster = one_host(folder.path(), 50).await?;
    // No machine has this module, so only the template needs its file.
    fs::write(sources.path().join("chat.wasm"), telegraft_modules::CHAT)?;
    let set = "telegraft template set --json --machine 'room/*' --module chat.wasm";
    shell(cluster.client(1)?, sources.path(), set).await?.json()?;
    let written_module = async || {
        let mut modules = files(&folder.path().join("_cluster"), ".wasm").into_keys();
        modules.find(|file| fs::read(file).is_ok_and(|bytes| bytes == telegraft_modules::CHAT)).context("it is missing")
    };
    for _ in 0..2 {
        // The first removal may still precede the records.
        fs::remove_file(until("the module", PATIENCE, &written_module).await?)?;
    }
    let module = until("the module to be written again", PATIENCE, &written_module).await?;
    fs::write(module, vec![0; telegraft_modules::CHAT.len()])?;
    until("the repair of the module", PATIENCE, &written_module).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_location_with_recipes_shares_without_its_marker_and_is_read_through_a_link() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let outside = tempfile::tempdir()?;
    let mut cluster = one_host(folder.path(), 50).await?;
    let main = folder.path().join("main");
    next_backup(&cluster, &main).await?;
    cluster.kill(1)?;
    let marker = folder.path().join("_cluster/shared-files");
    let link = outside.path().join("link");
    fs::remove_file(&marker)?;
    cluster.start_host(1).await?;
    std::os::unix::fs::symlink(&main, &link)?;
    let newest = link.join(next_backup(&cluster, &main).await?);
    ensure!(marker.exists() && has(&newest, b"recipe.bin"));
    expect(&["backup", "verify", &newest.to_string_lossy()], 0, "undamaged").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_a_replaced_machine_stay_and_may_be_removed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = one_host(folder.path(), 50).await?;
    let main = folder.path().join("main");
    let old = next_backup(&cluster, &main).await?;
    let origin = old.rsplit('-').nth(1).context("no origin")?;
    let ran =
        shell(cluster.client(1)?, &main, &format!("telegraft restore {old} --into main --replicas 1 --replace --yes"))
            .await?;
    ensure!(ran.code == 0, "{ran:?}");
    let new = until("the new machine's backup", PATIENCE, async || {
        let is_new = |file: &PathBuf| !file.to_string_lossy().contains(&format!("-{origin}-"));
        backups_in(&main)?.into_iter().find(is_new).context("there is none")
    })
    .await?;
    let remove = format!(
        "telegraft backup verify {old} && rm -r *-{origin}-*.tar chunks-{origin} && rm -rf log-{origin} uses-{origin}-*"
    );
    let ran = shell(cluster.client(1)?, &main, &remove).await?;
    ensure!(ran.code == 0, "{ran:?}");
    expect(&["backup", "verify", &new.to_string_lossy()], 0, "undamaged").await?;
    cluster.passed()
}
