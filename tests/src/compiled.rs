//! Keeps the modules that hosts have compiled, for the hosts of later clusters. Otherwise each of several hundred hosts would
//! compile the same few modules. A host checks a file in its cache before it uses it, so a failure here only costs time.

use std::{
    fs,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

/// The folder of compiled modules in a host's data folder.
pub const CACHE: &str = "modules";

/// The folder for this module as this build of the host compiles it, beside cargo's test programs.
fn folder(module: &[u8]) -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    ensure!(
        own.parent().is_some_and(|folder| folder.ends_with("deps")),
        "the demo and the campaign of faults are not tests"
    );
    let built = fs::metadata(crate::host::binary()?)?.modified()?;
    let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((built, module));
    Ok(own.with_file_name("compiled-modules").join(format!("{key:016x}")))
}

/// Puts the module into a host's cache, if it is kept.
pub(crate) fn give(module: &[u8], data_dir: &Path) -> Result<()> {
    for file in fs::read_dir(folder(module)?)? {
        let file = file?;
        fs::copy(file.path(), data_dir.join(CACHE).join(file.file_name()))?;
    }
    Ok(())
}

/// Keeps the module with this digest from a host's cache, unless it is kept already.
pub(crate) fn keep(module: &[u8], digest: &str, data_dir: &Path) -> Result<()> {
    let folder = folder(module)?;
    let parent = folder.parent().context("a folder")?;
    let mut files = fs::read_dir(data_dir.join(CACHE))?.filter_map(Result::ok);
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with(digest)).context("not compiled")?;
    fs::create_dir_all(parent)?;
    // Other tests see the folder only when it is complete.
    let new = tempfile::tempdir_in(parent)?;
    fs::copy(file.path(), new.path().join(file.file_name()))?;
    Ok(fs::rename(new.path(), folder)?)
}
