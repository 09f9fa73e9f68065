//! Gives a rebuild the chunks that it lacks, from the machine's scheduled backups.
//!
//! A bucket charges for each request, and the files of a backup never change. So one search reads nothing twice, unless
//! the request has failed.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use telegraft_object_store::{
    Location,
    shared::{ChunkRead, ChunkReader},
};
use telegraft_ports::chain;
use telegraft_server_cluster::machines::chunk_search::{ChunkSearch, ChunkSource};
use tokio::sync::Mutex;

use crate::place::MachineLocation;

/// The backups as the source for one search.
pub(super) struct BackupChunkSource {
    /// The location that `backups.folder` names.
    location: Location,
    history: Mutex<ReadHistory>,
}

/// What the search need not read again.
#[derive(Default)]
struct ReadHistory {
    /// The names of the backups that have nothing more to give.
    exhausted_backups: BTreeSet<String>,
    /// Backups share most of their stored chunks, so a read from one backup also counts for the others.
    finished_reads: BTreeSet<ChunkRead>,
}

impl ChunkSource for BackupChunkSource {
    fn supply<'a>(&'a self, search: &'a mut ChunkSearch) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.try_backups(search))
    }
}

impl BackupChunkSource {
    pub(super) fn new(location: Location) -> Self {
        Self { location, history: Mutex::default() }
    }

    /// Tries one backup after another, until no chunk is missing.
    async fn try_backups(&self, search: &mut ChunkSearch) -> anyhow::Result<()> {
        let machine = search.machine();
        let record = machine.host.directory.current().machines.get(&machine.group.id).cloned();
        let Some(record) = record else { return Ok(()) };
        let place = MachineLocation::of_machine(&self.location, &machine.host, &record);
        let mut history = self.history.lock().await;
        for name in place.newest_first().await? {
            if search.is_complete() {
                break;
            }
            if history.exhausted_backups.contains(&name) {
                continue;
            }
            let is_exhausted = match ChunkReader::open(&place.location, &name).await {
                Ok(Some(backup)) => try_backup(&backup, search, &mut history.finished_reads).await?,
                Ok(None) => true,
                Err(error) => {
                    tracing::warn!(file = name, error = chain(&*error), "a rebuild cannot read a backup");
                    false
                }
            };
            if is_exhausted {
                history.exhausted_backups.insert(name);
            }
        }
        Ok(())
    }
}

/// Mends what one backup can mend. Returns whether all requests were answered.
async fn try_backup(
    backup: &ChunkReader,
    search: &mut ChunkSearch,
    finished_reads: &mut BTreeSet<ChunkRead>,
) -> anyhow::Result<bool> {
    let mut has_failed_request = false;
    for ids in search.missing_batches() {
        let fetched = backup.fetch(&ids, finished_reads).await;
        search.mend_from(fetched.copies).await?;
        // The reads count only now, because copies that could not be written must be fetched again.
        finished_reads.extend(fetched.finished_reads);
        has_failed_request |= fetched.has_failed_request;
    }
    Ok(!has_failed_request)
}
