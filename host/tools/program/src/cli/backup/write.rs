//! Writes a backup: to a file, which gets its name only when it is complete and checked, or to a stream.

use std::{
    env,
    io::Write,
    path::{Path, PathBuf},
};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::Reason,
    failure::Failure,
    files::{self, Destination},
    operation::Operation,
    output::{Output, quoted},
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_machine::inspect_backup;
use telegraft_object_store::Draft;
use telegraft_proto::{Selector, v1::BackupMachine};
use telegraft_restore::{
    compression::Compression,
    contents::Contents,
    file::{Backup, locate},
    stream,
};
use tokio::task::spawn_blocking;
use tonic::Code;

use super::{
    cluster::{self, BACKUP_TIMEOUT},
    failures::{backup_write_failure, restore_failure, unusable_backup_failure},
    projects::note_unsaved_files,
    show::{describe_gaps, note_kept_states, show},
};

/// The note of a backup that no majority has confirmed in time. The reason NO_LEADER needs none, because its usual
/// advice already mentions `--survivor`.
const SURVIVOR_NOTE: &str =
    "without a majority, `telegraft backup --survivor` saves what this host has, which may be old";
/// Number of bytes at the beginning of a machine's backup that have its description, which may have 16 MiB.
const HEAD_BYTES_MAX: usize = 17 << 20;
/// Bytes of another backup that are copied at a time.
const PART_BYTES: usize = 256 << 10;

/// The values of `--compress`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Format {
    None,
    Gzip,
    Zstd,
}

impl From<Format> for Compression {
    fn from(format: Format) -> Self {
        match format {
            Format::None => Self::None,
            Format::Gzip => Self::Gzip,
            Format::Zstd => Self::Zstd,
        }
    }
}

