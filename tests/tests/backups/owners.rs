//! Which host writes a machine's backups: when hosts share their folder or not, and when one of them fails.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use telegraft_disk::Call;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

use super::scheduled::{create_machine, put_large, put_to, until_backed_up};

const MACHINES: [&str; 4] = ["a", "b", "c", "d"];

/// Starts three hosts without a `backups.folder`, on simulated disks, and creates the [`MACHINES`].
async fn start() -> Result<Cluster> {
    let tables = "[raft]\nelection_min = \"1s\"\nelection_max = \"2s\"\n".to_owned();
    let mut cluster = Cluster::prepare(Plan { tables, ..Plan::default() }).await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.simulate_disk()?;
    }
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    for name in MACHINES {
        create_machine(&cluster, name).await?;
        // This is enough for a pack, so the next backup prefers the same replica.
        put_large(&cluster, name, 0).await?;
    }
    Ok(cluster)
}

/// Restarts a host with a `backups.folder`.
async fn give_folder(cluster: &mut Cluster, id: u64, folder: &Path) -> Result<()> {
    cluster.kill(id)?;
    let file = cluster.host(id)?.config();
    let table = format!("\n[backups]\nfolder = {folder:?}\ninterval = \"2s\"\nlog_interval = \"0s\"\n");
    fs::write(&file, fs::read_to_string(&file)? + &table)?;
    cluster.start_host(id).await
}

/// Writes to all machines, and waits until each of the `folders` has backups with these writes.
async fn change_all(cluster: &Cluster, folders: &[&Path]) -> Result<()> {
    let mut indexes = Vec::new();
    for name in MACHINES {
        indexes.push(put_to(cluster, name, "small", Vec::new()).await?);
    }
    for folder in folders {
        for (name, index) in MACHINES.iter().zip(&indexes) {
            until_backed_up(&folder.join(name), *index).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_when_the_disk_of_their_last_source_stalls() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let mut cluster = start().await?;
    // Host 3 gets the folder first, so all backups read its replicas.
    give_folder(&mut cluster, 3, folder).await?;
    change_all(&cluster, &[folder]).await?;
    for id in [1, 2] {
        give_folder(&mut cluster, id, folder).await?;
    }
    change_all(&cluster, &[folder]).await?;

    let disk = cluster.host(3)?.disk()?;
    disk.stall(Call::Sync, "")?;
    disk.stall(Call::Write, "")?;
    put_to(&cluster, "main", "small", Vec::new()).await?;
    until("the report of the stall", 2 * PATIENCE, async || {
        let status = at(cluster.client(1)?, &["status"]).await?;
        ensure!(status.stdout.contains("stalled"), "{status:?}");
        Ok(())
    })
    .await?;
    change_all(&cluster, &[folder]).await?;
    disk.resume()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_gets_all_machines_whether_it_is_shared_or_a_host_is_down() -> Result<()> {
    let shared = tempfile::tempdir()?;
    let separate = tempfile::tempdir()?;
    let mut cluster = start().await?;
    give_folder(&mut cluster, 1, separate.path()).await?;
    for id in [2, 3] {
        give_folder(&mut cluster, id, shared.path()).await?;
    }
    change_all(&cluster, &[shared.path(), separate.path()]).await?;
    for id in [2, 3] {
        cluster.kill(id)?;
        change_all(&cluster, &[shared.path(), separate.path()]).await?;
        cluster.start_host(id).await?;
    }
    cluster.passed()
}
