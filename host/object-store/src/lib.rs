//! The object store: where backups, archived logs and uploaded files are kept.
//!
//! A [`Location`] is a folder, or a bucket of S3-compatible storage. Both hold files under the same names. A file is
//! written as a [`Draft`], and gets its final name only when it is complete, so a reader never sees half of one.
//!
//! | module | owns |
//! |---|---|
//! | `bucket` | the requests to an S3 bucket |
//! | `retry`, `errors` | which failed requests are retried, and the errors that a bucket answers with |
//! | [`names`] | the names of the files of backups |
//! | [`bundles`] | the newest log entries of many machines in one file |
//! | [`verdict`] | what hosts have found when they last read a machine's backups |
//! | `lease` | how a running restore keeps its files from being removed |
//! | [`shared`] | scheduled backups, which share most of their data |
//! | [`streams`] | uploads and downloads that pass through a host without touching its disk |

#![forbid(unsafe_code)]

mod bucket;
pub mod bundles;
mod errors;
mod lease;
pub mod names;
mod retry;
pub mod shared;
pub mod streams;
pub mod verdict;

use std::{
    collections::VecDeque,
    fmt,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use telegraft_ports::{
    free_bytes,
    overdue::{self, WaitKind},
};
use tokio::{
    runtime::Handle,
    sync::{Mutex, Semaphore},
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

use self::bucket::{Bucket, MultipartUpload, ObjectReader, PART_BYTES};
pub use self::{
    bucket::{BucketAccess, Chunks, ListedFile},
    errors::FailureKind,
    lease::RestoreLease,
    retry::silence_retry_reports,
};

/// How much of a file a [`Reader`] gets at a time, in bytes.
const READ_BYTES: usize = 256 << 10;
/// Minimum time between two writes of a draft's marker. Some stores allow only one write a second to a key.
const MARKER_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for removing a draft. A store that has failed for minutes must not delay the report of that for as long
/// again.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of threads that do I/O in folders. A folder on a file server that does not answer blocks its threads,
/// even after their callers have given up, so without this limit it could take all threads for blocking work.
const THREADS_MAX: usize = 32;

/// Runs file system calls on a thread that may block. The wait is registered, so that a folder that hangs is reported.
async fn run_folder_io<T: Send + 'static>(step: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
    static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);
    let permit = THREADS.acquire().await?;
    let watched = move || {
        let _held = (permit, overdue::begin(WaitKind::Backups));
        step()
    };
    Ok(spawn_blocking(watched).await?)
}

/// Like [`run_folder_io`], for a step with one path.
async fn run_path_io<T: Send + 'static>(path: &Path, step: fn(PathBuf) -> T) -> anyhow::Result<T> {
    let path = path.to_owned();
    run_folder_io(move || step(path)).await
}

/// A place that holds files: backups, archived logs or uploads.
#[derive(Clone, Debug)]
pub enum Location {
    /// A folder.
    Folder(PathBuf),
    /// A bucket, or what is below a prefix in it.
    Bucket(Bucket),
}

/// What follows `s3://`, if this is the URL of a bucket.
fn bucket_url(place: &Path) -> anyhow::Result<Option<&str>> {
    match place.to_str().and_then(|text| text.split_once("://")) {
        // A relative folder of this name is a URL that has lost a slash.
        None if place.starts_with("s3:") => bail!("must have two slashes after s3:, as in s3://BUCKET/PREFIX"),
        None => Ok(None),
        Some(("s3", rest)) => Ok(Some(rest)),
        // The text may contain a password, so no message repeats it.
        Some(_) => bail!("must be a folder, or a URL of the form s3://BUCKET/PREFIX"),
    }
}

impl Location {
    /// The location that the setting `backups.folder` names; `None` if that is empty.
    ///
    /// # Errors
    ///
    /// If it names a bucket that cannot be used with this environment.
    pub fn from_backups_setting(folder: &Path) -> anyhow::Result<Option<Self>> {
        (!folder.as_os_str().is_empty()).then(|| Self::open(folder).context("the setting backups.folder")).transpose()
    }

