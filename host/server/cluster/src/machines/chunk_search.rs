//! Continues a rebuild that has found no sound snapshot on this disk: asks the other replicas, and then the backups,
//! for the single chunks that the snapshots lack. No source has to be whole or trusted, because a chunk counts only if
//! it has the right hash.
//!
//! Meanwhile the replica also asks for another host's whole state (see `engines`). Whichever succeeds first ends the
//! other.
//!
//! Sound backups may not be enough. A snapshot has the database's pages as they are, with the remains of moved and
//! deleted rows in their unused space, and its hashes cover those remains. A backup must not keep deleted rows, so it
//! has zeros there. Snapshots do not clear that space too, for two reasons: only a walk of the whole database tells
//! which bytes are unused, whereas a snapshot reads only what has changed; and a cleared chunk would no longer equal
//! the database's, which is the first source for mending it. So the search tells the operator how to restore the
//! backup.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{ChunkCopy, ChunkId};
use telegraft_ports::{MachineFault, WaitReason, chain};
use telegraft_proto::internal::{SnapshotRequest, WantedChunk};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_member::calling::client::Call;
use telegraft_server_replica::group::damage::DamageTracker;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{Machine, advice::restore_advice};

/// Maximum number of chunks that a source is asked for at a time: 4 MiB.
pub(crate) const BATCH_CHUNKS_MAX: usize = 256;
/// How long another host may take for one batch of chunks. Its disk may be failing too.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after the first round. It doubles with each further round.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause between rounds. Each round asks the other hosts, so a replica that returns is noticed soon.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest pause between rounds that also ask the backups, whose requests may cost money.
const BACKUP_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// A pause is at least this many times as long as its round, so that a hopeless search does not keep the sources busy.
const PAUSE_PER_ROUND_TIME: u32 = 4;

/// Has copies of the machines' data outside the replicas, as backups do. Each search gets its own, so a source may
/// remember what it has tried.
pub trait ChunkSource: Send + Sync {
    /// Passes what it has of the missing chunks to [`ChunkSearch::mend_from`].
    fn supply<'a>(&'a self, search: &'a mut ChunkSearch) -> BoxFuture<'a, anyhow::Result<()>>;
}

/// The search for the chunks that one replica lacks.
pub struct ChunkSearch {
    machine: Arc<Machine>,
    /// `None` until the snapshots have been read.
    missing_ids: Option<BTreeSet<ChunkId>>,
    /// Number of chunks that this search has mended.
    mended_count: usize,
    /// The `mended_count` at the last check of the snapshots; `None` before the first one.
    checked_count: Option<usize>,
    backup_backoff: Backoff,
    /// Rounds before this time do not ask the backups.
    backups_due_at: Instant,
}

impl ChunkSearch {
    pub(super) fn new(machine: Arc<Machine>) -> Self {
        Self {
            machine,
            missing_ids: None,
            mended_count: 0,
            checked_count: None,
            backup_backoff: Backoff::new(PAUSE_MIN, BACKUP_PAUSE_MAX),
            backups_due_at: Instant::now(),
        }
    }

