//! [`RestoreLease`]: how a running restore keeps the hosts from removing files that it still needs.
//!
//! The restore writes an empty file `_cluster/reading-RANDOM` every few seconds, and removes the one before. Hosts remove
//! nothing while such a file is fresh, so a restore that is killed holds removals up only for minutes. Each file has a new name,
//! because a bucket may refuse to overwrite one.

use std::{convert::Infallible, path::Path, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{
    ListedFile, Location,
    names::{StoredBackup, is_branch, records_location},
};

/// The beginning of the names of the files.
const PREFIX: &str = "reading-";
/// Interval at which a restore writes a new file.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Age up to which a file counts. The store's clock sets the file's time, and that of a NAS may be minutes off.
const AGE_MAX: Duration = Duration::from_mins(10);
/// Age at which a host removes a file that a restore has left.
const LEFTOVER_AGE: Duration = Duration::from_mins(20);

/// The announcement of one restore.
pub struct RestoreLease {
    /// The location of all machines.
    root: Location,
    /// The file that was last written.
    file_name: Option<String>,
}

impl RestoreLease {
    /// The lease for reading from `place`: the place that `backups.folder` names, or a machine's folder or backup in it.
    /// `None` if it is something else, or if no host that heeds a lease has written there.
    pub async fn of_place(place: &Path) -> Option<Self> {
        let root = timeout(RENEWAL_INTERVAL, find_root(place)).await.ok()??;
        Some(Self { root, file_name: None })
    }

    /// The location of all machines that the lease is for.
    #[must_use]
    pub fn root(&self) -> &Location {
        &self.root
    }

    /// Runs `work`, while hosts remove no file of the location.
    ///
    /// The work also runs if the location cannot be written. It then has only the time for which hosts keep the chunks
    /// and segments of a removed backup in any case.
    pub async fn hold_during<T>(self, work: impl Future<Output = T>) -> T {
        let mut lease = self;
        // The first file precedes the work, which chooses its backups by listing them.
        lease.renew().await;
        // The renewals have a task of their own, because the work may block its task for long.
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let renewals = tokio::spawn(async move {
            tokio::select! {
                never = lease.keep_renewing() => match never {},
                _ = stopped => lease.remove_file().await,
            }
        });
        let result = work.await;
        drop(stop);
        let _ = renewals.await;
        result
    }

    /// Whether a restore is reading from the location of all machines. Removes what killed restores have left.
    ///
    /// # Errors
    ///
    /// If the location cannot be listed.
    pub async fn is_held(root: &Location) -> anyhow::Result<bool> {
        let place = records_location(root);
        let listed = place.list_after(PREFIX).await?;
        let is_leftover = |file: &&ListedFile| file.modified.elapsed().is_ok_and(|age| age > LEFTOVER_AGE);
        for file in listed.iter().filter(|file| file.name.starts_with(PREFIX)).filter(is_leftover) {
            // A bucket that still locks one of them probably locks the others.
            if place.remove(&file.name).await.is_err() {
                break;
            }
        }
        Ok(Self::is_among(&listed))
    }

    /// Like [`Self::is_held`], given the files in the location of the records.
    #[must_use]
    pub fn is_among(listed: &[ListedFile]) -> bool {
        // A time far in the future must not hold up removals for as long.
        let is_fresh = |file: &ListedFile| file.modified.elapsed().unwrap_or_else(|ahead| ahead.duration()) < AGE_MAX;
        listed.iter().any(|file| file.name.starts_with(PREFIX) && is_fresh(file))
    }

    async fn keep_renewing(&mut self) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.renew().await;
        }
    }

    /// Writes a new file. A failure is ignored, because credentials that may only read must be enough for a restore.
    async fn renew(&mut self) {
        let name = format!("{PREFIX}{:016x}", rand::random::<u64>());
        if matches!(timeout(RENEWAL_INTERVAL, records_location(&self.root).write_empty(&name)).await, Ok(Ok(()))) {
            self.remove_file().await;
            self.file_name = Some(name);
        }
    }

    async fn remove_file(&mut self) {
        if let Some(name) = self.file_name.take() {
            let _ = timeout(RENEWAL_INTERVAL, records_location(&self.root).remove(&name)).await;
        }
    }
}

/// The location of all machines to which `folder` belongs.
async fn find_root(folder: &Path) -> Option<Location> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let is_backup = StoredBackup::from_name(&name).is_some();
    let named = if is_backup {
        Location::open_for_file(folder).ok()?.0
    } else if name == "-" || name.ends_with(".tar") || folder.is_file() {
        // No host removes a backup that a command has written, so it needs no request.
        return None;
    } else {
        Location::open(folder).ok()?
    };
    let mut paths = folder.ancestors().skip(usize::from(is_backup));
    for root in [named.clone(), named.parent()] {
        // Only hosts that heed a lease begin a branch, or write the files `writer-…`.
        if paths.next().and_then(Path::file_name).is_some_and(|name| is_branch(&name.to_string_lossy())) {
            return Some(root);
        }
        let place = records_location(&root);
        if place.list_after("writer-").await.is_ok_and(|files| files.iter().any(|it| it.name.starts_with("writer-"))) {
            return Some(root);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::{fs, time::SystemTime};

    use super::*;

    #[tokio::test]
    async fn a_lease_is_held_during_the_work_and_not_long_after_a_kill() {
        let folder = tempfile::tempdir().unwrap();
        let root = Location::Folder(folder.path().to_owned());
        fs::create_dir(folder.path().join("_cluster")).unwrap();
        fs::write(folder.path().join("_cluster/writer-a-1-1"), "").unwrap();
        for named in ["", "main", "main/2023-11-14T22-13-20Z-a.7-12.tar"] {
            let lease = RestoreLease::of_place(&folder.path().join(named)).await.unwrap();
            let is_held = lease.hold_during(RestoreLease::is_held(&root)).await;
            assert!(is_held.unwrap(), "{named}");
            assert!(!RestoreLease::is_held(&root).await.unwrap());
        }
        let left = folder.path().join("_cluster/reading-1");
        fs::File::create(&left).unwrap().set_modified(SystemTime::now() - 2 * LEFTOVER_AGE).unwrap();
        assert!(!RestoreLease::is_held(&root).await.unwrap() && !left.exists());
        // The store's clock is seven minutes behind.
        fs::File::create(&left).unwrap().set_modified(SystemTime::now() - Duration::from_mins(7)).unwrap();
        assert!(RestoreLease::is_held(&root).await.unwrap());
    }

    #[tokio::test]
    async fn a_restore_from_a_branch_holds_that_branch() {
        let folder = tempfile::tempdir().unwrap();
        let branch = folder.path().join("_branch-5");
        fs::create_dir_all(branch.join("_cluster")).unwrap();
        fs::create_dir(folder.path().join("_cluster")).unwrap();
        fs::write(folder.path().join("_cluster/writer-a-1-1"), "").unwrap();
        for named in ["", "main", "main/2023-11-14T22-13-20Z-a.7-12.tar"] {
            let lease = RestoreLease::of_place(&branch.join(named)).await.unwrap();
            let is_held = lease.hold_during(RestoreLease::is_held(&Location::Folder(branch.clone()))).await;
            assert!(is_held.unwrap(), "{named}");
        }
    }
}