    /// Checks the form of a location, without using it.
    ///
    /// # Errors
    ///
    /// Says what the text must be.
    pub fn check(place: &Path) -> anyhow::Result<()> {
        bucket_url(place)?.map_or(Ok(()), |rest| bucket::parse_url(rest).map(drop))
    }

    /// A folder, or a bucket if `place` is a URL such as `s3://BUCKET/PREFIX`. The environment has the bucket's
    /// credentials, region and server, in the variables that AWS's programs use.
    ///
    /// # Errors
    ///
    /// If the URL or one of these variables is wrong, or credentials are missing. Sends no request.
    pub fn open(place: &Path) -> anyhow::Result<Self> {
        Ok(match bucket_url(place)? {
            None => Self::Folder(place.to_owned()),
            Some(rest) => Self::Bucket(Bucket::open(rest)?),
        })
    }

    /// The bucket with a URL such as `s3://BUCKET/PREFIX`, whatever the environment says.
    ///
    /// # Errors
    ///
    /// If a text is malformed. Sends no request.
    pub fn with_access(url: &str, access: BucketAccess<'_>) -> anyhow::Result<Self> {
        Bucket::with_access(url.strip_prefix("s3://").context("a bucket's URL begins with s3://")?, access)
            .map(Self::Bucket)
    }

    /// The location of a file, and the file's name in it.
    ///
    /// # Errors
    ///
    /// Like [`Location::open`], or if no file is named.
    pub fn open_for_file(file: &Path) -> anyhow::Result<(Self, String)> {
        let Some(rest) = bucket_url(file)? else {
            let name = file.file_name().context("names no file")?.to_str().context("is not UTF-8")?;
            return Ok((Self::Folder(file.parent().unwrap_or(Path::new("")).to_owned()), name.to_owned()));
        };
        let (bucket, name) = rest.rsplit_once('/').filter(|(_, name)| !name.is_empty()).context("names no file")?;
        Ok((Self::Bucket(Bucket::open(bucket)?), name.to_owned()))
    }

    /// The location `name` within this one.
    #[must_use]
    pub fn within(&self, name: &str) -> Self {
        match self {
            Self::Folder(folder) => Self::Folder(folder.join(name)),
            Self::Bucket(bucket) => Self::Bucket(bucket.within(name)),
        }
    }

    /// The location that contains this one.
    #[must_use]
    pub fn parent(&self) -> Self {
        match self {
            // The last name is removed from the path if there is one. The folder may be a symbolic link to another
            // disk, and `..` would then lead to the parent of the link's target.
            Self::Folder(folder) => {
                Self::Folder(folder.file_name().and(folder.parent()).map_or_else(|| folder.join(".."), Path::to_owned))
            }
            Self::Bucket(bucket) => Self::Bucket(bucket.parent()),
        }
    }

