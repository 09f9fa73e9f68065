//! The entries of a machine's log, for people. An entry's entropy and a caller's claims are never shown.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::truncate_text;
use telegraft_proto::{
    internal::{Activate, Command, Delivery, EndCalls, Rollback, RunSql, change_files, command::Body},
    v1::{CallError, CallResult, LogEntries, LogEntry, call_result::Outcome},
};
use telegraft_raft::{Entry, EntryKind, Index, StorageError};
use telegraft_server_base::refusal::{Cause, Refusal, code_name};
use telegraft_server_cluster::machines::Machine;
use telegraft_server_replica::records::{guests, outcomes};
use tokio::sync::Semaphore;

/// Default and maximum number of entries in a reply. With full payloads, the reply stays below gRPC's usual 4 MiB.
pub const ENTRIES_DEFAULT: usize = 50;
pub const ENTRIES_MAX: usize = 200;
/// Maximum size of a payload in a reply, in bytes.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// Maximum bytes of the log lines of one entry in a reply, and of those of all entries.
const ENTRY_LINES_BYTES_MAX: usize = 16 << 10;
const LINES_BYTES_MAX: usize = 256 << 10;
/// A reply ends when its entries have this many bytes in the log.
const READ_BYTES_MAX: u64 = 8 << 20;

/// One call reads at a time, so that people never take much of the disk from Raft.
static READ_SLOT: Semaphore = Semaphore::const_new(1);

/// Reads applied entries before an index, or the newest ones if that is 0, on a thread that does not carry Raft's
/// messages.
pub async fn read(machine: Arc<Machine>, before: Index, limit: usize) -> Result<LogEntries, Refusal> {
    machine.reads.check_member()?;
    let permit = READ_SLOT.acquire().await;
    let read = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        read_newest(&machine, before, limit)
    });
    let read = read.await.map_err(|e| Refusal::panicked("reading the log", e))?;
    read.map_err(|e| Refusal::new(Cause::ReadFailed, "this host cannot read its log; ask another host").caused_by(e))
}

/// Reads up to `limit` applied entries before the index `before`, the newest first. A `before` of 0 means no bound.
fn read_newest(machine: &Machine, before: Index, limit: usize) -> Result<LogEntries, StorageError> {
    let first_index = machine.log.first_index();
    let applied_index = machine.group.applied_index();
    let last = applied_index.min(machine.log.last_index()).min(before.checked_sub(1).unwrap_or(Index::MAX));
    let mut entries = Vec::new();
    let mut bytes = 0;
    for index in (first_index..=last).rev().take(limit) {
        let read = match machine.log.entries(index, index + 1, u64::MAX) {
            Err(StorageError::Compacted) => break,
            read => read?,
        };
        bytes += read.iter().map(Entry::size).sum::<u64>();
        entries.extend(read.into_iter().map(|entry| to_log_entry(entry, PAYLOAD_BYTES_MAX)));
        if bytes >= READ_BYTES_MAX {
            break;
        }
    }
    add_records(machine.group.id, &mut entries);
    Ok(LogEntries { entries, first_index, applied_index })
}

/// Adds the outcomes and the log lines that this host remembers. The newest entry is the first.
fn add_records(group: u64, entries: &mut [LogEntry]) {
    let (Some(newest), Some(oldest)) = (entries.first(), entries.last()) else { return };
    let indexes = oldest.index..=newest.index;
    let mut outcomes = outcomes::outcomes_of_entries(group, &indexes);
    let mut lines = guests::lines_of_entries(group, &indexes);
    let mut remaining_bytes = LINES_BYTES_MAX;
    for entry in entries {
        entry.outcome = outcomes.remove(&entry.index);
        let mut bytes = 0;
        // From the last line backward, because the last lines say why a call has failed.
        for line in lines.split_off(&(entry.index, 0)).into_values().rev() {
            entry.lines_truncated = bytes + line.encoded_len() > remaining_bytes.min(ENTRY_LINES_BYTES_MAX);
            if entry.lines_truncated {
                break;
            }
            bytes += line.encoded_len();
            entry.lines.push(line);
        }
        entry.lines.reverse();
        remaining_bytes -= bytes;
    }
}

/// An entry with at most `payload_bytes_max` of its request, and without an outcome.
pub(super) fn to_log_entry(Entry { term, index, kind, data }: Entry, payload_bytes_max: usize) -> LogEntry {
    let entry = LogEntry { index, term, bytes: data.len() as u64, ..LogEntry::default() };
    if kind != EntryKind::Normal || data.is_empty() {
        return LogEntry { kind: if kind == EntryKind::Normal { "new-leader" } else { "members" }.into(), ..entry };
    }
    let Command { time_us, client_id, request_id, caller, body, .. } = Command::decode(data).unwrap_or_default();
    let (kind, detail) = body.as_ref().map_or(("unknown", String::new()), describe);
    let principal = caller.unwrap_or_default().principal;
    let entry = LogEntry { kind: kind.into(), detail, time_us, client_id, request_id, principal, ..entry };
    let Some(Body::Call(call) | Body::Delivery(Delivery { call: Some(call), .. })) = body else { return entry };
    // A copy, so that the reply does not keep a large entry in memory.
    let payload = Bytes::copy_from_slice(&call.payload[..call.payload.len().min(payload_bytes_max)]);
    LogEntry { method: call.method, truncated: payload.len() < call.payload.len(), payload, ..entry }
}

