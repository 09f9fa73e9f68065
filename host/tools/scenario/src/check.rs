//! The checks after all faults have ended, which hold for every module: the replicas are equal, and every acknowledged
//! write was applied once. Owns the check that uses the whole log: a new machine applies it, each request once.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::trial::{LiveCheck, StaleRead};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::{Entry, EntryKind, Index};
use telegraft_sim::{
    clients::outcome_hash,
    judge::Violation,
    machine::{MachineDisk, wasm::WasmDisk},
};

use crate::{cluster::Cluster, failure::Failure, machine::Machine, unnoticed::ModuleFailure};

/// Number of entries that the new machine applies in one batch.
const BATCH_ENTRIES: usize = 64;

/// The index of each request's first entry, by its client and its number.
type FirstEntries = BTreeMap<(String, u64), Index>;

fn violation<T>(checker: char, what: String) -> Result<T, Failure> {
    Err(Failure::Broken(Violation { checker, what }))
}

/// The request in a log entry, with its time.
struct LoggedRequest {
    /// The client's id and the request's number.
    session: Option<(String, u64)>,
    time_us: u64,
}

impl LoggedRequest {
    fn from_entry(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return None;
        }
        let command = Command::decode(entry.data.clone()).ok()?;
        let session = (!command.client_id.is_empty()).then_some((command.client_id, command.request_id));
        Some(LoggedRequest { session, time_us: command.time_us })
    }
}

/// The index at which a machine's audit of reuse found a difference, if `entry` reports one.
fn reuse_difference_index(entry: &Entry) -> Option<Index> {
    let command = Command::decode(entry.data.clone()).ok()?;
    if let Some(Body::EndReuse(end)) = command.body { Some(end.index) } else { None }
}

impl Cluster {
    /// Ends all faults, waits until the cluster has recovered and is idle, and checks what must hold: all hosts have
    /// applied everything that is committed, with the same outcomes and the same state digest; every acknowledged write
    /// is in the log, with the acknowledged outcome; and a new machine that applies the log, each request in it once,
    /// gets the same outcomes and the same state: so no retry was applied twice, and no fault has affected the state.
    ///
    /// # Errors
    /// The first rule that is violated.
    pub fn check(&mut self) -> Result<(), Failure> {
        self.stop_random_events();
        self.cancel_calls();
        self.add_to_story(|| "all faults end, and the cluster becomes idle".to_owned());
        self.machines
            .iter_mut()
            .try_for_each(|machine| machine.world.settle().map_err(|it| machine.violation_failure(it)))?;
        self.process_notices()?;
        self.tally.duplicates = 0;
        for machine in &mut self.machines {
            self.tally.duplicates +=
                machine.check(&mut self.failure_log.failures).map_err(|failure| match failure {
                    Failure::Broken(violation) => machine.violation_failure(violation),
                    other => other,
                })?;
        }
        self.add_to_story(|| "the replicas are equal, and every write was applied once".to_owned());
        Ok(())
    }
}

impl Machine {
    /// Checks an idle machine, and adds the failures of its module to `failures`. Returns the number of writes that
    /// have reached its log again.
    fn check(&mut self, failures: &mut Vec<ModuleFailure>) -> Result<u64, Failure> {
        let (first, duplicates) = self.first_entries()?;
        failures.extend(self.compare_with_a_new_machine(&first)?);
        self.compare_live_reads().map(|()| duplicates)
    }

    /// Keeps the live reads current while a new machine applies the log, and compares them with fresh reads after each
    /// entry.
    fn compare_live_reads(&self) -> Result<(), Failure> {
        if self.live.is_empty() {
            return Ok(());
        }
        let mut disk = WasmDisk::new()?;
        let mut machine = disk.open()?;
        let mut check =
            LiveCheck::new(machine.reader().ok_or_else(|| Failure::unable("the machine has no reader"))?, &self.live);
        for committed in &self.world.judge().committed {
            machine.apply(std::slice::from_ref(&committed.entry))?;
            if let Some(StaleRead { read, index }) = check.compare()? {
                let what = format!(
                    "after entry {index}, the live read {} has another result than a fresh one. A live read does not run again \
                     for the time, the index or random numbers: let it use only data",
                    read.method
                );
                return violation('L', what);
            }
        }
        Ok(())
    }