    /// Creates the location within an existing one, if it is missing.
    ///
    /// # Errors
    ///
    /// If a folder cannot be created.
    pub async fn create(&self) -> anyhow::Result<()> {
        let Self::Folder(folder) = self else { return Ok(()) };
        match run_path_io(folder, fs::create_dir).await? {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(error).with_context(|| format!("cannot create {}", folder.display()))
            }
            _ => Ok(()),
        }
    }

    /// The files in the location.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn list(&self) -> anyhow::Result<Vec<ListedFile>> {
        match self {
            Self::Folder(folder) => list_folder(folder.clone(), String::new()).await,
            Self::Bucket(bucket) => bucket.list().await,
        }
    }

    /// The names of the locations within this one.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn list_children(&self) -> anyhow::Result<Vec<String>> {
        self.list_children_where(Path::is_dir).await
    }

    /// Like [`Self::list_children`], but includes entries that cannot be examined now, such as a link to a disk that is
    /// not mounted.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn list_possible_children(&self) -> anyhow::Result<Vec<String>> {
        self.list_children_where(|path| fs::metadata(path).ok().is_none_or(|found| found.is_dir())).await
    }

    /// Lists the names of the folders directly below this location. On a file system, `is_folder` decides which entries
    /// count, and names that are not UTF-8 are left out. For a bucket, `is_folder` is not used.
    async fn list_children_where(&self, is_folder: fn(&Path) -> bool) -> anyhow::Result<Vec<String>> {
        let folder = match self {
            Self::Folder(folder) => folder.clone(),
            Self::Bucket(bucket) => return bucket.list_children().await,
        };
        let list = move || {
            let entries = fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let entries = entries.with_context(|| format!("cannot list {}", folder.display()))?;
            let folders = entries.into_iter().filter(|entry| is_folder(&entry.path()));
            Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
        };
        run_folder_io(list).await?
    }

    /// The files whose names sort after `name`. The location must have no others within it. A missing location is
    /// empty.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn list_after(&self, name: &str) -> anyhow::Result<Vec<ListedFile>> {
        match self {
            Self::Bucket(bucket) => bucket.list_after(name).await,
            Self::Folder(folder) if matches!(run_path_io(folder, fs::exists).await?, Ok(false)) => Ok(Vec::new()),
            Self::Folder(folder) => list_folder(folder.clone(), name.to_owned()).await,
        }
    }

    /// Removes a file. Succeeds if the file is missing.
    ///
    /// # Errors
    ///
    /// If it cannot be removed.
    pub async fn remove(&self, name: &str) -> anyhow::Result<()> {
        let path = match self {
            Self::Folder(folder) => folder.join(name),
            Self::Bucket(bucket) => return bucket.remove(name).await,
        };
        match run_path_io(&path, fs::remove_file).await? {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Removes the location if it is an empty folder. A bucket has no folders to remove.
    pub async fn remove_if_empty(&self) {
        if let Self::Folder(folder) = self {
            // An empty folder that stays does no harm.
            let _ = run_path_io(folder, fs::remove_dir).await;
        }
    }

    /// Writes an empty file, of which only the name and the time matter.
    ///
    /// # Errors
    ///
    /// If the location cannot be written.
    pub async fn write_empty(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Folder(folder) => {
                let path = folder.join(name);
                run_path_io(&path, File::create)
                    .await?
                    .map(drop)
                    .with_context(|| format!("cannot write {}", path.display()))
            }
            Self::Bucket(bucket) => bucket.send_bytes(name, Vec::new()).await,
        }
    }

    /// Removes what is left of a [`Draft`] with this name, whose writer has ended.
    ///
    /// # Errors
    ///
    /// If it cannot be removed.
    pub async fn discard(&self, draft: &str) -> anyhow::Result<()> {
        match self {
            Self::Folder(_) => self.remove(draft).await,
            Self::Bucket(bucket) => bucket.discard(draft).await,
        }
    }

    /// Begins to write a file, which others see under the name `draft` until it is complete.
    ///
    /// A file for a bucket is first written to a temporary file in `scratch`. Writing fails if it would leave less than
    /// `reserve_bytes` free on that disk.
    ///
    /// # Errors
    ///
    /// If the location or the folder cannot be written.
    pub async fn begin_draft(&self, draft: &str, scratch: &Path, reserve_bytes: u64) -> anyhow::Result<Draft> {
        let draft = self.begin_unannounced_draft(draft, scratch, reserve_bytes).await?;
        if matches!(self, Self::Bucket(_)) {
            draft.refresh().await?;
        }
        Ok(draft)
    }

    /// Like [`Location::begin_draft`], for a file that other hosts need not wait for. In a bucket, no marker announces
    /// the draft, so a small file takes only one request.
    ///
    /// # Errors
    ///
    /// If the location or the folder cannot be written.
    pub async fn begin_unannounced_draft(
        &self,
        draft: &str,
        scratch: &Path,
        reserve_bytes: u64,
    ) -> anyhow::Result<Draft> {
        let (file, reserve) = match self {
            Self::Folder(folder) => {
                let path = folder.join(draft);
                // The folder may be on a server that does not answer.
                let open = move || {
                    // A backup has all data of its machine, so only its owner may read it.
                    let opened =
                        File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
                    opened.with_context(|| format!("cannot write {}", path.display()))
                };
                (run_folder_io(open).await??, None)
            }
            Self::Bucket(_) => {
                // It has no name, so the system removes it when this process ends.
                let folder = scratch.to_owned();
                let file = spawn_blocking(move || tempfile::tempfile_in(folder)).await?;
                let file = file.with_context(|| format!("cannot write a file in {}", scratch.display()))?;
                (file, Some((scratch.to_owned(), reserve_bytes)))
            }
        };
        Ok(Draft {
            location: self.clone(),
            name: draft.to_owned(),
            file: Arc::new(file),
            reserve,
            marker: Mutex::new(MarkerState::Unwritten),
        })
    }

    /// Some bytes of a file; fewer if it ends before.
    async fn read_range(&self, name: &str, range: Range<u64>) -> anyhow::Result<Bytes> {
        let bytes = range.end - range.start;
        match self {
            Self::Folder(_) => self.read(name).await?.section(range.start, bytes).read_to_end(bytes).await,
            Self::Bucket(bucket) => bucket.read_range(name, range).await,
        }
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub async fn read(&self, name: &str) -> anyhow::Result<Content> {
        Ok(match self {
            Self::Folder(folder) => {
                let path = folder.join(name);
                let opened =
                    run_path_io(&path, |path| File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))));
                let (bytes, file) = opened.await?.with_context(|| format!("cannot read {}", path.display()))?;
                Content::new(bytes, Source::File(Arc::new(file), 0..u64::MAX))
            }
            Self::Bucket(bucket) => {
                let object = bucket.read(name).await?;
                Content::new(object.bytes(), Source::Object(object))
            }
        })
    }
}

