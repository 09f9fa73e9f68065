//! Damages files of a stopped host where it must notice that, and checks what it does
//! (docs/operating/repair/damaged-data.md).

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use telegraft_disk::FileKind;
use telegraft_proto::v1::{HostStatus, MachineInfo};
use telegraft_tests::{
    client::{ATTEMPT, HostClient},
    cluster::Cluster,
    polling::{PATIENCE, until},
};

use crate::{
    checks::{DAMAGE_BEGINS, DAMAGE_ENDS, reports_damage},
    load::MAIN,
    operations::{compact, machines, remove_databases, replace, stop},
    plan::Damage,
};

/// Size of SQLite's pages.
const PAGE_BYTES: usize = 4096;
/// The pages of a database up to this one are the roots of the host's own tables, so they are in use.
const ROOT_PAGES: usize = 10;
/// Bytes at the beginning of a write-ahead file of the log that cannot be padding, which has no checksum.
const UNPADDED_BYTES: usize = (32 << 10) - 6;
/// The first chunk of a database has its schema, and takes more than this when it is compressed.
const CHUNK_BYTES_MIN: usize = 256;

/// Damages all files of one kind. A damaged log the host must report, and is replaced. Other damage it
/// must report, and repair by itself.
///
/// # Errors
///
/// If it does not.
pub async fn inflict(cluster: &mut Cluster, damage: Damage, host: u64, rng: &mut Rng) -> Result<()> {
    // The log alone must not suffice to rebuild the database. Twice, because a compaction ends after its command.
    compact(cluster, host, MAIN).await?;
    compact(cluster, host, MAIN).await?;
    let HostStatus { host_id, machines: replicas, .. } = settled(cluster.client(host)?).await?;
    stop(cluster, host)?;
    let process = cluster.host_mut(host)?;
    if damage.file == FileKind::Directory {
        // Closing it moves the WAL into the file.
        directory_record(&process.data_dir().join("directory/directory.db"), rng)?;
    }
    // A list of chunks has several names, and a second flip could undo the first.
    let mut inodes = BTreeSet::new();
    for (kind, path) in process.disk()?.files()? {
        if (damage.file, kind) == (FileKind::Database, FileKind::DatabaseWal) {
            // It may have a newer version of the damaged page.
            fs::remove_file(&path)?;
        }
        // A snapshot without a readable `info` counts as incomplete, not as damaged.
        if kind == damage.file
            && !path.ends_with("info")
            && path.metadata()?.len() > 0
            && inodes.insert(path.metadata()?.ino())
        {
            let position = change(&path, damage, rng)?;
            process.note(&format!("{DAMAGE_BEGINS}: {damage} at byte {position} of {}", path.display()))?;
        }
    }
    if matches!(damage.file, FileKind::Snapshot | FileKind::Chunks) {
        // Only then does the host read its snapshots at once.
        remove_databases(&process.data_dir().join("machines"))?;
    }
    let lines_before = process.output()?.lines().count();
    if matches!(damage.file, FileKind::LogWal | FileKind::LogTable) {
        process.start()?;
        let ended = until("the damaged log to be noticed", PATIENCE, async || {
            let ended = process.ended();
            ensure!(ended.is_some() || process.output()?.lines().skip(lines_before).any(reports_damage));
            Ok(ended)
        });
        if let Some(status) = ended.await? {
            ensure!(status.code().is_some_and(|code| code != 0), "host {host} has ended with {status}");
        }
        replace(cluster, host, &host_id.to_string()).await?;
    } else {
        cluster.start_host(host).await?;
        // No damaged snapshot may be left for later steps.
        for replica in replicas {
            compact(cluster, host, &replica.machine).await?;
        }
    }
    let process = cluster.host(host)?;
    until("the report", PATIENCE, async || {
        ensure!(process.output()?.lines().skip(lines_before).any(reports_damage), "host {host} reports no damage");
        Ok(())
    })
    .await?;
    process.note(DAMAGE_ENDS)
}

/// A host's status, once it has only replicas that stay. It removes the others a moment after they were moved or
/// dropped.
async fn settled(host: &HostClient) -> Result<HostStatus> {
    until("the host to remove the replicas that were moved or dropped", PATIENCE, async || {
        let machines = machines(host, ATTEMPT).await?;
        let status = host.status(false).await?;
        for replica in status.machines.iter().filter(|replica| replica.machine != MAIN) {
            let stays = |one: &MachineInfo| one.name == replica.machine && one.voters.contains(&status.host_id);
            ensure!(machines.iter().any(stays), "it still has {}", replica.machine);
        }
        Ok(status)
    })
    .await
}

/// Flips a bit of a file, or truncates it. Returns where.
fn change(path: &Path, damage: Damage, rng: &mut Rng) -> Result<usize> {
    let mut bytes = fs::read(path)?;
    let position = match damage.file {
        FileKind::Database => rng.usize(PAGE_BYTES..PAGE_BYTES * ROOT_PAGES),
        FileKind::Directory if damage.truncates => rng.usize(..=bytes.len() - PAGE_BYTES),
        FileKind::Directory => return flip_in_record(path, bytes, rng),
        FileKind::Chunks if damage.truncates => rng.usize(..bytes.len().min(CHUNK_BYTES_MIN)),
        FileKind::Chunks => return flip_in_chunks(path, bytes, rng),
        FileKind::LogWal => rng.usize(..bytes.len().min(UNPADDED_BYTES)),
        _ => rng.usize(..bytes.len()),
    };
    if damage.truncates {
        bytes.truncate(position);
    } else {
        *bytes.get_mut(position).context("the file is too short")? ^= 1 << rng.u8(..8);
    }
    fs::write(path, bytes)?;
    Ok(position)
}

/// Flips a bit at short intervals: a single one could be in a gap, or in a snapshot that the host does not need.
fn flip_in_chunks(path: &Path, mut bytes: Vec<u8>, rng: &mut Rng) -> Result<usize> {
    let first = rng.usize(..CHUNK_BYTES_MIN);
    bytes.iter_mut().skip(first).step_by(CHUNK_BYTES_MIN).for_each(|byte| *byte ^= 1 << rng.u8(..8));
    fs::write(path, bytes)?;
    Ok(first)
}

/// One of the records of hosts and machines in the directory's file.
fn directory_record(path: &Path, rng: &mut Rng) -> Result<Vec<u8>> {
    let file = rusqlite::Connection::open(path)?;
    let mut select = file.prepare("SELECT record FROM hosts UNION ALL SELECT record FROM machines")?;
    let records: Vec<Vec<u8>> = select.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    rng.choice(records).context("the directory has no records")
}

/// Flips a bit in a record of the directory, and in its old copies: a flip in unused bytes is harmless, and not
/// noticed.
fn flip_in_record(path: &Path, mut bytes: Vec<u8>, rng: &mut Rng) -> Result<usize> {
    let record = directory_record(path, rng)?;
    let offset = rng.usize(..record.len());
    let bit = 1 << rng.u8(..8);
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&record)).collect();
    places.iter().for_each(|at| bytes[at + offset] ^= bit);
    fs::write(path, bytes)?;
    Ok(places.first().context("the file does not have its record")? + offset)
}
