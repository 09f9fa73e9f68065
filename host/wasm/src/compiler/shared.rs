//! Lets the hosts of a test run, or of `telegraft dev`, share compiled modules. Otherwise each would compile the same
//! few.
//!
//! Both name a folder in [`SHARED_VARIABLE`]. Without that variable, this file does nothing. A failure here only costs
//! time.

use std::{
    env,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use telegraft_ports::Digest;

use super::functions::checksum;

/// The variable with the folder.
pub const SHARED_VARIABLE: &str = "SHARED_TEST_MODULES";

/// The folder in which compiled modules are shared; `None` if they are not.
pub fn shared_modules_folder() -> Option<PathBuf> {
    env::var_os(SHARED_VARIABLE).filter(|folder| !folder.is_empty()).map(PathBuf::from)
}

/// Returns the artifact that another process has left in `folder` for this module and these `conditions`. If there is
/// none, calls `compile`, and leaves its artifact there.
pub(super) fn compile_once<E>(
    folder: Option<&Path>,
    module: &[u8],
    conditions: &str,
    compile: impl FnOnce() -> Result<Vec<u8>, E>,
) -> Result<Vec<u8>, E> {
    let Some(folder) = folder else { return compile() };
    let name = format!("{}-{conditions}", Digest::of(module));
    let path = folder.join(&name);
    // The hosts of a cluster need a module at the same time. With the lock, one of them compiles it while the others
    // wait.
    let _lock = File::create(path.with_extension("lock")).and_then(|file| file.lock().map(|()| file));
    if let Ok(mut artifact) = fs::read(&path)
        && let Some((content, sum)) = artifact.split_last_chunk()
        && checksum(name.as_bytes(), content) == *sum
    {
        artifact.truncate(content.len());
        return Ok(artifact);
    }
    let artifact = compile()?;
    let keep = || -> io::Result<()> {
        let mut draft = tempfile::NamedTempFile::new_in(folder)?;
        draft.write_all(&artifact)?;
        draft.write_all(&checksum(name.as_bytes(), &artifact))?;
        Ok(draft.persist(&path).map(drop)?)
    };
    let _ = keep();
    Ok(artifact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_with_the_same_module_and_conditions_is_shared() {
        let folder = tempfile::tempdir().unwrap();
        let ask = |module: &[u8], conditions, own: Result<u8, ()>| {
            compile_once(Some(folder.path()), module, conditions, || own.map(|byte| vec![byte]))
        };
        assert_eq!(ask(b"a", "small", Err(())), Err(()));
        assert_eq!(ask(b"a", "small", Ok(1)), Ok(vec![1]));
        assert_eq!(ask(b"a", "small", Ok(2)), Ok(vec![1]));
        assert_eq!(ask(b"a", "large", Ok(3)), Ok(vec![3]));
        assert_eq!(ask(b"b", "small", Ok(4)), Ok(vec![4]));
    }

    #[test]
    fn damaged_code_is_compiled_again() {
        let folder = tempfile::tempdir().unwrap();
        let ask = |own| compile_once(Some(folder.path()), b"a", "small", || Ok::<_, ()>(vec![own])).unwrap();
        ask(1);
        let path = folder.path().join(format!("{}-small", Digest::of(b"a")));
        let mut bytes = fs::read(&path).unwrap();
        bytes[0] = 9;
        fs::write(path, bytes).unwrap();
        assert_eq!([ask(2), ask(3)], [[2], [2]]);
    }
}
