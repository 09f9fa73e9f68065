//! The lock that keeps other hosts out of a data folder, and the mode that keeps other users out. The log has a lock too,
//! but a host writes its identity before it has a log.
//!
//! The lock belongs to an open folder, not to a path. So the host reaches its files through the
//! [anchor](telegraft_ports::anchor) of that folder, and can neither read nor write a folder that gets the same path
//! later.

use std::{
    fs::{self, File, Permissions, TryLockError},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, bail};
use telegraft_ports::anchor::AnchoredFolder;

use super::identity::Identity;

/// The bits of a mode that give access to other users than the owner.
const GROUP_AND_OTHERS: u32 = 0o077;
/// The bit of a folder that all users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Locks a data folder from the time that it exists until the process ends.
pub struct FolderLock {
    data_dir: PathBuf,
    /// `None` until the folder exists.
    locked: Option<Arc<AnchoredFolder>>,
}

impl FolderLock {
    /// Locks the folder and makes it private, if it exists.
    ///
    /// # Errors
    ///
    /// Fails if another host has it.
    pub fn acquire(data_dir: &Path) -> anyhow::Result<Self> {
        let folder = match File::open(data_dir) {
            Ok(folder) => folder,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { data_dir: data_dir.to_owned(), locked: None });
            }
            Err(error) => return Err(error).with_context(|| format!("cannot open {}", data_dir.display())),
        };
        match folder.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!(in_use_message(data_dir)),
            // Some network file systems cannot lock folders. The log's lock remains.
            Err(TryLockError::Error(error)) => tracing::warn!(%error, "the data folder cannot be locked"),
        }
        let locked =
            AnchoredFolder::keep(folder, data_dir).with_context(|| format!("cannot open {}", data_dir.display()))?;
        // Some file systems have no modes, and a read-only one fails later with a better message.
        if let Err(error) = make_private(locked.path()) {
            tracing::warn!(%error, "the data folder cannot be made private");
        }
        Ok(Self { data_dir: data_dir.to_owned(), locked: Some(locked) })
    }

    /// The path for all access to the data folder. It changes when the folder is [created](Self::create).
    pub fn path(&self) -> &Path {
        self.locked.as_deref().map_or(self.data_dir.as_path(), AnchoredFolder::path)
    }

    /// Whether the folder existed at the start, or has been created since.
    pub fn has_folder(&self) -> bool {
        self.locked.is_some()
    }

    /// Creates and locks the folder, if it did not exist at the start.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be created, or if another host has taken it meanwhile.
    pub fn create(&mut self) -> anyhow::Result<()> {
        if self.locked.is_none() {
            let data_dir = &self.data_dir.clone();
            fs::create_dir_all(data_dir)
                .with_context(|| format!("cannot create the data folder {}", data_dir.display()))?;
            *self = Self::acquire(data_dir)?;
            if Identity::read(self.path())?.is_some() {
                bail!(
                    "the data folder {} did not exist when this host started, and now has a host's data. If it is this host's, \
                     as on a disk that was mounted late, start the host again. Nothing was changed",
                    data_dir.display()
                );
            }
        }
        Ok(())
    }
}

/// Keeps other users out of a data folder. If it belongs to another user, as a container's volume may, keeps them out of
/// what the host has there. A folder that all users share is left alone: only the umask protects the files in it.
fn make_private(folder: &Path) -> io::Result<()> {
    let is_not_owner =
        |result: &io::Result<()>| result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    if fs::metadata(folder)?.permissions().mode() & STICKY != 0 {
        return Ok(());
    }
    let result = restrict_to_owner(folder);
    if !is_not_owner(&result) {
        return result;
    }
    for entry in fs::read_dir(folder)? {
        let result = restrict_to_owner(&entry?.path());
        if !is_not_owner(&result) {
            result?;
        }
    }
    Ok(())
}

fn restrict_to_owner(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS))
}

fn in_use_message(data_dir: &Path) -> String {
    format!(
        "another process uses the data folder {}: stop it, or give this host a `data_dir` of its own. Nothing was changed",
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_appears_later_is_not_taken_from_its_host() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("data");
        let [mut first, mut second] = [(); 2].map(|()| FolderLock::acquire(&folder).unwrap());
        assert!(!folder.exists());
        first.create().unwrap();
        Identity::new().write(first.path()).unwrap();
        first.create().unwrap();
        assert!(second.create().unwrap_err().to_string().contains("another process"));
        assert!(FolderLock::acquire(&folder).is_err());

        let late = parent.path().join("late");
        let mut third = FolderLock::acquire(&late).unwrap();
        Identity::new().write(&late).unwrap();
        assert!(third.create().unwrap_err().to_string().contains("mounted late"));
    }
}
