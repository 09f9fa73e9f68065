//! The lock that keeps other hosts out of a data folder. The log has a lock too, but a host writes its identity before it has a log.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::Path,
};

use anyhow::{Context as _, bail};

use super::identity::Identity;

/// Locks a data folder from the time that it exists until this value is dropped, or the process ends.
pub struct FolderLock(Option<File>);

impl FolderLock {
    /// Locks the folder if it exists.
    ///
    /// # Errors
    ///
    /// Fails if another host has it.
    pub fn of(data_dir: &Path) -> anyhow::Result<Self> {
        let folder = match File::open(data_dir) {
            Ok(folder) => folder,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self(None)),
            Err(error) => return Err(error).with_context(|| format!("cannot open {}", data_dir.display())),
        };
        match folder.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!(in_use(data_dir)),
            // Some network file systems cannot lock folders. The log's lock remains.
            Err(TryLockError::Error(error)) => tracing::warn!(%error, "the data folder cannot be locked"),
        }
        Ok(Self(Some(folder)))
    }

    /// Whether the folder existed at the start, or has been created since.
    pub fn has_folder(&self) -> bool {
        self.0.is_some()
    }

    /// Creates and locks the folder, if it did not exist at the start.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be created, or if another host has taken it meanwhile.
    pub fn create(&mut self, data_dir: &Path) -> anyhow::Result<()> {
        if self.0.is_none() {
            fs::create_dir_all(data_dir)
                .with_context(|| format!("cannot create the data folder {}", data_dir.display()))?;
            *self = Self::of(data_dir)?;
            if Identity::read(data_dir)?.is_some() {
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

fn in_use(data_dir: &Path) -> String {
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
        let [mut first, mut second, mut third] = [(); 3].map(|()| FolderLock::of(&folder).unwrap());
        assert!(!folder.exists());
        first.create(&folder).unwrap();
        Identity::new().write(&folder).unwrap();
        first.create(&folder).unwrap();
        assert!(second.create(&folder).unwrap_err().to_string().contains("another process"));
        assert!(FolderLock::of(&folder).is_err());

        // A new folder, because a child process of another test may hold the first lock for a moment.
        let late = parent.path().join("late");
        Identity::new().write(&late).unwrap();
        assert!(third.create(&late).unwrap_err().to_string().contains("mounted late"));
    }
}
