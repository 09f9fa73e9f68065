//! The folders of the log, the directory and the machines. Each may be a link to another disk, or a mount point, and so
//! be missing or swapped while the rest of the data folder is right.
//!
//! Owns the file `owner`, which such a folder gets: the id of its data folder and that of its host, as JSON.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use telegraft_ports::anchor::AnchoredFolder;
use telegraft_raft::NodeId;
use telegraft_server_base::disk::files::replace_file;

use super::{advice::RUNBOOK, identity::Id};

/// The name of the file in a subfolder that says whose it is.
const OWNER_FILE: &str = "owner";

/// The host to which a subfolder belongs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// The id of the host's data folder.
    pub folder_id: Id,
    /// The host's id, for people.
    pub host_id: NodeId,
}

/// Creates a subfolder if necessary, and [anchors](telegraft_ports::anchor) it. Returns the path for all access to it.
///
/// # Errors
///
/// Fails if the subfolder cannot be opened, or belongs to another host.
pub fn open(data_dir: &Path, name: &str, owner: Owner) -> anyhow::Result<PathBuf> {
    let path = data_dir.join(name);
    ensure!(
        path.exists() || !path.is_symlink(),
        "{} is a link that leads nowhere: mount its disk, and start this host again; see {RUNBOOK}",
        path.display()
    );
    let folder = create_and_anchor(data_dir, &path).with_context(|| format!("cannot open {}", path.display()))?;
    if let Some(recorded) = read_owner(&folder) {
        ensure!(
            recorded.folder_id == owner.folder_id,
            "{} is on a disk of another host, whose id is {}: mount this host's own disk there, and start it again; see {RUNBOOK}",
            path.display(),
            recorded.host_id
        );
    }
    Ok(folder)
}

/// Creates the subfolder at `path` durably if it is missing, and returns the anchored path that leads to it.
fn create_and_anchor(data_dir: &Path, path: &Path) -> io::Result<PathBuf> {
    if !path.exists() {
        fs::create_dir(path)?;
        File::open(data_dir)?.sync_all()?;
    }
    Ok(AnchoredFolder::keep(File::open(path)?, path)?.path().to_owned())
}

/// The owner that is recorded in a subfolder. `None` if the file is missing or damaged: it is only a safeguard, and is
/// written again.
fn read_owner(folder: &Path) -> Option<Owner> {
    serde_json::from_slice(&fs::read(folder.join(OWNER_FILE)).ok()?).ok()
}

/// Records the owner in a subfolder that was [opened](open), if the subfolder is a link or a mount point, and has no
/// owner yet. An ordinary subfolder needs none, because it cannot be swapped without the rest of the data folder.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn record_owner(data_dir: &Path, name: &str, owner: Owner) -> anyhow::Result<()> {
    let path = data_dir.join(name);
    let folder = telegraft_ports::anchor::resolve(&path);
    if (path.is_symlink() || is_mount_point(data_dir, name)) && read_owner(&folder).is_none() {
        replace_file(&folder, OWNER_FILE, &owner).with_context(|| format!("cannot write in {}", path.display()))?;
    }
    Ok(())
}

/// Whether another file system is mounted at a subfolder.
pub fn is_mount_point(data_dir: &Path, name: &str) -> bool {
    match (fs::metadata(data_dir), fs::symlink_metadata(data_dir.join(name))) {
        (Ok(folder), Ok(subfolder)) => subfolder.is_dir() && subfolder.dev() != folder.dev(),
        _ => false,
    }
}

/// Whether a subfolder is missing or empty, like a mount point without its disk.
pub fn is_absent(data_dir: &Path, name: &str) -> bool {
    match fs::read_dir(data_dir.join(name)) {
        // A new file system has this folder.
        Ok(mut files) => files.all(|file| file.is_ok_and(|file| file.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
