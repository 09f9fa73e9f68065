//! Uploads, links and the removal of files, with an S3 server. The machine has one replica, so two hosts ask another
//! one.

use std::{fs, net::SocketAddr, path::PathBuf, time::Duration};

use ::http::StatusCode;
use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_buckets::Server;
use telegraft_tests::{
    http::{self, Page},
    polling::{PATIENCE, until},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::access::closed::{ADMIN, Closed, refused};

const SECRET: &str = "a-key-that-nobody-may-see";
const UPLOAD: &str = "POST /_telegraft/files?machine=docs";
const SCRIPT: &str = "<script>run()</script>";
const NOTE: &str = "older than 1s (`keep_deleted`) may refer to removed ones";
/// A larger file is sent in parts.
const PART_BYTES: usize = 5 << 20;
/// The digest of so many `x`, and `end`.
const LARGE_SHA256: &str = "8d14188b4b407471691ef0463352ac7e889853a94d31935c9b10c9f319cf4ab4";

const PROJECT: &str = r#"name = "papers"
domains = ["papers.test"]
[machines.docs]
module = "orders.wasm"
replicas = 1
destinations = ["SERVER"]
secrets.bucket = { destinations = ["SERVER"] }
[files]
allow = { docs = "MayUpload" }
bucket = "s3://files"
endpoint = "SERVER"
secret = "bucket"
size_max = "6MiB"
keep_deleted = "1s"
"#;

pub(super) struct Papers {
    pub hosts: Closed,
    pub server: Server,
    pub backups: tempfile::TempDir,
}

pub(super) fn paths_in(folder: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The files in a folder and below it.
fn files_below(folder: PathBuf) -> Vec<PathBuf> {
    paths_in(folder).flat_map(|path| if path.is_dir() { files_below(path) } else { vec![path] }).collect()
}

pub(super) fn expect(page: Page, status: u16, text: &str) -> Result<()> {
    ensure!(page.status == status && (page.body.contains(text) || page.head.contains(text)), "no {text:?}: {page:?}");
    Ok(())
}

pub(super) fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

impl Papers {
    async fn start() -> Result<Self> {
        Self::start_on(3).await
    }

    pub async fn start_on(hosts: u64) -> Result<Self> {
        Self::start_with(hosts, "").await
    }

    /// `tables` has further settings of the hosts.
    async fn start_with(hosts: u64, tables: &str) -> Result<Self> {
        Self::start_project(hosts, tables, PROJECT).await
    }

    async fn start_project(hosts: u64, tables: &str, project: &str) -> Result<Self> {
        let server = Server::start("files", SECRET).await?;
        let backups = tempfile::tempdir()?;
        let url = format!("http://{}", server.address());
        let project = project.replace("SERVER", &url);
        let key = "ab".repeat(32);
        let secret = format!("telegraft:{SECRET}");
        let settings = format!(
            "[secrets]\nkey_file = \"FOLDER/key\"\n[backups]\nfolder = \"{}\"\ninterval = \"1s\"\nkept = 100\n{tables}",
            backups.path().display()
        );
        let files = [("telegraft.toml", project.as_str()), ("key", key.as_str()), ("secret", secret.as_str())];
        let papers = Self { hosts: Closed::start(hosts, &settings, &files).await?, server, backups };
        fs::write(papers.hosts.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
        papers.run(&format!("secret set bucket --machine docs --destination {url} --file FOLDER/secret")).await?;
        papers.run("deploy FOLDER").await?;
        for host in 1..=hosts {
            until("uploads", PATIENCE, async || expect(papers.offer(host, "check=1", "").await?, 200, "{}")).await?;
        }
        Ok(papers)
    }

    pub async fn run(&self, line: &str) -> Result<Value> {
        self.hosts.json(1, ADMIN, line).await
    }

    pub fn edit(&self, old: &str, new: &str) -> Result<()> {
        let file = self.hosts.file("telegraft.toml");
        Ok(fs::write(&file, fs::read_to_string(&file)?.replace(old, new))?)
    }

    fn address(&self, host: u64) -> Result<SocketAddr> {
        Ok(self.hosts.cluster.client(host)?.address())
    }

    async fn send(&self, host: u64, what: &str, headers: &[(&str, &str)], body: &str) -> Result<Page> {
        http::send(self.address(host)?, what, &[&[("host", "papers.test")], headers].concat(), body).await
    }

    async fn offer(&self, host: u64, query: &str, body: &str) -> Result<Page> {
        let token = format!("Bearer {ADMIN}");
        let headers = [("authorization", token.as_str()), ("content-type", "text/html")];
        self.send(host, &format!("{UPLOAD}&{query}"), &headers, body).await
    }

    async fn upload(&self, host: u64, body: &str) -> Result<Value> {
        until("an upload", PATIENCE, async || {
            let page = self.offer(host, "name=%C3%A9.html", body).await?;
            ensure!(page.status == 200, "{page:?}");
            Ok(serde_json::from_str(&page.body)?)
        })
        .await
    }

    /// Calls a method with the id of a file, or without one for `Null`.
    pub async fn call(&self, machine: &str, method: &str, file: &Value) -> Result<Page> {
        let token = format!("Bearer {ADMIN}");
        let headers = [
            ("authorization", token.as_str()),
            ("content-type", "application/json"),
            ("telegraft-machine", machine),
            ("telegraft-consistency", "linearizable"),
        ];
        let body = if file.is_null() { json!({}) } else { json!({ "id": file["id"] }) };
        self.send(1, &format!("POST /orders.v1.Papers/{method}"), &headers, &body.to_string()).await
    }

    /// Uploads and attaches a file. Returns what the module lists of it.
    pub async fn attach(&self, host: u64, body: &str) -> Result<Value> {
        let file = self.upload(host, body).await?;
        expect(self.call("docs", "Attach", &file).await?, 200, text(&file, "sha256"))?;
        self.listed(&file).await
    }

    async fn listed(&self, file: &Value) -> Result<Value> {
        let listed: Value = serde_json::from_str(&self.call("docs", "List", &Value::Null).await?.body)?;
        listed["papers"].as_array().into_iter().flatten().find(|one| one["id"] == file["id"]).cloned().context("listed")
    }

    pub async fn get(&self, host: u64, file: &Value, headers: &[(&str, &str)]) -> Result<Page> {
        self.send(host, &format!("GET {}", text(file, "link")), headers, "").await
    }

    /// Whether the bucket has an object whose key ends like this.
    pub fn has(&self, end: &str) -> bool {
        let mut objects = paths_in(self.server.folder().join("files/papers")).flat_map(paths_in);
        objects.any(|path| path.to_string_lossy().ends_with(end))
    }

    pub fn backups_of(&self, machine: &str) -> Vec<PathBuf> {
        paths_in(self.backups.path().join(machine))
            .filter(|path| path.extension().is_some_and(|end| end == "tar"))
            .collect()
    }

    /// Checks that a file outlasts the rounds that would remove it. Each lists the dropped machines once.
    pub async fn stays(&self, file: &Value, why: &str) -> Result<()> {
        self.outlasts(file, "%2F_dropped", 4, why).await
    }

    /// Checks that a file is still there after so many listings of a prefix.
    pub async fn outlasts(&self, file: &Value, prefix: &str, count: usize, why: &str) -> Result<()> {
        let rounds = || self.server.rules().seen.iter().filter(|seen| seen.line.contains(prefix)).count();
        let before = rounds();
        until("the rounds", PATIENCE, async || (rounds() >= before + count).then_some(()).context("too few")).await?;
        ensure!(self.has(text(file, "id")), "a file was removed, although {why}");
        Ok(())
    }

    /// Removes the backups of a machine until a file is gone.
    pub async fn goes(&self, file: &Value, machine: &str) -> Result<()> {
        until("the removal", PATIENCE, async || {
            self.backups_of(machine).into_iter().try_for_each(fs::remove_file)?;
            ensure!(!self.has(text(file, "id")));
            Ok(())
        })
        .await
    }
}

async fn check_transfers(papers: &Papers) -> Result<()> {
    let large = format!("{}end", "x".repeat(PART_BYTES));
    for (host, body) in [(1, ""), (2, SCRIPT), (3, large.as_str())] {
        let file = papers.attach(host, body).await?;
        ensure!((file["sha256"] == LARGE_SHA256) == (host == 3), "{file}");
        let page = papers.get(host % 3 + 1, &file, &[]).await?;
        ensure!(page.status == 200 && page.body == body && page.head.contains("sandbox"), "{}", page.head);
        ensure!(page.head.contains("attachment; filename=\"_.html\"; filename*=UTF-8''%C3%A9.html"), "{}", page.head);
        let end = papers.get(host, &file, &[("range", "bytes=-4")]).await?;
        ensure!(end.body == body[body.len().saturating_sub(4)..], "{}", end.head);
        let changed = json!({ "link": text(&file, "link").replace("/show", "/save") });
        expect(papers.get(host, &changed, &[]).await?, 403, "not valid")?;
        expect(papers.call("docs", "Delete", &file).await?, 200, "{}")?;
        expect(papers.get(host, &file, &[]).await?, 404, "no longer")?;
    }
    expect(papers.send(1, UPLOAD, &[], "").await?, 401, "unauthenticated")?;
    expect(papers.offer(1, "name=forbidden", "").await?, 403, "permission_denied")?;
    let token = format!("Bearer {ADMIN}");
    let missing = papers.send(1, &format!("{UPLOAD}-none&check=1"), &[("authorization", token.as_str())], "").await?;
    expect(missing, 404, "send a write first")?;
    expect(papers.offer(2, "check=6291456", "").await?, 200, "{}")?;
    expect(papers.offer(1, "check=6291457", "").await?, 413, "6MiB")
}

async fn check_failures(papers: &Papers) -> Result<()> {
    let mut broken = TcpStream::connect(papers.address(2)?).await?;
    let head =
        format!("{UPLOAD} HTTP/1.1\r\nhost: papers.test\r\nauthorization: Bearer {ADMIN}\r\ncontent-length: 6000000");
    broken.write_all(format!("{head}\r\n\r\n{}", "x".repeat(PART_BYTES)).as_bytes()).await?;
    until("a draft", PATIENCE, async || papers.has(".part").then_some(()).context("none")).await?;
    drop(broken);
    until("the end of its parts", PATIENCE, async || {
        let mut own = paths_in(papers.server.folder().to_owned());
        ensure!(!papers.has(".part") && !own.any(|path| path.to_string_lossy().contains(".upload_id")));
        Ok(())
    })
    .await?;

    papers.server.set_secret("another");
    expect(papers.offer(1, "name=a", "a").await?, 503, "bucket or folder has failed")?;
    let status = format!("{:?}", papers.hosts.run(1, ADMIN, "status").await?);
    ensure!(status.contains("project papers cannot be stored") && !status.contains(SECRET), "{status}");
    papers.server.set_secret(SECRET);
    let [bucket, folder] = ["bucket = \"s3://files\"", "folder = \"uploads\""];
    papers.edit(bucket, folder)?;
    refused(&papers.hosts.run(1, ADMIN, "deploy FOLDER").await?, &["for one host"])?;
    papers.edit(folder, bucket)
}

/// Hosts have the names of the uploads so far, but neither their bytes nor the bucket's key.
fn check_data_folders(papers: &Papers) -> Result<()> {
    let large = "x".repeat(1 << 10);
    let mut has_name = false;
    for host in 1..=3 {
        for path in files_below(papers.hosts.cluster.host(host)?.data_dir()) {
            // A running host may have removed it.
            let Ok(bytes) = fs::read(&path) else { continue };
            let content = String::from_utf8_lossy(&bytes);
            for hidden in [SCRIPT, large.as_str(), SECRET] {
                ensure!(!content.contains(hidden), "{} has {hidden:.30}", path.display());
            }
            has_name = has_name || content.contains("é.html");
        }
    }
    ensure!(has_name, "no data folder has the rows of the files");
    Ok(())
}

async fn check_import(papers: &Papers) -> Result<()> {
    rusqlite::Connection::open(papers.hosts.file("rows.db"))?.execute_batch("CREATE TABLE t(x)")?;
    for (machine, takes_files) in [("docs", true), ("main", false)] {
        let asked = papers.hosts.run(1, ADMIN, &format!("import FOLDER/rows.db --machine {machine} --replace")).await?;
        refused(&asked, &["was not replaced"])?;
        ensure!(asked.stderr.contains("ends their links") == takes_files, "{asked:?}");
    }
    Ok(())
}

async fn check_removal(papers: &Papers) -> Result<()> {
    let shared = papers.attach(1, "shared").await?;
    let last = papers.attach(1, "last").await?;
    let foreign = json!({ "id": "f".repeat(32) });
    let folder = papers.server.folder().join("files/papers/0badc0de.2");
    fs::create_dir(&folder)?;
    fs::write(folder.join(text(&foreign, "id")), "foreign")?;
    // A host refuses this while it writes a scheduled backup.
    until("a backup by hand", PATIENCE, async || {
        let saved = papers.hosts.run(1, ADMIN, "backup --machine docs FOLDER/docs.tar").await?;
        ensure!(saved.code == 0 && saved.stderr.contains(NOTE), "{saved:?}");
        Ok(())
    })
    .await?;
    papers.run("restore FOLDER/docs.tar --into copy").await?;
    let own = papers.attach(1, "own").await?;
    until("a backup", PATIENCE, async || papers.backups_of("docs").pop().context("none")).await?;
    for (machine, file) in [("copy", &shared), ("docs", &shared), ("docs", &own)] {
        expect(papers.call(machine, "Delete", file).await?, 200, "{}")?;
    }
    papers.stays(&own, "a backup leads to it").await?;
    papers.goes(&own, "docs").await?;
    ensure!(papers.has(text(&shared, "id")), "a held copy has the file");
    papers.run("machine drop copy --yes").await?;
    papers.goes(&shared, "copy").await?;
    expect(papers.get(2, &last, &[]).await?, 200, "last")?;

    ensure!(papers.has(text(&foreign, "id")), "another cluster's file was removed");
    papers.edit("size_max = \"6MiB\"", "size_max = 9\nattach_within = \"2s\"\nformer_clusters = [\"0badc0de\"]")?;
    papers.run("deploy FOLDER").await?;
    until("the new rules", PATIENCE, async || expect(papers.offer(1, "check=10", "").await?, 413, "limit")).await?;
    let unattached = papers.upload(1, "1").await?;
    papers.goes(&unattached, "copy").await?;
    papers.goes(&foreign, "copy").await?;
    expect(papers.call("docs", "Attach", &unattached).await?, 404, "not_found")?;
    papers.edit("size_max = 9", "quota = 4")?;
    papers.run("deploy FOLDER").await?;
    until("the quota", PATIENCE, async || expect(papers.offer(1, "name=a", "1").await?, 429, "quota")).await?;
    expect(papers.offer(1, "check=1048576", "").await?, 429, "may count until they expire")?;
    papers.run("machine drop docs --yes").await?;
    papers.goes(&last, "docs").await?;
    let restored = papers.hosts.run(1, ADMIN, "restore FOLDER/docs.tar --into docs --replicas 1").await?;
    ensure!(restored.code == 0 && restored.stderr.contains(NOTE), "{restored:?}");
    Ok(())
}

/// Ends the cluster, and goes on with one that is restored from its backup.
async fn check_successor(mut papers: Papers) -> Result<()> {
    papers.edit("quota = 4\nattach_within = \"2s\"", "")?;
    papers.run("deploy FOLDER").await?;
    let kept = papers.attach(1, "kept").await?;
    let project = fs::read_to_string(papers.hosts.file("telegraft.toml"))?;
    let key = "ab".repeat(32);
    let files = [("telegraft.toml", project.as_str()), ("key", key.as_str())];
    let successor = Closed::start(1, "[secrets]\nkey_file = \"FOLDER/key\"", &files).await?;
    fs::write(successor.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
    papers.run(&format!("backup {}", successor.file("all.tar").display())).await?;
    let late = papers.attach(1, "late").await?;
    let origin = paths_in(papers.server.folder().join("files/papers")).find(|one| one.join(text(&late, "id")).exists());
    let original = origin.as_deref().and_then(|folder| folder.file_stem()?.to_str()).context("no object")?;
    std::mem::replace(&mut papers.hosts, successor).cluster.passed()?;

    papers.run("restore FOLDER/all.tar --all --records").await?;
    papers.edit("0badc0de", original)?;
    papers.run("deploy FOLDER").await?;
    // The rounds of a held cluster list only the claims. The first ones may still have the rules before.
    papers.outlasts(&late, "%2F_claims", 8, "the cluster is a held copy").await?;
    papers.edit(original, "0badc0de")?;
    papers.run("deploy FOLDER").await?;
    for machine in ["main", "docs"] {
        papers.run(&format!("machine calls release --machine {machine}")).await?;
    }
    papers.stays(&late, "its cluster may still run").await?;
    papers.edit("0badc0de", original)?;
    papers.run("deploy FOLDER").await?;
    papers.goes(&late, "docs").await?;
    papers.stays(&kept, "the restored machine has it").await?;
    expect(papers.get(1, &papers.listed(&kept).await?, &[]).await?, 200, "kept")?;
    expect(papers.call("docs", "Delete", &kept).await?, 200, "{}")?;
    papers.goes(&kept, "docs").await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_pass_through_any_host_and_stay_while_anything_needs_them() -> Result<()> {
    let papers = Papers::start().await?;
    check_transfers(&papers).await?;
    check_failures(&papers).await?;
    check_data_folders(&papers)?;
    check_import(&papers).await?;
    check_removal(&papers).await?;
    Box::pin(check_successor(papers)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_from_a_silent_bucket_fails_before_a_proxy_gives_up_on_the_host() -> Result<()> {
    let papers = Papers::start().await?;
    let file = papers.attach(1, "late").await?;
    papers.server.rules().ignored = Some(text(&file, "id").to_owned());
    let mut stream = TcpStream::connect(papers.address(1)?).await?;
    let mut answer = String::new();
    let request = format!("GET {} HTTP/1.1\r\nhost: papers.test\r\nconnection: close\r\n\r\n", text(&file, "link"));
    stream.write_all(request.as_bytes()).await?;
    // nginx waits for a minute.
    timeout(Duration::from_secs(45), stream.read_to_string(&mut answer)).await.context("the host is silent")??;
    ensure!(answer.starts_with("HTTP/1.1 503") && answer.contains("bucket or folder has failed"), "{answer}");
    let status = papers.hosts.run(1, ADMIN, "status").await?;
    ensure!(status.stdout.contains("has not answered") || status.stderr.contains("has not answered"), "{status:?}");
    papers.server.rules().ignored = None;
    expect(papers.get(1, &file, &[]).await?, 200, "late")?;
    papers.hosts.cluster.passed()
}

/// Sends the head of an upload of so many bytes.
async fn begin_upload(papers: &Papers, bytes: usize) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(papers.address(1)?).await?;
    stream.set_nodelay(true)?;
    let head = format!("{UPLOAD} HTTP/1.1\r\nhost: papers.test\r\nauthorization: Bearer {ADMIN}\r\nconnection: close");
    stream.write_all(format!("{head}\r\ncontent-length: {bytes}\r\n\r\n").as_bytes()).await?;
    Ok(stream)
}

async fn answer_of(mut stream: TcpStream) -> Result<String> {
    let mut answer = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut answer)).await.context("the host is silent")??;
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_may_be_slow_but_not_silent() -> Result<()> {
    const BYTES: usize = 50;
    let papers = Papers::start_with(1, "[overload]\ntransfer_time = \"4s\"").await?;
    for (sent_bytes, expected) in [(BYTES, "\"size\":50"), (1, "has taken too long")] {
        let mut stream = begin_upload(&papers, BYTES).await?;
        // The whole file takes longer than `transfer_time`.
        for _ in 0..sent_bytes {
            sleep(Duration::from_millis(100)).await;
            stream.write_all(b"x").await?;
        }
        let answer = answer_of(stream).await?;
        ensure!(answer.contains(expected), "{answer}");
    }
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_in_parts_outlasts_throttling_and_a_lost_answer_to_its_completion() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let large = format!("{}end", "x".repeat(PART_BYTES));
    // More refusals than a request for a small file would accept.
    papers.server.rules().refuse("partNumber=2", 7, StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
    papers.server.rules().lost_post = Some("uploadId");
    let mut stream = begin_upload(&papers, large.len()).await?;
    stream.write_all(large.as_bytes()).await?;
    let answer = answer_of(stream).await?;
    ensure!(answer.contains(LARGE_SHA256), "{answer}");
    ensure!(papers.server.rules().refused("SlowDown") == 7, "the bucket has not throttled");
    ensure!(papers.server.rules().lost_post.is_none() && !papers.has(".part"));
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bytes_of_deleted_files_have_a_budget() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    papers.edit("keep_deleted = \"1s\"", "quota = 4")?;
    papers.run("deploy FOLDER").await?;
    until("the quota", PATIENCE, async || expect(papers.offer(1, "name=a", "12345").await?, 429, "quota")).await?;
    let until_used = async |bytes: u64| {
        let used = format!("of which {bytes} bytes are used");
        until(&used, PATIENCE, async || expect(papers.offer(1, "check=1048576", "").await?, 429, &used)).await
    };
    // Uploads that break off leave no bytes, so they use up nothing.
    for _ in 0..5 {
        let stream = begin_upload(&papers, 4).await?;
        until_used(4).await?;
        drop(stream);
        until_used(0).await?;
    }
    for _ in 0..4 {
        let file = papers.attach(1, "1234").await?;
        expect(papers.call("docs", "Delete", &file).await?, 200, "{}")?;
    }
    expect(papers.offer(1, "name=a", "1").await?, 429, "deleted files still take 16 bytes")?;
    expect(papers.offer(1, "check=1048576", "").await?, 429, "their budget")?;

    papers.edit("quota = 4", "quota = 4\nkeep_deleted = \"1s\"")?;
    papers.run("deploy FOLDER").await?;
    until("the removal", PATIENCE, async || {
        papers.backups_of("docs").into_iter().try_for_each(fs::remove_file)?;
        expect(papers.offer(1, "name=a", "1").await?, 200, "sha256")
    })
    .await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_that_have_stored_nothing_take_nothing_of_the_budget() -> Result<()> {
    let (before_storage, _) = PROJECT.split_once("bucket = \"s3://files\"").context("no bucket")?;
    let project = format!("{before_storage}folder = \"uploads\"\nquota = 4\n");
    let papers = Papers::start_project(1, "[overload]\ntransfer_time = \"4s\"", &project).await?;
    let first = papers.attach(1, "1234").await?;
    expect(papers.call("docs", "Delete", &first).await?, 200, "{}")?;

    // A file takes the place of the machine's folder.
    let objects = files_below(papers.hosts.cluster.host(1)?.data_dir().join("files"));
    let object = objects.iter().find(|path| path.ends_with(text(&first, "id"))).context("no object")?;
    let folder = object.parent().context("no folder")?;
    let away = folder.with_file_name("away");
    fs::rename(folder, &away)?;
    fs::write(folder, "")?;
    for _ in 0..4 {
        expect(papers.offer(1, "name=a", "1234").await?, 503, "bucket or folder has failed")?;
    }
    fs::remove_file(folder)?;
    fs::rename(&away, folder)?;

    let mut stalled = begin_upload(&papers, 4).await?;
    stalled.write_all(b"x").await?;
    let answer = answer_of(stalled).await?;
    ensure!(answer.contains("has taken too long"), "{answer}");

    for _ in 0..3 {
        let file = papers.attach(1, "1234").await?;
        expect(papers.call("docs", "Delete", &file).await?, 200, "{}")?;
    }
    expect(papers.offer(1, "name=a", "1").await?, 429, "deleted files still take 16 bytes")?;
    papers.hosts.cluster.passed()
}
