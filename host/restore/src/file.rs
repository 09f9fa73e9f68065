//! Reads a backup of a machine or of a cluster.

use std::{
    io::{self, IsTerminal as _, Read},
    path::{Path, PathBuf},
};

use telegraft_directory::records::{self, RECORDS_BYTES_MAX};
use telegraft_machine::{ClusterInfo, SavedMachine, inspect_backup, inspect_cluster_backup, is_cluster_backup};
use telegraft_object_store::{Content, Location, Reader, shared::open_backup};
use telegraft_ports::input;
use telegraft_proto::internal::ClusterRecords;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use crate::{
    compression::Compression,
    contents::{Contents, unusable_backup},
    error::{Error, Warn, not_read, unusable},
    stream,
};

/// The mark of a survivor's backup.
pub const POSSIBLY_OLD: &str =
    "possibly old: a survivor has made it without a majority, so it may lack writes that were acknowledged before";

/// Reads and checks all of the backup in a file or a stream.
///
/// # Errors
///
/// If it cannot be read, or is no usable backup.
pub async fn verify_file(file: &Path) -> Result<Contents, Error> {
    let name = file.to_owned();
    match BackupSource::open(file, /* verify */ true).await? {
        BackupSource::Plain(backup) => Ok(backup.contents),
        BackupSource::Stream(from) => in_background(move || stream::verify(&name, from, /* no copy */ None)).await,
    }
}

/// An open backup. All that is read through it comes from one file, also if another one takes its name.
pub struct Backup {
    /// Its name, for messages.
    pub file: PathBuf,
    /// What it contains.
    pub contents: Contents,
    content: Content,
}

impl Backup {
    /// Opens a backup, and reads its description. With `verify`, or if it is compressed or a stream, reads and checks
    /// all of it.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or is no usable backup.
    pub async fn open(file: &Path, verify: bool) -> Result<Self, Error> {
        let from = match BackupSource::open(file, verify).await? {
            BackupSource::Plain(backup) => return Ok(*backup),
            BackupSource::Stream(from) => from,
        };
        let copy = NamedTempFile::new().map_err(|error| stream::copy_error(&error))?;
        let mut content = open(copy.path()).await?;
        // Without a name, the system removes it when this process ends.
        let copy = copy.into_file();
        let name = file.to_owned();
        let unpack = move || {
            let contents = stream::verify(&name, from, Some(&copy))?;
            Ok((contents, copy.metadata().map_err(|error| stream::copy_error(&error))?.len()))
        };
        let (contents, bytes) = in_background(unpack).await?;
        content.bytes = bytes;
        Ok(Self { file: file.to_owned(), contents, content })
    }

    /// The complete backup of a machine in a cluster's backup, with its modules; without `machine`, the whole file.
    pub fn content_of(&self, machine: Option<&SavedMachine>) -> Content {
        match machine {
            Some(machine) => self.content.joined_sections(&machine.backup_at),
            None => self.content.section(0, self.content.bytes),
        }
    }

    /// The segments that continue the backup of a machine.
    pub fn logs_of(&self, machine: &SavedMachine) -> impl Iterator<Item = Content> {
        machine.logs_at.iter().map(|(start, bytes)| self.content.section(*start, *bytes))
    }

    /// The cluster's records, if the backup has them.
    ///
    /// # Errors
    ///
    /// If they cannot be used.
    pub async fn records(&self) -> Result<Option<ClusterRecords>, Error> {
        let Contents::Cluster(ClusterInfo { records_at: Some((start, bytes)), .. }) = self.contents else {
            return Ok(None);
        };
        let file =
            self.content.section(start, bytes).read_to_end(RECORDS_BYTES_MAX).await.map_err(|why| unusable(&why))?;
        let refused = |bad| Error::usage(format!("{} is no usable backup: {bad}", input::name(&self.file)));
        records::decode(&file).map(Some).map_err(refused)
    }

    /// Warns before a survivor's backup is restored.
    pub fn warn_if_old(&self, warn: Warn) {
        if self.contents.is_possibly_old() {
            warn(&format!("{} is {POSSIBLY_OLD}", input::name(&self.file)));
        }
    }
}

/// What is at the name of a backup.
enum BackupSource {
    /// A file whose parts can be read where they are.
    Plain(Box<Backup>),
    /// Bytes that can be read only in order, on a thread that may block.
    Stream(Box<dyn Read + Send>),
}

impl BackupSource {
    /// Opens a backup. Reads the description of a plain file, and with `verify` checks all of it.
    async fn open(file: &Path, verify: bool) -> Result<Self, Error> {
        if input::is_dash(file) || file.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
            // Opening a named pipe waits for its writer.
            let name = file.to_owned();
            let stream = in_background(move || input::open(&name).map_err(|error| not_read(&name, error))).await?;
            if stream.is_terminal() {
                return Err(not_read(file, io::Error::other("it is a terminal: pipe the backup in, or name its file")));
            }
            return Ok(Self::Stream(Box::new(stream)));
        }
        let content = open(file).await?;
        let file = file.to_owned();
        let describe = move |mut reader: Reader| {
            let head = reader.peek().map_err(|error| unusable_backup(&file, &error.into()))?;
            if Compression::from_content(head).map_err(|error| not_read(&file, error))? != Compression::None {
                return Ok(Self::Stream(Box::new(reader)));
            }
            let of_cluster = is_cluster_backup(head);
            let contents = if verify {
                Contents::verify(&mut reader, of_cluster)
            } else if of_cluster {
                inspect_cluster_backup(&mut reader).map(Contents::Cluster)
            } else {
                inspect_backup(&mut reader).map(|info| Contents::Machine(Box::new(info)))
            };
            let contents = contents.map_err(|bad| unusable_backup(&file, &bad))?;
            Ok(Self::Plain(Box::new(Backup { file, contents, content: reader.into_content() })))
        };
        content.read_blocking(describe).await.map_err(|why| unusable(&why))?
    }
}

async fn in_background<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(read).await.map_err(|error| unusable(&error.into()))?
}

/// Opens a file in a folder or a bucket. A scheduled backup is put together from the files that it shares with others.
async fn open(file: &Path) -> Result<Content, Error> {
    // A scheduled backup needs the files beside it, not those beside a link to it.
    let real = if file.is_symlink() { file.canonicalize().ok() } else { None };
    let (location, name) = locate(real.as_deref().unwrap_or(file))?;
    open_backup(&location, &name).await.map_err(|why| unusable(&why))
}

/// The location of a file, and its name there.
pub fn locate(file: &Path) -> Result<(Location, String), Error> {
    // A wrong URL may contain a password, so this does not repeat it.
    Location::open_for_file(file).map_err(|why| Error::usage(format!("the backup's place {why:#}")))
}
