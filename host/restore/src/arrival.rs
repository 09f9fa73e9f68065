//! Fits a restore to the cluster that receives it: which machines stay, and about which calls they disagree with the restored ones.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::MAIN_NAME;
use telegraft_machine::{Exchanges, origin_id};
use telegraft_proto::v1::MachineInfo;

use crate::{
    consistent_cut::{Disagreement, Moment, Party},
    moment::running,
    plan::Plan,
    scheduled::INTERIM_SUFFIX,
    timeline::Timeline,
};

/// A running machine's name, whether it is held, and the calls that it has exchanged.
pub type Told = (String, bool, Exchanges);

/// What a cluster has before a restore.
pub struct Before {
    /// The planned machines that it has, with data of their own, and their groups.
    pub existing: BTreeMap<String, u64>,
    /// Whether it has the `main` of a new cluster. That one does not count, because it can have no data before its first module.
    pub has_empty_main: bool,
    /// Whether it has machines that are not in the plan.
    pub has_others: bool,
    /// Its newest group.
    pub last_group: u64,
    /// Whether `cluster init --from` has created it, and has not restored `main` yet.
    pub is_being_filled: bool,
}

impl Before {
    /// Compares `all` machines of a cluster with a plan.
    pub fn new(plan: &Plan, mut all: Vec<MachineInfo>, has_empty_main: bool, is_being_filled: bool) -> Self {
        let last_group = all.iter().map(|machine| machine.group).max().unwrap_or(0);
        let is_leftover = |name: &str| is_being_filled && name.strip_suffix(INTERIM_SUFFIX) == Some(MAIN_NAME);
        all.retain(|machine| !(is_leftover(&machine.name) || (has_empty_main && machine.name == MAIN_NAME)));
        let planned: BTreeSet<&str> = plan.machines.iter().map(|machine| &*machine.name).collect();
        let (existing, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|machine| planned.contains(&*machine.name));
        let existing = existing.into_iter().map(|machine| (machine.name, machine.group)).collect();
        Self { existing, has_empty_main, has_others: !others.is_empty(), last_group, is_being_filled }
    }

    /// Whether the cluster keeps the machine that it has under a planned name. A restore that `replaces` keeps only those that
    /// it has made itself: their groups come after the one from which it `continues`.
    pub fn keeps(&self, name: &str, replaces: bool, continues: Option<u64>) -> bool {
        self.existing.get(name).is_some_and(|group| !replaces || continues.is_some_and(|last| *group > last))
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

/// Whether any of the arriving machines, or of those that they replace, has exchanged calls.
pub fn have_calls(arriving: &[Arriving<'_>], leaving: &BTreeMap<String, Exchanges>) -> bool {
    let mut ledgers = arriving.iter().map(|one| one.timeline.ledger()).chain(leaving.values().map(|told| &told.ledger));
    ledgers.any(|ledger| !ledger.is_empty())
}

/// What the arriving machines disagree about with those that stay, and the moment whose parties that refers to.
pub fn disagreements(
    arriving: &[Arriving<'_>],
    leaving: &BTreeMap<String, Exchanges>,
    staying: Vec<Told>,
) -> (Moment, Vec<Disagreement>) {
    let party = |one: &Arriving<'_>| {
        let origins =
            [one.origin].into_iter().chain(leaving.get(one.replaces).map(|old| origin_id(&old.origin))).collect();
        let name = one.name.to_owned();
        let timeline = one.timeline.without_past();
        Party { name, origins, complete_us: timeline.time_us(), timeline, is_missing: false }
    };
    let mut moment = Moment { parties: arriving.iter().map(party).collect() };
    add_running(&mut moment, staying);
    for (at, one) in arriving.iter().enumerate() {
        leaving.get(one.replaces).inspect(|old| moment.replaces(at, &old.ledger));
    }
    let mut found = moment.disagreements();
    found.retain(|one| (one.sender < arriving.len()) != (one.receiver < arriving.len()));
    (moment, found)
}

/// Adds running machines. Of those that continue the same machine, only one counts: the others are copies to look at.
fn add_running(moment: &mut Moment, mut all: Vec<Told>) {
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
