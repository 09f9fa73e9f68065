//! Opens the files that the program of each release has written, and compares what this program reports about them with
//! what that one did. `tests/releases/store.py` makes the files and the reports.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{Ran, at},
    polling::{PATIENCE, until},
};
use tempfile::TempDir;

/// Commands whose lists may have grown since they were recorded.
const GROWING: [&str; 3] = ["history", "audit", "role"];

/// The folder with the files of all releases.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

/// The unpacked files of a release, and its reports.
pub struct Release {
    files: TempDir,
    pub reported: Value,
}

impl Release {
    /// Unpacks the recording in a folder.
    pub fn open(recording: &Path) -> Result<Self> {
        let files = tempfile::tempdir()?;
        run(Command::new("tar").arg("-xJf").arg(recording.join("files.tar.xz")).arg("-C").arg(files.path()))?;
        Ok(Self { files, reported: read_reports(recording)? })
    }

    /// All releases that have recorded the cluster of this name.
    pub fn with_cluster(name: &str) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        for recording in fs::read_dir(folder())? {
            let recording = recording?.path();
            if recording.join("files.tar.xz").exists() && read_reports(&recording)?[name].is_object() {
                all.push(Self::open(&recording)?);
            }
        }
        ensure!(!all.is_empty(), "no release has the cluster {name}");
        Ok(all)
    }

    pub fn path(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    /// The settings for a cluster of the release, or for one that its backups are restored in.
    pub fn plan(&self, name: &str) -> Result<Plan> {
        let hosts = self.reported[name]["hosts"].as_u64().context("no hosts")?;
        let mut plan = Plan { hosts, ..Plan::default() };
        let key = self.path(&format!("{name}/secrets.key"));
        if Path::new(&key).exists() {
            plan.tables += &format!("[secrets]\nkey_file = {key:?}\n");
        }
        Ok(plan)
    }

    /// Starts hosts on the data folders of one of the clusters, and does not wait for them.
    pub async fn launch(&self, name: &str) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(self.plan(name)?).await?;
        for id in cluster.ids() {
            let host = cluster.host_mut(id)?;
            fs::rename(self.path(&format!("{name}/host-{id}/data")), host.data_dir())?;
            host.start()?;
        }
        Ok(cluster)
    }

    /// Like [`Self::launch`], and waits until the hosts serve all machines.
    pub async fn start(&self, name: &str) -> Result<Cluster> {
        let cluster = self.launch(name).await?;
        wait_for_engine(&cluster).await?;
        Ok(cluster)
    }

    /// Creates a cluster of one host from the backup of one of the clusters.
    pub async fn start_from_backup(&self, name: &str) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(self.plan(name)?).await?;
        cluster.host_mut(1)?.start()?;
        let host = cluster.client(1)?;
        until("the host to answer", PATIENCE, async || Ok(host.status(false).await?)).await?;
        at(host, &["--json", "cluster", "init", "--from", &self.path(&format!("{name}.tar"))]).await?.json()?;
        Ok(cluster)
    }

    /// How far a clock must be ahead to show the time at which a cluster was recorded. That is negative.
    pub fn clock_offset_s(&self, name: &str) -> Result<i64> {
        let recorded_s = self.reported[name]["time_s"].as_i64().context("no time")?;
        Ok(recorded_s - i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?)
    }

    /// Restores a point in the archive of a cluster's `main`.
    pub async fn restore(&self, name: &str, host: &HostClient, index: &Value, into: &str) -> Result<Ran> {
        let archive = self.path(&format!("{name}/backups/main"));
        at(host, &["restore", &archive, "--at", &index.to_string(), "--into", into]).await
    }

    /// Changes the write of a point in the archive, so that its replay has other effects than it had on the hosts.
    fn change(&self, name: &str, point: &Value) -> Result<()> {
        let key = point["key"].as_str().context("no key")?.as_bytes();
        let mut found = false;
        let folders = fs::read_dir(self.path(&format!("{name}/backups/main")))?.flatten().map(|file| file.path());
        for segment in folders.filter_map(|folder| fs::read_dir(folder).ok()).flatten() {
            let path = segment?.path();
            if path.extension().is_none_or(|extension| extension != "segment") {
                continue;
            }
            let mut bytes = fs::read(&path)?;
            bytes.truncate(bytes.len() - 32);
            if let Some(at) = bytes.windows(key.len()).position(|part| part == key) {
                (bytes[at], found) = (b'_', true);
            }
            // Without the digest of the previous entry, which follows the origin and the first index.
            let at = 24 + usize::from(bytes[15]);
            bytes.splice(at..at + 4 + usize::from(bytes[at + 3]), [0; 4]);
            bytes.extend(Sha256::digest(&bytes));
            fs::write(path, bytes)?;
        }
        ensure!(found, "no segment has the write {point}");
        Ok(())
    }
}

fn read_reports(recording: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(recording.join("reported.json"))?)?)
}

