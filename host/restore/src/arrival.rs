//! Fits a restore to the cluster that receives it: which machines stay, and about which calls they disagree with the
//! restored ones.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::MAIN_NAME;
use telegraft_machine::{Exchanges, origin_id};
use telegraft_proto::v1::MachineInfo;

use crate::{
    alignment::running_party,
    consistent_cut::{ConsistentCut, Disagreement, Party},
    plan::Plan,
    scheduled::INTERIM_SUFFIX,
    timeline::Timeline,
};

/// A running machine's name, whether it is held, and the calls that it has exchanged.
pub type RunningMachineCalls = (String, bool, Exchanges);

/// What a cluster has before a restore.
pub struct ClusterBeforeRestore {
    /// The planned machines that it has, with data of their own, and their groups.
    pub existing: BTreeMap<String, u64>,
    /// Whether it has the `main` of a new cluster. That one does not count, because it can have no data before its
    /// first module.
    pub has_empty_main: bool,
    /// Whether it has machines that are not in the plan.
    pub has_others: bool,
    /// Its newest group.
    pub last_group: u64,
    /// Whether `cluster init --from` has created it, and has not restored `main` yet.
    pub is_being_filled: bool,
}

impl ClusterBeforeRestore {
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

    /// Whether the cluster keeps its machine of this planned name, instead of getting the restored one. A restore that
    /// `replaces` machines keeps only those that its earlier attempt has made: their groups are higher than
    /// `continues`, the newest group before that attempt.
    pub fn keeps(&self, name: &str, replaces: bool, continues: Option<u64>) -> bool {
        self.existing.get(name).is_some_and(|group| !replaces || continues.is_some_and(|last| *group > last))
    }
}

/// A machine that is about to be restored.
pub struct ArrivingMachine<'a> {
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
pub fn have_calls(arriving: &[ArrivingMachine<'_>], leaving: &BTreeMap<String, Exchanges>) -> bool {
    let mut ledgers = arriving.iter().map(|one| one.timeline.ledger()).chain(leaving.values().map(|told| &told.ledger));
    ledgers.any(|ledger| !ledger.is_empty())
}

/// Finds the disagreements between an arriving machine and one that stays. `leaving` has the calls of the machines that
/// are replaced, by name. Also returns the cut to whose parties the disagreements refer.
pub fn disagreements(
    arriving: &[ArrivingMachine<'_>],
    leaving: &BTreeMap<String, Exchanges>,
    staying: Vec<RunningMachineCalls>,
) -> (ConsistentCut, Vec<Disagreement>) {
    let party = |machine: &ArrivingMachine<'_>| {
        let origins = [machine.origin]
            .into_iter()
            .chain(leaving.get(machine.replaces).map(|old| origin_id(&old.origin)))
            .collect();
        let name = machine.name.to_owned();
        let timeline = machine.timeline.without_past();
        Party { name, origins, complete_us: timeline.time_us(), timeline, is_missing: false }
    };
    let mut cut = ConsistentCut { parties: arriving.iter().map(party).collect() };
    add_running(&mut cut, staying);
    for (at, machine) in arriving.iter().enumerate() {
        if let Some(old) = leaving.get(machine.replaces) {
            cut.record_replacement(at, &old.ledger);
        }
    }
    let mut disagreements = cut.disagreements();
    // The arriving machines are the first parties, so this keeps the pairs with exactly one of them.
    disagreements.retain(|pair| (pair.sender < arriving.len()) != (pair.receiver < arriving.len()));
    (cut, disagreements)
}

/// Adds running machines as parties. A machine that was restored from another one is also known by that one's origin,
/// unless a party has that origin already. In that case a held machine is left out, because it is only a copy to look
/// at. Machines that are not held get the first choice.
fn add_running(cut: &mut ConsistentCut, mut machines: Vec<RunningMachineCalls>) {
    let known = cut.parties.iter().flat_map(|party| party.origins.iter().copied());
    let mut known: BTreeSet<u64> = known.chain(machines.iter().map(|(.., calls)| origin_id(&calls.origin))).collect();
    machines.sort_by_key(|(_, is_held, _)| *is_held);
    for (name, is_held, Exchanges { origin, source, ledger }) in machines {
        let mut origins = vec![origin_id(&origin)];
        match origin_id(&source) {
            source @ 1.. if known.insert(source) => origins.push(source),
            1.. if is_held => continue,
            _ => {}
        }
        cut.parties.push(running_party(name, origins, ledger));
    }
}
