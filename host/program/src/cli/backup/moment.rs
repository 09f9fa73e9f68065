//! Takes the machines of a restore to one moment of the calls between them, and names the calls about which they would disagree:
//! with each other, or with the machines that the cluster keeps. [`Moment`] decides both; this file gets it the machines' states.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use telegraft_backup::Content;
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    machines,
    operation::Operation,
    output::{counted, grouped},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::{
    Exchanges, Ledger, inspect_backup, origin_beside, origin_id, read_backup,
    trial::{Disagreement, Discord, Moment, Party, Timeline},
};
use telegraft_proto::v1::{ListCalls, calls_client::CallsClient};
use telegraft_wasm::Compiler;

use super::{
    file::{Backup, plain, unusable},
    plan::{Plan, Planned, Source},
    points::{micros, time},
    put::scratch,
    replay,
};
use crate::cli::many::{self, Selection, some_of};

/// Number of machines that are replayed at a time. Each needs space for a copy of its data.
const AT_ONCE: usize = 4;

/// Maximum number of lines about single machines or pairs. `--json` has all pairs.
const LINES_MAX: usize = 20;

/// How long to wait for a running machine's ledger. It may be replaced because it no longer answers.
const PATIENCE: Duration = Duration::from_secs(3);

/// Maximum number of times that a machine's replay begins with an earlier backup.
const EARLIER_BACKUPS_MAX: usize = 2;

/// The origin of the cluster's `main`.
///
/// # Errors
///
/// If it does not answer.
pub async fn origin_of_main(connection: &Connection) -> Result<String, Failure> {
    let told = ask(connection, vec![MAIN_NAME.to_owned()]).await.0.pop();
    told.map(|(.., told)| told.origin)
        .ok_or_else(|| Failure::refused("main does not answer: see `telegraft status`, and repeat this command"))
}

/// The ledgers of the machines with groups after `last_group` that an earlier attempt has restored from the plan's archives, and that are
/// still held. The archives may have grown since, but the other machines must fit these.
pub async fn restored_before(
    connection: &Connection,
    plan: &Plan,
    last_group: Option<u64>,
) -> BTreeMap<String, Ledger> {
    let Some(last_group) = last_group.filter(|_| plan.file.is_none()) else { return BTreeMap::new() };
    let origins: BTreeMap<&str, &str> = plan.machines.iter().map(|one| (&*one.name, &*one.origin)).collect();
    let running = machines::selected(connection, "").await.unwrap_or_default().into_iter();
    let names = running.filter(|one| one.group > last_group && origins.contains_key(&*one.name)).map(|one| one.name);
    let told = ask(connection, names.collect()).await.0.into_iter();
    told.filter(|(name, is_held, told)| *is_held && told.source == origins[&**name])
        .map(|(name, _, told)| (name, told.ledger))
        .collect()
}

/// Lets the planned machines end at the newest moment that they have in common, and with those that were `restored` before. Says what
/// that leaves out, and what it cannot mend.
pub async fn align(plan: &mut Plan, compiler: &Compiler, restored: BTreeMap<String, Ledger>) {
    let bar = many::bar("comparing the calls between machines", plan.machines.len() as u64);
    let (file, horizon) = (plan.file.as_ref(), &plan.horizon);
    let parties = stream::iter(&plan.machines).map(async |machine| {
        let party = match restored.get(&machine.name) {
            Some(ledger) => running(machine.name.clone(), vec![id_of(machine)], ledger.clone()),
            None => party_of(machine, file, compiler, horizon.complete_us).await,
        };
        bar.inc(1);
        party
    });
    let mut moment = Moment { parties: parties.buffered(AT_ONCE).collect().await };
    bar.finish_and_clear();
    let ends: Vec<u64> = moment.parties.iter().map(|party| party.timeline.index()).collect();
    add_missing(&mut moment, plan);

    for _ in 0..EARLIER_BACKUPS_MAX {
        begin_earlier(plan, &mut moment, compiler).await;
    }
    let (left, former_names) = (moment.settle(), moment.former_names());

    let mut shortened = Vec::new();
    for (((machine, party), end), names) in plan.machines.iter_mut().zip(&moment.parties).zip(ends).zip(former_names) {
        let index = party.timeline.index();
        match &mut machine.source {
            Source::File(_) => machine.index = machine.index.max(index),
            Source::Archive(replay) if (1..end).contains(&index) => {
                replay.end_at(index);
                let entries =
                    if end - index == 1 { "1 entry".to_owned() } else { format!("{} entries", grouped(end - index)) };
                shortened.push(format!("{}: {entries}, from {} on", machine.name, time(party.timeline.time_us())));
            }
            Source::Archive(_) => {}
        }
        (machine.timeline, machine.former_names) = (party.timeline.without_past(), names);
    }
    if !shortened.is_empty() {
        stderr_line(format_args!(
            "note: so that all machines agree about the calls between them, these leave out their last entries:{}\n  To look at \
             those, restore such a machine under another name, with --machine, --at and --into",
            lines(&shortened)
        ));
    }
    plan.disagreements = report(&moment, &left, "no moment in the backups fits all machines");
}

