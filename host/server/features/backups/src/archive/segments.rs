//! [`SegmentWriter`]: finds what a machine's segments lack, and writes that.

use std::{io::Write as _, ops::RangeInclusive, sync::Arc, time::Instant};

use anyhow::ensure;
use telegraft_machine::{HistoryEvent, Segment};
use telegraft_object_store::names::{ModuleUse, SegmentFile, last_reachable_index, segments_after};
use telegraft_raft::Index;
use telegraft_server_controllers::Progress;
use tokio::task::spawn_blocking;

use super::{
    history::{Provenance, check_backup_provenance, check_provenance},
    replica::{ArchivedReplica, read_log},
};
use crate::{archive_state::Span, modules::ModuleListing, place::put_file, sharing::shares_data};

/// How far an attempt to archive a log has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    /// The segments have all entries that this host can supply.
    Done,
    /// There is no backup yet that the entries could follow.
    NoBackup,
}

/// What the location has of a machine.
struct Findings {
    /// What the segments have, or need not get from this host. The next segment continues it.
    span: Span,
    /// An entry to which segments lead from the newest backup.
    restorable_through: Index,
    /// The segments after either of these, sorted.
    segments: Vec<SegmentFile>,
    listed_at: Instant,
}

/// Writes the segments of one replica.
pub(super) struct SegmentWriter<'a> {
    pub replica: &'a ArchivedReplica<'a>,
    /// The name of a segment until it is complete. Two writers on this host must not share one.
    pub draft: String,
}

