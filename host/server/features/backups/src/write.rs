//! Writes one scheduled backup: a complete file, or a recipe with the packs and the modules that the location lacks.

use std::{
    io::{BufWriter, Read as _, Write as _},
    sync::Arc,
    time::SystemTime,
};

use anyhow::{anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use telegraft_machine::read_backup;
use telegraft_object_store::{
    Draft, Location,
    shared::{BackupContent, Packer, Recipe, SharedFile},
};
use telegraft_ports::{Digest, chain};
use telegraft_raft::Index;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    modules::ModuleListing,
    packs::Packs,
    place::{MachineLocation, put_file},
    source::BackupSource,
    state::Backups,
};

/// Bytes of a complete file that are written at a time.
const WRITE_BYTES: usize = 256 << 10;
/// Number of packs that are uploaded at a time. Each is in memory.
const UPLOADS_AT_ONCE: usize = 4;

/// A backup that is being written.
pub struct BackupAttempt<'a> {
    pub backups: &'a Backups,
    pub machines: &'a Machines,
    /// The machine's name, and its place.
    pub name: &'a str,
    pub place: &'a MachineLocation,
    pub started_at: SystemTime,
    /// Whether a file that cannot be read fails this attempt. Otherwise its data is uploaded again.
    pub may_fail: bool,
}

/// The backup with which a new one shares its chunks. It is empty if there is none.
#[derive(Default)]
pub struct PreviousBackup {
    name: String,
    pub recipe: Recipe,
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
    fn host(&self) -> &Arc<HostState> {
        &self.machines.shared().host
    }

    /// Reads the backup with this name. Its damage must not prevent the next one.
    pub async fn read_previous(&self, name: Option<&str>) -> anyhow::Result<PreviousBackup> {
        let Some(name) = name else { return Ok(PreviousBackup::default()) };
        let error = match async { Recipe::read_if_present(self.place.location.read(name).await?).await }.await {
            Ok(BackupContent::Recipe(recipe)) => return Ok(PreviousBackup { name: name.to_owned(), recipe }),
            Ok(BackupContent::Other(_)) => return Ok(PreviousBackup::default()),
            Ok(BackupContent::Damaged) => "it is damaged".to_owned(),
            Err(error) if self.may_fail => return Err(error),
            Err(error) => chain(&*error),
        };
        tracing::warn!(error, file = name, "a backup cannot be used, so the next one shares no chunks with it");
        self.backups.status.damaged.lock().insert(self.name.to_owned(), name.to_owned());
        Ok(PreviousBackup::default())
    }

    /// Writes the backup that follows the `last` one into a draft, from the `preferred` source if that works. Gives it
    /// its name, and removes those that are no longer kept. Returns its index. Without `last`, it is a complete file.
    pub async fn write(
        &self,
        draft: &Arc<Draft>,
        last: Option<PreviousBackup>,
        preferred: Option<BackupSource>,
        usual: BackupSource,
    ) -> anyhow::Result<Index> {
        let packs = Packs::list(self.place).await?;
        let settings = &self.host().settings.backups;
        let own_draft = self.place.draft(self.host().id());
        if let Err(error) =
            packs.remove_unused(self.place, &own_draft, &self.backups.spared_packs, settings.interval / 2).await
        {
            tracing::warn!(machine = self.name, error = chain(&*error), "unused chunks stay in backups.folder");
        }
        let Some(last) = last else { return self.write_whole(draft, usual).await };
        let usable = packs.usable(&last.recipe, self.name, settings.kept as u64, self.may_fail).await?;
        if usable.len() < last.recipe.packs.len() {
            self.backups.status.damaged.lock().insert(self.name.to_owned(), last.name.clone());
        }
        let last = Arc::new((last, usable));
        if let Some(source) = preferred {
            match self.upload(source, last.clone(), &packs.location).await? {
                Ok((recipe, index)) => return self.write_recipe(draft, recipe, index).await,
                Err(error) => {
                    tracing::info!(machine = self.name, error = chain(&*error), "a backup tries another replica");
                }
            }
        }
        let (recipe, index) = self.upload(usual, last, &packs.location).await??;
        self.write_recipe(draft, recipe, index).await
    }

    /// Writes the backup as one complete file, which shares nothing.
    async fn write_whole(&self, draft: &Arc<Draft>, source: BackupSource) -> anyhow::Result<Index> {
        let opened = source.open(self.machines, self.name, false).await?;
        let to = draft.clone();
        let write = move || {
            let mut buffered = BufWriter::with_capacity(WRITE_BYTES, &*to);
            opened.write(&mut buffered, &|| false)?;
            buffered.flush()?;
            // Check all of it: it may take the place of an older one.
            anyhow::Ok(read_backup(to.rewound_file()?, None)?.index)
        };
        let index = spawn_blocking(write).await??;
        let name = self.place.file_name(self.started_at, index);
        draft.finish(&name, &|_| {}).await?;
        self.place.remove_surplus(&name, self.host()).await.map(|()| index)
    }

    /// Uploads the modules that the location lacks, and the chunks that are in no usable pack of the `last` backup. The
    /// outer error is that of the location, the inner one that of the source.
    async fn upload(
        &self,
        source: BackupSource,
        last: Arc<(PreviousBackup, Vec<usize>)>,
        packs: &Location,
    ) -> anyhow::Result<anyhow::Result<(Recipe, Index)>> {
        let modules = &ModuleListing::list(&self.place.location.parent(), self.host()).await?;
        let from = source.host();
        let opened = match source.open(self.machines, self.name, true).await {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        let (files, queue) = mpsc::channel(1);
        let host = self.host().clone();
        let origin = self.place.origin.clone();
        let packing = spawn_blocking(move || {
            let is_shared = |digest: &Digest| host.directory.current().has_module(digest);
            let upload = |file| files.blocking_send(file).map_err(|_| anyhow!("the upload has ended"));
            let mut packer = Packer::new(&last.0.recipe, &last.1, &is_shared, &upload);
            let info = opened.write(&mut packer, &|| files.is_closed())?;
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
                    put_file(packs, self.host(), &name, content).await
                }
            }
        };
        ReceiverStream::new(queue).map(upload).buffer_unordered(UPLOADS_AT_ONCE).try_collect::<()>().await?;
        Ok(packing.await?)
    }

    /// Writes the recipe of uploaded chunks, and gives it the backup's name. Removes it again if a file that it needs
    /// is gone.
    async fn write_recipe(&self, draft: &Arc<Draft>, recipe: Recipe, index: Index) -> anyhow::Result<Index> {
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
        draft.finish(&name, &|_| {}).await?;
        // Only now do other hosts certainly see which files the backup needs. One may have removed some before that.
        let stored_packs = Packs::list(self.place).await?;
        let stored_modules = ModuleListing::list(&self.place.location.parent(), self.host()).await?;
        if !packs.iter().all(|pack| stored_packs.has(pack)) || !modules.iter().all(|digest| stored_modules.has(digest))
        {
            self.place.location.remove(&name).await?;
            return Err(anyhow!("files that it needs were removed while it was written"));
        }
        self.place.remove_surplus(&name, self.host()).await.map(|()| index)
    }
}
