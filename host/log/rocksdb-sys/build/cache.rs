//! Keeps a build's files in `~/.cache/telegraft/rocksdb`, for other build folders, profiles and installations. The folder may be
//! removed at any time, and a build also works where it cannot be written.

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use anyhow::Result;

/// Puts the files with these names into `out`: those that are kept under `key`, or else those that `build` writes there.
pub fn fill(out: &Path, names: &[&str], key: &str, build: impl FnOnce() -> Result<()>) -> Result<()> {
    let Ok((folder, _lock)) = lock(key) else { return build() };
    if copy(&folder, out, names).is_ok() {
        return Ok(());
    }
    build()?;
    if let Err(error) = copy(out, &folder, names) {
        println!("cargo::warning=cannot keep RocksDB in {} for later builds: {error}", folder.display());
    }
    Ok(())
}

/// The folder of a key. Waits while another build has it, so that only one compiles.
fn lock(key: &str) -> io::Result<(PathBuf, File)> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache"))).ok_or(io::ErrorKind::NotFound)?;
    let folder = cache.join("telegraft/rocksdb").join(key);
    fs::create_dir_all(&folder)?;
    let lock = File::create(folder.join("lock"))?;
    lock.lock()?;
    Ok((folder, lock))
}

/// A copy gets its name only when it is complete and on the disk.
fn copy(from: &Path, to: &Path, names: &[&str]) -> io::Result<()> {
    let unfinished = to.join("unfinished");
    names.iter().try_for_each(|name| {
        fs::copy(from.join(name), &unfinished)?;
        File::open(&unfinished)?.sync_all()?;
        fs::rename(&unfinished, to.join(name))
    })
}