/// Replays those machines from an earlier backup whose newest one is ahead of the archives of others.
async fn begin_earlier(plan: &mut Plan, moment: &mut Moment, compiler: &Compiler) {
    let mut ahead = BTreeMap::<usize, bool>::new();
    for one in moment.settle().into_iter().filter(|one| one.discord != Discord::MaybeNotGiven) {
        *ahead.entry(one.ahead_and_behind().0).or_default() |= !one.is_guessed;
    }
    for (at, is_sure) in ahead {
        if let Some(machine) = plan.machines.get_mut(at).filter(|_| moment.parties[at].timeline.index() > 0)
&& let Source::Archive(replay) = &mut machine.source
// The backup may be ahead of the machine's own archive too.
&& (replay.begin_earlier() || (is_sure && replay.end_before_backup()))
        {
            moment.parties[at] = party_of(machine, None, compiler, plan.horizon.complete_us).await;
        }
    }
}

/// A running machine as a party.
fn running(name: String, origins: Vec<u64>, ledger: Ledger) -> Party {
    let timeline = Timeline::of_ledger(ledger, micros(SystemTime::now()));
    Party { name, origins, timeline, complete_us: u64::MAX, is_missing: false }
}

/// A planned machine as a party. One that cannot be read takes no part, and fails when it is restored.
async fn party_of(machine: &Planned, file: Option<&Backup>, compiler: &Compiler, complete_us: u64) -> Party {
    let name = machine.name.clone();
    match timeline_of(machine, file, compiler).await {
        Ok(timeline) => Party { name, origins: vec![id_of(machine)], timeline, complete_us, is_missing: false },
        Err(why) => {
            stderr_line(format_args!("warning: the calls of {} cannot be compared: {}", plain(&name), why.message));
            Party::default()
        }
    }
}

/// The number by which the other machines of a plan know one.
pub fn id_of(machine: &Planned) -> u64 {
    if machine.origin.is_empty() { machine.group } else { origin_id(&machine.origin) }
}

/// Replays a machine, if it has exchanged calls.
async fn timeline_of(machine: &Planned, file: Option<&Backup>, compiler: &Compiler) -> Result<Timeline, Failure> {
    let failed = |why: anyhow::Error| unusable(&why);
    let folder = scratch()?;
    let mut state = match (&machine.source, file) {
        (Source::File(saved), Some(file)) if saved.logs.is_empty() => {
            return of_backup(file.content_of(Some(saved))).await;
        }
        (Source::File(saved), Some(file)) => {
            replay::of_file((file, saved), u64::MAX, (compiler.clone(), folder.path()), true).await.map_err(failed)?
        }
        (Source::File(_), None) => return Err(Failure::refused("the backup is not open")),
        (Source::Archive(replay), _) => {
            let backup = replay.beginning().await.map_err(failed)?;
            match replay.log_exchanges_calls().await.map_err(failed)? {
                None => return of_backup(backup).await,
                Some(false) if has_none(&backup).await? => return Ok(Timeline::default()),
                Some(_) => replay.following().run(compiler.clone(), folder.path(), false).await?,
            }
        }
    };
    Ok(state.take_timeline())
}

/// Whether a backup says that its machine has never exchanged a call.
async fn has_none(backup: &Content) -> Result<bool, Failure> {
    let info = backup.clone().read(inspect_backup).await.map_err(|why| unusable(&why))?;
    Ok(info.is_ok_and(|info| info.exchanges_calls == Some(false)))
}