    /// Returns the index of each request's first entry, and the number of further ones. Checks that all entries of a
    /// request, and all replies to it, have the same outcome.
    fn first_entries(&self) -> Result<(FirstEntries, u64), Failure> {
        let judge = self.world.judge();
        let outcome =
            |index: Index| judge.outcomes.get(usize::try_from(index).ok()?.checked_sub(1)?).copied().flatten();
        let mut first = FirstEntries::new();
        let mut duplicates = 0;
        for committed in &judge.committed {
            if let Some(at) = reuse_difference_index(&committed.entry) {
                return violation(
                    'R',
                    format!("entry {at} had different effects in the reused instance than in a fresh one"),
                );
            }
            let Some(session) = LoggedRequest::from_entry(&committed.entry).and_then(|logged| logged.session) else {
                continue;
            };
            let index = committed.entry.index;
            let first_index = *first.entry(session.clone()).or_insert(index);
            duplicates += u64::from(first_index != index);
            if outcome(first_index) != outcome(index) {
                let (client, request) = session;
                return violation(
                    'O',
                    format!(
                        "request {request} of {client} is at index {first_index} and again at {index}, with a different outcome"
                    ),
                );
            }
        }
        for acknowledged in &self.acknowledged {
            let index = acknowledged.index;
            let subject =
                format!("request {} of {}, acknowledged at index {index},", acknowledged.request, acknowledged.client);
            match judge.committed_at(index) {
                Some(committed) if committed.data == acknowledged.data => {}
                _ => return violation('D', format!("{subject} is not what is committed there")),
            }
            if outcome(index).is_some_and(|outcome| outcome != acknowledged.outcome) {
                return violation('O', format!("{subject} got a different reply than the hosts' machines produced"));
            }
        }
        Ok((first, duplicates))
    }

    /// Applies the log to a new machine with all duplicate requests blanked out, and compares its outcomes, its effect
    /// digest and its state with those of the hosts. They are equal only if the hosts applied no duplicate. Returns
    /// the failures of the module that the log has.
    fn compare_with_a_new_machine(&mut self, first: &FirstEntries) -> Result<Vec<ModuleFailure>, Failure> {
        let mut disk = WasmDisk::new()?;
        let mut machine = disk.open()?;
        let mut failures = Vec::new();
        let judge = self.world.judge();
        for batch in judge.committed.chunks(BATCH_ENTRIES) {
            let entries: Vec<(Entry, bool)> =
                batch.iter().map(|committed| without_duplicate(committed.entry.clone(), first)).collect();
            let plain: Vec<Entry> = entries.iter().map(|(entry, _)| entry.clone()).collect();
            let outcomes = machine.apply(&plain)?;
            for ((entry, is_first), outcome) in entries.iter().zip(&outcomes) {
                let at = usize::try_from(entry.index).unwrap_or(usize::MAX) - 1;
                if !*is_first {
                    continue;
                }
                if let Err(rejection) = outcome
                    && let Some(reader) = machine.reader()
                    && let Some(mut failure) = ModuleFailure::of_entry(entry, rejection, reader)?
                {
                    failure.subject.insert_str(0, &self.prefix);
                    failures.push(failure);
                }
                let Some(hosts_outcome) = judge.outcomes.get(at).copied().flatten() else { continue };
                if hosts_outcome != outcome_hash(outcome) {
                    let index = entry.index;
                    return violation(
                        'S',
                        format!(
                            "a new machine that applies the log gets {outcome:?} from entry {index}, but the hosts got a different outcome"
                        ),
                    );
                }
            }
        }
        let (_, expected) = machine.state_digest()?;
        let (index, actual) = self.world.state_digest()?;
        if machine.effect_digest().map(|(_, digest)| digest) != self.world.effect_digest().map(|(_, digest)| digest) {
            return violation(
                'O',
                format!(
                    "up to index {index} the entries had different effects on the hosts than on a new machine that applies each request once"
                ),
            );
        }
        if expected != actual {
            return violation(
                'O',
                format!(
                    "the hosts' state at index {index} is not that of a new machine that applies each request of the log once"
                ),
            );
        }
        Ok(failures)
    }
}

/// Returns the entry, and whether it is complete. If its request occurred in an earlier entry, only its time is kept.
fn without_duplicate(mut entry: Entry, first: &FirstEntries) -> (Entry, bool) {
    if let Some(LoggedRequest { session: Some(session), time_us }) = LoggedRequest::from_entry(&entry)
        && first.get(&session).is_some_and(|first| *first < entry.index)
    {
        entry.data = Bytes::from(Command { time_us, ..Command::default() }.encode_to_vec());
        return (entry, false);
    }
    (entry, true)
}