/// The files in a folder whose names sort after `after`.
async fn list_folder(folder: PathBuf, after: String) -> anyhow::Result<Vec<ListedFile>> {
    let list = move || {
        let listed = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok().filter(|name| *name > after)?;
            match entry.metadata().and_then(|file| Ok((file.modified()?, file.len()))) {
                // Another host has removed it now.
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                found => Some(found.map(|(modified, bytes)| ListedFile { name, modified, bytes })),
            }
        };
        let entries = fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let all: io::Result<Vec<_>> = entries.and_then(|entries| entries.into_iter().filter_map(listed).collect());
        all.with_context(|| format!("cannot list {}", folder.display()))
    };
    run_folder_io(list).await?
}

/// A file that is being written. Call [`Draft::discard`] if it does not become complete.
#[derive(Debug)]
pub struct Draft {
    location: Location,
    name: String,
    /// Blocking calls hold a clone. If such a call hangs, dropping the draft does not close the file, which would hang
    /// too.
    file: Arc<File>,
    /// A folder on the file's disk, and the free space that must remain there.
    reserve: Option<(PathBuf, u64)>,
    /// The state of the draft's marker in a bucket. The lock is held while the marker is written.
    marker: Mutex<MarkerState>,
}

/// The state of a draft's marker: the object that tells other hosts that the draft is being written to a bucket.
#[derive(Debug)]
enum MarkerState {
    Unwritten,
    /// The upload that the marker names, and when the marker was last written.
    Written(MultipartUpload, Instant),
    /// The bucket locks the marker for some time, so it can be neither written again nor removed. The draft continues
    /// without it. Other hosts take it for a leftover after a while, and a lifecycle rule has to abort a lost upload.
    Locked,
    /// The file is complete, so the marker must not be written again.
    Finished,
}

