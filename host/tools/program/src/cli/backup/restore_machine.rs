//! Creates one machine from its backup, or from a state that is replayed first, and lets it replace another one.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{connect::Connection, failure::Failure, operation::Operation};
use telegraft_object_store::Content;
use telegraft_proto::v1::{DropMachine, GetLimits, MachineInfo, RestoreMachine};
use telegraft_restore::{
    points::LogPosition,
    replay::{Progress, Replay},
    roll_forward::RollForward,
    scheduled::INTERIM_SUFFIX,
    scratch::write_backup,
};
use telegraft_wasm::Compiler;
use tempfile::TempDir;
use tokio::time::timeout;

use super::{
    cluster::BACKUP_TIMEOUT,
    failures::{escape_line, restore_failure, unusable_backup_failure, warn},
};
use crate::cli::{held_machines::AlarmHold, lifecycle};

/// Bytes of a backup in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum time that an upload waits for the index of the machine that it replaces.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// Where the log of a machine that replaces another one continues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LogContinuation {
    /// After the backup's index.
    AfterBackup,
    /// After the other machine's index, if that is higher.
    AfterReplaced,
}

/// The machine that a backup is to become.
#[derive(Clone, Copy)]
pub struct RestoreTarget<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its number of voters.
    pub replicas: u32,
    /// Whether its alarms wait for the release.
    pub hold: AlarmHold,
    /// Whether it has progress bars of its own. One of many has none.
    pub shows_progress: bool,
    /// The origin of the machine in the backup; empty if it is not known.
    pub origin: &'a str,
    /// The other names under which the machine in the backup has applied calls that are still pending.
    pub former_names: &'a [String],
    /// Whether the calls of other machines wait for its release.
    pub holds_incoming: bool,
}

impl<'a> RestoreTarget<'a> {
    /// A single machine, of which the backup says all that is known.
    pub fn new(name: &'a str, replicas: u32, hold: AlarmHold) -> Self {
        Self { name, replicas, hold, shows_progress: true, origin: "", former_names: &[], holds_incoming: false }
    }
}

/// Asks a running machine for its applied index. The future borrows nothing, and sends its request when it is first
/// polled.
pub fn fetch_applied_index(
    connection: &Connection,
    name: &str,
) -> impl Future<Output = Result<u64, tonic::Status>> + use<> {
    let mut machines = connection.machines();
    let request = connection.request(GetLimits { machine: name.to_owned() });
    async move { Ok(machines.limits(request).await?.get_ref().index) }
}

/// Runs a replay in `folder`, and prints its warning.
pub async fn run_replay(
    replay: Replay,
    compiler: Compiler,
    folder: &TempDir,
    shows_progress: bool,
) -> Result<RollForward, Failure> {
    let bar = if shows_progress { ProgressBar::new(replay.entries()) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{msg} {wide_bar} {human_pos}/{human_len} entries") {
        bar.set_style(style);
    }
    let operation = Operation::repeatable("replaying the archive").with_bar(bar.clone()).counting("entries");
    let run = replay.run(compiler, folder.path(), move |progress| match progress {
        Progress::Stage(doing) => bar.set_message(doing),
        Progress::Applied(entries) => bar.set_position(entries),
        Progress::Warning(text) => {
            bar.finish_and_clear();
            warn(&text);
        }
    });
    let state = if shows_progress { operation.wait(run).await } else { run.await };
    state.map_err(restore_failure)
}

/// The result of a replay, from which a machine is to be created.
pub struct ReplayedState<'a> {
    pub state: RollForward,
    /// The folder in which the replay has run.
    pub folder: &'a TempDir,
    /// The new machine's log continues after this index, or after that of the machine that it replaces if that is
    /// higher.
    pub newest_index: u64,
}

/// A machine that was created from a replayed state.
pub struct ReplayedMachine {
    pub machine: MachineInfo,
    /// The index and the time of the state.
    pub at: LogPosition,
    /// The index after which the machine's log continues.
    pub continues_after: u64,
}

/// Creates a machine from a replayed state.
pub async fn restore_replayed(
    connection: &Connection,
    ReplayedState { state, folder, mut newest_index }: ReplayedState<'_>,
    wanted: RestoreTarget<'_>,
    replace: bool,
    force: bool,
) -> Result<ReplayedMachine, Failure> {
    if replace {
        // A failure is ignored, because a machine may be replaced for the very reason that it no longer answers.
        newest_index = newest_index.max(fetch_applied_index(connection, wanted.name).await.unwrap_or(0));
    }
    let at = LogPosition { index: state.index(), time_us: state.time_us() };
    let (content, continues_after) = Operation::repeatable("copying the state")
        .wait(write_backup(state, folder, newest_index))
        .await
        .map_err(restore_failure)?;
    let machine =
        restore_backup(connection, content, wanted, replace.then_some(LogContinuation::AfterBackup), force).await?;
    Ok(ReplayedMachine { machine, at, continues_after })
}

