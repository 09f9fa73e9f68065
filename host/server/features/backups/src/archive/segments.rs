//! [`SegmentWriter`]: finds what a machine's archive lacks, and writes that as segments.

use std::{
    io::Write as _,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use anyhow::ensure;
use telegraft_machine::{HistoryEvent, Segment};
use telegraft_object_store::names::{ModuleUse, SegmentFile, last_reachable_index, segments_after};
use telegraft_raft::Index;
use telegraft_server_cluster::machines::Machine;
use telegraft_server_controllers::Progress;
use telegraft_server_replica::start::module_files;
use tokio::task::spawn_blocking;

use crate::{
    archive_state::ArchiveProgress,
    modules::ModuleListing,
    needs::ArchiveNeeds,
    place::{MachineLocation, put_file},
    sharing::shares_data,
    source::segment_of,
    state::Backups,
};

/// How far an attempt to archive a log has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    /// The archive has all entries that this host can supply.
    Done,
    /// There is no backup yet that the entries could follow.
    NoBackup,
}

/// Writes the segments of one replica.
pub(super) struct SegmentWriter<'a> {
    pub backups: &'a Backups,
    pub machine: &'a Arc<Machine>,
    pub needs: &'a ArchiveNeeds,
    pub place: MachineLocation,
    /// The name of a segment until it is complete. Two writers on this host must not share one.
    pub draft: String,
}

impl SegmentWriter<'_> {
    /// Writes the applied entries that the archive lacks.
    pub async fn catch_up(&self, known: &mut ArchiveProgress, progress: &Progress) -> anyhow::Result<CatchUp> {
        let Self { machine, needs, place, .. } = self;
        let group = &machine.group;
        ensure!(!group.status.has_forked(), "this host's log has forked or is damaged");
        group.refresh().await;
        let applied = group.applied_index();
        let through = needs.through();
        if through.min(known.restorable_through) >= applied {
            return Ok(CatchUp::Done);
        }
        let Some((oldest, newest)) = place.backup_index_range().await? else { return Ok(CatchUp::NoBackup) };
        // This host cannot supply entries that its log no longer has, and nobody needs those before the oldest backup.
        let mut through = through.max(oldest).max(machine.log.first_index().saturating_sub(1));
        known.restorable_through = known.restorable_through.max(newest);
        place.archive().create().await?;
        let mut segments = segments_after(&place.archive(), through.min(known.restorable_through)).await?;
        loop {
            progress.advance();
            through = last_reachable_index(&segments, through);
            needs.through.store(through, Relaxed);
            if through >= applied {
                break;
            }
            // A host whose log begins later may have written later entries already. The new segment ends before those.
            let later = segments.partition_point(|segment| segment.first <= through);
            let last = segments.get(later).map_or(applied, |segment| applied.min(segment.first - 1));
            segments.insert(later, self.write_segment(through + 1..=last).await?);
        }
        known.restorable_through = last_reachable_index(&segments, known.restorable_through);
        self.ask_after_engine_change(known, applied).await?;
        Ok(CatchUp::Done)
    }

    /// Asks for a backup after the newest change of the engine. Its digest confirms a replay of the old engine's
    /// entries, and later points need no such replay.
    async fn ask_after_engine_change(&self, known: &mut ArchiveProgress, applied: Index) -> anyhow::Result<()> {
        // Such a change counts as an activation.
        let activated = self.machine.reader.active().map_or(0, |active| active.record.activated_index).min(applied);
        if activated != known.checked_activation {
            let reader = self.machine.reader.clone();
            let history = spawn_blocking(move || reader.history(usize::MAX)).await??;
            let change = history.iter().find(|line| line.what == HistoryEvent::EngineChanged.as_str());
            self.needs.ask_for_backup(change.map_or(0, |line| line.index));
            known.checked_activation = activated;
        }
        Ok(())
    }

    /// Writes one segment, which has as many of the `wanted` entries as fit, from the first one on.
    async fn write_segment(&self, wanted: RangeInclusive<Index>) -> anyhow::Result<SegmentFile> {
        let Self { backups, machine, place, draft, .. } = self;
        let host = &machine.host;
        let archive = place.archive();
        let is_sharing = shares_data(backups, host).await?;
        let draft = Arc::new(
            archive.begin_unannounced_draft(draft, &host.settings.data_dir, host.reserve_bytes_for_copies()).await?,
        );
        let to = draft.clone();
        let origin = place.origin.clone();
        let machine = Arc::clone(machine);
        let fill = move || {
            let mut segment = segment_of(&machine, &module_files(&machine.host.settings.data_dir), wanted)?;
            let host = &machine.host;
            let shared = segment.share_modules(|digest| is_sharing && host.directory.current().has_module(digest));
            (&*to).write_all(&segment.encode(&origin))?;
            ensure!(
                Segment::read(to.rewound_file()?, &origin).is_ok(),
                "a segment that was just written cannot be read"
            );
            Ok((SegmentFile::new(segment.indexes(), segment.time_us()), shared))
        };
        let write = async {
            let (archived, shared) = spawn_blocking(fill).await??;
            // The record that the segment uses a module is written before the segment, so that the module is not removed.
            for (module, bytes) in shared {
                let name = ModuleUse { origin: place.origin.clone(), last: archived.last, module }.name();
                put_file(&place.location, host, &name, archived.name().into()).await?;
                ModuleListing::list(&place.location.parent(), host)
                    .await?
                    .ensure_stored(&backups.verified_modules, module, bytes)
                    .await?;
            }
            draft.finish(&archived.name(), &|_| {}).await.map(|()| archived)
        };
        let written = write.await;
        if written.is_err() {
            draft.discard().await;
        }
        draft.close();
        written
    }
}
