//! Writes one scheduled backup: a complete file, or a recipe with the packs and the modules that the location lacks.

use std::{
    convert::Infallible,
    io::{BufWriter, Read as _, Write as _},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use telegraft_machine::read_backup;
use telegraft_object_store::{
    Draft, FailureKind, Location,
    names::StoredBackup,
    shared::{BackupContent, Packer, Recipe, SharedFile},
    verdict::Verdict,
};
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_cluster::modules::trials::TrialWorkspace;
use telegraft_server_controllers::Progress;
use telegraft_server_member::host::state::HostState;
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    history::mark_at,
    modules::ModuleListing,
    packs::Packs,
    place::{MachineLocation, put_file},
    sharing::shares_data,
    source::BackupSource,
    sources::{NO_SOURCE, Sources},
    state::Backups,
};

/// Interval at which a draft is renewed, if its backup has advanced.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Number of failed attempts in a row after which a backup does without the previous one, if that cannot be read.
const FAILURES_MAX: u32 = 3;
/// Bytes of a complete file that are written at a time.
const WRITE_BYTES: usize = 256 << 10;
/// Number of packs that are uploaded at a time. Each is in memory.
const UPLOADS_AT_ONCE: usize = 4;

/// A backup that is being written.
pub struct BackupAttempt<'a> {
    pub backups: &'a Arc<Backups>,
    pub host: &'a Arc<HostState>,
    pub sources: &'a Sources,
    pub workspace: &'a TrialWorkspace,
    /// The machine, and its place.
    pub record: &'a MachineRecord,
    pub place: &'a MachineLocation,
    pub progress: &'a Progress,
    pub started_at: SystemTime,
    /// Number of the attempts in a row that have failed before this one.
    pub failed_attempts: u32,
    /// What the last check has found, and when the newest backup was complete.
    pub verdict: Option<&'a Verdict>,
    pub last_written_at: Option<SystemTime>,
}

/// The backup with which a new one shares its chunks. It is empty if there is none.
#[derive(Default)]
struct PreviousBackup {
    recipe: Recipe,
}

impl Drop for PreviousBackup {
    fn drop(&mut self) {
        // A recipe may have millions of allocations, so freeing it here would block an I/O thread.
        let recipe = std::mem::take(&mut self.recipe);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || drop(recipe));
        }
    }
}

