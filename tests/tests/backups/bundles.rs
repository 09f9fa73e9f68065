//! The archive of many busy machines: who writes it, how few requests it takes, and the files that machines share.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use telegraft_buckets::Server;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
    process::set_variable,
};

use super::scheduled::{create_machine, put_to, until_backed_up};

/// Enough machines for one host to write bundles.
const OF_ONE_HOST: usize = 5;
/// Enough machines for some of three hosts to write bundles.
const OF_THREE_HOSTS: usize = 12;
/// Hosts on a busy computer keep their leaders.
const CALM_RAFT: &str = "[raft]\nelection_min = \"1s\"\nelection_max = \"2s\"\n";
/// The location in the bucket of [`start_bucket`].
const PLACE: &str = "s3://backups/telegraft";

/// A cluster with some machines of the key-value store.
struct Shops {
    cluster: Cluster,
    names: Vec<String>,
}

impl Shops {
    /// Starts the prepared cluster, and creates the machines.
    async fn start(mut cluster: Cluster, count: usize) -> Result<Self> {
        cluster.start_all().await?;
        cluster.install(telegraft_modules::KV).await?;
        let names: Vec<String> = (0..count).map(|number| format!("shop-{number}")).collect();
        for name in &names {
            create_machine(&cluster, name).await?;
        }
        Ok(Self { cluster, names })
    }

    /// Starts one host that writes to a folder, with further keys of `[backups]`.
    async fn on_one_host(folder: &Path, keys: &str) -> Result<Self> {
        let tables = format!("[backups]\nfolder = {folder:?}\nkept = 1000\nlog_interval = \"1s\"\n{keys}");
        Self::start(Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?, OF_ONE_HOST).await
    }

    /// Writes a key to all machines. Returns the indexes of the writes.
    async fn write(&self, key: &str) -> Result<Vec<u64>> {
        let mut indexes = Vec::new();
        for name in &self.names {
            indexes.push(put_to(&self.cluster, name, key, Vec::new()).await?);
        }
        Ok(indexes)
    }

    /// Writes a key to all machines, and waits until a place can restore these writes. Returns their indexes.
    async fn save(&self, key: &str, place: impl AsRef<Path>) -> Result<Vec<u64>> {
        let indexes = self.write(key).await?;
        self.until_restorable(&indexes, place.as_ref()).await?;
        Ok(indexes)
    }

    /// Waits until each machine's first backup leads to its index, without a gap.
    async fn until_restorable(&self, indexes: &[u64], place: &Path) -> Result<()> {
        until("the writes in the archive", 2 * PATIENCE, async || {
            let listed = telegraft(&["--json", "backup", "list", &place.to_string_lossy()]).await?.json()?;
            let machines = listed["clusters"][0]["machines"].as_array().context("no machines")?;
            for (name, index) in self.names.iter().zip(indexes) {
                let machine = machines.iter().find(|machine| machine["name"] == **name).context("no such machine")?;
                ensure!(
                    machine["ranges"][0]["to"]["index"].as_u64() >= Some(*index),
                    "{name} lacks {index}: {machine}"
                );
            }
            Ok(())
        })
        .await
    }

    /// Writes keys that begin with `prefix` until the first machine's newest write is only in a bundle. Returns the
    /// indexes of the last writes.
    async fn save_in_bundle(&self, prefix: &str, folder: &Path) -> Result<Vec<u64>> {
        // A round may catch only some of the writes, and then writes segments.
        for attempt in 0..20 {
            let indexes = self.save(&format!("{prefix}-{attempt}"), folder).await?;
            let machine = folder.join(&self.names[0]);
            if segments_through(&machine) < indexes[0] && !files_below(&machine, "key-").is_empty() {
                return Ok(indexes);
            }
        }
        anyhow::bail!("no bundle was written")
    }

    /// Runs a command at host 1, which must succeed.
    async fn run(&self, arguments: &[&str]) -> Result<()> {
        let ran = at(self.cluster.client(1)?, arguments).await?;
        ensure!(ran.code == 0, "{ran:?}");
        Ok(())
    }
}

/// Starts a server of object storage, and gives its address to all hosts and commands from now on.
async fn start_bucket() -> Result<Server> {
    let server = Server::start("backups", "secret").await?;
    set_variable("AWS_ENDPOINT_URL", format!("http://{}", server.address()));
    set_variable("AWS_ALLOW_HTTP", "true");
    set_variable("AWS_ACCESS_KEY_ID", "telegraft");
    set_variable("AWS_SECRET_ACCESS_KEY", "secret");
    Ok(server)
}

