//! Aligns the machines of a plan: lets each end at a consistent cut of the calls between them. [`ConsistentCut`]
//! decides where that is; this file replays the machines to get their timelines.

use std::{collections::BTreeMap, time::SystemTime};

use futures::{StreamExt as _, stream};
use telegraft_machine::{Ledger, inspect_backup, origin_id, origin_in_same_cluster, read_backup};
use telegraft_object_store::Content;
use telegraft_wasm::Compiler;

use crate::{
    consistent_cut::{ConsistentCut, Disagreement, DisagreementKind, Party},
    error::{Error, unusable},
    file::Backup,
    plan::{Plan, PlannedMachine, Source},
    points::unix_micros,
    replay::{self, Replay},
    scratch::scratch_folder,
    timeline::Timeline,
};

/// Number of machines that are replayed at a time. Each needs space for a copy of its data.
const CONCURRENT_REPLAYS: usize = 4;

/// Maximum number of times that a machine's replay begins with an earlier backup, unless the restore is continued.
const EARLIER_BACKUPS_MAX: usize = 2;

/// What [`align`] tells its caller.
pub enum Progress {
    /// It is done with reading one more machine.
    ReadOne,
    /// It has read each machine once.
    ReadAll,
    /// The calls of this machine cannot be compared.
    Unreadable(String, Error),
    /// This machine is ahead of others, but an earlier backup of it cannot be used.
    Unusable(String, Error),
}

/// What [`align`] has found.
pub struct Alignment {
    /// The machines at their common moment.
    pub cut: ConsistentCut,
    /// What they still disagree about.
    pub remaining: Vec<Disagreement>,
    /// Those that leave out their last entries.
    pub shortened: Vec<ShortenedMachine>,
}

/// A machine that ends before its archive does.
pub struct ShortenedMachine {
    /// Its name.
    pub name: String,
    /// The number of entries that it leaves out.
    pub entries: u64,
    /// Its time before these, in microseconds since the Unix epoch.
    pub from_us: u64,
}

/// Lets the planned machines end at their newest consistent cut. `restored` has the ledgers of the machines that an
/// earlier attempt has restored already, by name; those cannot go back. Returns which entries are left out, and the
/// disagreements that remain.
pub async fn align(
    plan: &mut Plan,
    compiler: &Compiler,
    restored: BTreeMap<String, Ledger>,
    report: &dyn Fn(Progress),
) -> Alignment {
    let file = plan.file.as_ref();
    let horizon = &plan.horizon;
    let parties = stream::iter(&plan.machines).map(async |machine| {
        let party = match restored.get(&machine.name) {
            Some(ledger) => running_party(machine.name.clone(), vec![origin_id_of(machine)], ledger.clone()),
            None => party_of(machine, file, compiler, horizon.complete_us, report).await,
        };
        report(Progress::ReadOne);
        party
    });
    let mut cut = ConsistentCut { parties: parties.buffered(CONCURRENT_REPLAYS).collect().await };
    report(Progress::ReadAll);
    let end_indexes: Vec<u64> = cut.parties.iter().map(|party| party.timeline.index()).collect();
    add_missing(&mut cut, plan);

    for _ in 0..EARLIER_BACKUPS_MAX {
        replay_from_earlier_backups(plan, &mut cut, 1, compiler, report).await;
    }
    // A continued restore may have to go back much further, because the machines that the first attempt has not
    // replaced may have written any number of backups since. Each try replays all the log after its backup, so the
    // steps double.
    let mut steps = 2_usize;
    while plan.is_continued
        && !restored.is_empty()
        && replay_from_earlier_backups(plan, &mut cut, steps, compiler, report).await
    {
        steps = steps.saturating_mul(2);
    }
    let remaining = cut.settle();
    let former_names = cut.former_names();

    let mut shortened = Vec::new();
    for (((machine, party), end), names) in
        plan.machines.iter_mut().zip(&cut.parties).zip(end_indexes).zip(former_names)
    {
        let index = party.timeline.index();
        match &mut machine.source {
            Source::File(_) => machine.index = machine.index.max(index),
            Source::Archive(replay) if (1..end).contains(&index) => {
                replay.end_at(index);
                shortened.push(ShortenedMachine {
                    name: machine.name.clone(),
                    entries: end - index,
                    from_us: party.timeline.time_us(),
                });
            }
            Source::Archive(_) => {}
        }
        machine.timeline = party.timeline.without_past();
        machine.former_names = names;
    }
    Alignment { cut, remaining, shortened }
}

/// A timeline cannot go back beyond the backup from which it was replayed. So this replays each machine that is still
/// ahead of others again, from up to `steps` backups earlier. Returns whether it has tried that for any machine.
async fn replay_from_earlier_backups(
    plan: &mut Plan,
    cut: &mut ConsistentCut,
    steps: usize,
    compiler: &Compiler,
    report: &dyn Fn(Progress),
) -> bool {
    // The parties that are ahead, each with whether that is certain, and not only guessed.
    let mut ahead = BTreeMap::<usize, bool>::new();
    let mut has_changed = false;
    for disagreement in
        cut.settle().into_iter().filter(|disagreement| disagreement.kind != DisagreementKind::MaybeNotGiven)
    {
        *ahead.entry(disagreement.ahead_and_behind().0).or_default() |= !disagreement.is_guessed;
    }
    for (at, is_sure) in ahead {
        let Some(machine) = plan.machines.get_mut(at) else { continue };
        // A timeline at the index 0 was not replayed: the machine is running already, or has nothing to compare.
        if cut.parties[at].timeline.index() == 0 {
            continue;
        }
        let Source::Archive(replay) = &mut machine.source else { continue };
        let before = replay.clone();
        // The backup may be ahead of the machine's own archive too.
        let is_earlier = if steps == 1 {
            replay.begin_earlier(1) || (is_sure && replay.end_before_backup())
        } else {
            is_sure && replay.begin_earlier(steps)
        };
        if !is_earlier {
            continue;
        }
        let fallback = before.without_backup_of(replay);
        let no_file = None;
        match timeline_of(machine, no_file, compiler).await {
            Ok(timeline) => cut.parties[at].timeline = timeline,
            // The machine stays with its newer backup, which can restore it, and the others must fit that.
            Err(why) => {
                machine.source = Source::Archive(fallback);
                report(Progress::Unusable(machine.name.clone(), why));
            }
        }
        has_changed = true;
    }
    has_changed
}

