//! Images other than states: plain files, and forks of overlays. Also opens any image for SQLite.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{
    CHUNK_BYTES, Image, PinnedCommit, WatchedFile,
    files::{file_fault, remove_database, sync_dir, with_suffix},
};

use crate::{list::read_fault, throttle::IoThrottle};

/// An ordinary file as an image. It must not be a database that this process has open, because closing any descriptor
/// of a file releases SQLite's POSIX locks on it.
pub struct FileImage {
    file: File,
    path: PathBuf,
    bytes: u64,
}

impl FileImage {
    /// Opens a file.
    ///
    /// # Errors
    ///
    /// If it cannot be read. A missing one counts as damaged.
    pub fn open(path: &Path) -> Result<FileImage, MachineFault> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        opened.map(|(bytes, file)| FileImage { file, path: path.to_owned(), bytes }).map_err(|e| read_fault(path, e))
    }

    /// Writes an image to a file, which gets its name when it is complete and synced.
    ///
    /// # Errors
    ///
    /// If the image cannot be read, or the file cannot be written.
    pub fn write(image: &dyn Image, path: &Path, throttle: &mut IoThrottle<'_>) -> Result<(), MachineFault> {
        let folder = path.parent().unwrap_or(path);
        let new = with_suffix(path, ".new");
        let failed = |error| file_fault("write", path, error);
        let mut file = File::create(&new).map_err(failed)?;
        let mut write = || {
            throttle.check_space(folder, image.bytes())?;
            for number in 0..image.chunks() {
                file.write_all(&image.chunk(number)?).map_err(failed)?;
                throttle.record_write(&file, &new, CHUNK_BYTES)?;
                throttle.record_read(CHUNK_BYTES)?;
            }
            file.sync_all().and_then(|()| fs::rename(&new, path)).map_err(failed)
        };
        write().inspect_err(|_| drop(fs::remove_file(&new)))?;
        sync_dir(folder)
    }
}

impl Image for FileImage {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        self.file.read_exact_at(to, offset).map_err(|e| read_fault(&self.path, e))
    }
}

/// Calls `read` for each chunk that `to` covers: with its number, the offset within it, and its part of `to`.
pub(crate) fn read_by_chunks(
    mut offset: u64,
    mut to: &mut [u8],
    mut read: impl FnMut(usize, usize, &mut [u8]) -> Result<(), MachineFault>,
) -> Result<(), MachineFault> {
    while !to.is_empty() {
        let number = (offset / CHUNK_BYTES as u64) as usize;
        let within = (offset % CHUNK_BYTES as u64) as usize;
        let part;
        (part, to) = to.split_at_mut(to.len().min(CHUNK_BYTES - within));
        offset += part.len() as u64;
        read(number, within, part)?;
    }
    Ok(())
}

/// An image that reads changed chunks from a file of its own, and all others from its base.
struct Fork {
    base: Option<Arc<dyn Image>>,
    /// Has the chunks that are `changed`, and holes between them.
    changed_chunks: FileImage,
    changed: Vec<bool>,
}

/// An image of a trial's commit that needs no pin. Copies only what differs from the image below its overlay, to an
/// unnamed file.
///
/// # Errors
///
/// If the commit cannot be read, or the file cannot be written.
pub fn fork(pinned: &PinnedCommit, throttle: &mut IoThrottle<'_>) -> Result<Arc<dyn Image>, MachineFault> {
    let path = with_suffix(pinned.file().path(), ".fork");
    let changed = pinned.changed_from_base();
    let failed = |error| file_fault("write", &path, error);
    let file = File::create_new(&path).and_then(|file| fs::remove_file(&path).map(|()| file)).map_err(failed)?;
    for number in (0..changed.len()).filter(|number| changed[*number]) {
        file.write_all_at(&pinned.chunk(number)?, number as u64 * CHUNK_BYTES as u64).map_err(failed)?;
        throttle.record_write(&file, pinned.file().path(), CHUNK_BYTES)?;
        throttle.record_read(CHUNK_BYTES)?;
    }
    Ok(Arc::new(Fork {
        base: pinned.file().base().cloned(),
        changed_chunks: FileImage { file, path, bytes: pinned.bytes() },
        changed,
    }))
}

impl Image for Fork {
    fn bytes(&self) -> u64 {
        self.changed_chunks.bytes
    }

    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        read_by_chunks(offset, to, |number, within, part| {
            let offset = number as u64 * CHUNK_BYTES as u64 + within as u64;
            let is_unchanged = self.changed.get(number) == Some(&false);
            match &self.base {
                Some(base) if is_unchanged => base.read(offset, part),
                _ => self.changed_chunks.read(offset, part),
            }
        })
    }
}

/// A path at which this process's SQLite finds an image, until this is dropped. Nothing is copied.
pub struct OpenedImage(Arc<WatchedFile>);

impl OpenedImage {
    /// Creates the path in `folder`. Also creates `folder` if it is missing, but not its parent.
    ///
    /// # Errors
    ///
    /// If no file can be created there.
    pub fn new(image: Arc<dyn Image>, folder: &Path) -> Result<OpenedImage, MachineFault> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        // Creating the file reports a failure.
        let _ = fs::create_dir(folder);
        WatchedFile::create_overlay(&folder.join(format!("opened-{}", NUMBER.fetch_add(1, Relaxed))), image)
            .map(OpenedImage)
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for OpenedImage {
    fn drop(&mut self) {
        // The files hold no data, so it does little harm if they remain.
        let _ = remove_database(self.path());
    }
}