impl Draft {
    /// The file on the local disk.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// A handle for reading what was written, positioned at the beginning.
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub fn rewound_file(&self) -> io::Result<File> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        Ok(file)
    }

    /// Checks that the file may grow by this many bytes.
    ///
    /// # Errors
    ///
    /// If too little disk space would remain.
    fn check_space(&self, bytes: usize) -> io::Result<()> {
        let Some((folder, reserve)) = &self.reserve else { return Ok(()) };
        let free = free_bytes(folder)?;
        let needed = reserve.saturating_add(bytes as u64);
        if free >= needed {
            return Ok(());
        }
        let free = free >> 20;
        let reserve = reserve >> 20;
        let message =
            format!("{} has {free} MiB of free disk space, of which {reserve} MiB must remain free", folder.display());
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    /// Shows others that the file is still being written, by a new time of modification.
    ///
    /// # Errors
    ///
    /// If the location cannot be written.
    pub async fn refresh(&self) -> anyhow::Result<()> {
        match &self.location {
            Location::Folder(_) => {
                let file = self.file.clone();
                Ok(run_folder_io(move || file.set_modified(SystemTime::now())).await??)
            }
            Location::Bucket(bucket) => self.write_marker(bucket, None).await,
        }
    }

    /// Writes the draft's marker in a bucket. It names `new_upload`, or else the same upload as before.
    async fn write_marker(&self, bucket: &Bucket, new_upload: Option<MultipartUpload>) -> anyhow::Result<()> {
        let mut marker = self.marker.lock().await;
        let previous_upload = match &*marker {
            // An earlier process may have left a marker with this name. Its upload is aborted before it is overwritten.
            MarkerState::Unwritten => match bucket.discard(&self.name).await {
                Err(error) if FailureKind::of(&error) == FailureKind::Refused => {
                    *marker = MarkerState::Locked;
                    return Ok(());
                }
                discarded => discarded.map(|()| MultipartUpload::default())?,
            },
            MarkerState::Written(upload, written_at) => {
                sleep_until(*written_at + MARKER_INTERVAL).await;
                upload.clone()
            }
            MarkerState::Locked | MarkerState::Finished => return Ok(()),
        };
        let upload = new_upload.unwrap_or(previous_upload);
        let result = bucket.write_marker(&self.name, &upload).await;
        let is_refused = result.as_ref().is_err_and(|error| FailureKind::of(error) == FailureKind::Refused);
        if is_refused && matches!(*marker, MarkerState::Written(..)) {
            *marker = MarkerState::Locked;
            return Ok(());
        }
        *marker = MarkerState::Written(upload, Instant::now());
        result
    }

    /// Makes the file durable, and gives it its final name, replacing any file with that name. `on_part_sent` is called
    /// with the size of each part that was sent to a bucket.
    ///
    /// # Errors
    ///
    /// If the location cannot be written.
    pub async fn finish(&self, name: &str, on_part_sent: &(dyn Fn(u64) + Sync)) -> anyhow::Result<()> {
        let file = self.file.clone();
        let draft = &self.name;
        let bucket = match &self.location {
            Location::Bucket(bucket) => bucket,
            Location::Folder(folder) => {
                let from = folder.join(draft);
                let to = folder.join(name);
                let folder = folder.clone();
                let finish = move || {
                    file.sync_all()?;
                    fs::rename(from, &to).with_context(|| format!("cannot write {}", to.display()))?;
                    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { &folder };
                    anyhow::Ok(File::open(folder)?.sync_all()?)
                };
                return run_folder_io(finish).await?;
            }
        };
        let bytes = file.metadata()?.len();
        let file = file.try_clone()?;
        if bytes <= PART_BYTES {
            bucket.send_whole(name, file).await?;
            on_part_sent(bytes);
        } else {
            if matches!(*self.marker.lock().await, MarkerState::Unwritten) {
                self.write_marker(bucket, None).await?;
            }
            let upload = bucket.begin_multipart(name).await?;
            // If this process ends now, the next one finds the upload there, and aborts it.
            self.write_marker(bucket, Some(upload.clone())).await?;
            bucket.send_multipart(&upload, file, on_part_sent).await?;
        }
        let marker = std::mem::replace(&mut *self.marker.lock().await, MarkerState::Finished);
        match marker {
            MarkerState::Written(..) => match bucket.remove(draft).await {
                // The file is complete, and a marker that the bucket still locks is removed as a leftover later.
                Err(error) if FailureKind::of(&error) == FailureKind::Refused => Ok(()),
                removed => removed,
            },
            MarkerState::Unwritten | MarkerState::Locked | MarkerState::Finished => Ok(()),
        }
    }

    /// Closes the file on a thread that may block: that frees its space, or waits for a file server.
    pub fn close(self: Arc<Self>) {
        spawn_blocking(move || drop(self));
    }

    /// Removes the file. Failures are ignored: later, [`Location::discard`] removes what is left.
    pub async fn discard(&self) {
        let _ = timeout(DISCARD_TIMEOUT, self.location.discard(&self.name)).await;
    }
}

