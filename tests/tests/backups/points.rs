//! Points in time: hosts archive their logs, and `restore --at` replays them.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use telegraft_tests::{
    chat::{self, Member},
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft},
    http,
    polling::{PATIENCE, until},
};

/// The files that a cluster writes of its machine `main`.
struct Files {
    _all: tempfile::TempDir,
    main: String,
    origin: String,
}

impl Files {
    /// Starts a cluster with the chat, and waits for its first backup. The next one is due in a day.
    async fn start(hosts: u64) -> Result<(Self, Cluster, Member)> {
        let all = tempfile::tempdir()?;
        let tables = format!("[backups]\nfolder = {:?}\nlog_interval = \"200ms\"\n", all.path());
        let mut cluster = Cluster::start_with(Plan { hosts, tables, ..Plan::default() }).await?;
        cluster.install(telegraft_modules::CHAT).await?;
        let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
        let mut files = Self { main: format!("{}/main", all.path().display()), _all: all, origin: String::new() };
        let ranges = files.until_archived(0).await?;
        files.origin = ranges[0]["origin"].as_str().context("no origin")?.to_owned();
        Ok((files, cluster, alice))
    }

    /// Waits until an index can be restored. Returns all ranges.
    async fn until_archived(&self, index: u64) -> Result<Vec<Value>> {
        until("the entry in the archive", PATIENCE, async || {
            let listed = telegraft(&["--json", "backup", "list", &self.main]).await?.json()?;
            let ranges = listed["ranges"].as_array().context("no ranges")?;
            ensure!(ranges.iter().any(|range| range["to"]["index"].as_u64() >= Some(index)), "{listed}");
            Ok(ranges.clone())
        })
        .await
    }

    /// Sends a message, and waits until it can be restored. Returns its index.
    async fn send(&self, cluster: &Cluster, alice: &Member) -> Result<u64> {
        let index = chat::send(cluster.clients(), 0, alice, "hello").await?.index;
        self.until_archived(index).await.map(|_| index)
    }

    fn archive(&self) -> PathBuf {
        format!("{}/log-{}", self.main, self.origin).into()
    }

    /// The segments that have an entry.
    fn segments_with(&self, index: u64) -> Result<Vec<PathBuf>> {
        let has_it = |file: &fs::DirEntry| {
            let numbers: Vec<u64> = file.file_name().to_string_lossy().split('-').flat_map(str::parse).collect();
            matches!(numbers[..], [last, first] if (first..=last).contains(&index))
        };
        Ok(fs::read_dir(self.archive())?.flatten().filter(has_it).map(|file| file.path()).collect())
    }

    async fn restore(&self, cluster: &Cluster, point: impl ToString, into: &[&str]) -> Result<Ran> {
        at(cluster.client(1)?, &[&["restore", &self.main, "--at", &point.to_string(), "--into"], into].concat()).await
    }

    /// Restores a point as a new machine, and checks the number of its messages.
    async fn expect(&self, cluster: &Cluster, point: impl ToString, name: &str, messages: u64) -> Result<()> {
        let restored = self.restore(cluster, point, &[name]).await?;
        ensure!(restored.code == 0, "{restored:?}");
        let found = select(cluster, name, "SELECT count(*) FROM messages").await?;
        ensure!(found == messages.to_string(), "{name} has {found} messages");
        Ok(())
    }

    /// Checks that a point is refused for this reason, with what can be restored, and that no machine is left.
    async fn expect_refusal(&self, cluster: &Cluster, point: impl ToString, why: &str) -> Result<()> {
        let ran = self.restore(cluster, point, &["refused"]).await?;
        let range = format!("origin {} has index", self.origin);
        ensure!(ran.code != 0 && ran.stderr.contains(why) && ran.stderr.contains(&range), "{why}: {ran:?}");
        ensure!(!at(cluster.client(1)?, &["machine", "list"]).await?.stdout.contains("refused"));
        Ok(())
    }
}