impl BackupAttempt<'_> {
    /// Writes the backup that follows the one with the name `last`. Returns `None` if another host has written a backup
    /// meanwhile.
    pub async fn write_after(&self, last: Option<String>) -> anyhow::Result<Option<StoredBackup>> {
        let Self { host, place, .. } = *self;
        let is_sharing = shares_data(self.backups, host).await?;
        let previous = if is_sharing { Some(self.read_previous(last.as_deref()).await?) } else { None };
        let reserve_bytes = host.reserve_bytes_for_copies();
        let draft = place
            .location
            .begin_draft(&self.backups.own_draft(place, host), &host.settings.data_dir, reserve_bytes)
            .await?;
        let draft = Arc::new(draft);
        let write = async {
            // The packs of that recipe are protected only since the draft exists. If there is a newer backup, they may
            // be gone.
            if place.newest().await? != last {
                return Ok(None);
            }
            self.write(&draft, previous).await.map(Some)
        };
        let written = tokio::select! {
            written = write => written,
            never = renew_on_progress(&draft, self.progress) => match never {},
        };
        if !matches!(written, Ok(Some(_))) {
            // Other hosts would take it for a backup that is being written.
            draft.discard().await;
        }
        draft.close();
        let stored = |index| StoredBackup { taken_at: self.started_at, origin: place.origin.clone(), index };
        Ok(written?.map(stored))
    }

    /// Reads the backup with this name. Its damage must not prevent the next one.
    async fn read_previous(&self, name: Option<&str>) -> anyhow::Result<PreviousBackup> {
        let Some(name) = name else { return Ok(PreviousBackup::default()) };
        let error = match async { Recipe::read_if_present(self.place.location.read(name).await?).await }.await {
            Ok(BackupContent::Recipe(recipe)) => return Ok(PreviousBackup { recipe }),
            Ok(BackupContent::Other(_)) => return Ok(PreviousBackup::default()),
            Ok(BackupContent::Damaged) => "it is damaged".to_owned(),
            Err(error) if FailureKind::of(&error) == FailureKind::Cold => return Ok(PreviousBackup::default()),
            Err(error) if !FailureKind::of(&error).is_about_file() && self.failed_attempts < FAILURES_MAX => {
                return Err(error);
            }
            Err(error) => chain(&*error),
        };
        tracing::warn!(error, file = name, "a backup cannot be used, so the next one shares no chunks with it");
        self.backups.verdicts.note_suspicion(self.record.group);
        Ok(PreviousBackup::default())
    }

    /// Writes the backup that follows the `last` one into a draft, and gives it its name. Returns its index. Without
    /// `last`, it is a complete file.
    async fn write(&self, draft: &Arc<Draft>, last: Option<PreviousBackup>) -> anyhow::Result<Index> {
        let Some(last) = last else { return self.write_whole(draft).await };
        let packs = Packs::list(self.place).await?;
        let own_draft = self.backups.own_draft(self.place, self.host);
        let removed = packs.remove_leftovers(self.place, &own_draft, &last.recipe, self.last_written_at, self.progress);
        if let Err(error) = removed.await {
            tracing::warn!(machine = self.record.name, error = chain(&*error), "unused chunks stay in backups.folder");
        }
        let usable = self.usable_packs(&last.recipe, &packs);
        let previous_source = (!last.recipe.packs.is_empty()).then_some(last.recipe.source);
        let last = Arc::new((last, usable));
        let mut first_error = None::<anyhow::Error>;
        for source in self.sources.ranked(self.record, previous_source) {
            if let Some(error) = &first_error {
                tracing::info!(machine = self.record.name, error = chain(&**error), "a backup tries another replica");
            }
            match self.upload(source, last.clone(), &packs.location).await? {
                Ok((recipe, index)) => return self.write_recipe(draft, recipe, index).await,
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!(NO_SOURCE)))
    }

    /// The positions of the packs of the `last` backup that this one may rely on: those that are `listed`, and that no
    /// check has found unusable.
    fn usable_packs(&self, last: &Recipe, listed: &Packs) -> Vec<usize> {
        let mut usable = Vec::new();
        for (position, pack) in last.packs.iter().enumerate() {
            if self.verdict.is_some_and(|verdict| verdict.unusable_packs.contains(&pack.name())) {
                continue;
            }
            if listed.has(pack) {
                usable.push(position);
            } else {
                self.backups.verdicts.note_suspicion(self.record.group);
            }
        }
        usable
    }

    /// Writes the backup as one complete file, which shares nothing. A draft cannot be begun again, so it is the next
    /// attempt that tries another replica.
    async fn write_whole(&self, draft: &Arc<Draft>) -> anyhow::Result<Index> {
        let sources = self.sources.ranked(self.record, None);
        let turn = (self.failed_attempts as usize).checked_rem(sources.len()).unwrap_or(0);
        let source = sources.into_iter().nth(turn).context(NO_SOURCE)?;
        let opened = source.open(self.host, self.workspace, &self.record.name, false).await?;
        let progress = self.progress.clone();
        let to = draft.clone();
        let write = move || {
            let mut buffered = BufWriter::with_capacity(WRITE_BYTES, &*to);
            opened.write(&mut buffered, &progress, &|| false)?;
            buffered.flush()?;
            // Check all of it: it may take the place of an older one.
            anyhow::Ok(read_backup(to.rewound_file()?, None)?.index)
        };
        let index = spawn_blocking(write).await??;
        let name = self.place.file_name(self.started_at, index);
        draft.finish(&name, &|_| self.progress.advance()).await?;
        Ok(index)
    }

    /// Uploads the modules that the location lacks, and the chunks that are in no usable pack of the `last` backup. The
    /// outer error is that of the location, the inner one that of the source.
    async fn upload(
        &self,
        source: BackupSource,
        last: Arc<(PreviousBackup, Vec<usize>)>,
        packs: &Location,
    ) -> anyhow::Result<anyhow::Result<(Recipe, Index)>> {
        let modules = &ModuleListing::list(&self.place.location.parent(), self.host).await?;
        let from = source.host();
        let opened = match source.open(self.host, self.workspace, &self.record.name, true).await {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        let (files, queue) = mpsc::channel(1);
        let host = self.host.clone();
        let backups = self.backups.clone();
        let origin = self.place.origin.clone();
        let progress = self.progress.clone();
        let packing = spawn_blocking(move || {
            let is_shared = |digest: &Digest| {
                host.directory.current().has_module(digest) && !backups.verified_modules.is_blocked(digest)
            };
            let upload = |file| files.blocking_send(file).map_err(|_| anyhow!("the upload has ended"));
            let mut packer = Packer::new(&last.0.recipe, &last.1, &is_shared, &upload);
            let info = opened.write(&mut packer, &progress, &|| files.is_closed())?;
            ensure!(info.origin == origin, "another machine has got its name meanwhile");
            Ok((packer.finish(origin, from)?, info.index))
        });
        let upload = |file: SharedFile| async move {
            match file {
                SharedFile::Module(digest, module) => {
                    modules.ensure_stored(&self.backups.verified_modules, digest, module).await
                }
                SharedFile::Pack(name, content) => {
                    packs.create().await?;
                    put_file(packs, self.host, &name, content).await
                }
            }
        };
        let uploads = ReceiverStream::new(queue).map(upload).buffer_unordered(UPLOADS_AT_ONCE);
        uploads.inspect_ok(|()| self.progress.advance()).try_collect::<()>().await?;
        Ok(packing.await?)
    }

    /// Writes the recipe of uploaded chunks, and gives it the backup's name. Removes it again if a file that it needs
    /// is gone.
    async fn write_recipe(&self, draft: &Arc<Draft>, mut recipe: Recipe, index: Index) -> anyhow::Result<Index> {
        if let Some(replica) = self.sources.own_replica(self.record) {
            recipe.last_entry = mark_at(replica, index).await;
        }
        let to = draft.clone();
        let write = move || {
            let mut file = Vec::new();
            recipe.write(BufWriter::new(&*to))?;
            to.rewound_file()?.read_to_end(&mut file)?;
            ensure!(recipe.is_intact_in(&file), "a backup that was just written cannot be read");
            Ok((recipe.packs.clone(), recipe.modules().collect::<Vec<_>>()))
        };
        let (packs, modules) = spawn_blocking(write).await??;
        let name = self.place.file_name(self.started_at, index);
        draft.finish(&name, &|_| self.progress.advance()).await?;
        // Only now do other hosts certainly see which files the backup needs. One may have removed some before that.
        let stored_packs = Packs::list(self.place).await?;
        let stored_modules = ModuleListing::list(&self.place.location.parent(), self.host).await?;
        if !packs.iter().all(|pack| stored_packs.has(pack)) || !modules.iter().all(|digest| stored_modules.has(digest))
        {
            self.place.location.remove(&name).await?;
            return Err(anyhow!("files that it needs were removed while it was written"));
        }
        Ok(index)
    }
}

/// Shows other hosts that a draft is still being written, also while a large state is read first. The draft of a backup
/// that hangs is not renewed, so another host can take over.
async fn renew_on_progress(draft: &Draft, progress: &Progress) -> Infallible {
    loop {
        let advanced_at = progress.advanced_at();
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if progress.advanced_at() > advanced_at {
            // If this fails, the next renewal is early enough.
            let _ = draft.refresh().await;
        }
    }
}
