//! Whole-cluster tests of backups: a machine continues in another cluster, or beside itself, from a file.

mod bundles;
mod checks;
mod cluster_files;
mod copies;
mod disaster;
mod ends;
mod histories;
mod module_copies;
mod owners;
mod pipes;
mod points;
mod projects;
mod removal;
mod safety;
pub mod scheduled;
pub mod shared;
mod site;
mod unfinished;
mod whole;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    chat,
    cluster::{Cluster, Plan},
    command::{Ran, at},
    polling::{PATIENCE, until},
};

/// Checks that a backup can take the place of `main`, with its data.
async fn check_replacement(cluster: &mut Cluster, path: &str, alice: &chat::Member) -> Result<()> {
    let replaced = at(cluster.client(1)?, &["restore", path, "--into", "main", "--replace"]).await?;
    ensure!(replaced.code == 1 && replaced.stderr.contains("--yes"), "{replaced:?}");
    let replaced = at(cluster.client(1)?, &["restore", path, "--into", "main", "--replace", "--yes"]).await?;
    ensure!(replaced.code == 0, "{replaced:?}");
    until("the data of main on all hosts", PATIENCE, async || {
        for host in cluster.clients() {
            ensure!(chat::read_all(host, &alice.user, 0).await?.len() == 30);
        }
        Ok(())
    })
    .await?;
    cluster.kill(1)?;
    cluster.start_host(1).await
}

/// Runs a command about another machine than `main`, with JSON output.
async fn on_copy(cluster: &Cluster, id: u64, arguments: &[&str]) -> Result<Ran> {
    at(cluster.client(id)?, &[&["--json", "--machine", "copy"], arguments].concat()).await
}