/// A command's kind, and its description.
fn describe(body: &Body) -> (&'static str, String) {
    let short = |digest: &Bytes| digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect::<String>();
    match body {
        Body::Call(_) => ("write", String::new()),
        Body::ModuleChunk(chunk) => ("module", format!("{} {} ({})", chunk.name, chunk.version, short(&chunk.digest))),
        Body::Activate(Activate { digest, returns: true, .. }) => ("rollback", format!("to {}", short(digest))),
        Body::Activate(Activate { digest, step: Some(step), .. }) => {
            ("activation", format!("{}, for rollout {}", short(digest), step.rollout))
        }
        Body::Rollback(Rollback { from, step: Some(step), .. }) => {
            ("rollback", format!("from {}, for rollout {}", short(from), step.rollout))
        }
        Body::Activate(activate) => ("activation", short(&activate.digest)),
        Body::Rollback(rollback) => ("rollback", format!("to {}", short(&rollback.digest))),
        Body::Remove(remove) => ("removal", short(&remove.digest)),
        Body::SetLimits(_) => ("limits", String::new()),
        Body::ChangeSettings(change) => {
            let names = change.set.iter().map(|setting| &*setting.name).chain(change.unset.iter().map(|name| &**name));
            ("settings", names.collect::<Vec<_>>().join(", "))
        }
        Body::RunSql(RunSql { mark: Some(mark), rows, .. }) => ("import", format!("into {}, rows: {rows}", mark.table)),
        Body::RunSql(RunSql { sql, .. }) => ("statement", truncate_text(sql, PAYLOAD_BYTES_MAX / 4).to_owned()),
        Body::InheritSettings(entry) if entry.limits.is_some() => ("settings", "of prefixes, with limits".to_owned()),
        Body::InheritSettings(_) => ("settings", "of prefixes".to_owned()),
        Body::SetEngine(set) => ("engine", set.engine.clone()),
        Body::EndReuse(end) => ("end-of-reuse", format!("because of entry {}", end.index)),
        Body::RepairIndexes(_) => ("index-repair", String::new()),
        Body::Checkpoint(_) => ("checkpoint", String::new()),
        Body::ResumeService(resume) => ("resumption", format!("after entry {}", resume.interrupted_at)),
        Body::DigestReport(report) => {
            ("digest", format!("host {} has {} at {}", report.host_id, short(&report.digest), report.index))
        }
        Body::FireAlarm(_) => ("alarm", String::new()),
        Body::ChangeAlarms(change) => ("alarm-change", change.name.clone()),
        Body::Delivery(Delivery { id, call: Some(_), .. }) => ("write", format!("call {id} of its machine")),
        Body::Delivery(Delivery { id, call: None, .. }) => ("recall", format!("of call {id} of another machine")),
        Body::EndCalls(EndCalls { calls }) if calls.iter().all(|one| one.begun_attempt != 0) => (
            "attempt",
            match calls.as_slice() {
                [only] => CallResult::decode(only.result.clone())
                    .map(|result| format!("{} of call {}", only.begun_attempt, result.id))
                    .unwrap_or_default(),
                several => format!("of {} calls", several.len()),
            },
        ),
        Body::EndCalls(EndCalls { calls }) => (
            "result",
            match calls.as_slice() {
                [only] => CallResult::decode(only.result.clone())
                    .map(|result| format!("of call {}: {}", result.id, describe_result(&result)))
                    .unwrap_or_default(),
                several => format!("of {} calls", several.len()),
            },
        ),
        Body::HandleResult(_) => ("result", "that has waited for its handler".to_owned()),
        Body::SetRoute(route) if route.receiver == 0 => ("route", "to no machine".to_owned()),
        Body::SetRoute(route) => ("route", format!("to the group {}", route.receiver)),
        Body::AmendCalls(amend) => {
            let which = if amend.id == 0 { "several calls".to_owned() } else { format!("call {}", amend.id) };
            ("call-change", format!("{} {which}", if amend.cancel { "cancel" } else { "retry" }))
        }
        Body::Release(_) => ("release", String::new()),
        Body::ChangeFiles(files) => ("files", files.change.as_ref().map(describe_file_change).unwrap_or_default()),
        Body::Seal(seal) => ("seal", format!("epoch {}", seal.epoch)),
        Body::SetEvents(_) => ("event-settings", String::new()),
    }
}

/// A few words about an entry that changes stored files, for the entry's detail in listings of the log.
fn describe_file_change(change: &change_files::Change) -> String {
    use change_files::Change::{Abandon, Commit, Expire, Forget, Reserve};
    match change {
        Reserve(file) => format!("reserve {}, bytes: {}", file.id, file.size),
        Commit(file) => format!("commit {}", file.id),
        Abandon(id) => format!("abandon {id}"),
        Expire(_) => "expire".to_owned(),
        Forget(files) => format!("forget, files: {}", files.ids.len()),
    }
}

/// How a call has ended.
pub(super) fn describe_result(result: &CallResult) -> String {
    match &result.outcome {
        Some(Outcome::Response(response)) => format!("the status {}", response.status),
        Some(Outcome::Failure(CallError { code, message, may_have_arrived })) => {
            let arrived = if *may_have_arrived { ", and may have arrived" } else { "" };
            format!("it has failed with {}{arrived}: {message}", code_name(*code))
        }
        Some(Outcome::Part(part)) if part.is_empty() => "its attempt has ended, and its parts are void".to_owned(),
        Some(Outcome::Part(part)) => format!("a part of the response, bytes: {} from {}", part.len(), result.offset),
        Some(Outcome::Reply(_)) | None => "a reply".to_owned(),
    }
}