/// Where a backup comes from.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    /// The machine or the prefix that the target names, or the whole cluster. With `survivor`, no majority is needed.
    Hosts { target: &'a Target, survivor: bool },
    /// Another backup.
    File(&'a Path),
}

/// Writes a backup.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be written. Also fails if the backup was written, but lacks
/// something.
pub async fn run(
    source: Source<'_>,
    file: &Path,
    chosen_compression: Option<Compression>,
    output: Output,
) -> Result<(), Failure> {
    let compression = chosen_compression.unwrap_or_else(|| {
        Compression::from_name(file).unwrap_or_else(|ending| {
            stderr_line(format_args!("warning: the backup is not compressed as {ending}: use the ending .gz or .zst"));
            Compression::None
        })
    });
    let destination = if file.to_string_lossy().contains("://") {
        Destination::File(file.to_owned())
    } else {
        Destination::open(file).map_err(|error| Failure::usage(files::write_failure(file, &error).message))?
    };
    let lacking = match destination {
        Destination::Stream(stream) => receive(source, compression, stream).await?,
        Destination::File(path) => {
            let (contents, lacking) = write_file(source, compression, path).await?;
            show(&contents, &format!("{} has ", quoted(file)), output)?;
            lacking
        }
    };
    if lacking.is_empty() {
        return Ok(());
    }
    let mut failure = Failure::refused(format!(
        "the backup was written and can be restored, but it leaves something out:\n  {}",
        lacking.join("\n  ")
    ));
    failure.details.add("left_out", lacking);
    Err(failure)
}

/// Writes a backup to a file or a bucket. It is written as a draft and verified, so that only a complete backup
/// replaces an existing file. Returns what the backup contains, and what it lacks.
async fn write_file(
    source: Source<'_>,
    compression: Compression,
    file: PathBuf,
) -> Result<(Contents, Vec<String>), Failure> {
    let failed = |e: anyhow::Error| Failure::usage(format!("cannot write {}: {e:#}", file.display()));
    let mut signals = StopSignals::without_hangup()?;
    let interrupted = || Err(Failure::refused("interrupted before the backup was complete"));
    let (location, name) = locate(&file).map_err(restore_failure)?;
    let draft_name = format!("{name}.part");
    let scratch = env::temp_dir();
    let draft = tokio::select! {
        draft = location.begin_draft(&draft_name, &scratch, 0) => draft.map_err(failed)?,
        () = signals.wait() => return interrupted(),
    };
    let write = async {
        let lacking = receive(source, compression, &draft).await?;
        let written = draft.rewound_file().map_err(|e| failed(e.into()))?;
        let shown = file.clone();
        let verified = spawn_blocking(move || stream::verify(&shown, written, None));
        let verified = Operation::repeatable("checking the backup").wait(verified).await;
        let contents = verified.map_err(|e| failed(e.into()))?.map_err(restore_failure)?;
        store_draft(&draft, &name).await.map(|()| (contents, lacking)).map_err(failed)
    };
    let written = tokio::select! {
        written = write => written,
        () = signals.wait() => interrupted(),
    };
    if written.is_err() {
        draft.discard().await;
    }
    written
}

async fn store_draft(draft: &Draft, name: &str) -> anyhow::Result<()> {
    let bar = ProgressBar::new(draft.file().metadata().map_or(0, |file| file.len()));
    if let Ok(style) = ProgressStyle::with_template("uploading {wide_bar} {bytes}/{total_bytes}") {
        bar.set_style(style);
    }
    let operation = Operation::repeatable("storing the backup").with_bar(bar.clone()).counting("bytes");
    operation.wait(draft.finish(name, &|bytes| bar.inc(bytes))).await
}

/// Writes a backup from `source` to `to`. Returns a sentence for each thing that the backup lacks.
async fn receive(source: Source<'_>, compression: Compression, to: impl Write) -> Result<Vec<String>, Failure> {
    let (target, survivor) = match source {
        Source::Hosts { target, survivor } => (target, survivor),
        Source::File(file) => {
            let copied = Operation::repeatable("copying the backup").wait(copy(file, compression, to)).await;
            return copied.map(|()| Vec::new());
        }
    };
    let connection = target.connect().await?;
    let mut to = compression.writer(to).map_err(backup_write_failure)?;
    let received = if connection.machine.is_empty() || Selector(&connection.machine).is_prefix() {
        cluster::receive(&connection.to_machine(""), &connection.machine, survivor, to.plain()).await
    } else {
        receive_machine(&connection, survivor, to.plain()).await
    };
    let lacks_majority =
        |failure: &Failure| failure.has_code(Code::Unavailable) && failure.has_reason(Reason::Deadline);
    let lacking = received.map_err(|failure| {
        if !survivor && lacks_majority(&failure) { failure.with_note(SURVIVOR_NOTE) } else { failure }
    })?;
    to.finish().map_err(backup_write_failure)?;
    if !survivor {
        note_unsaved_files(&connection).await;
    }
    Ok(lacking)
}

/// Reads the backup in `file`, and writes its content to `to` with this `compression`.
async fn copy(file: &Path, compression: Compression, to: impl Write) -> Result<(), Failure> {
    let mut content = Backup::open(file, false).await.map_err(restore_failure)?.content_of(None);
    let mut to = compression.writer(to).map_err(backup_write_failure)?;
    loop {
        let part = content.next(PART_BYTES).await.map_err(|why| unusable_backup_failure(&why))?;
        if part.is_empty() {
            return to.finish().map_err(backup_write_failure);
        }
        to.plain().write_all(&part).map_err(backup_write_failure)?;
    }
}

/// Writes the backup of the connection's machine. Returns a sentence for each thing that the backup lacks.
async fn receive_machine(connection: &Connection, survivor: bool, to: &mut dyn Write) -> Result<Vec<String>, Failure> {
    let request = connection.request_within(
        BackupMachine { machine: connection.machine.clone(), survivor, ..BackupMachine::default() },
        BACKUP_TIMEOUT,
    );
    let failed = |status| Failure::from_read_status("the backup", &status);
    let mut parts = connection.machines().backup(request).await.map_err(failed)?.into_inner();
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} backing up: {bytes}, {binary_bytes_per_sec}, {elapsed}")
    {
        bar.set_style(style);
    }
    let mut head = Vec::new();
    let receive = async {
        while let Some(part) = parts.message().await.map_err(failed)? {
            to.write_all(&part.data).map_err(backup_write_failure)?;
            bar.inc(part.data.len() as u64);
            if head.len() < HEAD_BYTES_MAX {
                head.extend_from_slice(&part.data);
            }
        }
        Ok::<_, Failure>(())
    };
    // The host copies the state before it sends anything.
    Operation::repeatable("backing up").with_bar(bar.clone()).wait(receive).await?;
    // A later version's format is passed on, even if this one cannot read it.
    let Ok(info) = inspect_backup(&head[..]) else { return Ok(Vec::new()) };
    note_kept_states(info.has_kept_state().then_some(&*info.machine).as_slice());
    Ok(describe_gaps(&info))
}
