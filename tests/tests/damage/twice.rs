//! Damage to the database and to its snapshots at once, on the only replica.

use super::*;

/// One stopped host with a compacted log, and a value that both snapshots share. Returns parts of it that lie in
/// different chunks.
async fn with_shared_value() -> Result<(Cluster, [Vec<u8>; 2])> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    // No compression changes it.
    let mut value = vec![0; 64_000];
    fastrand::Rng::with_seed(1).fill(&mut value);
    put(&cluster, "main", &value).await?;
    for rows in 1_000..1_003 {
        succeed(&cluster, 1, &format!("machine limits --set rows={rows}")).await?;
        succeed(&cluster, 1, "machine snapshot").await?;
    }
    until("the log to be compacted", PATIENCE, async || {
        ensure!(metric(&cluster, 1, "telegraft_raft_first_index{machine=\"main\"}").await? > 1);
        Ok(())
    })
    .await?;
    ensure!(cluster.host_mut(1)?.terminate(PATIENCE)?.success());
    // Its old frames would be one more copy of the value.
    fs::write(machine_folder(&cluster, 1)?.join("machine.db-wal"), "")?;
    Ok((cluster, [30_000, 50_000].map(|at| value[at..at + 16].to_vec())))
}

/// Waits until all of the value can be read, and has these parts.
async fn until_whole(cluster: &Cluster, parts: &[Vec<u8>]) -> Result<()> {
    for part in parts {
        let hex: String = part.iter().flat_map(|byte| format!("{byte:02x}").into_bytes()).map(char::from).collect();
        let sql = format!("SELECT 'found' AS it FROM pairs WHERE instr(value, x'{hex}')");
        until("the value", PATIENCE, async || {
            let ran = at(cluster.client(1)?, &["sql", &sql]).await?;
            ensure!(ran.code == 0 && ran.stdout.contains("found"), "{ran:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_is_rebuilt_from_the_sound_parts_of_its_database_and_its_snapshots() -> Result<()> {
    let (mut cluster, parts) = with_shared_value().await?;
    let folder = machine_folder(&cluster, 1)?;
    ensure!(flip_in_place(&folder.join("machine.db"), &parts[0])?);
    ensure!(flip_in_place(&folder.join("states/chunks-1"), &parts[1])?);
    cluster.start_host(1).await?;
    until_whole(&cluster, &parts).await?;
    ensure!(metric(&cluster, 1, "telegraft_machines_damaged").await? == 1);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_that_has_failed_succeeds_when_a_copy_of_the_database_is_brought_back() -> Result<()> {
    let (mut cluster, parts) = with_shared_value().await?;
    let folder = machine_folder(&cluster, 1)?;
    let copy = fs::read(folder.join("machine.db"))?;
    ensure!(flip_in_place(&folder.join("machine.db"), &parts[0])?);
    ensure!(flip_in_place(&folder.join("states/chunks-1"), &parts[0])?);
    cluster.start_host(1).await?;
    until("the loss", PATIENCE, async || {
        let ran = at(cluster.client(1)?, &["sql", "SELECT instr(value, 'none') FROM pairs"]).await?;
        ensure!(ran.stderr.contains("has lost the machine's data"), "{ran:?}");
        Ok(())
    })
    .await?;
    let refused = at(cluster.client(1)?, &["machine", "rebuild"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("no usable snapshot"), "{refused:?}");

    fs::create_dir(folder.join("damaged/copy"))?;
    fs::write(folder.join("damaged/copy/machine.db"), copy)?;
    succeed(&cluster, 1, "machine rebuild").await?;
    until_whole(&cluster, &parts).await?;
    cluster.passed()
}