/// The messages of a user, in the machine `copy` on this host.
async fn messages(cluster: &Cluster, id: u64, user: &str) -> Result<usize> {
    let request = format!("{{\"userId\": \"{user}\", \"limit\": 500}}");
    let answer = on_copy(cluster, id, &["call", "chat.v1.Chat/GetMessages", &request]).await?;
    ensure!(answer.code == 0, "{answer:?}");
    Ok(answer.json()?["reply"]["messages"].as_array().context("no messages")?.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_continues_from_its_backup_in_another_cluster() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for count in 0..30 {
        chat::send(cluster.clients(), count, &alice, &format!("message {count}")).await?;
    }
    cluster.wait_until_applied().await?;
    let file = cluster.folder()?.join("main.tar");
    let path = file.to_str().context("a path that is not UTF-8")?;
    let backup = at(cluster.client(2)?, &["backup", path, "--machine", "main"]).await?;
    ensure!(backup.code == 0 && backup.stdout.contains("machine main"), "{backup:?}");
    let verified = at(cluster.client(1)?, &["backup", "verify", path]).await?;
    ensure!(verified.code == 0 && verified.stdout.contains("complete and undamaged"), "{verified:?}");
    chat::send(cluster.clients(), 0, &alice, "after the backup").await?;

    let mut other = Cluster::start().await?;
    let restored = at(other.client(3)?, &["restore", path, "--into", "copy"]).await?;
    ensure!(restored.code == 0, "{restored:?}");
    ensure!(messages(&other, 3, &alice.user).await? == 30);
    let twice = at(other.client(3)?, &["restore", path, "--into", "copy"]).await?;
    ensure!(twice.code == 1 && twice.stderr.contains("already exists"), "{twice:?}");
    // All hosts get the state, so it survives that of the host with the backup.
    until("the copy on all hosts", PATIENCE * 2, async || {
        for id in other.ids() {
            ensure!(messages(&other, id, &alice.user).await? == 30);
        }
        // The directory, `main` and the copy.
        let hosts = at(other.client(1)?, &["--json", "cluster", "hosts"]).await?.json()?;
        let votes = hosts["hosts"].as_array().context("no hosts")?.iter().all(|host| host["votes"] == 3);
        ensure!(votes, "{hosts}");
        Ok(())
    })
    .await?;
    let message = format!("{{\"userId\": \"{}\", \"chatId\": \"{}\", \"content\": \"new\"}}", alice.user, alice.chat);
    other.kill(3)?;
    until("a write without the host with the backup", PATIENCE, async || {
        let sent = on_copy(&other, 1, &["call", "chat.v1.Chat/SendMessage", &message]).await?;
        ensure!(sent.code == 0, "{sent:?}");
        Ok(())
    })
    .await?;
    ensure!(messages(&other, 2, &alice.user).await? >= 31);
    let unused = other.host(3)?.data_dir().join("restores/unused");
    std::fs::create_dir_all(&unused)?;
    other.start_host(3).await?;
    until("a backup from which no machine was created to be removed", PATIENCE, async || {
        ensure!(!unused.exists());
        Ok(())
    })
    .await?;
    check_replacement(&mut other, path, &alice).await?;
    other.passed()?;

    // A damaged file is refused, and nothing is created.
    let mut bytes = std::fs::read(&file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes)?;
    let damaged = at(cluster.client(1)?, &["restore", path, "--into", "copy"]).await?;
    ensure!(damaged.code == 1 && damaged.stderr.contains("SHA-256"), "{damaged:?}");
    let listed = at(cluster.client(1)?, &["machine", "list"]).await?;
    ensure!(!listed.stdout.contains("copy"), "{listed:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_begins_with_the_data_of_a_backup() -> Result<()> {
    let lost = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(lost.clients(), "alice").await?;
    chat::send(lost.clients(), 0, &alice, "hello").await?;
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("main.tar");
    let path = file.to_str().context("a path that is not UTF-8")?;
    let backup = at(lost.client(1)?, &["backup", path, "--machine", "main"]).await?;
    ensure!(backup.code == 0, "{backup:?}");
    lost.passed()?;

    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host_mut(1)?.start()?;
    until("the cluster to be created", PATIENCE, async || {
        let created = at(cluster.client(1)?, &["cluster", "init", "--from", path]).await?;
        ensure!(created.code != 3, "{created:?}");
        Ok(ensure_created(&created))
    })
    .await??;
    let messages = chat::read_all(cluster.client(1)?, &alice.user, 0).await?;
    ensure!(messages.len() == 1, "{messages:?}");
    chat::send(cluster.clients(), 0, &alice, "the conversation continues").await?;
    let listed = at(cluster.client(1)?, &["--json", "machine", "list"]).await?.json()?;
    ensure!(listed["machines"].as_array().is_some_and(|all| all.len() == 1), "{listed}");
    cluster.passed()
}

fn ensure_created(created: &Ran) -> Result<()> {
    ensure!(created.code == 0 && created.stdout.contains("created the cluster"), "{created:?}");
    Ok(())
}

/// The backups in a folder, the oldest first.
fn backups_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let files = std::fs::read_dir(folder)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    let mut backups: Vec<_> =
        files.into_iter().filter(|file| file.extension().is_some_and(|end| end == "tar")).collect();
    backups.sort();
    Ok(backups)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_written_at_intervals() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let backups = format!("[backups]\nfolder = {:?}\ninterval = \"1s\"\nkept = 2\n", folder.path());
    let tables = format!("{backups}[telemetry]\nlog_level = \"info\"\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    // All hosts share the folder. Two of them have no replica of this machine.
    let created = at(cluster.client(1)?, &["machine", "create", "a/solo", "--replicas", "1", "--from", "main"]).await?;
    ensure!(created.code == 0, "{created:?}");
    let main = folder.path().join("main");
    let solo = folder.path().join("a+solo");
    until("the first backups", PATIENCE, async || {
        ensure!(!backups_in(&main)?.is_empty() && !backups_in(&solo)?.is_empty());
        Ok(())
    })
    .await?;
    for round in 0..4 {
        let before = backups_in(&main)?.pop();
        chat::send(cluster.clients(), round, &alice, &format!("message {round}")).await?;
        until("another backup", PATIENCE, async || {
            ensure!(backups_in(&main)?.pop() > before);
            Ok(())
        })
        .await?;
    }
    // Nothing changes any more.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    let kept = backups_in(&main)?;
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    ensure!(kept == backups_in(&main)? && (1..=3).contains(&kept.len()), "{kept:?} {:?}", backups_in(&main)?);
    let newest = [kept.last().context("none")?.clone(), backups_in(&solo)?.pop().context("none")?];
    for file in &newest {
        let verified = at(cluster.client(1)?, &["backup", "verify", &file.to_string_lossy()]).await?;
        ensure!(verified.code == 0, "{verified:?}");
    }
    let restored = at(cluster.client(1)?, &["restore", &newest[0].to_string_lossy(), "--into", "copy"]).await?;
    ensure!(restored.code == 0, "{restored:?}");
    ensure!(messages(&cluster, 1, &alice.user).await? == 4);

    // A folder that cannot be used raises an alarm.
    std::fs::remove_dir_all(&main)?;
    std::fs::write(&main, "not a folder")?;
    chat::send(cluster.clients(), 0, &alice, "this needs a backup").await?;
    until("the alarm", PATIENCE, async || {
        let status = at(cluster.client(2)?, &["status"]).await?;
        ensure!(status.stdout.contains("the backup of the machine main"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