/// The timeline of the state in a backup.
///
/// # Errors
///
/// If it cannot be unpacked or read.
pub async fn of_backup(backup: Content) -> Result<Timeline, Failure> {
    if has_none(&backup).await? {
        return Ok(Timeline::default());
    }
    let folder = scratch()?;
    let read = move |backup| {
        read_backup(backup, Some((folder.path(), 0)))?;
        anyhow::Ok(Timeline::of_folder(folder.path())?)
    };
    backup.read(read).await.and_then(|timeline| timeline).map_err(|why| unusable(&why))
}

/// Adds the machines that have exchanged calls with the parties, but came too late for the backups.
fn add_missing(moment: &mut Moment, plan: &Plan) {
    let (Some(any), horizon) = (plan.machines.first().map(id_of), &plan.horizon) else { return };
    for origin in moment.peers() {
        let group = origin & u64::from(u32::MAX);
        if origin == origin_beside(any, group) && (group > horizon.last_group || horizon.unsaved.contains(&group)) {
            let (name, complete_us) = (format!("a machine without a backup (group {group})"), horizon.time_us);
            moment.parties.push(Party {
                name,
                origins: vec![origin],
                complete_us,
                is_missing: true,
                ..Party::default()
            });
        }
    }
}

/// A machine that is about to be restored.
pub struct Arriving<'a> {
    /// The name that it gets.
    pub name: &'a str,
    /// The name of the machine whose place it takes, or would take.
    pub replaces: &'a str,
    /// The number of its origin; 0 if that is unknown.
    pub origin: u64,
    /// Its calls.
    pub timeline: &'a Timeline,
}

/// Compares machines that are about to be restored with those that the cluster keeps. Warns of what they disagree about, and returns
/// that for programs.
pub async fn compare(connection: &Connection, arriving: &[Arriving<'_>]) -> Vec<Value> {
    let replaced: BTreeSet<&str> = arriving.iter().map(|one| one.replaces).collect();
    let running = async |prefix: &str, is_replaced: bool| {
        let names = machines::all(connection, prefix).await.unwrap_or_default().into_iter().map(|machine| machine.name);
        names.filter(|name| replaced.contains(name.as_str()) == is_replaced).collect::<Vec<_>>()
    };
    // A machine without calls does not concern the others, of which there may be thousands.
    let leaving = running(if let [only] = arriving { only.replaces } else { "" }, true).await;
    let leaving: BTreeMap<_, _> =
        ask(connection, leaving).await.0.into_iter().map(|(name, _, told)| (name, told)).collect();
    let ledgers = arriving.iter().map(|one| one.timeline.ledger()).chain(leaving.values().map(|told| &told.ledger));
    if ledgers.into_iter().all(|ledger| ledger.is_empty()) {
        return Vec::new();
    }

    let party = |one: &Arriving<'_>| {
        let origins =
            [one.origin].into_iter().chain(leaving.get(one.replaces).map(|old| origin_id(&old.origin))).collect();
        let (name, timeline) = (one.name.to_owned(), one.timeline.without_past());
        Party { name, origins, complete_us: timeline.time_us(), timeline, is_missing: false }
    };
    let mut moment = Moment { parties: arriving.iter().map(party).collect() };
    let (staying, silent) = ask(connection, running("", false).await).await;
    add_running(&mut moment, staying);
    for (at, one) in arriving.iter().enumerate() {
        leaving.get(one.replaces).inspect(|old| moment.replaces(at, &old.ledger));
    }
    if !silent.is_empty() {
        let names = some_of(silent.iter().map(String::as_str));
        stderr_line(format_args!(
            "warning: these machines do not say which calls they have exchanged, and may disagree: {names}"
        ));
    }
    let mut found = moment.disagreements();
    found.retain(|one| (one.sender < arriving.len()) != (one.receiver < arriving.len()));
    let cause = match arriving {
        [copy] if copy.name != copy.replaces => {
            format!("in the place of {}, the backup would not fit the other machines", plain(copy.replaces))
        }
        _ => "the backup does not fit the machines that the cluster keeps".to_owned(),
    };
    report(&moment, &found, &cause)
}

/// Adds running machines. Of those that continue the same machine, only one counts: the others are copies to look at.
fn add_running(moment: &mut Moment, mut all: Vec<(String, bool, Exchanges)>) {
    let known = moment.parties.iter().flat_map(|party| party.origins.iter().copied());
    let mut known: BTreeSet<u64> = known.chain(all.iter().map(|(.., told)| origin_id(&told.origin))).collect();
    all.sort_by_key(|(_, is_held, _)| *is_held);
    for (name, is_held, Exchanges { origin, source, ledger }) in all {
        let mut origins = vec![origin_id(&origin)];
        match origin_id(&source) {
            source @ 1.. if known.insert(source) => origins.push(source),
            1.. if is_held => continue,
            _ => {}
        }
        moment.parties.push(running(name, origins, ledger));
    }
}

