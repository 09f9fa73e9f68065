//! Whole-cluster tests of backups in S3-compatible object storage.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use http::StatusCode;
use prost::Message as _;
use telegraft_buckets::Server;
use telegraft_proto::{kv::PutRequest, v1::WriteCall};
use telegraft_tests::{
    chat,
    cluster::{Cluster, Plan},
    command::{Ran, at},
    polling::{PATIENCE, until},
    process::set_variable,
};

use crate::backups::scheduled::{
    self, files, next_backup, put_large, put_to, start_with_backups, until_condition, until_removed,
};

/// The secret key that the hosts have.
const SECRET: &str = "a-key-that-nobody-may-see";
/// The bucket's only prefix.
const PLACE: &str = "s3://backups/eu/telegraft";

/// Size of a part of an upload. A larger file has several.
const PART_BYTES: u64 = 8 << 20;

/// A server of object storage.
struct Store {
    server: Server,
}

impl Store {
    /// Starts the server, and gives its address and credentials to all hosts and commands from now on.
    async fn start() -> Result<Self> {
        let server = Server::start("backups", SECRET).await?;
        set_variable("AWS_ENDPOINT_URL", format!("http://{}", server.address()));
        set_variable("AWS_ALLOW_HTTP", "true");
        set_variable("AWS_ACCESS_KEY_ID", "telegraft");
        set_variable("AWS_SECRET_ACCESS_KEY", SECRET);
        Ok(Self { server })
    }

    /// The files below a folder of the server whose names are those of backups, the oldest first.
    fn backups(&self, of: &str) -> Result<Vec<PathBuf>> {
        let mut found = files_in(&self.server.folder().join("backups/eu/telegraft").join(of))?;
        found.retain(|file| file.extension().is_some_and(|end| end == "tar"));
        Ok(found)
    }

    /// Whether `main` has a backup that was sent in parts.
    fn has_large_backup(&self) -> Result<bool> {
        Ok(self.backups("main")?.iter().any(|file| file.metadata().is_ok_and(|file| file.len() > PART_BYTES)))
    }

    /// Whether the upload with this id is neither complete nor aborted.
    fn has_upload(&self, id: &str) -> Result<bool> {
        let name = format!(".upload-{id}");
        Ok(files_in(self.server.folder())?.iter().any(|file| file.to_string_lossy().contains(&name)))
    }
}

/// The paths of the files in a folder, in order; none if it is missing.
fn files_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let Ok(files) = std::fs::read_dir(folder) else { return Ok(Vec::new()) };
    let mut files = files.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}

/// Starts a cluster whose hosts write their backups to the bucket.
async fn cluster(whole_files: bool) -> Result<Cluster> {
    let tables = format!(
        "[backups]\nfolder = {PLACE:?}\ninterval = \"1s\"\nkept = 2\nwhole_files = {whole_files}\n\
         [telemetry]\nlog_level = \"info,object_store=debug\"\n"
    );
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    Ok(cluster)
}

/// Gives `main` more data than fit into one part.
async fn fill(cluster: &mut Cluster) -> Result<()> {
    cluster.install(telegraft_modules::KV).await?;
    for key in 0..PART_BYTES >> 16 {
        let payload = PutRequest { key: key.to_string(), value: vec![7; 1 << 16].into() }.encode_to_vec().into();
        let put = WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() };
        cluster.client(1)?.write(put, PATIENCE).await?;
    }
    Ok(())
}

