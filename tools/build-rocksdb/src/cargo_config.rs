//! Writes `.cargo/config.toml` in the workspace's root. In every cargo command, with or without `make`, it tells the
//! build script of `librocksdb-sys` where the library is, and has test programs compiled without optimization. It is not
//! committed, because it contains a path of this computer.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};

/// The beginning of files that this program has written, in any of its versions.
const OWNED: &str = "# Written by `make`";

/// The rest of the file's first line.
const WHY: &str = "(tools/build-rocksdb). Without this file cargo compiles RocksDB itself, in a quarter of an hour.";

/// The setting that saves the optimization of test programs. Its path is relative to the workspace's root.
const WRAPPER: &str = "[build]\nrustc-workspace-wrapper = \".cargo/rustc-wrapper\"\n";

/// Writes the file for this library, unless it is up to date.
///
/// # Errors
///
/// If the file cannot be written, or another program has written it.
pub fn write(workspace: &Path, library: &Path) -> Result<()> {
    let path = file(workspace);
    let library = library.to_str().with_context(|| format!("{} is not UTF-8", library.display()))?;
    let text = text(library);
    write_wrapper(&path.with_file_name("rustc-wrapper"))?;
    let now = match fs::read_to_string(&path) {
        Ok(now) => now,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    if now == text {
        return Ok(());
    }
    if !now.is_empty() && !now.starts_with(OWNED) {
        if now.contains(library) {
            return Ok(());
        }
        bail!("{} is not written by `make`: add to it, or remove it\n\n{text}", path.display());
    }
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Writes the script beside the file that names it, so that both stay when another commit is checked out.
fn write_wrapper(path: &Path) -> Result<()> {
    const SCRIPT: &str = include_str!("rustc-wrapper.sh");
    let write = || {
        if fs::read_to_string(path).is_ok_and(|now| now == SCRIPT) {
            return Ok(());
        }
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(path, SCRIPT)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Whether this program has written the file, with this library.
pub fn names(workspace: &Path, library: &Path) -> bool {
    let now = fs::read_to_string(file(workspace)).unwrap_or_default();
    now.starts_with(OWNED) && library.to_str().is_some_and(|library| now.contains(&settings(library)))
}

fn file(workspace: &Path) -> PathBuf {
    workspace.join(".cargo/config.toml")
}

fn text(library: &str) -> String {
    format!("{OWNED} {WHY}\n{}\n{WRAPPER}", settings(library))
}

fn settings(library: &str) -> String {
    format!("[env]\nROCKSDB_LIB_DIR = {}\nROCKSDB_STATIC = \"1\"\n", quoted(library))
}

/// A TOML basic string.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_written_once_and_again_when_the_folder_changes() {
        let workspace = tempfile::tempdir().unwrap();
        let path = workspace.path().join(".cargo/config.toml");
        write(workspace.path(), Path::new("/a/b")).unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("ROCKSDB_LIB_DIR = \"/a/b\"\n"));
        assert!(names(workspace.path(), Path::new("/a/b")) && !names(workspace.path(), Path::new("/a/c")));
        write(workspace.path(), Path::new("/a/\"c\"")).unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("ROCKSDB_LIB_DIR = \"/a/\\\"c\\\"\"\n"));
    }

    #[test]
    fn a_file_with_the_first_line_of_another_version_is_written_again() {
        let workspace = tempfile::tempdir().unwrap();
        let path = workspace.path().join(".cargo/config.toml");
        write(workspace.path(), Path::new("/a/b")).unwrap();
        let now = fs::read_to_string(&path).unwrap();
        fs::write(&path, now.replace(WHY, "(elsewhere)")).unwrap();
        assert!(names(workspace.path(), Path::new("/a/b")));
        write(workspace.path(), Path::new("/a/b")).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), now);
    }

    #[test]
    fn a_file_that_the_user_wrote_is_left_alone() {
        let workspace = tempfile::tempdir().unwrap();
        let path = workspace.path().join(".cargo/config.toml");
        fs::create_dir_all(path.with_file_name("")).unwrap();
        fs::write(&path, "[build]\njobs = 1\n").unwrap();
        let refused = write(workspace.path(), Path::new("/a/b")).unwrap_err().to_string();
        assert!(refused.contains("ROCKSDB_LIB_DIR = \"/a/b\""), "{refused}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "[build]\njobs = 1\n");
        assert!(!names(workspace.path(), Path::new("/a/b")));
        fs::write(&path, "[env]\nROCKSDB_LIB_DIR = \"/a/b\"\nROCKSDB_STATIC = \"1\"\n").unwrap();
        write(workspace.path(), Path::new("/a/b")).unwrap();
    }
}
