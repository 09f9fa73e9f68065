//! Creates one machine from its backup, or from a state that is replayed first, and lets it replace another one.

use std::{
    env,
    fs::{File, Permissions},
    io::BufWriter,
    os::unix::fs::PermissionsExt as _,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use indicatif::{ProgressBar, ProgressStyle};
use telegraft_backup::Content;
use telegraft_cli_base::{connect::Connection, failure::Failure, operation::Operation};
use telegraft_ports::chain;
use telegraft_proto::v1::{GetLimits, MachineInfo, RestoreMachine};
use telegraft_wasm::Compiler;
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    cluster::TIMEOUT,
    file::{Backup, plain, unusable},
    points::Moment,
    replay::Replay,
};
use crate::cli::{held::AlarmHold, lifecycle};

/// Number of replicas of a restored machine, unless the backup or the user names one. `main` gets more by itself.
pub const REPLICAS: u32 = 3;
/// Bytes of a backup in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum time that an upload waits for the index of the machine that it replaces.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// Where the log of a machine that replaces another one continues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Continues {
    /// After the backup's index.
    AfterBackup,
    /// After the other machine's index, if that is higher.
    AfterReplaced,
}

/// The machine that a backup is to become.
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its number of voters.
    pub replicas: u32,
    /// Whether its alarms wait for the release.
    pub hold: AlarmHold,
    /// Whether it has progress bars of its own. One of many has none.
    pub shows_progress: bool,
}

/// The applied index of a machine.
pub fn live_index(connection: &Connection, name: &str) -> impl Future<Output = Result<u64, tonic::Status>> + use<> {
    let (mut machines, request) = (connection.machines(), connection.request(GetLimits { machine: name.to_owned() }));
    async move { Ok(machines.limits(request).await?.get_ref().index) }
}

/// Replays a state, and creates a machine with it whose log continues after the index `newest`. Also returns where that state
/// is, and after which index the log continues.
pub async fn put_replayed(
    connection: &Connection,
    (replay, compiler, mut newest): (Replay, Compiler, u64),
    wanted: Wanted<'_>,
    replace: bool,
    force: bool,
) -> Result<(MachineInfo, Moment, u64), Failure> {
    let failed = |why: &(dyn std::error::Error + 'static)| {
        Failure::refused(format!("cannot write the state in {}: {}", env::temp_dir().display(), chain(why)))
    };
    let folder =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().map_err(|e| failed(&e))?;
    let state = replay.run(compiler, folder.path(), wanted.shows_progress).await?;
    if replace {
        // A machine may be replaced because it no longer answers.
        newest = newest.max(live_index(connection, wanted.name).await.unwrap_or(0));
    }
    let (at, file) = (Moment { index: state.index(), time_us: state.time_us() }, folder.path().join("point.tar"));
    let to = BufWriter::with_capacity(PART_BYTES, File::create(&file).map_err(|e| failed(&e))?);
    let written = spawn_blocking(move || state.finish(newest, to)).await.map_err(|e| failed(&e))?;
    let index = written.map_err(|e| failed(&e))?.index;
    let content = Backup::open(&file, false).await?.content_of(None);
    Ok((put(connection, content, wanted, replace.then_some(Continues::AfterBackup), force).await?, at, index))
}

/// Creates a machine from its backup. One that replaces another has a name of its own until it is complete.
pub async fn put(
    connection: &Connection,
    content: Content,
    wanted @ Wanted { name, .. }: Wanted<'_>,
    replace: Option<Continues>,
    force: bool,
) -> Result<MachineInfo, Failure> {
    let Some(continues) = replace else { return send(connection, content, wanted, None).await };
    let new = free_name(connection, name).await?;
    let replaced = (continues == Continues::AfterReplaced).then(|| live_index(connection, name).boxed());
    let restored = send(connection, content, Wanted { name: &new, ..wanted }, replaced).await?;
    lifecycle::replace(connection, &restored.name, name, force).await.map_err(|failure| {
        failure.after(&format!(
            "the backup was restored as {new}. If that machine still exists, continue with `telegraft machine rename {new} \
             {name} --replace`, or drop it"
        ))
    })
}

/// The name that a machine has until it replaces the machine `name`. Fails if it is taken.
pub async fn free_name(connection: &Connection, name: &str) -> Result<String, Failure> {
    let new = format!("{name}.restored");
    if matches!(lifecycle::find(connection, &new).await, Ok(Some(_))) {
        return Err(Failure::refused(format!(
            "the machine {new} already exists, and its name is needed\n  what to do: if an interrupted command has left it, \
             drop it with `telegraft machine drop {new}`; otherwise rename it"
        )));
    }
    Ok(new)
}

/// Creates a machine from a backup. Its log continues after the index of the machine that it replaces, if `replaced` gives that.
pub async fn send(
    connection: &Connection,
    content: Content,
    Wanted { name, replicas, hold, shows_progress }: Wanted<'_>,
    replaced: Option<BoxFuture<'static, Result<u64, tonic::Status>>>,
) -> Result<MachineInfo, Failure> {
    hold.check(connection).await?;
    let bar =
        if shows_progress { ProgressBar::new(content.bytes) } else { ProgressBar::hidden() }.with_message(plain(name));
    if let Ok(style) = ProgressStyle::with_template("restoring {msg} {wide_bar} {bytes}/{total_bytes}, {elapsed}") {
        bar.set_style(style);
    }
    let operation = Operation::new("restoring the machine", &format!("machine list {name}")).with_bar(bar.clone());
    let (seen, name) = (bar, name.to_owned());
    // If the file cannot be read to its end, the host finds that the backup is incomplete, and this is why.
    let not_read = Arc::new(OnceLock::new());
    let parts = futures::stream::unfold((content, not_read.clone()), |(mut content, not_read)| async move {
        let part = content.next(PART_BYTES).await.map_err(|error| not_read.set(error)).ok()?;
        (!part.is_empty()).then_some((part, (content, not_read)))
    });
    let parts = parts.map(move |data| {
        seen.inc(data.len() as u64);
        RestoreMachine { name: name.clone(), replicas, data, replaced_index: 0, hold_alarms: hold.hold_alarms }
    });
    // Asked after the upload, during which clients may write. The wait counts against the upload's deadline.
    let patience = LOOKUP_TIME_MAX.min(connection.timeout.or(TIMEOUT) / 4);
    let last = futures::stream::iter(replaced).then(move |index| async move {
        let replaced_index = timeout(patience, index).await.ok().and_then(Result::ok).unwrap_or(0);
        RestoreMachine { replaced_index, ..RestoreMachine::default() }
    });
    let parts = parts.chain(last);
    let restored = operation.run(connection.machines().restore(connection.request_within(parts, TIMEOUT))).await;
    lifecycle::until_copied(connection, not_read.get().map_or(restored, |why| Err(unusable(why)))?).await
}
