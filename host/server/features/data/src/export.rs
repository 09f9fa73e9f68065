//! Exports of a machine's data. What they may use of a host is limited: a few run at a time, each on a thread of its
//! own, and each ends before it endangers the disk. The file is written in the folder for trials, and then sent.

use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use telegraft_machine::Export;
use telegraft_ports::{Cancellation, free_bytes};
use telegraft_proto::v1::{
    Consistency, ExportMachine, ExportPart, ExportedFile, export_machine::Format as RequestedFormat, export_part::Part,
};
use telegraft_rows::{Format, Style};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::machines::{Machines, resolved::ResolvedMachine};
use tokio::{
    sync::mpsc,
    task::{JoinError, spawn_blocking},
    time::{sleep, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::select;

/// Bytes of the file in one message.
const PART_BYTES: u64 = 256 << 10;
/// Maximum number of messages that wait for the client.
const PARTS_WAITING_MAX: usize = 4;
/// Interval at which the free space is looked at while the file is written, and the client is told its size.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client may read nothing. Meanwhile it keeps other exports waiting, and the file on the disk.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The stream of an export's parts.
pub type Parts = ReceiverStream<Result<ExportPart, Refusal>>;
type PartSender = mpsc::Sender<Result<ExportPart, Refusal>>;

/// Begins an export when the host has room for it, and the state is as fresh as asked.
pub async fn export(
    machines: &Machines,
    machine: ResolvedMachine,
    request: ExportMachine,
    timeout: Option<Duration>,
) -> Result<Parts, Refusal> {
    let deadline = machine.writes.deadline(timeout);
    let min_index = request.min_index;
    let consistency = match Consistency::try_from(request.consistency) {
        Ok(Consistency::Unspecified) => Consistency::Linearizable,
        known => known.map_err(|e| Refusal::bad_call("`consistency` cannot be read").caused_by(e))?,
    };
    let what = parse_export(request)?;
    let busy = |_| Refusal::new(Cause::Overloaded, "other exports are running on this host: wait, or ask another host");
    let (folder, slot) =
        timeout_at(deadline.into(), machines.trial_workspace.acquire_for_export()).await.map_err(busy)??;
    // An empty read waits until this host's replica is as fresh as the request demands.
    machine.reads.run("export".to_owned(), Box::new(|_| Ok(Some((0, ())))), consistency, min_index, deadline).await?;
    let (client, queue) = mpsc::channel(PARTS_WAITING_MAX);
    spawn_request_task(async move {
        let path = folder.path().join("export");
        let sent = async { send_file(write_file(&machine, what, &path, &client).await?, &path, &client).await }.await;
        // A failure to remove the folder is logged there.
        let _ = spawn_blocking(move || drop((folder, slot))).await;
        if let Err(refusal) = sent {
            // The client may be gone.
            let _ = client.send(Err(refusal)).await;
        }
    });
    Ok(ReceiverStream::new(queue))
}

/// What a request exports: the whole database as a SQLite file, or a table or a query as text.
fn parse_export(request: ExportMachine) -> Result<Export, Refusal> {
    let style = |format| Style { format, is_exact: request.exact, has_bom: request.bom };
    let style = match request.format() {
        RequestedFormat::Unspecified => return Err(Refusal::bad_call("`format` is missing or unknown")),
        RequestedFormat::Sqlite => None,
        RequestedFormat::Csv => Some(style(Format::Csv)),
        RequestedFormat::JsonLines => Some(style(Format::JsonLines)),
    };
    match (style, request.table.is_empty(), request.sql.is_empty()) {
        (None, true, true) => Ok(Export::Database),
        (Some(style), false, true) => Ok(Export::Table(request.table, style)),
        (Some(style), true, false) => Ok(Export::Query(request.sql, style)),
        _ => Err(Refusal::bad_call("CSV and JSON Lines need either `table` or `sql`, and a SQLite file takes neither")),
    }
}

/// Cancels an export that is given up, also by a host that stops.
struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Writes the file. The thread that does so has ended when this returns.
async fn write_file(
    machine: &ResolvedMachine,
    export: Export,
    path: &Path,
    client: &PartSender,
) -> Result<ExportedFile, Refusal> {
    let (free_at_start, _) = free_and_written_bytes(path).await?;
    let reserve_bytes = machine.host.reserve_bytes_for_copies();
    // The file, SQLite's temporary files for sorting, and the WAL that the export's snapshot holds back must all fit
    // into half of the spare space. The other half is for the machines.
    let allowed_bytes = free_at_start.min(machine.host.space.free_bytes()).saturating_sub(reserve_bytes) / 2;
    let no_space = || {
        let message = format!(
            "the export needs more than {} MiB, half of the disk space that this host can spare: free some, export fewer rows, \
             or ask another host",
            allowed_bytes >> 20
        );
        Refusal::new(Cause::TrialNoSpace, message)
    };
    if allowed_bytes == 0 {
        return Err(no_space());
    }
    let cancel = CancelOnDrop(Cancellation::default());
    let exported_machine = machine.clone();
    let file = path.to_owned();
    let cancellation = cancel.0.clone();
    let mut writing = spawn_blocking(move || {
        exported_machine.group.run_read(|| exported_machine.reader.export(&export, &file, &cancellation))
    });
    let watch = async {
        loop {
            sleep(WATCH_INTERVAL).await;
            let (free_now, written) = free_and_written_bytes(path).await?;
            if written > allowed_bytes || free_now < free_at_start - allowed_bytes {
                return Err(no_space());
            }
            if machine.reader.is_replacement_waiting() {
                return Err(Refusal::new(
                    Cause::ReadFailed,
                    "this host replaces the machine's database now: try again",
                ));
            }
            machine.check_not_halted()?;
            // This only reports progress, so it is dropped if the client is behind.
            let _ = client.try_send(Ok(ExportPart { part: Some(Part::Written(written)) }));
        }
    };
    let stopped = tokio::select! {
        written = &mut writing => {
            let exported = written.map_err(panicked)?.map_err(Refusal::read_failed)?.ok_or_else(canceled)?;
            machine.check_name()?;
            return exported.map_err(select::to_refusal);
        }
        stopped = watch => stopped,
        () = client.closed() => Err(canceled()),
    };
    // Cancel the thread, and wait for it before the caller removes its folder.
    drop(cancel);
    writing.await.map_err(panicked).and(stopped)
}

/// The free bytes of a file's disk, and the file's size.
async fn free_and_written_bytes(path: &Path) -> Result<(u64, u64), Refusal> {
    let path = path.to_owned();
    on_disk(move || Ok((free_bytes(path.parent().unwrap_or(&path))?, fs::metadata(&path).map_or(0, |file| file.len()))))
        .await
}

/// Sends the description of the written file, and then its content in parts.
async fn send_file(exported: ExportedFile, path: &Path, client: &PartSender) -> Result<(), Refusal> {
    let path = PathBuf::from(path);
    let mut file = on_disk(move || File::open(path)).await?;
    let mut part = Part::File(exported);
    loop {
        client.send_timeout(Ok(ExportPart { part: Some(part) }), CLIENT_READ_TIMEOUT).await.map_err(|_| {
            let message =
                format!("the export was canceled: its client read nothing for {} s", CLIENT_READ_TIMEOUT.as_secs());
            Refusal::new(Cause::Deadline, message)
        })?;
        let mut data = Vec::with_capacity(PART_BYTES as usize);
        (file, data) = on_disk(move || (&file).take(PART_BYTES).read_to_end(&mut data).map(|_| (file, data))).await?;
        if data.is_empty() {
            return Ok(());
        }
        part = Part::Data(data.into());
    }
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> std::io::Result<T> + Send + 'static) -> Result<T, Refusal> {
    let done = spawn_blocking(work).await.map_err(panicked)?;
    done.map_err(|error| Refusal::new(Cause::ReadFailed, "the export's file cannot be read").caused_by(error))
}

fn canceled() -> Refusal {
    Refusal::new(Cause::TrialStopped, "the export was canceled")
}

fn panicked(error: JoinError) -> Refusal {
    Refusal::defect("an export has ended unexpectedly").caused_by(error)
}
