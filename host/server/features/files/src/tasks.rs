//! What a host asks of a machine's rows of files, wherever its replicas are. Every task is safe to repeat.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{FileState, MachineReader, StoredFile};
use telegraft_ports::{MachineFault, chain};
use telegraft_proto::internal::{
    ChangeFiles, ChangedFiles, Command, ExpireFiles, FileRow, FileTask, FileTaskReply, MachineRecord,
    change_files::Change, command::Body, file_task::Task,
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::{Machine, Machines, RunningMachines, hold::Activity};
use telegraft_server_member::{
    calling::{
        client::{Call, Failure},
        refusals,
    },
    host::state::HostState,
};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::Code;

use crate::{
    error::{QuotaExcess, TransferError},
    spans,
    storage::{FilesRoot, LIST_TIMEOUT, split_location},
};

/// Number of rows that one task looks at, or that one entry changes.
pub(crate) const ROWS_MAX: usize = 1_000;
/// Maximum number of entries by which one task lets files expire.
const EXPIRIES_MAX: usize = 10;
/// Time limit of an attempt, the pause before the next one, and their number. Together they outlast an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(300);
const ATTEMPTS_MAX: usize = 4;

/// Whether a machine may have rows of files that were uploaded to another one.
pub(crate) fn may_have_inherited_files(record: &MachineRecord) -> bool {
    record.needs_release || !record.restored.is_empty()
}

/// Carries out a task on this host.
///
/// # Errors
///
/// If its machine does not run here or has no majority, or the backups cannot be listed.
pub async fn carry_out(machines: &Machines, task: FileTask) -> Result<FileTaskReply, Refusal> {
    TaskRunner::new(machines).carry_out(task).await
}

/// Has tasks carried out, by this host or by others.
pub(crate) struct TaskRunner {
    pub host: Arc<HostState>,
    running: Arc<RunningMachines>,
}

impl TaskRunner {
    pub(crate) fn new(machines: &Machines) -> Self {
        Self { host: machines.host.clone(), running: machines.running.clone() }
    }

    /// Gets a change applied.
    pub(crate) async fn change(&self, record: &MachineRecord, change: Change) -> Result<ChangedFiles, Refusal> {
        outcome_of(self.run_on_voter(record, Task::Change(ChangeFiles { change: Some(change) })).await?)
    }

    /// Gets a change applied, unless the machine's deleted files have `deleted_budget` bytes or more.
    ///
    /// The check is a read before the entry, and no rule of the log. So uploads that pass it at the same moment may all
    /// begin, but only as far as the quota allows, which the entry checks.
    pub(crate) async fn change_within_budget(
        &self,
        record: &MachineRecord,
        change: Change,
        deleted_budget: u64,
    ) -> Result<ChangedFiles, TransferError> {
        let task = Some(Task::Change(ChangeFiles { change: Some(change) }));
        let reply = self.send_to_voter(record, FileTask { task, deleted_budget, ..FileTask::default() }).await?;
        match reply.over_deleted_budget {
            Some(deleted_bytes) => Err(QuotaExcess::DeletedFiles { budget: deleted_budget, deleted_bytes }.into()),
            None => Ok(outcome_of(reply)?),
        }
    }

    /// Has one of a machine's voters carry out a task.
    pub(crate) async fn run_on_voter(&self, record: &MachineRecord, task: Task) -> Result<FileTaskReply, Refusal> {
        self.send_to_voter(record, FileTask { task: Some(task), ..FileTask::default() }).await
    }

    async fn send_to_voter(&self, record: &MachineRecord, task: FileTask) -> Result<FileTaskReply, Refusal> {
        let host = &self.host;
        let task = FileTask { group: record.group, epoch: record.epoch, ..task };
        // The machine may have moved during a long upload.
        let mut voters =
            host.directory.current().machines.get(&record.group).map(|now| now.voters.clone()).unwrap_or_default();
        // This host first, then those that are connected.
        voters.sort_by_key(|id| (*id != host.id(), host.is_down_or_stalled(*id)));
        let mut last_refusal = Refusal::new(Cause::NoSuchTarget, "the machine was dropped");
        for id in voters.into_iter().cycle().take(ATTEMPTS_MAX) {
            match self.run_on_host(id, task.clone()).await {
                Err(refusal) if matches!(refusal.cause.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                    last_refusal = refusal
                }
                answer => return answer,
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(last_refusal)
    }

    /// Has one host carry out a task.
    pub(crate) async fn run_on_host(&self, id: u64, task: FileTask) -> Result<FileTaskReply, Refusal> {
        let host = &self.host;
        let time = if matches!(task.task, Some(Task::Backups(_))) { LIST_TIMEOUT } else { ATTEMPT_TIMEOUT };
        let silent = || Refusal::new(Cause::LeaderChanged, format!("host {id} does not answer"));
        if id == host.id() {
            return timeout(time, Box::pin(self.carry_out(task))).await.map_err(|_| silent())?;
        }
        Call::to(host, id).with_timeout(time).files(task).await.map_err(|failure| match failure {
            Failure::Status(status) => refusals::from_status_if_sent_by_host(&status).unwrap_or_else(silent),
            Failure::Unknown | Failure::TimedOut => silent(),
        })
    }

    async fn carry_out(
        &self,
        FileTask { group, epoch, task, backup_names, deleted_budget }: FileTask,
    ) -> Result<FileTaskReply, Refusal> {
        let host = &self.host;
        let mut reply = FileTaskReply::default();
        let directory = host.directory.current();
        let replica = self.running.by_group(group).zip(directory.machines.get(&group));
        let found = if directory.supports(ClusterFeature::Files) { replica } else { None };
        let not_ready = || Refusal::new(Cause::NotCaughtUp, "the machine is not ready for files: try again soon");
        match (task.ok_or_else(|| Refusal::bad_call("this host does not know the task"))?, found) {
            (Task::Backups(_), _) => {
                let listed = spans::of_host(host, &backup_names.into_iter().collect()).await;
                reply.backups = listed.map_err(|error| Refusal::new(Cause::ReadFailed, chain(&*error)))?;
            }
            (Task::ProbeFolder(folder), _) => reply.has_folder = FilesRoot::of(host).has_files(&folder),
            (_, None) => return Err(not_ready()),
            (Task::Change(_), Some((_, record))) if record.awaits_copies => return Err(not_ready()),
            (Task::Change(change), Some((machine, _))) => {
                if deleted_budget > 0 {
                    let deleted_bytes = read(&machine, |reader| Ok(reader.file_totals().deleted_bytes())).await?;
                    if deleted_bytes >= deleted_budget {
                        return Ok(FileTaskReply { over_deleted_budget: Some(deleted_bytes), ..reply });
                    }
                }
                reply.changed = Some(submit(&machine, epoch, change).await?);
            }
            (Task::Find(id), Some((machine, _))) => {
                let file = read(&machine, move |reader| reader.file(&id)).await?;
                reply.rows.extend(file.filter(|file| file.state == FileState::Attached).map(row_of));
            }
            (Task::SurveyAfter(after), Some((machine, record))) => return survey(&machine, record, after).await,
        }
        Ok(reply)
    }
}

fn outcome_of(reply: FileTaskReply) -> Result<ChangedFiles, Refusal> {
    reply.changed.ok_or_else(|| Refusal::defect("a change of files has no outcome"))
}

async fn submit(machine: &Machine, epoch: u64, change: ChangeFiles) -> Result<ChangedFiles, Refusal> {
    let command = Command { epoch, body: Some(Body::ChangeFiles(change)), ..Command::default() };
    let (_, reply) = machine.writes.submit(command, machine.writes.deadline(None)).await?;
    ChangedFiles::decode(reply).map_err(|error| Refusal::undecodable("the machine's", error))
}

/// Ends the uploads that were not attached in time.
async fn expire(machine: &Machine) -> Result<(), Refusal> {
    let mut before = None;
    for _ in 0..EXPIRIES_MAX {
        let due = machine.reader.file_totals().expires_us.filter(|at| *at <= machine.host.clock.now_us());
        if due.is_none() || due == before {
            break;
        }
        before = due;
        submit(machine, 0, ChangeFiles { change: Some(Change::Expire(ExpireFiles {})) }).await?;
        machine.group.refresh().await;
    }
    Ok(())
}

/// Reads rows, with every write that was acknowledged before.
async fn read<T: Send + 'static>(
    machine: &Machine,
    rows: impl FnOnce(&MachineReader) -> Result<T, MachineFault> + Send + 'static,
) -> Result<T, Refusal> {
    machine.until_current(machine.writes.deadline(None)).await?;
    machine.group.refresh().await;
    let reader = machine.reader.clone();
    let found = spawn_blocking(move || rows(&reader)).await;
    found.map_err(|error| Refusal::panicked("a read of files", error))?.map_err(Refusal::read_failed)
}

/// The next rows that matter to removal: deleted ones, and those of other machines' objects.
async fn survey(machine: &Machine, record: &MachineRecord, after: String) -> Result<FileTaskReply, Refusal> {
    let is_held = machine.hold.holds_back(Activity::Calls, &machine.reader.call_totals());
    if !is_held {
        expire(machine).await?;
    }
    let kept_bytes = machine.reader.file_totals().bytes(FileState::Kept);
    // An idle machine is not woken. If this replica is behind, objects only stay longer.
    if !may_have_inherited_files(record) && machine.reader.file_totals().count(FileState::Deleted) == 0 {
        return Ok(FileTaskReply { kept_bytes, ..FileTaskReply::default() });
    }
    let mut files = read(machine, move |reader| reader.files(&after, ROWS_MAX)).await?;
    let next = files.get(ROWS_MAX - 1).map(|last| last.id.clone()).unwrap_or_default();
    let is_inherited =
        |file: &StoredFile| split_location(&file.location).is_some_and(|(_, origin)| origin != machine.origin);
    files.retain(|file| file.state == FileState::Deleted || is_inherited(file));
    Ok(FileTaskReply {
        rows: files.into_iter().map(row_of).collect(),
        next,
        is_held,
        kept_bytes,
        ..FileTaskReply::default()
    })
}

fn row_of(file: StoredFile) -> FileRow {
    let (deleted_index, deleted_us) =
        if file.state == FileState::Deleted { (file.index, file.time_us) } else { (0, 0) };
    let StoredFile { id, location, name, content_type, sha256, size, reserved_index, attached_index, .. } = file;
    let was_attached = attached_index != 0;
    FileRow { id, location, name, content_type, sha256, size, reserved_index, was_attached, deleted_index, deleted_us }
}