/// Creates a machine from its backup. With `replace`, it takes the place of the machine with the wanted name. It then
/// has an interim name until it is complete, so that a failed restore leaves the existing machine as it is.
pub async fn restore_backup(
    connection: &Connection,
    content: Content,
    wanted @ RestoreTarget { name, .. }: RestoreTarget<'_>,
    replace: Option<LogContinuation>,
    force: bool,
) -> Result<MachineInfo, Failure> {
    let Some(continues) = replace else { return upload_backup(connection, content, wanted, None).await };
    let new = unused_interim_name(connection, name).await?;
    let replaced = (continues == LogContinuation::AfterReplaced).then(|| fetch_applied_index(connection, name).boxed());
    let restored = upload_backup(connection, content, RestoreTarget { name: &new, ..wanted }, replaced).await?;
    lifecycle::replace(connection, &restored.name, name, force).await.map_err(|failure| {
        failure.with_note(&format!(
            "the backup was restored as {new}. If that machine still exists, continue with `telegraft machine rename {new} \
             {name} --replace`, or drop it"
        ))
    })
}

/// Drops the interim machine that an interrupted restore of `name` has left. A machine with that name whose group is
/// not newer than `after` existed before that restore, and stays.
pub async fn drop_leftover(connection: &Connection, name: &str, after: u64) -> Result<(), Failure> {
    let leftover = lifecycle::find(connection, &interim_name(name)).await?;
    let Some(MachineInfo { name, .. }) = leftover.filter(|leftover| leftover.group > after) else { return Ok(()) };
    let request = connection.request(DropMachine { name, force: false });
    Operation::new("dropping the earlier attempt", "machine list")
        .run(connection.machines().drop(request))
        .await
        .map(drop)
}

/// The name that a machine has until it replaces the machine `name`.
fn interim_name(name: &str) -> String {
    format!("{name}{INTERIM_SUFFIX}")
}

/// The interim name for a machine that is to replace the machine `name`. Fails if a machine already has the interim
/// name.
pub async fn unused_interim_name(connection: &Connection, name: &str) -> Result<String, Failure> {
    let new = interim_name(name);
    if matches!(lifecycle::find(connection, &new).await, Ok(Some(_))) {
        return Err(Failure::refused(format!(
            "the machine {new} already exists, and its name is needed\n  what to do: if an interrupted command has left it, \
             drop it with `telegraft machine drop {new}`; otherwise rename it"
        )));
    }
    Ok(new)
}

/// Uploads a backup as a new machine, and waits until its voters have the data. If the future `replaced` gives the
/// index of the machine that is to be replaced, the new log continues after that index.
pub async fn upload_backup(
    connection: &Connection,
    content: Content,
    RestoreTarget { name, replicas, hold, shows_progress, origin, former_names, holds_incoming }: RestoreTarget<'_>,
    replaced: Option<BoxFuture<'static, Result<u64, tonic::Status>>>,
) -> Result<MachineInfo, Failure> {
    hold.check(connection).await?;
    let bar = if shows_progress { ProgressBar::new(content.bytes) } else { ProgressBar::hidden() }
        .with_message(escape_line(name));
    if let Ok(style) = ProgressStyle::with_template("restoring {msg} {wide_bar} {bytes}/{total_bytes}, {elapsed}") {
        bar.set_style(style);
    }
    let operation = Operation::new("restoring the machine", &format!("machine list {name}")).with_bar(bar.clone());
    let operation = if shows_progress { operation.counting("bytes") } else { operation };
    let name = name.to_owned();
    let origin = origin.to_owned();
    let former_names = former_names.to_vec();
    let head = RestoreMachine {
        name,
        replicas,
        hold_alarms: hold.hold_alarms,
        origin,
        former_names,
        holds_incoming,
        ..RestoreMachine::default()
    };
    // If the file cannot be read to its end, the host only finds that the backup is incomplete. This keeps the real
    // cause.
    let read_error = Arc::new(OnceLock::new());
    let parts = futures::stream::unfold((content, read_error.clone()), |(mut content, read_error)| async move {
        let part = content.next(PART_BYTES).await.map_err(|error| read_error.set(error)).ok()?;
        (!part.is_empty()).then_some((part, (content, read_error)))
    });
    let parts = parts.map(move |data| {
        bar.inc(data.len() as u64);
        RestoreMachine { data, ..head.clone() }
    });
    // The index is asked for after the upload, because clients may write during the upload. The wait counts against the
    // upload's deadline, so it gets only a part of that.
    let lookup_timeout = LOOKUP_TIME_MAX.min(connection.timeout.or(BACKUP_TIMEOUT) / 4);
    let last = futures::stream::iter(replaced).then(move |index| async move {
        let replaced_index = timeout(lookup_timeout, index).await.ok().and_then(Result::ok).unwrap_or(0);
        RestoreMachine { replaced_index, ..RestoreMachine::default() }
    });
    let parts = parts.chain(last);
    let restored = operation.run(connection.machines().restore(connection.request_within(parts, BACKUP_TIMEOUT))).await;
    lifecycle::wait_until_copied(
        connection,
        read_error.get().map_or(restored, |why| Err(unusable_backup_failure(why)))?,
    )
    .await
}
