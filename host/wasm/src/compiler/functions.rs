//! The cache of compiled functions. All modules in TypeScript have the same engine, and all in Python the same
//! interpreter, so most of a new module was compiled before.
//!
//! Cranelift finds a function by the SHA-256 of its whole intermediate code and of the compiler's settings. So a module
//! gets the code of another one only where its own would be the same, byte for byte. Each function is a file: a SHA-256
//! of its key and its content, and then that content. Files are not synced, and any failure here only costs time.
//!
//! So does an accident of Cranelift: a reused function keeps its exception tables, which count in the next one's key.
//! With several threads, some functions therefore miss the cache.

use std::{
    borrow::Cow,
    fs::{self, File},
    io::{Read as _, Write as _},
    path::PathBuf,
    time::SystemTime,
};

use sha2::{Digest as _, Sha256};
use telegraft_ports::Digest;
use wasmtime::CacheStore;

/// Minimum size of a module that uses the cache, in bytes. A smaller one is compiled within a second.
pub(super) const MODULE_BYTES_MIN: usize = 1 << 20;
/// The disk space to which the cache is reduced after each compilation, in bytes: enough for both interpreters, twice.
const BYTES_MAX: u64 = 256 << 20;
/// The least that a file takes of it.
const BLOCK_BYTES: u64 = 4 << 10;

/// The folder with the files.
#[derive(Debug)]
pub(super) struct FunctionCache(pub PathBuf);

impl FunctionCache {
    fn path(&self, key: &[u8]) -> PathBuf {
        self.0.join(Digest::of(key).to_string())
    }

    /// Removes the functions that were used least recently, until the others fit.
    pub(super) fn trim(&self) {
        self.trim_to(BYTES_MAX);
    }

    /// Removes the least recently used files, until the others occupy at most `bytes_max` on the disk. Errors are
    /// ignored.
    fn trim_to(&self, bytes_max: u64) {
        let describe = |file: fs::DirEntry| {
            let metadata = file.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len().next_multiple_of(BLOCK_BYTES), file.path()))
        };
        let mut files: Vec<_> = fs::read_dir(&self.0).into_iter().flatten().flatten().filter_map(describe).collect();
        // Sorted by the time of the last use, which `get` records as the modification time.
        files.sort();
        let mut bytes = 0;
        for (_, size, path) in files.into_iter().rev() {
            bytes += size;
            if bytes > bytes_max {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// The checksum of a cached file. It covers the key too, so that a file is not accepted under another key.
pub(super) fn checksum(key: &[u8], content: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(key).chain_update(content).finalize().into()
}

impl CacheStore for FunctionCache {
    fn get(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        let mut file = File::open(self.path(key)).ok()?;
        let mut sum = [0; 32];
        let mut content = Vec::new();
        file.read_exact(&mut sum).and_then(|()| file.read_to_end(&mut content)).ok()?;
        let _ = file.set_modified(SystemTime::now());
        (checksum(key, &content) == sum).then_some(content.into())
    }

    fn insert(&self, key: &[u8], content: Vec<u8>) -> bool {
        // Another process may read or write the file meanwhile. The checksum shows that.
        let write = |mut file: File| file.write_all(&[&checksum(key, &content)[..], &content].concat());
        File::create(self.path(key)).and_then(write).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::engine::compiling_engine;

    fn module(constant: u32) -> Vec<u8> {
        let functions = format!(
            "(func $a (export \"a\") (result i32) i32.const {constant}) (func (export \"b\") (result i32) call $a)"
        );
        wat::parse_str(format!("(component (core module $m {functions}) (core instance (instantiate $m)))")).unwrap()
    }

    #[test]
    fn the_code_is_that_of_a_fresh_compilation_also_after_damage() {
        let folder = tempfile::tempdir().unwrap();
        let functions = Arc::new(FunctionCache(folder.path().to_owned()));
        let files = || fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path()).collect::<Vec<_>>();
        let check = |constant| {
            let [fresh, cached] = [None, Some(functions.clone() as _)].map(|cache| {
                let mut config = compiling_engine(cache).unwrap().config().clone();
                let engine = wasmtime::Engine::new(config.parallel_compilation(false)).unwrap();
                engine.precompile_component(&module(constant)).unwrap()
            });
            assert!(fresh == cached, "{constant}");
            files().len()
        };
        let first = check(1);
        assert_eq!(check(1), first);
        // The changed function, and its caller, which may contain it.
        assert!((first + 1..=first + 2).contains(&check(2)) && first > 2);
        for file in files() {
            let mut bytes = fs::read(&file).unwrap();
            bytes[60] ^= 1;
            fs::write(file, bytes).unwrap();
        }
        check(2);
        functions.trim_to(BLOCK_BYTES);
        assert_eq!(files().len(), 1);
    }
}
