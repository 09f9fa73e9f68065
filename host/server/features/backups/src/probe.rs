//! Tries a location before the cluster stores it as `backups.folder`.

use std::{path::PathBuf, time::Duration};

use anyhow::anyhow;
use telegraft_object_store::{Location, names::records_location};
use telegraft_ports::chain;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use tokio::{task::spawn_blocking, time::timeout};

use crate::place::DRAFT_PREFIX;

/// Time limit of the attempt. A bucket's client would repeat its requests for minutes.
const TIME_MAX: Duration = Duration::from_secs(15);

/// Refuses a location in which this host cannot write and list a file.
pub async fn check_location(host: &HostState, folder: &str) -> Result<(), Refusal> {
    let tried = timeout(TIME_MAX, write_and_list(PathBuf::from(folder))).await;
    tried.unwrap_or_else(|_| Err(anyhow!("it does not answer"))).map_err(|error| {
        let message = format!(
            "nothing was changed, because host {} cannot write to the new backups.folder: {}. A folder must exist on all \
             hosts, and they need a bucket's credentials in their environment",
            host.id(),
            chain(&*error)
        );
        Refusal::new(Cause::PreconditionFailed, message)
    })
}

async fn write_and_list(folder: PathBuf) -> anyhow::Result<()> {
    let root = spawn_blocking(move || Location::open(&folder)).await??;
    let place = records_location(&root);
    let name = format!("{DRAFT_PREFIX}{:016x}", rand::random::<u64>());
    place.create().await?;
    place.write_empty(&name).await?;
    let listed = place.list_after(DRAFT_PREFIX).await;
    // A bucket may lock its objects. With this name, the file is later removed as a leftover.
    let _ = place.remove(&name).await;
    listed.map(drop)
}