/// A running machine as a party.
pub(crate) fn running_party(name: String, origins: Vec<u64>, ledger: Ledger) -> Party {
    let timeline = Timeline::from_ledger(ledger, unix_micros(SystemTime::now()));
    Party { name, origins, timeline, complete_us: u64::MAX, is_missing: false }
}

/// A planned machine as a party. One that cannot be read takes no part, and fails when it is restored.
async fn party_of(
    machine: &PlannedMachine,
    file: Option<&Backup>,
    compiler: &Compiler,
    complete_us: u64,
    report: &dyn Fn(Progress),
) -> Party {
    let name = machine.name.clone();
    match timeline_of(machine, file, compiler).await {
        Ok(timeline) => Party { name, origins: vec![origin_id_of(machine)], timeline, complete_us, is_missing: false },
        Err(why) => {
            report(Progress::Unreadable(name, why));
            Party::default()
        }
    }
}

/// The number by which the other machines of a plan know one.
pub fn origin_id_of(machine: &PlannedMachine) -> u64 {
    if machine.origin.is_empty() { machine.group } else { origin_id(&machine.origin) }
}

/// Replays a machine, if it has exchanged calls.
async fn timeline_of(machine: &PlannedMachine, file: Option<&Backup>, compiler: &Compiler) -> Result<Timeline, Error> {
    let failed = |why: anyhow::Error| unusable(&why);
    let folder = scratch_folder()?;
    let mut state = match (&machine.source, file) {
        (Source::File(saved), Some(file)) if saved.logs.is_empty() => {
            return timeline_of_backup(file.content_of(Some(saved))).await;
        }
        (Source::File(saved), Some(file)) => {
            let follows_calls = true;
            replay::replay_from_file(file, saved, u64::MAX, compiler.clone(), folder.path(), follows_calls)
                .await
                .map_err(failed)?
        }
        (Source::File(_), None) => return Err(Error::refused("the backup is not open")),
        (Source::Archive(replay), _) => match timeline_without_replay(replay).await {
            Ok(Some(timeline)) => return Ok(timeline),
            Err(error) if !replay.has_other_backup() => return Err(error),
            _ => replay.with_call_tracking().run(compiler.clone(), folder.path(), |_| {}).await?,
        },
    };
    Ok(state.take_timeline())
}

/// The timeline of a machine whose log adds no calls to its backup. `None` if the log must be replayed.
async fn timeline_without_replay(replay: &Replay) -> Result<Option<Timeline>, Error> {
    let backup = replay.open_first_backup().await.map_err(|why| unusable(&why))?;
    match replay.log_exchanges_calls().await.map_err(|why| unusable(&why))? {
        None => timeline_of_backup(backup).await.map(Some),
        Some(false) if never_exchanged_calls(&backup).await? => Ok(Some(Timeline::default())),
        Some(_) => Ok(None),
    }
}

/// Whether a backup says that its machine has never exchanged a call.
async fn never_exchanged_calls(backup: &Content) -> Result<bool, Error> {
    let info = backup.clone().read_blocking(inspect_backup).await.map_err(|why| unusable(&why))?;
    Ok(info.is_ok_and(|info| info.exchanges_calls == Some(false)))
}

/// The timeline of the state in a backup.
///
/// # Errors
///
/// If it cannot be unpacked or read.
pub async fn timeline_of_backup(backup: Content) -> Result<Timeline, Error> {
    if never_exchanged_calls(&backup).await? {
        return Ok(Timeline::default());
    }
    let folder = scratch_folder()?;
    let read = move |backup| {
        read_backup(backup, Some((folder.path(), 0)))?;
        anyhow::Ok(Timeline::from_folder(folder.path())?)
    };
    backup.read_blocking(read).await.and_then(|timeline| timeline).map_err(|why| unusable(&why))
}

/// Adds the machines that have exchanged calls with the parties, but came too late for the backups.
fn add_missing(cut: &mut ConsistentCut, plan: &Plan) {
    let Some(any_origin) = plan.machines.first().map(origin_id_of) else { return };
    let horizon = &plan.horizon;
    for origin in cut.peers() {
        let group = origin & u64::from(u32::MAX);
        let is_of_same_cluster = origin == origin_in_same_cluster(any_origin, group);
        if is_of_same_cluster && (group > horizon.last_group || horizon.unsaved.contains(&group)) {
            let name = format!("a machine without a backup (group {group})");
            let complete_us = horizon.time_us;
            cut.parties.push(Party { name, origins: vec![origin], complete_us, is_missing: true, ..Party::default() });
        }
    }
}
