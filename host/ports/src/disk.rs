//! The free space of a disk.

use std::{io, path::Path};

/// The disk space, in bytes, that this user can still use on the disk of `path`, as the system reports it.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let volume = nix::sys::statvfs::statvfs(path)?;
    Ok(volume.blocks_available().saturating_mul(volume.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_reported_and_a_missing_path_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        assert!(free_bytes(folder.path()).unwrap() > 0);
        assert_eq!(free_bytes(&folder.path().join("nowhere")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