/// The files at any depth whose names have a text, sorted.
fn files_below(folder: &Path, text: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            found.extend(files_below(&entry.path(), text));
        } else if entry.file_name().to_string_lossy().contains(text) {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

/// The last entry in the segments of a machine's folder.
fn segments_through(machine: &Path) -> u64 {
    let last_of = |file: &PathBuf| file.file_name()?.to_str()?.split('-').next()?.parse().ok();
    files_below(machine, ".segment").iter().filter_map(last_of).max().unwrap_or(0)
}

/// The number of keys in a machine of the key-value store.
async fn count_keys(cluster: &Cluster, machine: &str) -> Result<u64> {
    let ran = at(cluster.client(1)?, &["--machine", machine, "sql", "--csv", "SELECT count(*) FROM pairs"]).await?;
    Ok(ran.stdout.lines().nth(1).with_context(|| format!("{ran:?}"))?.trim_matches('"').parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_are_only_in_bundles_are_restored_after_the_cluster_is_lost() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    let mut lost = Shops::on_one_host(folder, "").await?;
    let earlier = lost.save_in_bundle("earlier", folder).await?[0].to_string();
    let earlier_count = count_keys(&lost.cluster, "shop-0").await?;
    lost.save_in_bundle("later", folder).await?;
    let later_count = count_keys(&lost.cluster, "shop-0").await?;
    lost.cluster.kill(1)?;

    let new = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let place = folder.to_string_lossy();
    let restored = at(new.client(1)?, &["restore", &place, "--all", "--replace", "--yes"]).await?;
    ensure!(restored.code == 0, "{restored:?}");
    for name in &lost.names {
        ensure!(count_keys(&new, name).await? == later_count, "{name}");
    }
    let machine = format!("{place}/shop-0");
    let restore =
        async |point: &str, name: &str| at(new.client(1)?, &["restore", &machine, "--at", point, "--into", name]).await;
    let restored = restore(&earlier, "earlier").await?;
    ensure!(restored.code == 0 && count_keys(&new, "earlier").await? == earlier_count, "{restored:?}");

    // A damaged table hides which machines the bundle has, so each restore says that entries may be missing.
    let bundles = files_below(folder, ".bundle");
    let newest = bundles.last().context("no bundle")?;
    let mut bytes = fs::read(newest)?;
    bytes[20] ^= 1;
    fs::write(newest, bytes)?;
    let warned = restore("latest", "warned").await?;
    ensure!(warned.code == 0 && warned.stderr.contains("newest archived entries may be missing"), "{warned:?}");
    ensure!(telegraft(&["backup", "list", &machine]).await?.stdout.contains(".bundle cannot be used"));
    lost.cluster.passed()?;
    new.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_keeps_nothing_of_a_machine_that_was_shrunk_or_dropped() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    let shops = Shops::on_one_host(folder, "").await?;
    // The machines that were created last may not be ready for the first bundle.
    until("a key of a machine that stays", 2 * PATIENCE, async || {
        shops.save_in_bundle("a-private-key", folder).await?;
        ensure!(!files_below(&folder.join("shop-2"), "key-").is_empty(), "there is none");
        Ok(())
    })
    .await?;
    for bundle in files_below(folder, ".bundle") {
        ensure!(!fs::read(&bundle)?.windows(13).any(|bytes| bytes == b"a-private-key"), "{}", bundle.display());
    }
    shops.run(&["machine", "shrink", "shop-0"]).await?;
    shops.run(&["machine", "drop", "shop-1", "--yes"]).await?;
    until("the removal of their keys", PATIENCE, async || {
        let keys = ["shop-0", "shop-1"].map(|name| files_below(&folder.join(name), "key-")).concat();
        ensure!(keys.is_empty(), "{keys:?}");
        Ok(())
    })
    .await?;
    ensure!(!files_below(folder, "key-").is_empty(), "the other machines still use the bundles");
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_give_way_to_segments_even_if_no_log_supplies_them() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    let mut shops = Shops::on_one_host(folder, "interval = \"30s\"\n").await?;
    let until_only_segments = async |index: u64| {
        until("the removal of all bundles and keys", 2 * PATIENCE, async || {
            let left = [files_below(folder, ".bundle"), files_below(folder, "key-")].concat();
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
        .await?;
        ensure!(segments_through(&folder.join("shop-0")) >= index);
        Ok(())
    };
    // Idle machines keep no bundle.
    until_only_segments(shops.save_in_bundle("idle", folder).await?[0]).await?;

    // The host no longer archives its logs, so the bundles of its earlier run have the only copy.
    let indexes = shops.save_in_bundle("orphaned", folder).await?;
    let count = count_keys(&shops.cluster, "shop-0").await?;
    shops.cluster.kill(1)?;
    let config = shops.cluster.host(1)?.config();
    fs::write(&config, fs::read_to_string(&config)?.replace("log_interval = \"1s\"", "log_interval = \"0s\""))?;
    shops.cluster.start_host(1).await?;
    until_only_segments(indexes[0]).await?;
    shops.until_restorable(&indexes, folder).await?;
    // Without the later backups, the restore must read the copied entries.
    files_below(&folder.join("shop-0"), ".tar").iter().skip(1).try_for_each(fs::remove_file)?;
    let machine = folder.join("shop-0");
    shops.run(&["restore", &machine.to_string_lossy(), "--at", &indexes[0].to_string(), "--into", "copy"]).await?;
    ensure!(count_keys(&shops.cluster, "copy").await? == count);
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_location_of_whole_files_gets_no_bundles() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    let shops = Shops::on_one_host(folder, "whole_files = true\n").await?;
    for key in ["one", "two", "three", "four"] {
        shops.save(key, folder).await?;
    }
    ensure!(files_below(folder, ".bundle").is_empty() && files_below(folder, "key-").is_empty());
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_location_gets_a_whole_archive_while_hosts_fail() -> Result<()> {
    let all = tempfile::tempdir()?;
    let [shared, mount, own] = ["shared", "mount", "own"].map(|name| all.path().join(name));
    fs::create_dir(&shared).and_then(|()| fs::create_dir(&own))?;
    symlink(&shared, &mount)?;
    let cluster = Cluster::prepare(Plan { tables: CALM_RAFT.to_owned(), ..Plan::default() }).await?;
    for (id, folder) in [(1, &shared), (2, &mount), (3, &own)] {
        let config = cluster.host(id)?.config();
        let table = format!("\n[backups]\nfolder = {folder:?}\nlog_interval = \"2s\"\n");
        fs::write(&config, fs::read_to_string(&config)? + &table)?;
    }
    let mut shops = Shops::start(cluster, OF_THREE_HOSTS).await?;
    let save_in_both = async |shops: &Shops, key: &str| {
        let indexes = shops.save(key, &shared).await?;
        shops.until_restorable(&indexes, &own).await
    };
    for key in ["one", "two", "three"] {
        save_in_both(&shops, key).await?;
    }

    // Host 2 loses the folder, but still runs. Two snapshots would compact the log that the archive lacks.
    fs::remove_file(&mount)?;
    for key in ["four", "five"] {
        shops.write(key).await?;
        for name in &shops.names[..4] {
            shops.run(&["machine", "snapshot", "--machine", name]).await?;
        }
    }
    save_in_both(&shops, "six").await?;
    symlink(&shared, &mount)?;
    save_in_both(&shops, "seven").await?;

    // Host 2 dies with entries that it has not saved.
    shops.write("eight").await?;
    shops.cluster.kill(2)?;
    save_in_both(&shops, "nine").await?;
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_machines_share_their_requests_and_idle_ones_need_none() -> Result<()> {
    const LOG_INTERVAL: Duration = Duration::from_secs(4);
    let server = start_bucket().await?;
    let tables = format!("{CALM_RAFT}[backups]\nfolder = {PLACE:?}\nlog_interval = \"{}s\"\n", LOG_INTERVAL.as_secs());
    let shops = Shops::start(Cluster::prepare(Plan { tables, ..Plan::default() }).await?, OF_THREE_HOSTS).await?;
    for key in ["one", "two", "three"] {
        shops.save(key, PLACE).await?;
    }
    let paid_requests = || {
        let seen = std::mem::take(&mut server.rules().seen).into_iter().map(|seen| seen.line);
        seen.filter(|line| line.starts_with("PUT") || line.contains("list-type")).collect::<Vec<_>>()
    };

    let mut indexes = Vec::new();
    let mut requests = Vec::new();
    let mut intervals = 0.0;
    // The first checks come once within a minute, and are no cost of archiving.
    for _ in 0..3 {
        paid_requests();
        let started_at = Instant::now();
        while started_at.elapsed() < 4 * LOG_INTERVAL {
            indexes = shops.write("busy").await?;
            tokio::time::sleep(LOG_INTERVAL / 16).await;
        }
        requests = paid_requests();
        intervals = started_at.elapsed().div_duration_f64(LOG_INTERVAL);
        if requests.iter().all(|line| !line.contains("_checks")) {
            break;
        }
    }
    let per_machine_and_interval = requests.len() as f64 / intervals / OF_THREE_HOSTS as f64;
    ensure!(per_machine_and_interval <= 2.0, "{requests:#?}");
    ensure!(requests.iter().any(|line| line.ends_with(".bundle")), "{requests:#?}");

    shops.until_restorable(&indexes, Path::new(PLACE)).await?;
    until("two intervals without a request", 2 * PATIENCE, async || {
        paid_requests();
        tokio::time::sleep(2 * LOG_INTERVAL).await;
        let requests = paid_requests();
        ensure!(requests.is_empty(), "{requests:#?}");
        Ok(())
    })
    .await?;
    shops.run(&["restore", &format!("{PLACE}/shop-0"), "--at", "latest", "--into", "copy"]).await?;
    ensure!(count_keys(&shops.cluster, "copy").await? == 4);
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_segment_keeps_the_entries_before_a_backup_together_with_later_ones() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = all.path();
    // Hardly a round comes by itself, so that the entries wait for their segment, as they do in bundles.
    let tables = format!("[backups]\nfolder = {folder:?}\ninterval = \"2s\"\nkept = 1000\nlog_interval = \"1 day\"\n");
    let mut shops = Shops::start(Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?, 1).await?;
    let machine = folder.join("shop-0");
    until_backed_up(&machine, shops.write("first").await?[0]).await?;
    let deleted = shops.write("deleted").await?[0];
    until_backed_up(&machine, deleted).await?;
    // Without its folder, the machine gets no further backup.
    let away = folder.join("_away");
    fs::rename(&machine, &away).and_then(|()| fs::write(&machine, ""))?;
    let later = shops.write("later").await?[0];
    shops.cluster.kill(1)?;
    fs::remove_file(&machine).and_then(|()| fs::rename(&away, &machine))?;
    let config = shops.cluster.host(1)?.config();
    fs::write(&config, fs::read_to_string(&config)?.replace("interval = \"2s\"", "interval = \"1 day\""))?;
    shops.cluster.start_host(1).await?;
    shops.write("last").await?;
    ensure!(shops.cluster.host_mut(1)?.terminate(PATIENCE)?.success());

    ensure!(segments_through(&machine) > later);
    for segment in files_below(&machine, ".segment") {
        let bytes = fs::read(&segment)?;
        let has = |key: &str| bytes.windows(key.len()).any(|window| window == key.as_bytes());
        ensure!(!(has("deleted") && has("later")), "{}", segment.display());
    }
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn segments_of_another_history_are_neither_trusted_nor_continued() -> Result<()> {
    let all = tempfile::tempdir()?;
    let folder = &all.path().join("backups");
    fs::create_dir(folder)?;
    let tables = format!("[backups]\nfolder = {folder:?}\nlog_interval = \"200ms\"\n");
    let mut shops = Shops::start(Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?, 1).await?;
    shops.save("common", folder).await?;
    shops.cluster.kill(1)?;
    let data = shops.cluster.host(1)?.data_dir();
    let earlier = all.path().join("earlier");
    ensure!(Command::new("cp").arg("-a").args([&data, &earlier]).status()?.success());
    shops.cluster.start_host(1).await?;
    for key in ["only", "in", "the", "archive"] {
        shops.save(key, folder).await?;
    }

    // The only backup is of the common past, so just the segments show that the disk is an older copy.
    shops.cluster.kill(1)?;
    let archived = files_below(&folder.join("shop-0"), ".segment");
    fs::remove_dir_all(&data)?;
    ensure!(Command::new("cp").arg("-a").args([&earlier, &data]).status()?.success());
    shops.cluster.start_host(1).await?;
    shops.write("another history").await?;
    let branch = until("a branch", PATIENCE, async || {
        let mut entries = fs::read_dir(folder)?.flatten();
        Ok(entries.find(|entry| entry.file_name().to_string_lossy().starts_with("_branch-")).context("none")?.path())
    })
    .await?;
    shops.save("in the branch", &branch).await?;
    ensure!(files_below(&folder.join("shop-0"), ".segment") == archived);
    shops.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_outlast_a_retention_period_without_harm() -> Result<()> {
    let server = start_bucket().await?;
    server.rules().locks_objects = true;
    let folder = server.folder().join("backups/telegraft");
    let shops = Shops::on_one_host(Path::new(PLACE), "interval = \"24s\"\n").await?;
    let mut count = 0;
    // The first attempt follows the key's segment, and the second precedes the removal of its bundles.
    let is_refused_again = || {
        let rules = server.rules();
        let mut refused = rules.seen.iter().filter(|seen| seen.refused.is_some() && seen.line.contains("/key-"));
        let mut lines = std::collections::BTreeSet::new();
        refused.any(|seen| !lines.insert(&seen.line))
    };
    while !is_refused_again() {
        ensure!(count < 200, "no host has tried to remove a bundle");
        shops.save(&count.to_string(), PLACE).await?;
        count += 1;
    }
    shops.run(&["restore", &format!("{PLACE}/shop-0"), "--at", "latest", "--into", "copy"]).await?;
    ensure!(count_keys(&shops.cluster, "copy").await? == count);

    server.rules().locks_objects = false;
    until("the removal of all bundles and keys", 2 * PATIENCE, async || {
        let left = [files_below(&folder, ".bundle"), files_below(&folder, "key-")].concat();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await?;
    shops.cluster.passed()
}