/// Asks running machines for their ledgers, and whether they are held. Also returns the names of those that do not tell.
async fn ask(connection: &Connection, names: Vec<String>) -> (Vec<(String, bool, Exchanges)>, Vec<String>) {
    let one = async |own: Connection| {
        let asked = ListCalls {
            machine: own.machine.clone(),
            limit: 1,
            id: u64::MAX,
            with_exchanges: true,
            ..ListCalls::default()
        };
        let mut calls = CallsClient::new(own.channel.clone()).max_decoding_message_size(usize::MAX);
        let list = tokio::time::timeout(PATIENCE, calls.list(own.request(asked))).await.ok().and_then(Result::ok);
        let told = list.and_then(|list| Some((list.get_ref().held, Exchanges::decode(&list.get_ref().exchanges)?)));
        told.ok_or_else(|| Failure::refused("it does not tell"))
    };
    let asked =
        Selection::named(connection.to_machine(""), "*", names).each("comparing the calls between machines", one).await;
    let told = asked.done.into_iter().map(|(name, (is_held, told))| (name, is_held, told));
    (told.collect(), asked.failed.into_iter().map(|(name, _)| name).collect())
}

/// Warns of disagreements, which have this cause. Returns them for programs.
fn report(moment: &Moment, found: &[Disagreement], cause: &str) -> Vec<Value> {
    let (mut texts, mut values) = (Vec::new(), Vec::new());
    for Disagreement { sender, receiver, discord, calls, .. } in found {
        let [sender, receiver] = [sender, receiver].map(|at| &moment.parties[*at].name);
        let (kind, text) = match discord {
            Discord::NotMade => ("not-made", format!("{receiver} has applied calls that {sender} has not made")),
            Discord::NotGiven => ("not-given", format!("{sender} has results that {receiver} has not given")),
            Discord::MaybeNotGiven => {
                ("maybe-not-given", format!("{sender} may have results that {receiver} has not given"))
            }
            Discord::NotKept => ("not-kept", format!("{sender} waits for results that {receiver} no longer has")),
        };
        let (first, last) = (*calls.start(), *calls.end());
        texts.push(match first == last {
            true => format!("{text}: the call {first} of {sender}"),
            false => format!("{text}, among the calls {first} to {last} of {sender}"),
        });
        values.push(
            json!({ "sender": sender, "receiver": receiver, "kind": kind, "first_call": first, "last_call": last }),
        );
    }
    if !found.is_empty() {
        stderr_line(format_args!(
            "warning: {cause}:{}\n  Only one side has the effects of such a call, such as half of a transfer. Correct the data before \
             you release the machines, or restore all that call each other with --all, from one backup of this version",
            lines(&texts)
        ));
    }
    values
}

/// The first of these texts, each on a further line.
fn lines(texts: &[String]) -> String {
    let more = texts
        .len()
        .checked_sub(LINES_MAX)
        .filter(|more| *more > 0)
        .map(|more| format!("and {}", counted(more as u64, "other")));
    texts.iter().take(LINES_MAX).cloned().chain(more).map(|text| format!("\n  {}", plain(text))).collect()
}

/// Like [`compare`], for the backup of one machine.
pub async fn compare_backup(
    connection: &Connection,
    backup: Content,
    (name, replaces): (&str, Option<&str>),
    origin: &str,
) -> Vec<Value> {
    let info = backup.clone().read(inspect_backup).await.ok().and_then(Result::ok);
    // The host refuses a backup that cannot be read, and says why.
    let Some(info) = info else { return Vec::new() };
    let origin = origin_id(if info.origin.is_empty() { origin } else { &info.origin });
    match Operation::repeatable("reading the calls in the backup").wait(of_backup(backup)).await {
        Ok(timeline) => {
            compare(
                connection,
                &[Arriving { name, replaces: replaces.unwrap_or(&info.machine), origin, timeline: &timeline }],
            )
            .await
        }
        Err(why) => {
            stderr_line(format_args!("warning: the calls of {name} cannot be compared: {}", why.message));
            Vec::new()
        }
    }
}
