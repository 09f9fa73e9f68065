//! The cache of compiled modules on disk: files named `<digest>-<engine>.cwasm` in the cache folder.
//!
//! Format: 8 bytes `TGCWASM1`, 32 bytes SHA-256 of the rest, then the engine's artifact. Each file is written under a
//! temporary name and renamed, so a file with its final name is complete. Files are not synced: one that a power loss
//! has damaged fails its checksum, and the module is compiled again. Damage to the cache costs time, but never changes
//! a result.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Write},
    path::{Path, PathBuf},
};

use sha2::{Digest as _, Sha256};
use telegraft_ports::{Digest, chain};
use tempfile::NamedTempFile;
use wasmtime::{Engine, component::Component};

use super::{extend, shared};

const MAGIC: &[u8; 8] = b"TGCWASM1";
const HEADER_BYTES: usize = MAGIC.len() + 32;

/// The cache folder, for one engine configuration.
pub(crate) struct Cache {
    dir: PathBuf,
    engine_fingerprint: u64,
}

/// A number that depends on all settings and versions that decide an engine's compiled code.
pub(crate) fn fingerprint(engine: &Engine) -> u64 {
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    extend::VERSION.hash(&mut hasher);
    hasher.finish()
}

impl Cache {
    /// Opens the cache folder, and creates it if it does not exist.
    pub(crate) fn open(dir: &Path, engine: &Engine) -> io::Result<Cache> {
        fs::create_dir_all(dir)?;
        Ok(Cache { dir: dir.to_owned(), engine_fingerprint: fingerprint(engine) })
    }

    /// The engine's [`fingerprint`].
    pub(crate) fn engine_fingerprint(&self) -> u64 {
        self.engine_fingerprint
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(format!("{digest}-{:016x}.cwasm", self.engine_fingerprint))
    }

    /// The compiled module; `None` if it is not in the cache or damaged.
    pub(crate) fn load(&self, engine: &Engine, digest: &Digest) -> Option<Component> {
        let path = self.path(digest);
        match read(engine, &path) {
            Ok(component) => Some(component),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), error = %chain(&error), "a compiled module cannot be used; compiling it again");
                None
            }
        }
    }

    /// The folder for compiled functions; `None` if it cannot be created.
    pub(crate) fn functions_folder(&self) -> Option<PathBuf> {
        let folder = shared::shared_modules_folder().as_ref().unwrap_or(&self.dir).join("functions");
        fs::create_dir_all(&folder).ok().map(|()| folder)
    }

    /// Creates an empty file without a name, in the cache folder.
    pub(crate) fn scratch_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.dir)
    }

    /// Creates an empty file for a compiled module. It is removed on drop.
    pub(crate) fn create_draft(&self) -> io::Result<NamedTempFile> {
        tempfile::Builder::new().prefix("compiling-").suffix(".tmp").tempfile_in(&self.dir)
    }

    /// Loads the compiled module that [`write()`] has put into a draft, and keeps the file.
    ///
    /// # Errors
    ///
    /// If the engine does not accept the module, for example because its tables are too large.
    pub(crate) fn adopt(&self, engine: &Engine, digest: &Digest, draft: NamedTempFile) -> io::Result<Component> {
        let component = read(engine, draft.path())?;
        self.persist(digest, draft);
        Ok(component)
    }

    /// Stores a compiled module.
    pub(crate) fn store(&self, digest: &Digest, component: &Component) {
        let written = component.serialize().map_err(io::Error::other).and_then(|artifact| {
            let mut draft = self.create_draft()?;
            write(draft.as_file_mut(), &artifact)?;
            Ok(draft)
        });
        match written {
            Ok(draft) => self.persist(digest, draft),
            Err(error) => tracing::warn!(%digest, error = %chain(&error), "a compiled module cannot be kept"),
        }
    }

    /// Renames a draft to its final name. A failure is only logged, because the module works without the cache.
    fn persist(&self, digest: &Digest, draft: NamedTempFile) {
        if let Err(error) = draft.persist(self.path(digest)) {
            tracing::warn!(%digest, error = %error.error, "a compiled module cannot be kept");
        }
    }
}

/// Writes an artifact in the format of the cache's files.
pub(crate) fn write(to: &mut impl Write, artifact: &[u8]) -> io::Result<()> {
    to.write_all(MAGIC)?;
    to.write_all(&Sha256::digest(artifact))?;
    to.write_all(artifact)
}

/// Loads the compiled module from a file.
fn read(engine: &Engine, path: &Path) -> io::Result<Component> {
    let file = fs::read(path)?;
    let artifact = verified_artifact(&file).ok_or_else(|| io::Error::other("it is damaged"))?;
    // SAFETY: `deserialize` trusts the bytes as machine code, so they must come from this engine's compiler.
    // - `write` above has written them, in this process or in its compiler process. The checksum covers all of them,
    //   and shows that no accident has changed them since.
    // - They are for an engine of this configuration. Its fingerprint is in the file's name, the compiler process has
    //   compared it with its own, and `deserialize` checks the artifact's header.
    // - The folder is this host's own: whoever can write to it can also replace the host's program.
    #[allow(unsafe_code)]
    let component = unsafe { Component::deserialize(engine, artifact) };
    component.map_err(io::Error::other)
}

/// Removal of the cache's files. A failure is only logged, because it only costs disk space.
impl Cache {
    /// Removes a compiled module.
    pub(crate) fn remove(&self, digest: &Digest) {
        discard(&self.path(digest));
    }

    /// Removes all compiled modules except `digests`, and all files of other engines.
    pub(crate) fn keep_only(&self, digests: &[Digest]) {
        let wanted: Vec<PathBuf> = digests.iter().map(|digest| self.path(digest)).collect();
        self.discard_files("cwasm", |path| !wanted.contains(path));
    }

    /// Removes unfinished files of killed processes. No module may be compiled meanwhile.
    pub(crate) fn clear_leftovers(&self) {
        self.discard_files("tmp", |_| true);
    }

    /// Removes the files in the cache's folder that have this extension and for which `is_unwanted` holds. If the
    /// folder cannot be listed, only logs a warning.
    fn discard_files(&self, extension: &str, is_unwanted: impl Fn(&PathBuf) -> bool) {
        let files = match fs::read_dir(&self.dir) {
            Ok(files) => files,
            Err(error) => {
                tracing::warn!(path = %self.dir.display(), %error, "the compiled modules cannot be listed");
                return;
            }
        };
        for path in files.filter_map(Result::ok).map(|file| file.path()) {
            if path.extension().is_some_and(|actual| actual == extension) && is_unwanted(&path) {
                discard(&path);
            }
        }
    }
}

fn discard(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "a compiled module that is not needed cannot be removed");
        }
        _ => {}
    }
}

/// The artifact in a file; `None` if its magic number or checksum is wrong.
fn verified_artifact(file: &[u8]) -> Option<&[u8]> {
    let header = file.get(..HEADER_BYTES)?;
    let artifact = file.get(HEADER_BYTES..)?;
    let (magic, checksum) = header.split_at(MAGIC.len());
    (magic == MAGIC && Sha256::digest(artifact).as_slice() == checksum).then_some(artifact)
}
