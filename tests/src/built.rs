//! Finds the program and the libraries that tests run. Cargo does not build them with a test program, so they may be
//! stale.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

/// Name of the environment variable with the path of the binary to test.
pub const BINARY_VARIABLE: &str = "TELEGRAFT_BIN";

const ADVICE: &str = "`make test IN=PROGRAM ONLY=NAME` builds all that a test needs, and runs it";

/// The path of the `telegraft` binary: the one in `TELEGRAFT_BIN`, or the one in the folder of the running executable.
///
/// # Errors
///
/// If there is none, or if the one in the folder is older than its sources. The message says how to build it.
pub fn binary() -> Result<PathBuf> {
    if let Some(named) = env::var_os(BINARY_VARIABLE).map(PathBuf::from) {
        ensure!(named.is_file(), "{BINARY_VARIABLE} is set to {}, which is not a file", named.display());
        return Ok(named);
    }
    find("telegraft")
}

/// The path of a library of `tests/disk`.
pub(crate) fn library(name: &str) -> Result<PathBuf> {
    find(&format!("examples/lib{name}.so"))
}

/// The path of a file that cargo has built. The demo and the campaigns run from target/debug, examples from
/// target/debug/examples, and tests from target/debug/build/PACKAGE/HASH/out.
///
/// # Errors
///
/// If it is missing. In a test run also if it is stale, unless `TELEGRAFT_BIN` is set, as `make test` does after its
/// build.
pub fn find(name: &str) -> Result<PathBuf> {
    let own = env::current_exe().context("getting the path of the running executable")?;
    let folders = [1, 2, 5].into_iter().filter_map(|levels_up| own.ancestors().nth(levels_up));
    let found = folders.map(|folder| folder.join(name)).find(|file| file.is_file());
    let found = found.with_context(|| format!("{name} is not built. {ADVICE}"))?;
    // Cargo sets the first variable for a test, whose children inherit it. A campaign goes on while people edit.
    if env::var_os("CARGO_MANIFEST_DIR").is_some() && env::var_os(BINARY_VARIABLE).is_none() {
        ensure_current(&found)?;
    }
    Ok(found)
}

fn ensure_current(program: &Path) -> Result<()> {
    let built = fs::metadata(program)?.modified()?;
    // A commit changes only what `--version` prints.
    let is_code = |source: &PathBuf| !source.iter().any(|part| part.as_encoded_bytes().ends_with(b".git"));
    for source in telegraft_components::sources_of(program).context(ADVICE)?.into_iter().filter(is_code) {
        let is_older = fs::metadata(&source).and_then(|file| file.modified()).is_ok_and(|changed| changed <= built);
        ensure!(is_older, "{} has changed since {} was built. {ADVICE}", source.display(), program.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_program_is_refused_if_a_source_is_newer_or_gone() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let [program, source] = ["telegraft", "a source.rs"].map(|name| folder.path().join(name));
        let escaped = source.display().to_string().replace(' ', "\\ ");
        fs::write(program.with_extension("d"), format!("{}: {escaped} /gone/.git/HEAD\n", program.display()))?;
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        fs::File::create(&program)?.set_modified(at(20))?;

        fs::File::create(&source)?.set_modified(at(10))?;
        ensure_current(&program)?;
        fs::File::create(&source)?.set_modified(at(30))?;
        assert!(ensure_current(&program).unwrap_err().to_string().contains("a source.rs has changed"));
        fs::remove_file(&source)?;
        assert!(ensure_current(&program).is_err());
        Ok(())
    }
}
