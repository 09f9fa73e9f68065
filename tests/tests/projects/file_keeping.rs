//! What keeps the bytes of files, and for how long: backups, other clusters' claims, and the host that has a folder.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    client::HostClient,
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
        self.until_metric(&format!("telegraft_file_deleted_bytes{{reason=\"{reason}\"}} {bytes}\n")).await
    }

    async fn until_metric(&self, line: &str) -> Result<()> {
        let token = format!("Bearer {ADMIN}");
        until(line, PATIENCE, async || {
            let address = self.hosts.cluster.host(1)?.addresses().http;
            expect(http::send(address, "GET /metrics", &[("authorization", &token)], "").await?, 200, line)
        })
        .await
    }

    async fn delete(&self, file: &Value) -> Result<()> {
        expect(self.call("docs", "Delete", file).await?, 200, "{}")
    }

    /// Waits for a backup in a subfolder of `backups.folder`.
    async fn first_backup(&self, folder: &str) -> Result<PathBuf> {
        until("a backup", PATIENCE, async || self.backups_of(folder).into_iter().min().context("none")).await
    }

    /// Adds a machine to `backups.folder` that cannot be listed, so a round that lists all machines fails.
    fn add_unlistable_machine(&self) -> Result<PathBuf> {
        let link = self.backups.path().join("bystander");
        symlink(self.hosts.file("not-mounted"), &link)?;
        Ok(link)
    }

    async fn check_no_round_has_failed(&self) -> Result<()> {
        self.until_metric("telegraft_file_failures_total 0\n").await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backups_in_a_branch_protect_files() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    // A copy of the cluster has written a backup that is far ahead.
    let own = papers.first_backup("docs").await?;
    let (time_and_origin, _) = own.to_str().and_then(|path| path.rsplit_once('-')).context("no index")?;
    fs::copy(&own, format!("{time_and_origin}-1000000.tar"))?;
    let file = papers.attach(1, "forked").await?;
    let branch = until("a branch", PATIENCE, async || {
        let mut names =
            paths_in(papers.backups.path().to_owned()).filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        names.find(|name| name.starts_with("_branch-")).context("none")
    })
    .await?;
    let in_branch = format!("{branch}/docs");
    papers.first_backup(&in_branch).await?;
    // The copy removes the backups from before the fork.
    papers.backups_of("docs").into_iter().try_for_each(fs::remove_file)?;

    papers.delete(&file).await?;
    papers.until_waiting("backup", "forked".len()).await?;
    papers.stays(&file, "a backup in the branch leads to it").await?;
    papers.goes(&file, &in_branch).await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_file_causes_listings_only_of_the_names_that_its_machine_has_had() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    papers.add_unlistable_machine()?;
    let file = papers.attach(1, "renamed").await?;
    papers.stays(&file, "it is attached").await?;
    papers.first_backup("docs").await?;
    papers.delete(&file).await?;
    papers.until_waiting("backup", "renamed".len()).await?;
    // The archive under a former name counts only as far as it is written, so a backup must follow the upload. The
    // first new one may have begun before it.
    for _ in 0..2 {
        let newest = papers.backups_of("docs").into_iter().max();
        papers.attach(1, "a change").await?;
        until("a later backup", PATIENCE, async || {
            ensure!(papers.backups_of("docs").into_iter().max() > newest);
            Ok(())
        })
        .await?;
    }
    papers.run("machine rename docs moved").await?;
    papers.stays(&file, "a backup under the former name leads to it").await?;
    papers.goes(&file, "docs").await?;
    papers.check_no_round_has_failed().await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_machines_are_listed_to_find_and_to_rule_out_backups_of_a_dropped_one_but_not_in_between() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let file = papers.attach(1, "dropped").await?;
    papers.first_backup("docs").await?;
    papers.run("machine drop docs --yes").await?;
    papers.until_waiting("dropped_machine", "dropped".len()).await?;
    let unlistable = papers.add_unlistable_machine()?;
    papers.stays(&file, "its machine has a backup").await?;
    papers.check_no_round_has_failed().await?;

    fs::rename(papers.backups.path().join("docs"), papers.backups.path().join("elsewhere"))?;
    papers.until_status_says("the backups of host 1 are not known").await?;
    fs::remove_file(unlistable)?;
    papers.outlasts(&file, "%2F_dropped", 8, "its machine has a backup under another name").await?;
    papers.goes(&file, "elsewhere").await?;
    papers.hosts.cluster.passed()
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
async fn the_warning_about_a_restored_machine_that_does_not_answer_ends_when_it_is_dropped() -> Result<()> {
    const WARNING: &str = "claimed for restored machines";
    let mut papers = Papers::start_on(3).await?;
    papers.run("backup --machine docs FOLDER/docs.tar").await?;
    papers.run("restore FOLDER/docs.tar --into copy --replicas 1").await?;
    let list = papers.run("machine list copy").await?;
    let lost = list["machines"][0]["voters"][0].as_u64().with_context(|| list.to_string())?;
    let survivors: Vec<u64> = (1..=3).filter(|id| *id != lost).collect();

    // After its start, a host claims the files of all restored machines again.
    (1..=3).try_for_each(|id| papers.hosts.cluster.kill(id))?;
    for id in &survivors {
        papers.hosts.cluster.host_mut(*id)?.start()?;
    }
    let check_warning = async |is_expected: bool| {
        let status = papers.hosts.run(survivors[0], ADMIN, "--json status").await?;
        let status: Value = serde_json::from_str(&status.stdout)?;
        let conditions = status["conditions"].to_string();
        ensure!(conditions.contains("host_unreachable") && conditions.contains(WARNING) == is_expected, "{conditions}");
        Ok(())
    };
    until("the warning", 2 * PATIENCE, async || check_warning(true).await).await?;
    until("the drop", PATIENCE, async || {
        papers.hosts.json(survivors[0], ADMIN, "machine drop copy --yes --force").await
    })
    .await?;
    until("the warning's end", PATIENCE, async || check_warning(false).await).await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_deletes_a_file_whose_row_is_gone_and_sees_what_keeps_its_bytes() -> Result<()> {
    const ORPHANS: &str = "FROM _telegraft_files WHERE id NOT IN (SELECT id FROM papers)";
    let papers = Papers::start_on(1).await?;
    let orphan = papers.attach(1, "orphan").await?;
    let kept = papers.attach(1, "kept").await?;
    papers.first_backup("docs").await?;
    let sql = async |flags: &[&str], statement: &str| {
        let token = papers.hosts.file("admin.token");
        let common =
            ["sql", statement, "--json", "--machine", "docs", "--token-file", token.to_str().unwrap_or_default()];
        at(papers.hosts.cluster.client(1)?, &[&common[..], flags].concat()).await?.json()
    };
    sql(&["--write"], &format!("DELETE FROM papers WHERE id = '{}'", text(&orphan, "id"))).await?;
    let listed = sql(&[], &format!("SELECT id {ORPHANS}")).await?.to_string();
    ensure!(listed.contains(text(&orphan, "id")) && !listed.contains(text(&kept, "id")), "{listed}");
    papers.run("export FOLDER/files.csv --machine docs --table _telegraft_files").await?;
    let exported = fs::read_to_string(papers.hosts.file("files.csv"))?;
    ensure!(exported.contains("content_type") && exported.contains(text(&orphan, "id")), "{exported}");

    sql(&["--write"], &format!("DELETE {ORPHANS}")).await?;
    expect(papers.get(1, &orphan, &[]).await?, 404, "no longer")?;
    papers.until_waiting("backup", "orphan".len()).await?;
    papers.goes(&orphan, "docs").await?;
    expect(papers.get(1, &kept, &[]).await?, 200, "kept")?;

    for secret in papers.run("secret list").await?["secrets"].as_array().context("no secrets")? {
        let [name, machines] = ["name", "machines"].map(|key| secret[key].as_str().unwrap_or_default());
        papers.run(&format!("secret remove {name} --machine {machines}")).await?;
    }
    papers.until_status_says("lacks the key of its bucket").await?;
    ensure!(papers.run("status").await.is_err(), "a storage that cannot be used does not fail `status`");
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_new_host_nor_the_removal_of_the_old_one_strands_a_folder_of_files() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    papers.run("secret remove bucket --machine docs").await?;
    papers.edit("secrets.bucket =", "# secrets.bucket =")?;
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
    // A host that removes itself may never hear that it has succeeded.
    let new_host = HostClient::new(second.addresses().client);
    let token = format!("--token-file={}", papers.hosts.file("admin.token").display());
    let removal = ["cluster", "remove", "1", "--json", &token];
    until("the removal", PATIENCE, async || at(&new_host, &removal).await?.json()).await?;
    let request = format!("GET {}", text(&file, "link"));
    until("the file on the new host", PATIENCE, async || {
        expect(http::send(second.addresses().client, &request, &[("host", "papers.test")], "").await?, 200, "a paper")
    })
    .await?;
    second.end();
    papers.hosts.cluster.passed()
}
