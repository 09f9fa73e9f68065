//! Which states of machines this host's scheduled backups and archives can restore. The names of their files say that.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use telegraft_object_store::{
    Location,
    names::{RECORDS_FOLDER, StoredBackup, archive_location, machine_of_location, segments_after},
};
use telegraft_proto::internal::BackupSpan;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

/// Number of machines whose backups are listed at a time.
const CONCURRENT_LISTINGS_MAX: usize = 8;

/// The spans of all machines, also of dropped ones. Fails if any part of the location cannot be listed.
pub async fn of_host(host: &HostState) -> Result<Vec<BackupSpan>> {
    let folder = host.settings.backups.folder.clone();
    let Some(all) = spawn_blocking(move || Location::from_backups_setting(&folder)).await?? else {
        return Ok(Vec::new());
    };
    let mut names = all.list_possible_children().await?;
    // A file system of its own has `lost+found`, which only root may list.
    names.retain(|name| name != RECORDS_FOLDER && name != "lost+found");
    let lists = stream::iter(names).map(|name| of_name(host, all.within(&name), machine_of_location(&name)));
    lists.buffer_unordered(CONCURRENT_LISTINGS_MAX).try_concat().await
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