/// Waits until the hosts serve all machines on this program's engine, and have equal data.
pub async fn wait_for_engine(cluster: &Cluster) -> Result<()> {
    until("all machines on this engine", 2 * PATIENCE, async || {
        for host in cluster.clients() {
            for machine in host.status(false).await?.machines {
                let engine = machine.module.map(|module| module.engine);
                ensure!(engine == Some(machine.engine), "{}: {engine:?}, {}", machine.machine, machine.halted);
            }
        }
        at(cluster.client(1)?, &["--json", "status", "--digest"]).await?.json().map(drop)
    })
    .await
}

pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("{command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

pub fn items(list: &Value) -> Result<&Vec<Value>> {
    list.as_array().filter(|items| !items.is_empty()).with_context(|| format!("no items in {list}"))
}

/// Whether `new` has all that `old` has. It may have more keys, and if it `may_grow`, more items.
fn has(new: &Value, old: &Value, may_grow: bool) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| has(new, old, may_grow)))
        }
        (Value::Array(new), Value::Array(old)) => {
            let mut rest = new.iter();
            (may_grow || new.len() == old.len()) && old.iter().all(|old| rest.any(|new| has(new, old, may_grow)))
        }
        _ => new == old,
    }
}

/// The JSON of a command, which is repeated while it fails. A list if it prints a document on each of several lines.
pub async fn ask(host: &HostClient, machine: &str, arguments: &[&str]) -> Result<Value> {
    let machine = if machine.is_empty() { Vec::new() } else { vec!["--machine", machine] };
    let arguments: Vec<&str> = ["--json"].into_iter().chain(machine).chain(arguments.iter().copied()).collect();
    until(&arguments.join(" "), PATIENCE, async || {
        let ran = at(host, &arguments).await?;
        ensure!(ran.code == 0, "{ran:?}");
        let mut all = serde_json::Deserializer::from_str(&ran.stdout).into_iter().collect::<Result<Vec<Value>, _>>()?;
        Ok(if all.len() == 1 { all.remove(0) } else { all.into() })
    })
    .await
}

/// Repeats the commands of reports, and compares their output.
pub async fn compare(host: &HostClient, machine: &str, reports: &Value) -> Result<()> {
    for report in items(reports)? {
        let arguments: Vec<&str> = items(&report["arguments"])?.iter().filter_map(Value::as_str).collect();
        let output = ask(host, machine, &arguments).await?;
        compare_output(&output, report).with_context(|| format!("the machine {machine:?}"))?;
    }
    Ok(())
}

/// Compares what the command of a report prints now with what it printed in the release.
pub fn compare_output(new: &Value, report: &Value) -> Result<()> {
    let arguments = &report["arguments"];
    let old = &report["output"];
    let may_grow = items(arguments)?.iter().filter_map(Value::as_str).any(|word| GROWING.contains(&word));
    ensure!(has(new, old, may_grow), "{arguments}:\nthe release: {old}\nnow: {new}");
    if let Some(old) = report["position"].as_str() {
        let index = |position: &str| position.split('.').next()?.parse::<u64>().ok();
        ensure!(new["webhooks"][0]["position"].as_str().and_then(index) >= index(old), "{new} was at {old}");
    }
    Ok(())
}

