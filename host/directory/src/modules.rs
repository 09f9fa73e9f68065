//! The bytes of the directory's modules, in a file for each, named after its digest. The directory appends the chunks
//! that it applies, and removes the files of modules that it removes. A host that lacks a file fetches it from another
//! one.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use imbl::OrdMap;
use telegraft_ports::{Digest, MachineFault, RootCause};

use crate::state::StoredModule;

/// Folder of the files, in the directory's folder.
const FOLDER: &str = "modules";
/// Ending of the name of a damaged file.
const DAMAGED_EXTENSION: &str = "damaged";
/// Ending of the name of a file that is to replace a lost one.
const REPLACEMENT_EXTENSION: &str = "again";

/// The files of the modules on this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ModuleFiles {
    folder: PathBuf,
}

impl ModuleFiles {
    /// The files of the directory in the folder `directory`.
    #[must_use]
    pub fn in_folder(directory: &Path) -> Self {
        Self { folder: directory.join(FOLDER) }
    }

    /// The path of a module's file.
    #[must_use]
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(digest.to_string())
    }

    /// Whether the bytes of a module that have been stored are on this host.
    #[must_use]
    pub fn has(&self, digest: &Digest, module: &StoredModule) -> bool {
        // A missing file has the length 0, which is less than `stored`: every module has at least one stored chunk.
        file_length(&self.path(digest)) >= module.stored
    }

    /// The bytes of a complete module. A damaged file is set aside, so that it is fetched again.
    ///
    /// # Errors
    ///
    /// If the file is missing, damaged or cannot be read.
    pub fn bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        let path = self.path(digest);
        let lost = |what: &str| {
            MachineFault::new(format!(
                "the file of module {digest} {what}: a running host fetches it from another one. If no host has it, copy the \
                 module's .wasm file to {}",
                path.display()
            ))
        };
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(lost("is missing")),
            read => read.map_err(|error| fault("read", &path, error))?,
        };
        if Digest::of(&bytes) == *digest {
            return Ok(bytes);
        }
        let aside = path.with_extension(DAMAGED_EXTENSION);
        fs::rename(&path, &aside).map_err(|error| fault("rename", &path, error))?;
        Err(lost("was damaged, and is set aside"))
    }

    /// Moves a file with the stored bytes of a module to its place, durably, unless the one there is longer.
    ///
    /// # Errors
    ///
    /// If the file cannot be synced or moved.
    pub fn put(&self, digest: &Digest, from: &Path) -> Result<(), MachineFault> {
        if file_length(&self.path(digest)) > file_length(from) {
            return fs::remove_file(from).map_err(|error| fault("remove", from, error));
        }
        let moved =
            File::open(from).and_then(|file| file.sync_all()).and_then(|()| fs::rename(from, self.path(digest)));
        moved.and_then(|()| sync(&self.folder)).map_err(|error| fault("rename", from, error))
    }

    /// Writes a chunk of a module. It is durable after [`ModuleFiles::sync`]. Returns `false`, and writes nothing, if
    /// the file lacks the bytes before the chunk. The host then fetches the whole file from another host.
    pub(crate) fn write(&self, digest: &Digest, offset: u64, data: &[u8]) -> Result<bool, MachineFault> {
        let path = self.path(digest);
        if offset > file_length(&path) {
            return Ok(false);
        }
        self.write_to(&path, offset, data).map(|()| true)
    }

    /// Writes a chunk of a complete module whose file is lost. The file is replaced when all `size` bytes have come.
    pub(crate) fn write_replacement(
        &self,
        digest: &Digest,
        size: u64,
        offset: u64,
        data: &[u8],
    ) -> Result<(), MachineFault> {
        let new = self.path(digest).with_extension(REPLACEMENT_EXTENSION);
        if offset > file_length(&new) {
            // This host has missed an earlier chunk, so the replacement cannot be completed.
            return Ok(());
        }
        self.write_to(&new, offset, data)?;
        if offset + data.len() as u64 == size {
            let bytes = fs::read(&new).map_err(|error| fault("read", &new, error))?;
            if Digest::of(&bytes) == *digest {
                return self.put(digest, &new);
            }
            let _ = fs::remove_file(&new);
        }
        Ok(())
    }

    /// Writes `data` at `offset`, and leaves the rest of the file as it is. Creates the folder and the file if they are
    /// missing. The file is not synced.
    fn write_to(&self, path: &Path, offset: u64, data: &[u8]) -> Result<(), MachineFault> {
        let write = || {
            if !self.folder.exists() {
                fs::create_dir_all(&self.folder)?;
                self.folder.parent().map_or(Ok(()), sync)?;
            }
            let mut file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(data)
        };
        write().map_err(|error| fault("write", path, error))
    }

    /// Makes the chunks of these modules durable.
    pub(crate) fn sync<'d>(&self, mut digests: impl Iterator<Item = &'d Digest>) -> Result<(), MachineFault> {
        digests.try_for_each(|digest| {
            let path = self.path(digest);
            sync(&path).and_then(|()| sync(&self.folder)).map_err(|error| fault("sync", &path, error))
        })
    }

    /// Removes the file of a module that was removed. If that fails, the next start tries again.
    pub(crate) fn remove(&self, digest: &Digest) {
        for ending in ["", DAMAGED_EXTENSION, REPLACEMENT_EXTENSION, "part"] {
            let _ = fs::remove_file(self.path(digest).with_extension(ending));
        }
    }

    /// Removes the files that belong to none of these modules.
    pub(crate) fn keep_only(&self, modules: &OrdMap<Digest, StoredModule>) {
        let is_known = |path: &Path| {
            let digest = path.file_stem().and_then(|name| name.to_str()?.parse::<Digest>().ok());
            digest.is_some_and(|digest| modules.contains_key(&digest))
        };
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|file| file.path());
        files.filter(|path| !is_known(path)).for_each(|path| drop(fs::remove_file(path)));
    }
}

/// The length of a file; 0 if it is missing.
fn file_length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn fault(doing: &str, path: &Path, error: io::Error) -> MachineFault {
    MachineFault::new(format!("the cluster's directory: cannot {doing} {}", path.display())).caused_by(RootCause(error))
}
