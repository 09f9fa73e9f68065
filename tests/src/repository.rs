//! Finds the files of this repository.

use std::path::{Path, PathBuf};

/// The file or folder with this path from the repository's root.
pub fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}
