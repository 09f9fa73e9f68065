//! Which states of machines this host's scheduled backups and archives can restore. The names of their files say that.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use telegraft_object_store::{
    Location,
    names::{StoredBackup, archive_location, branch_name, is_machine_folder, machine_of_location, segments_after},
};
use telegraft_proto::internal::BackupSpan;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

/// Number of machines whose backups are listed at a time.
const CONCURRENT_LISTINGS_MAX: usize = 8;

/// The spans under these `names` of machines, or without any under all names, also those of dropped machines. Fails if
/// any part of the location that this needs cannot be listed.
///
/// All branches count. After a fork, the cluster has its earlier backups in one place and its later ones in another.
pub async fn of_host(host: &HostState, names: &BTreeSet<String>) -> Result<Vec<BackupSpan>> {
    let folder = host.live_settings().backups.folder.clone();
    let Some(root) = spawn_blocking(move || Location::from_backups_setting(&folder)).await?? else {
        return Ok(Vec::new());
    };
    let mut machines = Vec::new();
    let mut branches = vec![root];
    while let Some(branch) = branches.pop() {
        for child in branch.list_possible_children().await? {
            let name = machine_of_location(&child);
            // A file system of its own has `lost+found`, which only root may list.
            let is_machine = is_machine_folder(&child) && child != "lost+found";
            if is_branch(&child) {
                branches.push(branch.within(&child));
            } else if is_machine && (names.is_empty() || names.contains(&name)) {
                machines.push((branch.within(&child), name));
            }
        }
    }
    let lists = stream::iter(machines).map(|(location, name)| of_name(host, location, name));
    lists.buffer_unordered(CONCURRENT_LISTINGS_MAX).try_concat().await
}

/// Whether a folder's name is that of a branch. `names::branches` would pass over a link to a disk that is not mounted.
fn is_branch(folder: &str) -> bool {
    let number = folder.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
    number.is_some_and(|number| branch_name(number) == folder)
}

/// The spans of the machines that have had one name.
async fn of_name(host: &HostState, location: Location, name: String) -> Result<Vec<BackupSpan>> {
    let holder = host.directory.current().machine(&name).map(|record| host.origin(record.group));
    let mut indexes: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for file in location.list().await? {
        if let Some(StoredBackup { origin, index, .. }) = StoredBackup::from_name(&file.name) {
            let known = indexes.entry(origin).or_insert((index, index));
            *known = (known.0.min(index), known.1.max(index));
        }
    }
    let mut spans = Vec::new();
    for (origin, (first, newest)) in indexes {
        let last = if holder.as_ref() == Some(&origin) {
            // Its archive still grows.
            u64::MAX
        } else {
            let segments = segments_after(&archive_location(&location, &origin), newest).await?;
            segments.iter().map(|segment| segment.last).fold(newest, u64::max)
        };
        spans.push(BackupSpan { origin, first, last, name: name.clone() });
    }
    Ok(spans)
}