    /// Searches while the replica waits for its data. Has it rebuilt as soon as one of its snapshots is sound.
    pub(super) async fn run(mut self, sources: Vec<Arc<dyn ChunkSource>>, damage: Arc<DamageTracker>) {
        let group = self.machine.group.id;
        self.machine.group.status.until_halted().await;
        let mut backoff = Backoff::new(PAUSE_MIN, ROUND_PAUSE_MAX);
        while self.waits_for_data() {
            let started_at = Instant::now();
            match self.ask_all_sources(&sources).await {
                Ok(true) if self.waits_for_data() => {
                    tracing::warn!(group, "a damaged snapshot was mended with chunks from other hosts or backups");
                    // The snapshots that must not be used were set aside when the rebuild began.
                    damage.request_rebuild(group, Index::MAX);
                    return;
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(group, error = chain(&*error), "the snapshots cannot be mended yet"),
            }
            sleep(backoff.next_pause().max(started_at.elapsed() * PAUSE_PER_ROUND_TIME)).await;
        }
    }

    /// The replica that lacks the chunks.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether no further chunk is needed.
    pub fn is_complete(&self) -> bool {
        !self.waits_for_data() || self.missing_ids.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// The chunks that are missing now, in portions that fit into memory.
    pub fn missing_batches(&self) -> Vec<Vec<ChunkId>> {
        let ids: Vec<ChunkId> = self.missing_ids.iter().flatten().copied().collect();
        ids.chunks(BATCH_CHUNKS_MAX).map(<[ChunkId]>::to_vec).collect()
    }

    /// Mends the snapshots from what a source has.
    ///
    /// # Errors
    ///
    /// Fails if the snapshots cannot be written, or if the replica no longer waits for its data.
    pub async fn mend_from(&mut self, copies: Vec<ChunkCopy>) -> anyhow::Result<()> {
        anyhow::ensure!(self.waits_for_data(), "the replica no longer waits for its data");
        if copies.is_empty() {
            return Ok(());
        }
        let mended_ids = self.in_folder(move |machine| machine.snapshots.mend_from(&copies)).await?;
        self.mended_count += mended_ids.len();
        if let Some(missing_ids) = &mut self.missing_ids {
            for id in &mended_ids {
                missing_ids.remove(id);
            }
        }
        Ok(())
    }

    /// Whether the replica still waits for its data, and has not ended.
    fn waits_for_data(&self) -> bool {
        let status = &self.machine.group.status;
        status.waits_for() == Some(WaitReason::Data) && !status.is_halted_by_host()
    }

    /// One round. Returns whether the replica can now be rebuilt from one of its snapshots.
    async fn ask_all_sources(&mut self, sources: &[Arc<dyn ChunkSource>]) -> anyhow::Result<bool> {
        let group = self.machine.group.id;
        if self.missing_ids.is_none() {
            let read = |machine: &Machine| machine.snapshots.missing_chunks(&|| machine.group.folder.is_closed());
            self.missing_ids = Some(self.in_folder(read).await?);
        }
        for peer_id in self.peers_to_ask() {
            if let Err(error) = self.ask_peer(peer_id).await {
                tracing::info!(group, from = peer_id, error = chain(&*error), "a host has not supplied chunks");
            }
        }
        if Instant::now() >= self.backups_due_at {
            self.ask_backups(sources).await;
        }
        if self.checked_count == Some(self.mended_count) || !self.waits_for_data() {
            return Ok(false);
        }
        // One sound snapshot is enough, even if another still lacks chunks.
        let check = |machine: &Machine| machine.snapshots.can_rebuild(None, machine.group.positions.first.get());
        let can_rebuild = self.mended_count > 0 && self.in_folder(check).await?;
        self.checked_count = Some(self.mended_count);
        if !can_rebuild {
            self.log_partial_result();
        }
        Ok(can_rebuild)
    }

    /// Asks the backups for all missing chunks, and sets the time at which they are asked again.
    async fn ask_backups(&mut self, sources: &[Arc<dyn ChunkSource>]) {
        let group = self.machine.group.id;
        let mended_before = self.mended_count;
        for source in sources {
            if !self.is_complete()
                && let Err(error) = source.supply(self).await
            {
                tracing::info!(group, error = chain(&*error), "the backups have not supplied chunks");
            }
        }
        if self.mended_count > mended_before {
            self.backup_backoff.reset();
        }
        self.backups_due_at = Instant::now() + self.backup_backoff.next_pause();
    }

    /// Tells the operator how far the search has come, and what to do if it comes no further.
    fn log_partial_result(&self) {
        let missing_count = self.missing_ids.as_ref().map_or(0, BTreeSet::len);
        // Without a snapshot that could be mended, the replica just waits for another host's whole state.
        if missing_count == 0 && self.mended_count == 0 {
            return;
        }
        let group = self.machine.group.id;
        let host = &self.machine.host;
        let advice = restore_advice(&host.live_settings().backups.folder, &host.machine_name(group));
        tracing::warn!(
            group,
            "the snapshots still lack chunks: {} mended, {missing_count} missing. The search continues. If no other \
             replica has the data, {advice}",
            self.mended_count
        );
    }

    /// The other hosts that are not down. Empty while some hosts of the cluster do not know requests for single chunks.
    fn peers_to_ask(&self) -> Vec<NodeId> {
        let host = &self.machine.host;
        let directory = host.directory.current();
        if !directory.supports(ClusterFeature::SingleChunks) {
            return Vec::new();
        }
        // Not only those that should have a replica: one that is being moved away may still have the chunks.
        host.peer_ids().into_iter().filter(|id| !host.is_down(*id)).collect()
    }

    /// Asks one host for all missing chunks, batch by batch, and mends the snapshots with those that it has.
    async fn ask_peer(&mut self, peer_id: NodeId) -> anyhow::Result<()> {
        for ids in self.missing_batches() {
            let copies = timeout(PEER_TIMEOUT, self.fetch(peer_id, &ids)).await??;
            let fetched_bytes: usize = copies.iter().map(|copy| copy.content.len()).sum();
            self.mend_from(copies).await?;
            // Like a whole snapshot, the chunks must leave the network to the other machines.
            let rate = self.machine.host.settings.snapshots.send_rate_max.max(1);
            sleep(Duration::from_secs_f64(fetched_bytes as f64 / rate as f64)).await;
        }
        Ok(())
    }

    /// Fetches one batch of chunks. The host answers with one message for each id, in the same order, and with an empty
    /// message for a chunk that it lacks.
    async fn fetch(&self, peer_id: NodeId, ids: &[ChunkId]) -> anyhow::Result<Vec<ChunkCopy>> {
        let to_message = |id: &ChunkId| WantedChunk {
            number: id.number as u32,
            bytes: id.bytes as u32,
            hash: Bytes::copy_from_slice(&id.hash),
        };
        let chunks = ids.iter().map(to_message).collect();
        let request = SnapshotRequest { group: self.machine.group.id, chunks, ..Default::default() };
        let mut answers = Call::to(&self.machine.host, peer_id).with_timeout(PEER_TIMEOUT).snapshot(request).await?;
        let mut copies = Vec::new();
        for id in ids {
            let Some(answer) = answers.message().await? else { break };
            if !answer.data.is_empty() {
                copies.push(ChunkCopy { id: *id, content: answer.data.into() });
            }
        }
        Ok(copies)
    }

    /// Runs work in the replica's folder, on a thread that may block.
    async fn in_folder<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Machine) -> Result<T, MachineFault> + Send + 'static,
    ) -> anyhow::Result<T> {
        let machine = self.machine.clone();
        Ok(spawn_blocking(move || machine.group.folder.run(|| work(&machine))).await??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds_in_a_day(pause_max: Duration) -> usize {
        let mut backoff = Backoff::new(PAUSE_MIN, pause_max);
        let mut elapsed = Duration::ZERO;
        let mut rounds = 0;
        while elapsed < Duration::from_secs(24 * 3600) {
            elapsed += backoff.next_pause();
            rounds += 1;
        }
        rounds
    }

    #[test]
    fn a_hopeless_search_asks_the_backups_hourly_and_the_hosts_every_minute() {
        // Twelve pauses lead up to the hour, and the jitter shortens each by up to half.
        assert!((24..=12 + 2 * 24 + 1).contains(&rounds_in_a_day(BACKUP_PAUSE_MAX)));
        assert!(rounds_in_a_day(ROUND_PAUSE_MAX) >= 24 * 60);
    }
}
