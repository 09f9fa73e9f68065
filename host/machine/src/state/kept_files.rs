//! The files of kept states, in the folder of a machine or a snapshot. `N` is the index of the activation.
//!
//! | file | what |
//! |---|---|
//! | `kept-N.state` | a [state](telegraft_states::State) |
//! | `kept-N.db` | a whole database: from a backup, or from below feature level 12. Or a line that says that the state is lost |
//! | `kept-N.pinned` | the state's position in the WAL, until it is [written](super::keeper) |

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use telegraft_ports::{FaultKind, MachineFault};
use telegraft_raft::Index;
use telegraft_sqlite::files::{file_fault, remove_database};
use telegraft_states::{EXTENSION, FileImage, Image, Store};

const PREFIX: &str = "kept-";
pub(crate) const PLAIN: &str = "db";
pub(crate) const PINNED: &str = "pinned";

/// The content of a file that stands for a lost state.
pub(crate) const LOST: &[u8] = b"This kept state was damaged, and is lost.\n";

/// The name of the whole database that is kept for the activation at `at`.
pub(crate) fn name(at: Index) -> String {
    format!("{PREFIX}{at}.{PLAIN}")
}

/// The index in such a name; `None` if the name is another one.
pub(crate) fn index_of(name: &str) -> Option<Index> {
    name.strip_prefix(PREFIX)?.strip_suffix(PLAIN)?.strip_suffix('.')?.parse().ok()
}

/// The path of that file. The others have other extensions.
pub(crate) fn path(dir: &Path, at: Index) -> PathBuf {
    dir.join(name(at))
}

/// The file at `plain` if it exists, and otherwise the state in its place.
pub(crate) fn in_either_form(plain: PathBuf) -> PathBuf {
    if plain.exists() { plain } else { plain.with_extension(EXTENSION) }
}

/// Whether this is the list of a state.
pub(crate) fn is_list(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

/// Opens the file at `plain`, or the state that has replaced it.
pub(crate) fn open(store: &Arc<Store>, plain: &Path) -> Result<Arc<dyn Image>, MachineFault> {
    match FileImage::open(plain) {
        Err(fault) if fault.kind == FaultKind::Damaged => Ok(store.open(&plain.with_extension(EXTENSION))?),
        _ if is_lost(plain) => Err(damaged(plain, "it is lost")),
        opened => Ok(Arc::new(opened?)),
    }
}

/// All files of kept states in a folder, also unfinished ones, the oldest first.
pub(crate) fn all_in(dir: &Path) -> Result<Vec<(Index, PathBuf)>, MachineFault> {
    let entries: Vec<_> = fs::read_dir(dir).and_then(Iterator::collect).map_err(|e| file_fault("list", dir, e))?;
    let index =
        |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(PREFIX)?.split_once('.')?.0.parse().ok();
    let mut found: Vec<_> = entries.iter().filter_map(|entry| Some((index(entry)?, entry.path()))).collect();
    found.sort_unstable();
    Ok(found)
}

/// The complete ones among them.
pub(crate) fn complete_in(dir: &Path) -> Result<Vec<(Index, PathBuf)>, MachineFault> {
    Ok(all_in(dir)?.into_iter().filter(|(at, file)| is_list(file) || *file == path(dir, *at)).collect())
}

/// Moves a kept state into `dir`, where it replaces the one in the other form too.
pub(crate) fn move_to(store: &Store, file: &Path, dir: &Path) -> Result<(), MachineFault> {
    let to = dir.join(file.file_name().unwrap_or_default());
    store.while_moving_lists(|| fs::rename(file, &to)).map_err(|e| file_fault("rename", file, e))?;
    remove_database(&to.with_extension(if is_list(file) { PLAIN } else { EXTENSION }))
        .inspect(|()| store.note_garbage())
}

/// Removes a kept state in both forms.
pub(crate) fn remove(dir: &Path, at: Index) -> Result<(), MachineFault> {
    [PLAIN, EXTENSION].iter().try_for_each(|extension| remove_database(&path(dir, at).with_extension(extension)))
}

/// Whether the file at `path` stands for a state that was [lost](mark_lost).
pub(crate) fn is_lost(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.len() == LOST.len() as u64)
        && fs::read(path).is_ok_and(|text| text == LOST)
}

/// Writes a file that stands for a kept state that no host has any more. Unlike a missing one, it does not count as
/// damage, which each host would try to repair from the others.
pub(crate) fn mark_lost(dir: &Path, at: Index) -> Result<(), MachineFault> {
    // It may be a link to the damaged file.
    remove(dir, at)?;
    fs::write(path(dir, at), LOST).map_err(|e| file_fault("write", &path(dir, at), e))
}

/// The fault of a kept state's file.
pub(crate) fn damaged(path: &Path, why: &str) -> MachineFault {
    MachineFault::new(format!("the kept state {} is damaged: {why}", path.display())).with_kind(FaultKind::Damaged)
}