async fn expect(ran: impl Future<Output = Result<Ran>>, code: i32, text: &str) -> Result<()> {
    let ran = ran.await?;
    ensure!(ran.code == code && format!("{}{}", ran.stdout, ran.stderr).contains(text), "{text:?} expected: {ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_keeps_its_backups_in_a_bucket() -> Result<()> {
    let store = Store::start().await?;
    let cluster = cluster(false).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    // All hosts share the bucket. Two of them have no replica of this machine.
    expect(at(cluster.client(1)?, &["machine", "create", "a/solo", "--replicas", "1", "--from", "main"]), 0, "a/solo")
        .await?;
    until("the first backups", PATIENCE, async || {
        ensure!(!store.backups("main")?.is_empty() && !store.backups("a+solo")?.is_empty());
        Ok(())
    })
    .await?;
    for round in 0..4 {
        let sent = chat::send(cluster.clients(), round, &alice, &format!("message {round}")).await?;
        until("a backup with the message", PATIENCE, async || {
            let newest = store.backups("main")?.pop().context("there is none")?;
            let (_, index) =
                newest.to_str().and_then(|path| path.strip_suffix(".tar")?.rsplit_once('-')).context("no index")?;
            ensure!(index.parse::<u64>()? >= sent.index, "{index}");
            Ok(())
        })
        .await?;
    }
    until("the removal of older backups", PATIENCE, async || {
        let kept = store.backups("main")?.len();
        ensure!((1..=3).contains(&kept), "{kept}");
        Ok(())
    })
    .await?;

    the_command_line_uses_the_bucket(&store, &cluster).await?;
    a_refusal_raises_an_alarm_until_it_ends(&store, &cluster).await?;

    for id in cluster.ids() {
        ensure!(!cluster.host(id)?.output()?.contains(SECRET), "the log of host {id} has the secret key");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_uploads_only_what_has_changed_or_was_lost() -> Result<()> {
    let store = Store::start().await?;
    crate::backups::shared::check_sharing(PLACE, &store.server.folder().join("backups/eu/telegraft"), 1).await
}

async fn the_command_line_uses_the_bucket(store: &Store, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    expect(at(host, &["backup", "s3://backups/by hand/cluster.tar"]), 0, "a/solo").await?;
    let written = "s3://backups/by hand/cluster.tar";
    expect(at(host, &["backup", "verify", written]), 0, "complete and undamaged").await?;
    expect(at(host, &["backup", "inspect", written, "--machine", "main"]), 0, "machine main").await?;
    expect(at(host, &["restore", written, "--machine", "main", "--into", "part"]), 0, "part").await?;
    expect(at(host, &["restore", written, "--all"]), 0, "it exists").await?;
    ensure!(files_in(&store.server.folder().join("backups/by hand"))?.len() == 1, "a draft was left");

    // Hosts that are still writing the same state may remove a backup.
    until("the restoration of the newest backup", PATIENCE, async || {
        let newest = store.backups("main")?.pop().context("there is no backup")?;
        let newest = format!("{PLACE}/main/{}", newest.file_name().context("no name")?.to_string_lossy());
        expect(at(host, &["restore", &newest, "--into", "copy"]), 0, "copy").await
    })
    .await?;
    expect(at(host, &["--machine", "copy", "sql", "SELECT content FROM messages"]), 0, "message 3").await?;

    expect(at(host, &["backup", "verify", "s3://backups/missing.tar"]), 2, "NoSuchKey").await?;
    let wrong = at(host, &["backup", "verify", "s3://key:password@backups/main.tar"]).await?;
    ensure!(wrong.code == 2 && wrong.stderr.contains("s3://BUCKET") && !wrong.stderr.contains("password"), "{wrong:?}");
    Ok(())
}

async fn a_refusal_raises_an_alarm_until_it_ends(store: &Store, cluster: &Cluster) -> Result<()> {
    let alarms = async || {
        let mut alarms = Vec::new();
        for client in cluster.clients() {
            alarms.extend(client.status(false).await?.alarms);
        }
        anyhow::Ok(alarms.join("\n"))
    };
    store.server.set_secret("another key");
    // An idle machine needs no request.
    chat::user_in_chat(cluster.clients(), "bob").await?;
    until("the alarm", PATIENCE, async || {
        let alarms = alarms().await?;
        ensure!(alarms.contains("the backup of the machine") && alarms.contains("SignatureDoesNotMatch"), "{alarms}");
        Ok(())
    })
    .await?;
    store.server.set_secret(SECRET);
    until("the end of the alarm", PATIENCE, async || {
        let alarms = alarms().await?;
        ensure!(!alarms.contains("SignatureDoesNotMatch"), "{alarms}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_is_restored_from_a_bucket_with_object_lock() -> Result<()> {
    let store = Store::start().await?;
    store.server.rules().demands_checksums = true;
    store.server.rules().limits_writes = true;
    let tables = format!("[backups]\nfolder = {PLACE:?}\nlog_interval = \"200ms\"\n");
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    until("the first backup", PATIENCE, async || store.backups("main")?.pop().context("there is none")).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let index = chat::send(cluster.clients(), 0, &alice, "archived").await?.index.to_string();
    let host = cluster.client(1)?;
    let main = format!("{PLACE}/main");
    let restore = ["restore", &main, "--at", &index, "--into", "copy"];
    until("the restoration", PATIENCE, async || expect(at(host, &restore), 0, "restored the state").await).await?;
    expect(at(host, &["--machine", "copy", "sql", "SELECT content FROM messages"]), 0, "archived").await?;
    let seen = store.server.rules().seen.clone();
    let mut of_archive = seen.iter().filter(|seen| seen.line.contains("/main/log-"));
    ensure!(of_archive.all(|seen| seen.line.contains(".segment")), "a small segment needs no draft: {seen:?}");
    until("the backups of all machines", PATIENCE, async || {
        let listed = at(host, &["backup", "list", PLACE]).await?;
        ensure!(listed.stdout.contains("has 2 machines") && !listed.stdout.contains("no backup"), "{listed:?}");
        Ok(())
    })
    .await?;
    expect(at(host, &["restore", PLACE, "--all", "--replace", "--yes"]), 0, "replaced, at index").await?;
    expect(at(host, &["--machine", "copy", "sql", "SELECT content FROM messages"]), 0, "archived").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_upload_of_a_host_that_was_killed_is_aborted() -> Result<()> {
    let store = Store::start().await?;
    store.server.accept_parts(false);
    let mut cluster = cluster(true).await?;
    fill(&mut cluster).await?;
    let folder = store.server.folder().join("backups/eu/telegraft/main");
    let (writer, upload) = until("a host that uploads a backup", PATIENCE, async || {
        let drafts = files_in(&folder)?;
        let uploads = |draft: &&PathBuf| std::fs::read_to_string(draft).is_ok_and(|text| text.contains("eu/telegraft"));
        let draft = drafts.iter().find(uploads).with_context(|| format!("{drafts:?}"))?;
        let (_, id) = draft.to_str().and_then(|draft| draft.rsplit_once('-')).context("no host")?;
        let marker: serde_json::Value = serde_json::from_slice(&std::fs::read(draft)?)?;
        Ok((id.parse::<u64>()?, marker["id"].as_str().context("no upload")?.to_owned()))
    })
    .await?;
    ensure!(store.has_upload(&upload)?);
    // Nothing is visible yet.
    ensure!(!store.has_large_backup()?);
    cluster.kill(writer)?;
    store.server.accept_parts(true);
    cluster.start_host(writer).await?;
    // The host may also have been uploading a segment of the log. That upload is aborted only after ten minutes.
    until("a backup, and the end of the first upload", PATIENCE, async || {
        let backups = store.backups("main")?;
        ensure!(store.has_large_backup()?, "{backups:?}");
        ensure!(!store.has_upload(&upload)?, "the upload {upload} is left");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_and_downloads_outlast_the_refusals_that_pass() -> Result<()> {
    let store = Store::start().await?;
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    store.server.rules().demands_checksums = true;
    store.server.rules().limits_writes = true;
    let small = "s3://backups/small.tar";
    let large = "s3://backups/large.tar";
    // More refusals than `object_store` itself would accept. The last pauses are long enough to be reported.
    store.server.rules().refuse("PUT /backups/small.tar", 6, StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
    expect(at(cluster.client(1)?, &["backup", small]), 0, "waiting for the object store").await?;
    expect(at(cluster.client(1)?, &["backup", "verify", small]), 0, "complete and undamaged").await?;

    fill(&mut cluster).await?;
    let host = cluster.client(1)?;
    let steps = ["?uploads", "partNumber=1", "partNumber=2", "POST /backups/large.tar?uploadId", "DELETE"];
    for step in steps {
        store.server.rules().refuse(step, 2, StatusCode::BAD_REQUEST, "RequestTimeout");
    }
    expect(at(host, &["backup", large]), 0, "large.tar").await?;
    store.server.rules().refuse("GET", 2, StatusCode::BAD_REQUEST, "RequestTimeout");
    expect(at(host, &["backup", "verify", large]), 0, "complete and undamaged").await?;
    let refused =
        ["RequestTimeout", "InvalidRequest", "TooManyRequests"].map(|code| store.server.rules().refused(code));
    ensure!(refused == [2 * steps.len() + 2, 2, 0], "{refused:?}");
    ensure!(files_in(&store.server.folder().join("backups"))?.len() == 2, "a draft was left");

    store.server.rules().refuse("partNumber=2", 2, StatusCode::FORBIDDEN, "AccessDenied");
    let denied = at(host, &["backup", large]).await?;
    ensure!(denied.code != 0 && denied.stderr.contains("AccessDenied"), "{denied:?}");
    ensure!(store.server.rules().refused("AccessDenied") == 1, "a final refusal was tried again");
    cluster.passed()
}

/// The backups of `main` once it has one with the entry at `index`. A marker of a draft may stay beside them.
async fn until_stored(store: &Store, index: u64) -> Result<Vec<PathBuf>> {
    until("a backup with the write", PATIENCE, async || {
        let backups = store.backups("main")?;
        let newest = backups.last().context("there is none")?.to_string_lossy();
        let (_, stored) = newest.trim_end_matches(".tar").rsplit_once('-').context("no index")?;
        ensure!(stored.parse::<u64>()? >= index, "{newest}");
        Ok(backups.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_while_a_bucket_refuses_to_remove_or_overwrite_objects() -> Result<()> {
    let store = Store::start().await?;
    let folder = store.server.folder().join("backups/eu/telegraft");
    store.server.rules().locks_objects = true;
    let keys = "interval = \"1s\"\nkept = 1\nlog_interval = \"200ms\"\ncheck_interval = \"2s\"";
    let cluster = start_with_backups(1, PLACE, keys).await?;
    let mut locked = Vec::new();
    for seed in 1..4 {
        locked = until_stored(&store, put_large(&cluster, "main", seed).await?).await?;
    }
    until_condition(&cluster, "backup_removal_refused", true).await?;
    ensure!(locked.len() >= 3, "{locked:?}");
    scheduled::expect(&["backup", "verify", PLACE], 0, "undamaged").await?;

    // Damage cannot be repaired in place now, so the next backup does without those files.
    for (file, bytes) in files(&folder, ".pack").iter().chain(&files(&folder, ".wasm")) {
        std::fs::write(file, vec![0; *bytes as usize])?;
    }
    until("a sound backup", 2 * PATIENCE, async || {
        let newest = store.backups("main")?.pop().context("there is none")?;
        let newest = format!("{PLACE}/main/{}", newest.file_name().context("no name")?.to_string_lossy());
        scheduled::expect(&["backup", "verify", &newest], 0, "undamaged").await
    })
    .await?;

    store.server.rules().locks_objects = false;
    // `backup verify` could not remove its announcement, which would hold up the removals until it has expired.
    files(&folder.join("_cluster"), "reading-").keys().try_for_each(std::fs::remove_file)?;
    put_to(&cluster, "main", "small", Vec::new()).await?;
    until_removed(&locked).await?;
    until_condition(&cluster, "backup_removal_refused", false).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_in_a_cold_storage_class_are_no_damage_and_the_newest_backup_does_without_them() -> Result<()> {
    let store = Store::start().await?;
    let folder = store.server.folder().join("backups/eu/telegraft");
    let keys = "interval = \"1s\"\nkept = 50\nlog_interval = \"0s\"\ncheck_interval = \"2s\"";
    let cluster = start_with_backups(1, PLACE, keys).await?;
    let old = next_backup(&cluster, &folder.join("main")).await?;
    // The newest backup is written again under its own name, so only an older one stays cold.
    next_backup(&cluster, &folder.join("main")).await?;
    let names = files(&folder, "").into_keys().filter_map(|file| Some(file.file_name()?.to_str()?.to_owned()));
    store.server.rules().cold_names = names.collect();

    until_condition(&cluster, "backup_cold", true).await?;
    until("a backup that can be read", PATIENCE, async || {
        let newest = store.backups("main")?.pop().context("there is none")?;
        let newest = format!("{PLACE}/main/{}", newest.file_name().context("no name")?.to_string_lossy());
        scheduled::expect(&["backup", "verify", &newest], 0, "undamaged").await
    })
    .await?;
    scheduled::expect(&["backup", "verify", PLACE], 1, "cold storage class").await?;
    ensure!(!cluster.host(1)?.output()?.contains("damage"), "{}", cluster.host(1)?.tail(40));
    until_condition(&cluster, "backup_failing", false).await?;

    store.server.rules().cold_names.clear();
    scheduled::expect(&["backup", "verify", &format!("{PLACE}/main/{old}")], 0, "undamaged").await?;
    until_condition(&cluster, "backup_cold", false).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_machine_costs_no_request_and_a_backup_few_although_three_hosts_share_the_bucket() -> Result<()> {
    let store = Store::start().await?;
    let folder = store.server.folder().join("backups/eu/telegraft");
    let keys = "interval = \"2s\"\nkept = 2\nlog_interval = \"0s\"\ncheck_interval = \"1 day\"";
    let cluster = start_with_backups(3, PLACE, keys).await?;
    scheduled::create_machine(&cluster, "idle").await?;
    scheduled::until_backed_up(&folder.join("idle"), put_to(&cluster, "idle", "small", Vec::new()).await?).await?;
    let back_up = async |seed| {
        let index = put_large(&cluster, "main", seed).await?;
        scheduled::until_backed_up(&folder.join("main"), index).await
    };
    // During these, the idle machine gets its first check, and loses the backups that are surplus.
    for seed in 1..5 {
        back_up(seed).await?;
    }
    let backup_count = 4;
    // A host that is silent for a second loses its machines for a while, and their new owner looks at their files.
    until("backups without a change of owners", 3 * PATIENCE, async || {
        store.server.rules().seen.clear();
        for seed in 5..5 + backup_count {
            back_up(seed).await?;
        }
        let seen = store.server.rules().seen.clone();
        ensure!(seen.iter().all(|seen| !seen.line.contains("idle")), "{seen:#?}");
        // These are the requests that stores charge most for. The cluster's records and modules account for three of them.
        let costly_count =
            seen.iter().filter(|seen| seen.line.starts_with("PUT") || seen.line.contains("list-type")).count();
        ensure!(costly_count as u64 <= 22 * backup_count, "{costly_count}: {seen:#?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
