//! Writes the new entries of many machines as one bundle, and the keys of their parts.

use std::{
    collections::BTreeSet,
    sync::atomic::Ordering::Relaxed,
    time::{Instant, SystemTime},
};

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use telegraft_object_store::{
    bundles::{BundleBuilder, BundleKey, KEY_BUNDLES_MAX, KeyFile, bundles_location},
    names::SegmentFile,
};
use telegraft_server_controllers::Progress;
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use super::{
    pace::Pace,
    replica::{ArchivedReplica, is_halted, read_log},
};
use crate::{archive_state::OpenKey, place::put_file, state::Backups};

/// Maximum size of a part, in bytes. So much data is worth a request of its own, and is then not written twice.
const PART_BYTES_MAX: usize = 1 << 20;
/// Size at which a bundle gets no further part, in bytes. It is held in memory, and a bucket takes it in one request.
const FULL_BYTES: usize = 6 << 20;
/// Number of parts that are prepared at a time. Each may need a key to be written, and holds a segment in memory.
const PARTS_AT_ONCE: usize = 16;

/// One machine's new entries, ready for a bundle.
struct Part<'r> {
    replica: &'r ArchivedReplica<'r>,
    key: OpenKey,
    segment: SegmentFile,
    file: Vec<u8>,
}

/// Saves the new entries of replicas, which are sorted by group. Returns the groups whose entries it has saved. The
/// others need segments.
pub(super) async fn write_bundles(
    backups: &Backups,
    host: &HostState,
    replicas: &[&ArchivedReplica<'_>],
    progress: &Progress,
) -> anyhow::Result<BTreeSet<u64>> {
    // A number of its own keeps the names of this round's keys from those of a round that has failed.
    let key_number = backups.archive_ledger.next_number.fetch_add(1, Relaxed);
    let preparations: Vec<BoxFuture<'_, _>> =
        replicas.iter().map(|replica| Box::pin(prepare(replica, key_number)) as _).collect();
    let mut prepared = stream::iter(preparations).buffered(PARTS_AT_ONCE);
    let mut saved = BTreeSet::new();
    let mut parts = Vec::new();
    let mut bytes = 0;
    while let Some(part) = prepared.try_next().await? {
        progress.advance();
        let Some(part): Option<Part<'_>> = part else { continue };
        saved.insert(part.replica.machine.group.id);
        bytes += part.file.len();
        parts.push(part);
        if bytes >= FULL_BYTES {
            write_bundle(backups, host, std::mem::take(&mut parts)).await?;
            bytes = 0;
        }
    }
    write_bundle(backups, host, parts).await?;
    Ok(saved)
}

/// Reads a replica's new entries, and writes a key for them if it has none. `None` if they need a segment.
async fn prepare<'r>(replica: &'r ArchivedReplica<'r>, key_number: u64) -> anyhow::Result<Option<Part<'r>>> {
    let machine = replica.machine.clone();
    let applied = replica.applied_index().await;
    let activation = replica.activation_up_to(applied);
    let log_after = replica.log_after();
    // The step that writes a segment also looks for gaps, and for a change of the engine.
    let first = replica.update(|known| {
        let is_plain = known.segments_through() >= log_after && known.checked_activation == activation;
        is_plain.then_some(known.saved_through + 1)
    });
    let Some(first) = first.flatten().filter(|first| *first <= applied && !is_halted(&machine)) else {
        return Ok(None);
    };
    let origin = replica.place.origin.clone();
    let read = move || {
        // The step that writes a segment reports a log that cannot be read, and stores modules once for all machines.
        let segment = read_log(&machine, first..=applied).ok().filter(|segment| segment.modules().is_empty())?;
        let file = segment.encode(&origin);
        let is_small = file.len() <= PART_BYTES_MAX && segment.indexes().contains(&applied);
        is_small.then(|| (SegmentFile::new(segment.indexes(), segment.time_us()), file))
    };
    let Some((segment, file)) = spawn_blocking(read).await? else { return Ok(None) };
    Ok(key_for(replica, segment, key_number).await?.map(|key| Part { replica, key, segment, file }))
}

/// The key that is to encrypt these entries. `None` if the machine's key is used up, so that it needs a segment first.
async fn key_for(replica: &ArchivedReplica<'_>, entries: SegmentFile, number: u64) -> anyhow::Result<Option<OpenKey>> {
    let host = &replica.machine.host;
    let open_key = replica.update(|known| {
        let key = known.key.as_mut()?;
        key.through = key.through.max(entries.last);
        Some(key.clone())
    });
    if let Some(key) = open_key.flatten() {
        // The other half of the numbers is for the bundles of this round.
        let is_usable = key.created_at.elapsed() < Pace::new(&replica.backups.settings).period
            && number < key.file.number + KEY_BUNDLES_MAX / 2;
        return Ok(is_usable.then_some(key));
    }
    let file = KeyFile { first: entries.first, writer: replica.backups.archive_ledger.writer, number };
    let key = OpenKey { file, key: BundleKey::random(), created_at: Instant::now(), through: entries.last };
    let archive = replica.place.archive();
    archive.create().await?;
    put_file(&archive, host, &file.name(), key.key.encode()).await?;
    Ok(replica.update(|known| known.key.insert(key).clone()))
}

/// Writes one bundle, unless it would be empty, and notes that its entries are saved.
async fn write_bundle(backups: &Backups, host: &HostState, mut parts: Vec<Part<'_>>) -> anyhow::Result<()> {
    let Some(first_part) = parts.first() else { return Ok(()) };
    let place = bundles_location(&first_part.replica.place.location.parent(), &host.cluster_prefix());
    let ledger = &backups.archive_ledger;
    let mut builder = BundleBuilder::new(ledger.writer, ledger.next_number.fetch_add(1, Relaxed));
    for Part { replica, key, segment, file } in &mut parts {
        let group = replica.machine.group.id;
        builder.add(group, &replica.place_id.name, key.file, &key.key, *segment, std::mem::take(file))?;
    }
    let keys_end = SystemTime::now().checked_add(Pace::new(&backups.settings).period);
    let (bundle, content) = builder.finish(keys_end.context("backups.interval is too long")?)?;
    ledger.has_new_bundles.store(true, Relaxed);
    place.create().await?;
    put_file(&place, host, &bundle.name(), content).await?;
    for Part { replica, segment, .. } in parts {
        replica.update(|known| known.note_saved(segment.last));
    }
    Ok(())
}
