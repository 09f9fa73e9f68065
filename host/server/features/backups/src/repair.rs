//! [`Repair`]: writes again what a check has found missing or damaged, as far as the cluster still has it.

use std::collections::BTreeSet;

use telegraft_directory::ModuleFiles;
use telegraft_object_store::{
    FailureKind, Location,
    names::{StoredBackup, packs_location},
    shared::{BackupContent, Donor, PackRepair, Recipe},
};
use telegraft_restore::check::{Findings, ModuleFindings, Pace};
use telegraft_server_member::host::state::HostState;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    modules::ModuleListing,
    place::{MachineLocation, put_file},
    removal::tolerate_refusal,
    state::Backups,
};

/// The repair of one machine's files.
pub(crate) struct Repair<'a> {
    pub backups: &'a Backups,
    pub host: &'a HostState,
    pub place: &'a MachineLocation,
    /// The pace of the checks, which repairs share.
    pub pace: Pace,
}

impl Repair<'_> {
    /// Returns whether any file was written. A file that a bucket refuses to overwrite stays as it is.
    pub(crate) async fn run(
        &self,
        findings: &Findings,
        modules: &ModuleFindings,
        files: &ModuleFiles,
    ) -> anyhow::Result<bool> {
        let has_modules = mend_modules(self.backups, self.host, &self.place.location.parent(), modules, files).await?;
        Ok(self.mend_packs(findings).await? || has_modules)
    }

    /// Copies the chunks that damaged backups have lost from the other backups. Has one recipe in memory at a time.
    async fn mend_packs(&self, findings: &Findings) -> anyhow::Result<bool> {
        let suspect: &BTreeSet<String> = &findings.verdict.unusable_packs;
        if suspect.is_empty() {
            return Ok(false);
        }
        let mut repair = PackRepair::new(self.place.location.clone());
        for backup in findings.backups.iter().filter(|backup| findings.verdict.damaged.contains_key(&backup.name())) {
            let Some(recipe) = self.read_recipe(backup).await? else { continue };
            let suspect = suspect.clone();
            let add_needs = move || {
                repair.add_needs(&recipe, &suspect);
                repair
            };
            repair = spawn_blocking(add_needs).await?;
        }
        let packs = packs_location(&self.place.location, &self.place.origin);
        let mut has_mended = false;
        for backup in findings.backups.iter().rev() {
            if repair.open_packs().is_empty() {
                break;
            }
            let Some(recipe) = self.read_recipe(backup).await? else { continue };
            let donor = spawn_blocking(move || Donor::new(recipe)).await?;
            for name in repair.open_packs() {
                let Some(content) = repair.mend(&name, &donor).await? else { continue };
                sleep((self.pace)(content.len() as u64)).await;
                packs.create().await?;
                if tolerate_refusal(put_file(&packs, self.host, &name, content).await, &mut None)?.is_some() {
                    tracing::info!(
                        origin = self.place.origin,
                        file = name,
                        "lost chunks of backups were written again"
                    );
                    has_mended = true;
                }
            }
            spawn_blocking(move || drop(donor));
        }
        Ok(has_mended)
    }

    /// The recipe of a backup. `None` if it has no usable one, or if that names the packs of another origin.
    async fn read_recipe(&self, backup: &StoredBackup) -> anyhow::Result<Option<Recipe>> {
        let read = async {
            let content = self.place.location.read(&backup.name()).await?;
            Recipe::read_if_present(content).await
        };
        match read.await {
            Ok(BackupContent::Recipe(recipe)) if recipe.origin == self.place.origin => {
                sleep((self.pace)(prost::Message::encoded_len(&recipe) as u64)).await;
                Ok(Some(recipe))
            }
            Ok(_) => Ok(None),
            Err(error) if FailureKind::of(&error).is_about_file() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Writes the unusable modules that the directory still has to the location of all machines. Returns whether it has
/// written any.
pub(crate) async fn mend_modules(
    backups: &Backups,
    host: &HostState,
    root: &Location,
    modules: &ModuleFindings,
    files: &ModuleFiles,
) -> anyhow::Result<bool> {
    let mut has_mended = false;
    let verified = &backups.verified_modules;
    for digest in modules.unusable().filter(|digest| host.directory.current().has_module(digest)) {
        let files = files.clone();
        let module = spawn_blocking(move || files.bytes(&digest)).await??;
        verified.forget(&digest).await;
        let listing = ModuleListing::list(root, host).await?;
        let stored = listing.ensure_stored(verified, digest, module.into()).await;
        has_mended |= tolerate_refusal(stored, &mut None)?.is_some();
    }
    Ok(has_mended)
}