/// The only value that a query returns.
async fn select(cluster: &Cluster, machine: &str, sql: &str) -> Result<String> {
    let ran = at(cluster.client(1)?, &["--machine", machine, "sql", "--csv", sql]).await?;
    Ok(ran.stdout.lines().nth(1).with_context(|| format!("{ran:?}"))?.trim_matches('"').to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_are_restored_after_the_cluster_is_lost() -> Result<()> {
    let (files, mut lost, alice) = Files::start(3).await?;
    let first = files.send(&lost, &alice).await?;
    // No backup has this module.
    lost.install(telegraft_modules::KV).await?;
    lost.install(telegraft_modules::CHAT).await?;
    let second = chat::send(lost.clients(), 0, &alice, "second").await?.index;
    files.send(&lost, &alice).await?;
    let last = files.send(&lost, &alice).await?;
    let time = "SELECT strftime('%Y-%m-%dT%H:%M:%S', time_us / 1000000, 'unixepoch') || printf('.%06dZ', time_us % 1000000) \
                FROM messages WHERE content = 'second'";
    let time = select(&lost, "main", time).await?;
    lost.passed()?;

    let new = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    files.expect(&new, &time, "by-time", 2).await?;
    files.expect(&new, "latest", "latest", 4).await?;
    let modules = at(new.client(1)?, &["--machine", "latest", "module", "list"]).await?;
    ensure!(modules.stdout.contains("kv"), "{modules:?}");
    let replaced = files.restore(&new, second, &["main", "--replace", "--yes"]).await?;
    ensure!(replaced.code == 0, "{replaced:?}");
    // The index of an undone write neither blocks a read, nor is it used again.
    ensure!(chat::read_all(new.client(1)?, &alice.user, last).await?.len() == 2);
    ensure!(chat::send(new.clients(), 0, &alice, "continued").await?.index > last);
    let again = files.restore(&new, second, &["main", "--replace"]).await?;
    ensure!(again.code != 0 && again.stderr.contains("lost forever"), "{again:?}");

    files.expect_refusal(&new, 0, "before the oldest backup").await?;
    files.expect_refusal(&new, last + 1000, "ends before it").await?;
    files.expect_refusal(&new, "2999-01-01T00:00:00Z", "ends before it").await?;
    for segment in files.segments_with(second)? {
        let mut bytes = fs::read(&segment)?;
        bytes[50] ^= 1;
        fs::write(segment, bytes)?;
    }
    files.expect_refusal(&new, last, "it is damaged").await?;
    files.segments_with(second)?.into_iter().try_for_each(fs::remove_file)?;
    files.expect_refusal(&new, "latest", "lacks entry").await?;
    files.expect_refusal(&new, &time, "lacks entry").await?;
    // An earlier machine had the same name.
    fs::write(format!("{}/2020-01-01T00-00-00Z-00000000.9-5.tar", files.main), "")?;
    let listed = telegraft(&["backup", "list", &files.main]).await?.stdout;
    ensure!(listed.contains("9-5.tar cannot be used: ") && listed.contains(&files.origin), "{listed}");
    files.expect_refusal(&new, first, "--origin").await?;
    let chosen = files.restore(&new, first, &["before-the-gap", "--origin", &files.origin]).await?;
    ensure!(chosen.code == 0, "{chosen:?}");
    new.passed()
}

/// Sends messages, with a snapshot after each, while no segment can be written. Returns the index of the last one.
async fn send_during_failure(files: &Files, cluster: &Cluster, alice: &Member, messages: usize) -> Result<u64> {
    let obstacle = files.archive().join(format!("unfinished-{}-1", files.origin));
    until("no segment to be written", PATIENCE, async || Ok(fs::create_dir_all(&obstacle)?)).await?;
    let mut index = 0;
    for _ in 0..messages {
        index = chat::send(cluster.clients(), 0, alice, "hello").await?.index;
        let taken = at(cluster.client(1)?, &["machine", "snapshot"]).await?;
        ensure!(taken.code == 0, "{taken:?}");
    }
    until_alarm(cluster, true).await?;
    fs::remove_dir(obstacle)?;
    Ok(index)
}

async fn until_alarm(cluster: &Cluster, is_raised: bool) -> Result<()> {
    until("the alarm to change", PATIENCE, async || {
        let alarms = cluster.client(1)?.status(false).await?.alarms.join("\n");
        ensure!(alarms.contains("the log archive of the machine main") == is_raised, "{alarms}");
        let metrics = http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
        ensure!(metrics.contains(&format!("telegraft_archives_failed {}", u8::from(is_raised))), "{metrics}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_waits_for_a_failing_archive_and_a_gap_ends_with_a_backup() -> Result<()> {
    let (files, cluster, alice) = Files::start(1).await?;
    let kept = send_during_failure(&files, &cluster, &alice, 3).await?;
    let ranges = files.until_archived(kept).await?;
    ensure!(ranges.len() == 1, "{ranges:?}");

    let last = send_during_failure(&files, &cluster, &alice, 12).await?;
    let ranges = files.until_archived(last).await?;
    ensure!(ranges.len() == 2, "{ranges:?}");
    until_alarm(&cluster, false).await?;
    files.expect_refusal(&cluster, last - 1, "lacks entry").await?;
    files.expect(&cluster, files.send(&cluster, &alice).await?, "after-the-gap", 16).await?;
    let last = files.send(&cluster, &alice).await?;
    for segment in files.segments_with(last)? {
        // As if it followed another entry: the digest of that comes after the origin and the first index.
        let mut bytes = fs::read(&segment)?;
        bytes.truncate(bytes.len() - 32);
        bytes[28 + files.origin.len()] ^= 1;
        bytes.extend(Sha256::digest(&bytes));
        fs::write(segment, bytes)?;
    }
    files.expect_refusal(&cluster, last, "mixes two logs").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_goes_around_a_damaged_backup_and_a_damaged_segment() -> Result<()> {
    let (files, mut lost, alice) = Files::start(1).await?;
    let first = files.send(&lost, &alice).await?;
    files.send(&lost, &alice).await?;
    let last = files.send(&lost, &alice).await?;
    let whole = lost.folder()?.join("main.tar");
    let backup = at(lost.client(1)?, &["backup", &whole.to_string_lossy(), "--machine", "main"]).await?;
    ensure!(backup.code == 0, "{backup:?}");
    lost.kill(1)?;
    // This one is the longest, so it is tried first.
    fs::write(files.archive().join(format!("{last:020}-{first}-1.segment")), "damaged")?;

    // Of two newer backups, one is empty, and the other has a wrong bit that only a complete read finds.
    let newest = files.until_archived(last).await?[0]["to"]["index"].to_string();
    let mut bytes = fs::read(whole)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(format!("{}/2020-01-01T00-00-00Z-{}-{newest}.tar", files.main, files.origin), bytes)?;
    fs::write(format!("{}/2020-01-01T00-00-00Z-{}-{first}.tar", files.main, files.origin), "")?;

    let new = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    files.expect(&new, first, "first", 1).await?;
    let latest = files.restore(&new, "latest", &["latest"]).await?;
    ensure!(latest.code == 0 && latest.stderr.contains("The replay begins with"), "{latest:?}");
    let all =
        at(new.client(1)?, &["restore", files.main.trim_end_matches("/main"), "--all", "--replace", "--yes"]).await?;
    ensure!(all.code == 0, "{all:?}");
    for name in ["latest", "main"] {
        ensure!(select(&new, name, "SELECT count(*) FROM messages").await? == "3", "{name}");
    }
    lost.passed()?;
    new.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_replayed_across_changes_of_the_engine() -> Result<()> {
    let (files, mut cluster, alice) = Files::start(1).await?;
    let mut sent = vec![files.send(&cluster, &alice).await?];
    let mut backups = Value::Null;
    for (before, engine) in [(1, "version two"), (2, "version three")] {
        cluster.kill(1)?;
        cluster.host_mut(1)?.upgrade_to(engine);
        cluster.start_host(1).await?;
        backups = until("a backup with the new engine", PATIENCE, async || {
            let backups = files.until_archived(0).await?[0]["backups"].clone();
            ensure!(backups.get(before).is_some(), "{backups}");
            Ok(backups)
        })
        .await?;
        sent.push(files.send(&cluster, &alice).await?);
    }
    cluster.passed()?;

    let new = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    // Without this backup, the way to the second message leads through the first change.
    let remove = |at: usize| fs::remove_file(format!("{}/{}", files.main, backups[at].as_str().unwrap_or_default()));
    remove(1)?;
    let confirmed = files.restore(&new, sent[1], &["confirmed"]).await?;
    ensure!(confirmed.code == 0 && !confirmed.stderr.contains("warning"), "{confirmed:?}");
    ensure!(select(&new, "confirmed", "SELECT count(*) FROM messages").await? == "2");
    // A single replica writes no checkpoints, so only the entries' own digests are left.
    remove(2)?;
    let recorded = files.restore(&new, sent[2], &["recorded"]).await?;
    ensure!(recorded.code == 0 && !recorded.stderr.contains("warning"), "{recorded:?}");
    ensure!(select(&new, "recorded", "SELECT count(*) FROM messages").await? == "3");
    new.passed()
}
