//! How the newest entries have ended on this host, and which reads have failed. Owns the bounds of these records, which
//! all machines share. An entry that succeeds costs four numbers, under a lock that is taken once for its batch.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use prost::Message as _;
use telegraft_ports::{Cause, Outcome, Rejection, cause::Migration, truncate_text};
use telegraft_proto::{
    ON_ALARM, ON_RESULT,
    internal::{Command, command::Body},
    v1::{CallOutcome, FailedCall},
};
use telegraft_raft::{Entry, Index};
use telegraft_server_base::telemetry::{
    histogram::micros,
    ring::{Page, Ring},
};
use telegraft_wasm::GuestCallCost;

/// Maximum number of entries whose outcomes are kept: 640 KiB.
const ENTRIES_MAX: usize = 16_384;
/// Maximum number of failed entries whose messages are kept, and of failed reads.
const FAILURES_MAX: usize = 1_024;
/// Maximum bytes that are kept of a failure's message. A module's own has no more.
const MESSAGE_BYTES_MAX: usize = 2 << 10;
/// Maximum bytes that are kept of a method's name.
const METHOD_BYTES_MAX: usize = 256;

/// Failed calls, each with its machine's group.
type Failures = Ring<(u64, FailedCall), FAILURES_MAX>;

static ENTRIES: Mutex<Ring<OutcomeRecord, ENTRIES_MAX>> = Mutex::new(Ring::new());
/// The method is empty if the entry has not called a module.
static FAILED_ENTRIES: Mutex<Failures> = Mutex::new(Ring::new());
/// Apart from the entries, because many reads fail in the normal course, for example for a key that is not there.
static FAILED_READS: Mutex<Failures> = Mutex::new(Ring::new());

/// An applied entry.
#[derive(Clone, Copy)]
struct OutcomeRecord {
    group: u64,
    index: Index,
    fuel: u64,
    time_ns: u64,
    code: i32,
}

/// Records a batch of entries that a machine has applied. `spent` has the calls of its guests, in the order of their
/// indexes.
pub fn record_applied<'a>(
    group: u64,
    entries: impl Iterator<Item = (&'a Entry, &'a Outcome)> + Clone,
    spent: &[GuestCallCost],
) {
    let cost = |index| {
        let call = spent.binary_search_by_key(&index, |call| call.index).ok().and_then(|at| spent.get(at));
        call.map_or((0, 0), |call| (call.fuel, nanoseconds(call.time)))
    };
    for (entry, outcome) in entries.clone() {
        if let Some(rejection) = failure(outcome) {
            let (fuel, time_ns) = cost(entry.index);
            let outcome = CallOutcome { fuel, time_ns, ..rejection_outcome(rejection) };
            let call = failed_call(entry.index, &method_of(entry, rejection), outcome);
            FAILED_ENTRIES.lock().push((group, call));
        }
    }
    let mut kept = ENTRIES.lock();
    for (&Entry { index, .. }, outcome) in entries {
        let (fuel, time_ns) = cost(index);
        let code = failure(outcome).map_or(0, |rejection| rejection.code() as i32);
        kept.push(OutcomeRecord { group, index, fuel, time_ns, code });
    }
}

/// The rejection of a call that has failed. A call that has put off its answer has not.
fn failure(outcome: &Outcome) -> Option<&Rejection> {
    outcome.as_ref().err().filter(|rejection| !rejection.cause.defers_answer())
}

/// Records a read that the machine has rejected in the state at `index`.
pub fn read_failed(group: u64, index: Index, method: &str, rejection: &Rejection) {
    if rejection.cause.defers_answer() {
        return;
    }
    let call = FailedCall { is_read: true, ..failed_call(index, method, rejection_outcome(rejection)) };
    FAILED_READS.lock().push((group, call));
}

/// A rejection as the API has it, without a cost.
pub fn rejection_outcome(rejection: &Rejection) -> CallOutcome {
    let message = truncate_text(&rejection.message(), MESSAGE_BYTES_MAX).to_owned();
    CallOutcome {
        code: rejection.code() as i32,
        message,
        cause: rejection.cause.name().to_owned(),
        fuel: 0,
        time_ns: 0,
    }
}

/// The outcomes that are remembered of these entries of a machine.
pub fn outcomes_of_entries(group: u64, indexes: &RangeInclusive<Index>) -> BTreeMap<Index, CallOutcome> {
    let is_wanted = |of: u64, index: Index| of == group && indexes.contains(&index);
    let mut outcomes = BTreeMap::new();
    for &OutcomeRecord { index, fuel, time_ns, code, .. } in
        ENTRIES.lock().iter().filter(|one| is_wanted(one.group, one.index))
    {
        outcomes.insert(index, CallOutcome { code, fuel, time_ns, ..CallOutcome::default() });
    }
    for (_, call) in FAILED_ENTRIES.lock().iter().filter(|(of, call)| is_wanted(*of, call.index)) {
        outcomes.insert(call.index, call.outcome.clone().unwrap_or_default());
    }
    outcomes
}

/// At most `limit` failed entries after one position, and as many failed reads after another, each with its group.
pub fn failures_after(entries: u64, reads: u64, limit: usize) -> [Page<(u64, FailedCall)>; 2] {
    let entries = FAILED_ENTRIES.lock().after(entries, limit);
    [entries, FAILED_READS.lock().after(reads, limit)]
}

fn failed_call(index: Index, method: &str, outcome: CallOutcome) -> FailedCall {
    let time_us = micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    let method = truncate_text(method, METHOD_BYTES_MAX).to_owned();
    FailedCall { time_us, index, is_read: false, method, outcome: Some(outcome) }
}

/// The name of the module's method or hook that a rejected entry has called; empty if it has called none.
fn method_of(entry: &Entry, rejection: &Rejection) -> String {
    match (Command::decode(entry.data.clone()).ok().and_then(|command| command.body), &rejection.cause) {
        (Some(Body::Call(call)), _) => call.method,
        (Some(Body::FireAlarm(_)), _) => ON_ALARM.to_owned(),
        (_, Cause::OutOfTurn | Cause::RouteClosed | Cause::OutcomeNotKept | Cause::Sealed) => String::new(),
        (Some(Body::Delivery(delivery)), _) => delivery.call.unwrap_or_default().method,
        (Some(Body::EndCalls(_) | Body::HandleResult(_)), _) => ON_RESULT.to_owned(),
        (_, Cause::MigrationFailed { migration: Migration::Init, .. }) => "init".to_owned(),
        (_, Cause::MigrationFailed { migration: Migration::Downgrade, .. }) => "downgrade".to_owned(),
        _ => String::new(),
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
