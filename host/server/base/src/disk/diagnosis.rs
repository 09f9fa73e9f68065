//! Diagnoses the disk after the log or the machine could not be written: full, failing, or gone. The error messages of
//! the libraries rarely tell.

use std::{
    io::{self, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use nix::errno::Errno;
use telegraft_ports::{chain, free_bytes};

/// Free space below which the disk counts as full, in bytes. The log's next files need more.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Number of bytes that are written to test the disk.
const PROBE_BYTES: usize = 64 << 10;
/// Time limit for this test; a working disk needs far less.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes what is wrong with the disk, and what to do. `None` if the folder can be written.
pub async fn diagnose(folder: &Path) -> Option<String> {
    let path = folder.to_owned();
    let probe = tokio::task::spawn_blocking(move || probe_disk(&path));
    let problem = match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(Ok(Ok(()))) => return None,
        Ok(Ok(Err(error))) => describe(&error),
        // A panic is reported elsewhere.
        Ok(Err(_)) => return None,
        Err(_) => "does not answer: it is failing, or its network is down".to_owned(),
    };
    Some(format!("the disk of {} {problem}", folder.display()))
}

/// The time that a small write with its sync takes in a folder. Leaves no file.
pub fn measure_sync_time(folder: &Path) -> io::Result<Duration> {
    let mut file = tempfile::tempfile_in(folder)?;
    let started_at = Instant::now();
    file.write_all(&[0x55])?;
    file.sync_data().map(|()| started_at.elapsed())
}

/// Checks that the folder has some free space, and that a temporary file can be written and synced in it.
fn probe_disk(folder: &Path) -> io::Result<()> {
    if free_bytes(folder)? < FREE_BYTES_MIN {
        return Err(Errno::ENOSPC.into());
    }
    let mut file = tempfile::tempfile_in(folder)?;
    file.write_all(&[0x55; PROBE_BYTES])?;
    file.sync_all()
}

/// The errors of a failing disk, or of a damaged file system.
const FAILING_DISK_ERRORS: &[Errno] = &[
    Errno::EIO,
    #[cfg(target_os = "linux")]
    Errno::EUCLEAN,
];

/// Describes an error of the disk, and what to do about it.
fn describe(error: &io::Error) -> String {
    let errno_of_error = error.raw_os_error().map(Errno::from_raw);
    let text = match errno_of_error {
        Some(Errno::ENOSPC | Errno::EDQUOT | Errno::EFBIG) => {
            "is full: free some space, and start this host again; see docs/operating/repair/full-disk.md"
        }
        Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ENODEV | Errno::ENXIO | Errno::ESTALE | Errno::ENOTCONN) => {
            "is gone: mount it again before this host is started, and do not create the folder in its place"
        }
        Some(Errno::EROFS) => {
            "is read-only, which the system does to a failing disk: check it, and start this host when it can be written"
        }
        Some(errno) if FAILING_DISK_ERRORS.contains(&errno) => {
            "is failing: check it. On another disk the host needs the steps of docs/operating/repair/lost-host.md"
        }
        Some(Errno::EMFILE | Errno::ENFILE) => {
            "cannot be checked, because no more files can be opened: raise the limit of open files (`ulimit -n`, LimitNOFILE)"
        }
        Some(Errno::EACCES | Errno::EPERM) => "cannot be written by this user: check the permissions",
        _ => return format!("cannot be written: {}", chain(error)),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_failing_and_lost_disks_are_told_apart() {
        for (errno, expected) in [
            (Errno::ENOSPC, "is full"),
            (Errno::EDQUOT, "is full"),
            (Errno::EIO, "is failing"),
            (Errno::EROFS, "is read-only"),
            (Errno::ENOENT, "is gone"),
            (Errno::ESTALE, "is gone"),
            (Errno::EMFILE, "no more files"),
            (Errno::EINVAL, "cannot be written: "),
        ] {
            let told = describe(&errno.into());
            assert!(told.contains(expected), "{errno}: {told}");
        }
    }

    #[tokio::test]
    async fn a_sound_disk_is_not_blamed_and_a_missing_folder_is_named() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(diagnose(folder.path()).await, None);
        let missing = folder.path().join("not mounted");
        let told = diagnose(&missing).await.unwrap();
        assert!(told.contains("not mounted is gone"), "{told}");
    }
}