/// Compares machines with their reports, and then writes to them.
async fn compare_and_write(host: &HostClient, machines: &Value) -> Result<()> {
    for (machine, reports) in machines.as_object().context("no machines")? {
        compare(host, machine, reports).await?;
        if machine == "main" {
            write_to_beacon(host, machine).await?;
        } else {
            let put = ["call", "Put", r#"{"key": "a"}"#, "--client-id", "new", "--request-id", "1"];
            let reply = ask(host, machine, &put).await?;
            ensure!(reply["reply"]["version"] == "3", "the release wrote this key of {machine} twice: {reply}");
        }
    }
    Ok(())
}

async fn write_to_beacon(host: &HostClient, machine: &str) -> Result<()> {
    ask(host, machine, &["call", "Run", r#"{"steps": [{"follow": {"key": "new", "other": "x"}}]}"#]).await?;
    let select = ["sql", "SELECT other FROM links WHERE key = 'new'", "--consistency", "linearizable"];
    let found = ask(host, machine, &select).await?;
    ensure!(found["rows"][0]["other"] == "x", "{found}");
    Ok(())
}

/// Rolls a machine back to the state that the release has kept.
pub async fn compare_kept_state(host: &HostClient, kept: &Value) -> Result<()> {
    let machine = kept["machine"].as_str().context("no machine")?;
    let rollback = ["--json", "--machine", machine, "module", "rollback", "--discard-since-activation", "--yes"];
    at(host, &rollback).await?.json()?;
    compare(host, machine, &kept["reports"]).await
}

/// Has a host take snapshots until the whole database that the release has kept is a list of chunks.
async fn convert_kept_state(cluster: &Cluster, id: u64, kept: &Value) -> Result<()> {
    let host = cluster.client(id)?;
    let machine = kept["machine"].as_str().context("no machine")?;
    let listed = ask(host, "", &["machine", "list"]).await?;
    let record = items(&listed["machines"])?.iter().find(|one| one["name"] == machine).context("it is not listed")?;
    let folder = cluster.host(id)?.data_dir().join(format!("machines/{}", record["group"]));
    until("the conversion", PATIENCE, async || {
        ask(host, machine, &["machine", "limits", "--set", "rows=100000"]).await?;
        ask(host, machine, &["machine", "snapshot"]).await?;
        let names = fs::read_dir(&folder)?.flatten().map(|file| file.file_name().to_string_lossy().into_owned());
        let names: Vec<String> = names.filter(|name| name.starts_with("kept-")).collect();
        ensure!(!names.is_empty() && names.iter().all(|name| name.ends_with(".state")), "{names:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_folder_of_one_host_opens() -> Result<()> {
    for release in Release::with_cluster("one")? {
        let cluster = release.start("one").await?;
        compare_and_write(cluster.client(1)?, &release.reported["one"]["machines"]).await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_folders_of_three_hosts_open() -> Result<()> {
    for release in Release::with_cluster("three")? {
        let cluster = release.start("three").await?;
        let reported = &release.reported["three"];
        // This host had crashed, and lacks the last write. The digests have shown that the others have the same data.
        let host = cluster.client(3)?;
        compare(host, "", &reported["directory"]).await?;
        let token = release.path("token");
        fs::write(&token, reported["token"].as_str().context("no token")?)?;
        let caller = ask(host, "", &["whoami", "--token-file", &token]).await?;
        ensure!(caller.to_string().contains("\"ada\"") && caller.to_string().contains("analyst"), "{caller}");
        compare_and_write(host, &reported["machines"]).await?;
        // The other hosts return to the file of the release.
        convert_kept_state(&cluster, 3, &reported["kept"]).await?;
        compare_kept_state(host, &reported["kept"]).await?;
        ask(host, "", &["status", "--digest"]).await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_restored_in_a_new_cluster_and_serve_writes() -> Result<()> {
    for release in Release::with_cluster("three")? {
        let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
        cluster.host_mut(1)?.start()?;
        let host = cluster.client(1)?;
        let reported = &release.reported["three"];
        until("the host to answer", PATIENCE, async || Ok(host.status(false).await?)).await?;
        at(host, &["--json", "cluster", "init", "--from", &release.path("cluster.tar")]).await?.json()?;
        compare_and_write(host, &reported["backups"]).await?;
        compare_kept_state(host, &reported["kept"]).await?;
        at(host, &["--json", "restore", &release.path("machine.tar"), "--into", "copy"]).await?.json()?;
        compare(host, "copy", &reported["backups"]["main"]).await?;
        write_to_beacon(host, "copy").await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archives_are_replayed_as_far_as_their_digests_agree() -> Result<()> {
    for release in Release::with_cluster("three")? {
        let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
        let host = cluster.client(1)?;
        let point = |name: &str, number: usize| &release.reported[name]["points"][number];
        let backup = ask(host, "", &["backup", "inspect", &release.path("machine.tar")]).await?;
        let is_another_engine = backup["engine"].as_str().context("no engine")? != cluster.machine(1).await?.engine;
        // Checkpoints confirm the points of three hosts. Of one host, a later backup confirms the first, and nothing
        // the second.
        for (name, number) in [("three", 0), ("three", 1), ("one", 0), ("one", 1)] {
            let into = format!("{name}-{number}");
            let ran = release.restore(name, host, &point(name, number)["index"], &into).await?;
            let warns = ran.stderr.contains("no digest that confirms");
            ensure!(ran.code == 0 && warns == (is_another_engine && into == "one-1"), "{ran:?}");
            compare(host, &into, &point(name, number)["reports"]).await?;
        }
        write_to_beacon(host, "three-1").await?;
        // A program does not look beyond the point to confirm the entries of its own engine.
        if !is_another_engine {
            cluster.passed()?;
            continue;
        }
        for (name, number, found) in [("three", 1, "a checkpoint before"), ("one", 0, "the backup of index")] {
            release.change(name, point(name, number))?;
            let index = &point(name, number)["index"];
            let ran = release.restore(name, host, index, "refused").await?;
            ensure!(ran.code == 1 && ran.stderr.contains(found) && ran.stderr.contains("the engine ["), "{ran:?}");
            // The advice can be followed, and gives up only the entries since the last digest.
            let advised = ran.stderr.split("confirmed up to index ").nth(1).and_then(|rest| rest.split(':').next());
            let advised: u64 = advised.with_context(|| format!("{ran:?}"))?.parse()?;
            let earlier = if number > 0 { point(name, 0)["index"].as_u64() } else { None };
            ensure!(earlier < Some(advised) && Some(advised) < index.as_u64(), "{ran:?}");
            let ran = release.restore(name, host, &advised.into(), &format!("{name}-advised")).await?;
            ensure!(ran.code == 0 && !ran.stderr.contains("warning"), "{ran:?}");
        }
        compare(host, "three-advised", &point("three", 0)["reports"]).await?;
        ensure!(!at(host, &["machine", "list"]).await?.stdout.contains("refused"));
        cluster.passed()?;
    }
    Ok(())
}