/// Writes to the file, if its disk has the space.
impl Write for &Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_space(bytes.len())?;
        let _wait = overdue::begin(WaitKind::Backups);
        (&*self.file).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The content of a file, read from its beginning to its end. A clone has its own position.
#[derive(Clone, Debug)]
pub struct Content {
    /// Size of the file.
    pub bytes: u64,
    source: Source,
    /// The sections of the same file that follow those bytes: their beginnings and sizes.
    later_sections: VecDeque<(u64, u64)>,
}

#[derive(Clone, Debug)]
enum Source {
    /// A file, and the offsets that are left to read.
    File(Arc<File>, Range<u64>),
    Object(ObjectReader),
    /// The offsets that are left to read, and the first of those bytes, which were computed already.
    Virtual(Arc<dyn VirtualFile>, Range<u64>, Bytes),
}

/// The content of a file that is put together from others.
trait VirtualFile: fmt::Debug + Send + Sync {
    /// Some bytes from this offset on. They are empty at the end.
    fn read_at(&self, offset: u64) -> BoxFuture<'_, anyhow::Result<Bytes>>;
}

impl Content {
    fn new(bytes: u64, source: Source) -> Self {
        Self { bytes, source, later_sections: VecDeque::new() }
    }

    fn from_virtual_file(bytes: u64, from: Arc<dyn VirtualFile>) -> Self {
        Self::new(bytes, Source::Virtual(from, 0..bytes, Bytes::new()))
    }

    /// The next bytes, at most `max`. They are empty at the end.
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub async fn next(&mut self, max: usize) -> anyhow::Result<Bytes> {
        loop {
            let part = self.next_of_source(max).await?;
            if !part.is_empty() || max == 0 {
                return Ok(part);
            }
            let Some((start, bytes)) = self.later_sections.pop_front() else { return Ok(part) };
            self.source = self.section(start, bytes).source;
        }
    }

    async fn next_of_source(&mut self, max: usize) -> anyhow::Result<Bytes> {
        match &mut self.source {
            Source::File(file, remaining) => {
                let file = file.clone();
                let offset = remaining.start;
                let wanted =
                    usize::try_from(remaining.end.saturating_sub(offset)).map_or(max, |remaining| remaining.min(max));
                let read = move || {
                    let mut part = vec![0; wanted];
                    let read = file.read_at(&mut part, offset)?;
                    part.truncate(read);
                    io::Result::Ok(part)
                };
                let part = run_folder_io(read).await??;
                remaining.start += part.len() as u64;
                Ok(part.into())
            }
            Source::Object(object) => object.next(max).await,
            Source::Virtual(virtual_file, remaining, buffered) => {
                if buffered.is_empty() && remaining.start < remaining.end {
                    *buffered = virtual_file.read_at(remaining.start).await?;
                    buffered.truncate(usize::try_from(remaining.end - remaining.start).unwrap_or(usize::MAX));
                }
                let part = buffered.split_to(max.min(buffered.len()));
                remaining.start += part.len() as u64;
                Ok(part)
            }
        }
    }

