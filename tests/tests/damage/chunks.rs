//! No source has a whole copy of the data, so a rebuild has to take single chunks from other hosts or from a backup.

use super::*;

/// Places in the value that lie in different chunks.
const DAMAGED_OFFSETS: [usize; 3] = [18_000, 36_000, 54_000];

/// Starts hosts with a value that is only in their databases and snapshots, because their logs are compacted.
async fn with_compacted_value(plan: Plan) -> Result<(Cluster, Vec<u8>)> {
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(telegraft_modules::KV).await?;
    // No compression changes it.
    let mut value = vec![0; 64_000];
    fastrand::Rng::with_seed(1).fill(&mut value);
    put(&cluster, "main", &value).await?;
    for rows in 1_000..1_003 {
        succeed(&cluster, 1, &format!("machine limits --set rows={rows}")).await?;
        cluster.wait_until_applied().await?;
        for id in cluster.ids() {
            succeed(&cluster, id, "machine snapshot").await?;
        }
    }
    for id in cluster.ids() {
        until("the log to be compacted", PATIENCE, async || {
            ensure!(metric(&cluster, id, "telegraft_raft_first_index{machine=\"main\"}").await? > 1);
            Ok(())
        })
        .await?;
    }
    Ok((cluster, value))
}

/// Stops a host, and damages all of its copies of the value at one offset.
fn damage_all_copies(cluster: &mut Cluster, id: u64, value: &[u8], offset: usize) -> Result<()> {
    ensure!(cluster.host_mut(id)?.terminate(PATIENCE)?.success());
    let folder = machine_folder(cluster, id)?;
    let part = &value[offset..offset + 16];
    fs::write(folder.join("machine.db-wal"), "")?;
    ensure!(flip_in(&folder.join("machine.db"), part)?);
    ensure!(flip_in(&folder.join("states/chunks-1"), part)?);
    Ok(())
}

/// Waits until a host has found the damage, and has rebuilt all of the value.
async fn until_rebuilt(cluster: &Cluster, id: u64, value: &[u8]) -> Result<()> {
    let hex = |offset: usize| value[offset..offset + 16].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let conditions = DAMAGED_OFFSETS.map(|offset| format!("instr(value, x'{}')", hex(offset)));
    let sql = format!("SELECT 'found' AS it FROM pairs WHERE {}", conditions.join(" AND "));
    until("the value", PATIENCE, async || {
        let ran = at(cluster.client(id)?, &["sql", &sql]).await?;
        ensure!(ran.code == 0 && ran.stdout.contains("found"), "{ran:?}");
        ensure!(metric(cluster, id, "telegraft_machines_damaged").await? == 1);
        ensure!(cluster.machine(id).await?.halted.is_empty());
        Ok(())
    })
    .await
}

/// The files in a folder and in its subfolders that have this extension.
fn files_with(extension: &str, folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_with(extension, &path)?);
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    Ok(files)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_are_each_damaged_in_another_chunk_mend_each_other() -> Result<()> {
    let (mut cluster, value) = with_compacted_value(Plan::default()).await?;
    for (id, offset) in (1..).zip(DAMAGED_OFFSETS) {
        damage_all_copies(&mut cluster, id, &value, offset)?;
    }
    cluster.start_all().await?;
    for id in cluster.ids() {
        until_rebuilt(&cluster, id, &value).await?;
    }
    put(&cluster, "main", b"afterward").await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// Like [`with_compacted_value`], for a single host that also has the value in a scheduled backup in `location`.
async fn with_backed_up_value(location: &Path) -> Result<(Cluster, Vec<u8>)> {
    let tables = format!("[backups]\nfolder = {location:?}\ninterval = \"1s\"\nlog_interval = \"0s\"\n");
    let (cluster, value) = with_compacted_value(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    let backups = location.join("main");
    let older_backups = files_with("tar", &backups).unwrap_or_default();
    // A backup that is being written may have begun before the value was there, so this waits for two.
    let mut rows = 2_000;
    until("two more backups", PATIENCE, async || {
        rows += 1;
        succeed(&cluster, 1, &format!("machine limits --set rows={rows}")).await?;
        ensure!(files_with("tar", &backups)?.iter().filter(|file| !older_backups.contains(file)).count() >= 2);
        Ok(())
    })
    .await?;
    Ok((cluster, value))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_takes_a_chunk_from_a_backup_that_is_damaged_elsewhere() -> Result<()> {
    let location = tempfile::tempdir()?;
    let (mut cluster, value) = with_backed_up_value(location.path()).await?;
    damage_all_copies(&mut cluster, 1, &value, DAMAGED_OFFSETS[1])?;
    let packs = files_with("pack", &location.path().join("main"))?;
    ensure!(!packs.is_empty());
    for pack in packs {
        let mut content = fs::read(&pack)?;
        content[0] ^= 1;
        fs::write(pack, content)?;
    }
    cluster.start_host(1).await?;
    until_rebuilt(&cluster, 1, &value).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_names_the_restore_command_and_succeeds_when_the_packs_are_back() -> Result<()> {
    let location = tempfile::tempdir()?;
    let (mut cluster, value) = with_backed_up_value(location.path()).await?;
    damage_all_copies(&mut cluster, 1, &value, DAMAGED_OFFSETS[1])?;
    let packs = files_with("pack", &location.path().join("main"))?;
    for pack in &packs {
        fs::rename(pack, pack.with_extension("away"))?;
    }
    cluster.start_host(1).await?;
    until("the loss", PATIENCE, async || {
        let ran = at(cluster.client(1)?, &["sql", "SELECT instr(value, 'none') FROM pairs"]).await?;
        ensure!(ran.stderr.contains("has lost the machine's data"), "{ran:?}");
        Ok(())
    })
    .await?;
    let folder = location.path().display();
    let command = format!("`telegraft restore {folder} --machine main --at latest --into main --replace --force`");
    cluster.host(1)?.until_logged("0 mended, 1 missing").await?;
    cluster.host(1)?.until_logged(&command).await?;
    let refused = at(cluster.client(1)?, &["machine", "rebuild"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains(&command), "{refused:?}");

    for pack in &packs {
        fs::rename(pack.with_extension("away"), pack)?;
    }
    until_rebuilt(&cluster, 1, &value).await?;
    cluster.passed()
}
