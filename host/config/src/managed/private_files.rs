//! Writes files that only their owner can read, and the certificates beside them, atomically and durably. Paths are
//! [resolved](anchor::resolve), so they stay within a data folder that the host has opened.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use telegraft_ports::anchor;

/// Replaces or creates a file with the mode 0600. Missing folders are created with the mode 0700. After a crash, the
/// file has either its old or its new content. Blocks.
///
/// # Errors
///
/// Fails if the disk does.
pub fn replace(path: &Path, content: &str) -> anyhow::Result<()> {
    write_and_rename(&anchor::resolve(path), content, 0o600).with_context(|| format!("cannot write {}", path.display()))
}

/// Like [`replace`], with the mode 0644. It is for a certificate, which applications of other users read.
///
/// # Errors
///
/// Fails if the disk does.
pub fn replace_public(path: &Path, content: &str) -> anyhow::Result<()> {
    write_and_rename(&anchor::resolve(path), content, 0o644).with_context(|| format!("cannot write {}", path.display()))
}

/// Opens a folder, which is created with the mode 0700 if it is missing. Blocks.
///
/// # Errors
///
/// Fails if the disk does.
pub fn open_folder(path: &Path) -> anyhow::Result<File> {
    let folder = anchor::resolve(path);
    create_folder(&folder)
        .and_then(|()| File::open(&folder))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn write_and_rename(path: &Path, content: &str, mode: u32) -> io::Result<()> {
    let folder = parent_folder(path);
    create_folder(folder)?;
    let mut temporary_name = path.as_os_str().to_owned();
    temporary_name.push(".new");
    let temporary_path = PathBuf::from(temporary_name);
    // What a crash has left may have another mode. If it cannot be removed, the next line fails.
    let _ = fs::remove_file(&temporary_path);
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&temporary_path)?;
    // A host's umask has taken away what others may do with a public file.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary_path, path)?;
    File::open(folder)?.sync_all()
}

/// Creates a folder and its missing parents, each durably.
fn create_folder(folder: &Path) -> io::Result<()> {
    let parent = parent_folder(folder);
    if folder.try_exists()? || parent == folder {
        return Ok(());
    }
    create_folder(parent)?;
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

fn parent_folder(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