impl SegmentWriter<'_> {
    /// Writes the applied entries that the segments lack. Lists the archive first, unless the caller trusts the listing
    /// that was made at an earlier time.
    pub async fn catch_up(&self, trusted_listing_at: Option<Instant>, progress: &Progress) -> anyhow::Result<CatchUp> {
        let replica = self.replica;
        ensure!(!replica.machine.group.status.has_forked(), "this host's log has forked or is damaged");
        let applied = replica.applied_index().await;
        let (span, restorable_through) =
            replica.update(|known| (known.segments, known.restorable_through)).unwrap_or_default();
        let seamless = span.filter(|span| restorable_through >= span.through);
        let findings = match (seamless, trusted_listing_at) {
            (Some(span), Some(listed_at)) if span.through >= replica.log_after() => {
                Some(Findings { span, restorable_through, segments: Vec::new(), listed_at })
            }
            (Some(span), None) if span.through >= applied => return Ok(CatchUp::Done),
            _ => self.list(span, restorable_through, applied).await?,
        };
        let Some(Findings { mut span, mut restorable_through, mut segments, listed_at }) = findings else {
            return Ok(CatchUp::NoBackup);
        };
        loop {
            progress.advance();
            span.through = last_reachable_index(&segments, span.through);
            restorable_through = last_reachable_index(&segments, restorable_through);
            replica.update(|known| {
                known.restorable_through = known.restorable_through.max(restorable_through);
                known.note_segments(span);
            });
            if span.through >= applied {
                break;
            }
            // A host whose log begins later may have written later entries already. The new segment ends before those.
            let later = segments.partition_point(|segment| segment.first <= span.through);
            let last = segments.get(later).map_or(applied, |segment| applied.min(segment.first - 1));
            let boundary = replica.update(|known| known.backup_boundary).filter(|at| *at > span.through);
            let last = boundary.map_or(last, |boundary| boundary.min(last));
            segments.insert(later, self.write_segment(span.through + 1..=last).await?);
        }
        self.ask_after_engine_change(applied).await?;
        replica.update(|known| known.listed_at = Some(listed_at));
        Ok(CatchUp::Done)
    }

    /// Lists what the location has after the `known` span. `None` if the machine has no backup there that its entries
    /// could follow.
    async fn list(
        &self,
        known: Option<Span>,
        restorable_through: Index,
        applied: Index,
    ) -> anyhow::Result<Option<Findings>> {
        let ArchivedReplica { backups, machine, place, .. } = self.replica;
        let listed_at = Instant::now();
        place.location.create().await?;
        let stored = place.backups().await?;
        let Some(furthest) = stored.iter().max_by_key(|backup| backup.index) else { return Ok(None) };
        let newest = furthest.index;
        let oldest = stored.iter().map(|backup| backup.index).fold(newest, Index::min);
        let restorable_through = restorable_through.max(newest);
        // Nobody needs the entries before the oldest backup.
        let mut span = known.filter(|span| span.through >= oldest).unwrap_or(Span { after: 0, through: oldest });
        let log_after = self.replica.log_after();
        place.archive().create().await?;
        let mut segments =
            segments_after(&place.archive(), span.through.max(log_after).min(restorable_through)).await?;
        let checked_through = known.map_or(0, |span| span.through);
        let provenance = match check_provenance(self.replica, &mut segments, checked_through, applied).await? {
            Provenance::Own => check_backup_provenance(self.replica, furthest).await,
            foreign @ Provenance::Foreign(_) => foreign,
        };
        if let Provenance::Foreign(reason) = provenance {
            backups.branch_off(&machine.host, self.replica.place_id.branch, reason).await?;
            return Ok(None);
        }
        self.replica.update(|known| {
            // Another host may have taken the backup.
            if known.backup_boundary <= span.through {
                known.backup_boundary = newest;
            }
        });
        // This host cannot supply entries that its log no longer has.
        if last_reachable_index(&segments, span.through) < log_after {
            span = Span { after: log_after, through: log_after };
        }
        Ok(Some(Findings { span, restorable_through, segments, listed_at }))
    }

    /// Asks for a backup after the newest change of the engine. Its digest confirms a replay of the old engine's
    /// entries, and later points need no such replay.
    async fn ask_after_engine_change(&self, applied: Index) -> anyhow::Result<()> {
        let replica = self.replica;
        let activation = replica.activation_up_to(applied);
        if replica.update(|known| known.checked_activation) != Some(activation) {
            let reader = replica.machine.reader.clone();
            let history = spawn_blocking(move || reader.history(usize::MAX)).await??;
            let change = history.iter().find(|line| line.what == HistoryEvent::EngineChanged.as_str());
            replica.needs.ask_for_backup(change.map_or(0, |line| line.index));
            replica.update(|known| known.checked_activation = activation);
        }
        Ok(())
    }

    /// Writes one segment, which has as many of the `wanted` entries as fit, from the first one on.
    async fn write_segment(&self, wanted: RangeInclusive<Index>) -> anyhow::Result<SegmentFile> {
        let ArchivedReplica { machine, place, .. } = self.replica;
        let host = &machine.host;
        let segment = self.read_and_share_modules(wanted).await?;
        let reserve_bytes = host.reserve_bytes_for_copies();
        let draft = Arc::new(
            place.archive().begin_unannounced_draft(&self.draft, &host.settings.data_dir, reserve_bytes).await?,
        );
        let to = draft.clone();
        let origin = place.origin.clone();
        let fill = move || {
            (&*to).write_all(&segment.encode(&origin))?;
            ensure!(
                Segment::read(to.rewound_file()?, &origin).is_ok(),
                "a segment that was just written cannot be read"
            );
            Ok(SegmentFile::new(segment.indexes(), segment.time_us()))
        };
        let write = async {
            let archived = spawn_blocking(fill).await??;
            draft.finish(&archived.name(), &|_| {}).await.map(|()| archived)
        };
        let written = write.await;
        if written.is_err() {
            draft.discard().await;
        }
        draft.close();
        written
    }

    /// Reads the first of the `wanted` entries. If the location shares files, stores their modules there, so that the
    /// segment only names them.
    async fn read_and_share_modules(&self, wanted: RangeInclusive<Index>) -> anyhow::Result<Segment> {
        let ArchivedReplica { backups, machine, place, .. } = self.replica;
        let host = &machine.host;
        let is_sharing = shares_data(backups, host).await?;
        let machine = Arc::clone(machine);
        let read = move || {
            let mut segment = read_log(&machine, wanted)?;
            let directory = machine.host.directory.current();
            let shared = segment.share_modules(|digest| is_sharing && directory.has_module(digest));
            anyhow::Ok((segment, shared))
        };
        let (mut segment, shared) = spawn_blocking(read).await??;
        if shared.iter().any(|(module, _)| backups.verified_modules.is_blocked(module)) {
            segment.take_shared();
            shared.into_iter().for_each(|(_, bytes)| segment.add_module(bytes));
            return Ok(segment);
        }
        for (module, bytes) in shared {
            // The record that the segment uses a module is written before the segment, so that the module is not removed.
            let name = ModuleUse { origin: place.origin.clone(), last: *segment.indexes().end(), module }.name();
            let recorded = put_file(&place.location, host, &name, name.clone().into()).await;
            // An earlier attempt may have written the record, and a bucket may refuse to overwrite it.
            if recorded.is_err() && place.location.read(&name).await.is_err() {
                recorded?;
            }
            let listing = ModuleListing::list(&place.location.parent(), host).await?;
            listing.ensure_stored(&backups.verified_modules, module, bytes).await?;
        }
        Ok(segment)
    }
}
