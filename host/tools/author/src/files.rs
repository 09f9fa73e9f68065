//! The files that `build.rs` embeds, and the reading and writing of a project's files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::BuildError;

/// An embedded file of a template or a library.
pub(crate) struct File {
    /// Its path in the project, or in the library's folder.
    pub place: &'static str,
    pub bytes: &'static [u8],
}

include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// The text of a file. Empty if it cannot be read.
pub(crate) fn read_text_or_empty(file: &Path) -> String {
    telegraft_ports::input::text(file).unwrap_or_default()
}

/// A folder, which need not exist, and those above it, without links.
pub(crate) fn canonical_ancestors(folder: &Path) -> Vec<PathBuf> {
    let folder = std::path::absolute(Path::new(".").join(folder)).unwrap_or_default();
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(folder.strip_prefix(above).ok()?));
    let real: PathBuf = folder.ancestors().find_map(real).unwrap_or_default().components().collect();
    real.ancestors().map(Path::to_owned).collect()
}

/// Writes a file. Creates its folder if necessary.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<(), BuildError> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(BuildError::at(parent))?;
    }
    fs::write(path, bytes).map_err(BuildError::at(path))
}

/// Locks a file or folder exclusively, waiting for other holders, until the result is dropped. Returns `None` without a
/// lock if that fails, as on some network file systems.
pub(crate) fn lock_exclusively(path: &Path) -> Option<fs::File> {
    fs::File::open(Path::new(".").join(path)).ok().filter(|file| file.lock().is_ok())
}

/// Removes the files below `path` that `keeps` refuses, and the folders that are empty then. Follows no links.
pub(crate) fn retain_files(path: &Path, keeps: &mut dyn FnMut(&Path) -> bool) -> io::Result<()> {
    if !fs::symlink_metadata(path)?.is_dir() {
        return if keeps(path) { Ok(()) } else { fs::remove_file(path) };
    }
    for entry in fs::read_dir(path)? {
        retain_files(&entry?.path(), keeps)?;
    }
    if fs::read_dir(path)?.next().is_none() { fs::remove_dir(path) } else { Ok(()) }
}

/// Whether Python has compiled this file from a source.
pub(crate) fn is_bytecode(file: &Path) -> bool {
    file.parent().is_some_and(|folder| folder.ends_with("__pycache__"))
}
