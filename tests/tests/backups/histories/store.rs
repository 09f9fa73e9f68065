//! [`Store`]: reads and damages the files in `backups.folder`. It knows only their names, and the fields of a verdict.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::script::{Damage, FileKind, Harm};
use crate::backups::scheduled::{files, verdicts_on_main};

/// The folder that `backups.folder` names, a branch in it, or a copy of either.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Store(pub PathBuf);

/// What a host has found when it last checked `main`.
#[derive(Debug)]
pub struct Verdict {
    /// When the check began, in microseconds since the Unix epoch.
    pub checked_us: u64,
    /// The names of the backups and segments that cannot be restored.
    pub damaged: BTreeSet<String>,
    /// The newest index to which sound files lead.
    pub restorable_index: u64,
    pub needs_backup: bool,
}

/// A file that was harmed.
pub struct HarmedFile {
    pub kind: FileKind,
    pub name: String,
    pub harm: Harm,
    pub former_content: Vec<u8>,
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The newest entry in a backup or a segment, by its name.
pub fn last_index_in(name: &str) -> Option<u64> {
    match name.strip_suffix(".tar") {
        Some(backup) => backup.rsplit_once('-')?.1.parse().ok(),
        None => name.split_once('-')?.0.parse().ok(),
    }
}

pub fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cannot copy {}", from.display());
    Ok(())
}

impl Store {
    /// The newest branch in this folder, or else the folder itself.
    pub fn newest_branch(&self) -> Result<Self> {
        let names = fs::read_dir(&self.0)?.flatten().map(|file| name_of(&file.path()));
        let newest = names.filter_map(|name| name.strip_prefix("_branch-")?.parse::<u64>().ok()).max();
        Ok(newest.map_or_else(|| self.clone(), |number| Self(self.0.join(format!("_branch-{number}")))))
    }

    /// The folder of the machine `main`.
    pub fn main(&self) -> PathBuf {
        self.0.join("main")
    }

    fn files(&self, kind: FileKind) -> Vec<PathBuf> {
        let found = match kind {
            FileKind::Backup => files(&self.main(), ".tar"),
            FileKind::Pack => files(&self.main(), ".pack"),
            FileKind::Segment => files(&self.main(), ".segment"),
            FileKind::Module => files(&self.0.join("_cluster"), ".wasm"),
        };
        found.into_keys().collect()
    }

    pub fn names(&self, kind: FileKind) -> BTreeSet<String> {
        self.files(kind).iter().map(|file| name_of(file)).collect()
    }

    /// The newest entry in any backup, or in any segment.
    pub fn last_index(&self, kind: FileKind) -> u64 {
        self.names(kind).iter().filter_map(|name| last_index_in(name)).max().unwrap_or(0)
    }

    /// The newest verdict. Fails if there is none, or if a host replaces it in this moment.
    pub fn verdict(&self) -> Result<Verdict> {
        let file = verdicts_on_main(&self.0).pop().context("there is no verdict")?;
        let stored: Value = serde_json::from_slice(&fs::read(file)?)?;
        Ok(Verdict {
            checked_us: stored["checked_us"].as_u64().context("no time")?,
            damaged: stored["damaged"].as_object().context("no damaged files")?.keys().cloned().collect(),
            restorable_index: stored["restorable"]["index"].as_u64().unwrap_or(0),
            needs_backup: !stored["needs_backup_from"].is_null(),
        })
    }

    /// Harms a file. `None` if no file is left. No host may be running.
    pub fn damage(&self, damage: Damage) -> Result<Option<HarmedFile>> {
        let kind = if self.files(damage.kind).is_empty() { FileKind::Backup } else { damage.kind };
        let mut candidates = self.files(kind);
        // The names of packs are random.
        candidates.sort_by_key(|file| fs::metadata(file).and_then(|about| about.modified()).ok());
        let Some(file) = candidates.iter().rev().cycle().nth(damage.age) else { return Ok(None) };
        let modified = fs::metadata(file)?.modified()?;
        let mut content = fs::read(file)?;
        let harmed = HarmedFile { kind, name: name_of(file), harm: damage.harm, former_content: content.clone() };
        let offset_of = |place: usize| content.len() * place / 1_000;
        match damage.harm {
            Harm::Remove => {
                fs::remove_file(file)?;
                return Ok(Some(harmed));
            }
            Harm::Truncate { place } => {
                let bytes = offset_of(place);
                content.truncate(bytes);
            }
            Harm::FlipBit { place, bit } => {
                let offset = offset_of(place);
                if let Some(byte) = content.get_mut(offset) {
                    *byte ^= 1 << bit;
                }
            }
        }
        fs::write(file, content)?;
        // A failing disk does not announce what it does.
        fs::File::options().append(true).open(file)?.set_modified(modified)?;
        Ok(Some(harmed))
    }

    /// Whether the store has this file with another content than before the harm. A host may have written it again.
    pub fn has_changed(&self, harmed: &HarmedFile) -> bool {
        let file = self.files(harmed.kind).into_iter().find(|file| name_of(file) == harmed.name);
        file.and_then(|file| fs::read(file).ok()).is_some_and(|content| content != harmed.former_content)
    }

    /// Lets the drafts of a killed host look old. Other hosts would wait ten minutes for them.
    pub fn age_drafts_of(&self, host: u64) -> Result<()> {
        for draft in files(&self.0, "unfinished-").keys().filter(|draft| name_of(draft).ends_with(&format!("-{host}")))
        {
            // Another host may have removed it meanwhile.
            if let Ok(draft) = fs::File::options().append(true).open(draft) {
                draft.set_modified(SystemTime::UNIX_EPOCH)?;
            }
        }
        Ok(())
    }
}
