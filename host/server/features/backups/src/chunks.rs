//! Gives a rebuild the chunks that it lacks, from the machine's scheduled backups.

use futures::future::BoxFuture;
use telegraft_object_store::shared::ChunkReader;
use telegraft_ports::chain;
use telegraft_server_cluster::machines::chunk_search::{ChunkSearch, ChunkSource};

use crate::{place::MachineLocation, state::Backups};

impl ChunkSource for Backups {
    fn supply<'a>(&'a self, search: &'a mut ChunkSearch) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(try_backups(self, search))
    }
}

/// Tries one backup after another, until no chunk is missing.
async fn try_backups(backups: &Backups, search: &mut ChunkSearch) -> anyhow::Result<()> {
    let Some(location) = &backups.location else { return Ok(()) };
    let machine = search.machine();
    let Some(record) = machine.host.directory.current().machines.get(&machine.group.id).cloned() else { return Ok(()) };
    let place = MachineLocation::of_machine(location, &machine.host, &record);
    for name in place.newest_first().await? {
        if search.is_complete() {
            break;
        }
        let backup = match ChunkReader::open(&place.location, &name).await {
            Ok(Some(backup)) => backup,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(file = name, error = chain(&*error), "a rebuild cannot read a backup");
                continue;
            }
        };
        for ids in search.missing_batches() {
            search.mend_from(backup.copies_of(&ids).await).await?;
        }
    }
    Ok(())
}