    /// All bytes, if there are at most `max`.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or is larger.
    pub async fn read_to_end(mut self, max: u64) -> anyhow::Result<Bytes> {
        ensure!(self.bytes <= max, "a file of {} bytes is larger than such a one may be", self.bytes);
        let mut whole = BytesMut::new();
        loop {
            let part = self.next(READ_BYTES).await?;
            if part.is_empty() || whole.len() as u64 > max {
                return Ok(whole.freeze());
            }
            whole.extend_from_slice(&part);
        }
    }

    /// The `bytes` bytes of the same file from `start` on. Several sections can be read at a time.
    #[must_use]
    pub fn section(&self, start: u64, bytes: u64) -> Self {
        let source = match &self.source {
            Source::File(file, _) => Source::File(file.clone(), start..start.saturating_add(bytes)),
            Source::Object(object) => Source::Object(object.section(start, bytes)),
            Source::Virtual(from, ..) => {
                Source::Virtual(from.clone(), start..start.saturating_add(bytes), Bytes::new())
            }
        };
        Self::new(bytes, source)
    }

    /// Several sections of the same file, read one after the other. Each is given by its beginning and its size.
    #[must_use]
    pub fn joined_sections(&self, sections: &[(u64, u64)]) -> Self {
        let bytes = sections.iter().fold(0, |sum, (_, bytes)| bytes.saturating_add(sum));
        Self { bytes, source: self.section(0, 0).source, later_sections: sections.iter().copied().collect() }
    }

    /// Skips this many bytes. Only for the content of a whole file, not for a section.
    fn skip(&mut self, bytes: u64) {
        match &mut self.source {
            Source::File(_, remaining) => remaining.start = remaining.start.saturating_add(bytes),
            Source::Object(object) => object.skip(bytes),
            Source::Virtual(_, remaining, buffered) => {
                remaining.start = remaining.start.saturating_add(bytes);
                *buffered = Bytes::new();
            }
        }
    }

    /// Reads the file on a thread that may block.
    ///
    /// # Errors
    ///
    /// If `read` panics.
    pub async fn read_blocking<T: Send + 'static>(
        self,
        read: impl FnOnce(Reader) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let reader = Reader { content: self, part: Bytes::new(), position: 0, runtime: Handle::current() };
        Ok(spawn_blocking(move || read(reader)).await?)
    }
}

/// [`Content`] for code that blocks.
#[derive(Debug)]
pub struct Reader {
    content: Content,
    part: Bytes,
    position: u64,
    runtime: Handle,
}

impl Reader {
    /// The next bytes, without consuming them. They are empty at the end.
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub fn peek(&mut self) -> io::Result<&[u8]> {
        if self.part.is_empty() {
            let next = self.runtime.block_on(self.content.next(READ_BYTES));
            // By this kind of error, callers tell a failed read from bytes that make no sense.
            self.part = next.map_err(|error| {
                let failed = errors::RequestError { kind: FailureKind::of(&error), message: format!("{error:#}") };
                io::Error::new(io::ErrorKind::ConnectionAborted, failed)
            })?;
        }
        Ok(&self.part)
    }

    /// The open file, for [`Content::section`].
    #[must_use]
    pub fn into_content(self) -> Content {
        self.content
    }
}

impl Read for Reader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = Read::read(&mut self.peek()?, to)?;
        drop(self.part.split_to(read));
        self.position = self.position.saturating_add(read as u64);
        Ok(read)
    }
}

/// Only moves forward.
impl Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(bytes @ 0..) = to else { return Err(io::ErrorKind::Unsupported.into()) };
        let buffered = self.part.split_to(self.part.len().min(usize::try_from(bytes).unwrap_or(usize::MAX)));
        let rest = bytes - buffered.len() as i64;
        if rest > 0 {
            self.content.skip(rest.unsigned_abs());
        }
        self.position = self.position.saturating_add(bytes.unsigned_abs());
        Ok(self.position)
    }
}
