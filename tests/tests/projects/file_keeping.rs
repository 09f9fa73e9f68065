//! What keeps the bytes of files, and for how long: other clusters' claims, and the host that has a folder.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    command::at,
    host::{HostProcess, HostSettings},
    http,
    polling::{PATIENCE, until},
    ports::PortBlock,
};

use super::files::{Papers, expect, paths_in, text};
use crate::access::closed::{ADMIN, Closed, refused};

impl Papers {
    /// Starts another cluster of one host, with the same key of secrets and this text as its project.
    async fn other_cluster(&self, project: &str) -> Result<Closed> {
        let key = fs::read_to_string(self.hosts.file("key"))?;
        let secret = fs::read_to_string(self.hosts.file("secret"))?;
        let files = [("telegraft.toml", project), ("key", key.as_str()), ("secret", secret.as_str())];
        let other = Closed::start(1, "[secrets]\nkey_file = \"FOLDER/key\"", &files).await?;
        fs::write(other.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
        Ok(other)
    }

    /// Waits for the first object in a folder of the project's part of the bucket.
    async fn first_in(&self, folder: &str) -> Result<PathBuf> {
        let folder = self.server.folder().join("files/papers").join(folder);
        until("an object", PATIENCE, async || paths_in(folder.clone()).next().context("none")).await
    }

    async fn until_status_says(&self, part: &str) -> Result<()> {
        until(part, PATIENCE, async || {
            let status = self.hosts.run(1, ADMIN, "status").await?;
            ensure!(format!("{status:?}").contains(part), "{status:?}");
            Ok(())
        })
        .await
    }

    async fn until_waiting(&self, reason: &str, bytes: usize) -> Result<()> {
        let line = format!("telegraft_file_deleted_bytes{{reason=\"{reason}\"}} {bytes}\n");
        let token = format!("Bearer {ADMIN}");
        until(&line, PATIENCE, async || {
            let address = self.hosts.cluster.host(1)?.addresses().http;
            expect(http::send(address, "GET /metrics", &[("authorization", &token)], "").await?, 200, &line)
        })
        .await
    }

    async fn delete(&self, file: &Value) -> Result<()> {
        expect(self.call("docs", "Delete", file).await?, 200, "{}")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_moves_to_a_project_of_another_name_protects_its_files_until_it_is_dropped() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let moved = papers.attach(1, "moved").await?;
    let project = fs::read_to_string(papers.hosts.file("telegraft.toml"))?;
    let other = papers.other_cluster(&project.replace("name = \"papers\"", "name = \"acme\"")).await?;
    let url = format!("http://{}", papers.server.address());
    other.json(1, ADMIN, &format!("secret set bucket --machine docs --destination {url} --file FOLDER/secret")).await?;
    other.json(1, ADMIN, "deploy FOLDER").await?;
    papers.run(&format!("backup --machine docs {}", other.file("docs.tar").display())).await?;
    // The machine is outside the project at first, so its claim is due only after it is renamed.
    other.json(1, ADMIN, "restore FOLDER/docs.tar --into arrived").await?;
    other.json(1, ADMIN, "machine calls release --machine arrived").await?;
    let renamed = other.run(1, ADMIN, "machine rename arrived docs --replace --yes").await?;
    ensure!(renamed.code == 0 && renamed.stderr.contains("ends their links"), "{renamed:?}");
    papers.first_in("_claims").await?;

    let left = papers.attach(1, "left behind").await?;
    papers.run("machine drop docs --yes").await?;
    papers.goes(&left, "docs").await?;
    papers.outlasts(&moved, "papers%2F_dropped", 4, "the moved machine serves it").await?;
    papers.until_waiting("other_cluster", "moved".len()).await?;
    other.json(1, ADMIN, "machine drop docs --yes").await?;
    papers.goes(&moved, "docs").await?;
    other.cluster.passed()?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_claim_of_a_restore_drill_until_its_lease_ends() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let old = papers.attach(1, "from before the drill").await?;
    let drill = papers.other_cluster("").await?;
    papers.run(&format!("backup {}", drill.file("all.tar").display())).await?;
    drill.json(1, ADMIN, "restore FOLDER/all.tar --all --records").await?;
    papers.first_in("_claims").await?;
    drill.cluster.passed()?;
    let lease = papers.first_in("_leases").await?;
    let name = lease.file_name().and_then(|name| name.to_str()).context("no name")?;
    let (cluster, _) = name.split_once('-').context("no time")?;

    let new = papers.attach(1, "from after the drill").await?;
    papers.delete(&old).await?;
    papers.delete(&new).await?;
    papers.goes(&new, "docs").await?;
    papers.until_status_says(&format!("for a claim of the cluster {cluster}, which expires at")).await?;
    papers.until_waiting("other_cluster", "from before the drill".len()).await?;
    ensure!(papers.has(text(&old, "id")), "a claimed file was removed");

    // These are the leases as they will be in eight days: ended. Both of the drill's controllers may have written one.
    let leases: Vec<PathBuf> = paths_in(lease.with_file_name("")).collect();
    for (end_us, one) in leases.iter().enumerate() {
        fs::rename(one, one.with_file_name(format!("{cluster}-{end_us}")))?;
    }
    papers.goes(&old, "docs").await?;
    papers.until_waiting("other_cluster", 0).await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_deletes_a_file_whose_row_is_gone_and_sees_what_keeps_its_bytes() -> Result<()> {
    const ORPHANS: &str = "FROM _telegraft_files WHERE id NOT IN (SELECT id FROM papers)";
    let papers = Papers::start_on(1).await?;
    let orphan = papers.attach(1, "orphan").await?;
    let kept = papers.attach(1, "kept").await?;
    until("a backup", PATIENCE, async || papers.backups_of("docs").pop().context("none")).await?;
    let sql = async |flags: &[&str], statement: &str| {
        let token = papers.hosts.file("admin.token");
        let common =
            ["sql", statement, "--json", "--machine", "docs", "--token-file", token.to_str().unwrap_or_default()];
        at(papers.hosts.cluster.client(1)?, &[&common[..], flags].concat()).await?.json()
    };
    sql(&["--write"], &format!("DELETE FROM papers WHERE id = '{}'", text(&orphan, "id"))).await?;
    let listed = sql(&[], &format!("SELECT id {ORPHANS}")).await?.to_string();
    ensure!(listed.contains(text(&orphan, "id")) && !listed.contains(text(&kept, "id")), "{listed}");

    sql(&["--write"], &format!("DELETE {ORPHANS}")).await?;
    expect(papers.get(1, &orphan, &[]).await?, 404, "no longer")?;
    papers.until_waiting("backup", "orphan".len()).await?;
    papers.goes(&orphan, "docs").await?;
    expect(papers.get(1, &kept, &[]).await?, 200, "kept")?;

    papers.run("secret remove bucket --machine docs").await?;
    papers.until_status_says("none of its machines has the secret").await?;
    ensure!(papers.run("status").await.is_err(), "a storage that cannot be used does not fail `status`");
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_new_host_nor_the_removal_of_the_old_one_strands_a_folder_of_files() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    papers.edit("bucket = \"s3://files\"", "folder = \"uploads\"")?;
    papers.run("deploy FOLDER").await?;
    let file = papers.attach(1, "a paper").await?;
    let first = papers.hosts.cluster.host(1)?;
    let ports = PortBlock::reserve()?;
    let settings = HostSettings {
        cluster: "test".to_owned(),
        id: 2,
        log: "rocksdb".to_owned(),
        hosts: vec![(2, ports.addresses(2))],
        peer_listen: None,
        join: Some(first.addresses().peer),
        tables: format!(
            "[access]\nrequired = true\nadmin_token_file = {:?}\n[secrets]\nkey_file = {:?}\n",
            papers.hosts.file("admin.token"),
            papers.hosts.file("key")
        ),
    };
    let mut second = HostProcess::prepare(&settings, papers.hosts.cluster.folder()?.join("host-2"))?;
    second.start()?;
    second.until_logged("has a `folder` of files").await?;
    expect(papers.get(1, &file, &[]).await?, 200, "a paper")?;
    second.end();

    // The operator shares the folder, but forgets the link on the new host.
    let shared = papers.hosts.file("shared");
    fs::rename(first.data_dir().join("files"), &shared)?;
    symlink(&shared, first.data_dir().join("files"))?;
    second.start()?;
    papers.until_status_says("this cluster has several").await?;
    refused(&papers.hosts.run(1, ADMIN, "cluster remove 1").await?, &["only host 1 has the `folder` of files"])?;

    symlink(&shared, second.data_dir().join("files"))?;
    until("the removal", PATIENCE, async || papers.run("cluster remove 1").await).await?;
    let request = format!("GET {}", text(&file, "link"));
    until("the file on the new host", PATIENCE, async || {
        expect(http::send(second.addresses().client, &request, &[("host", "papers.test")], "").await?, 200, "a paper")
    })
    .await?;
    second.end();
    papers.hosts.cluster.passed()
}
