//! A machine refuses a write of which it may have forgotten an attempt. It knows that by the time of the write's first
//! attempt, or by the request ids of a tracked client.

use bytes::Bytes;
use telegraft_machine::{EarlierAttempt, MachineOptions, SESSION_ENTRIES};
use telegraft_ports::{Cause, Code, Machine, Outcome};
use telegraft_proto::internal::Command;
use telegraft_raft::{Entry, EntryKind};

use crate::probe::{Rig, call, code, command, entry, with_session};

const COUNT: &str = "SELECT count(*) FROM t";
const START_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;

/// Applies an attempt of a client's only write, which adds a row, in an entry with the time `now_ms`.
fn attempt(rig: &mut Rig, client: &str, first_attempt_ms: u64, now_ms: u64) -> Outcome {
    let write = with_session(command(rig.next(), call("exec", "INSERT INTO t(v) VALUES (NULL)")), client, 1);
    rig.command(Command { first_attempt_ms, time_us: now_ms * 1_000, ..write })
}

fn apply_empty_entries(rig: &mut Rig, count: u64) {
    let first = rig.next();
    let empty = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::new() };
    let entries: Vec<Entry> = (first..first + count).map(empty).collect();
    rig.machine.apply(&entries).unwrap();
}

fn is_too_old(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|rejection| matches!(rejection.cause, Cause::AttemptTooOld))
}

#[test]
fn a_retry_of_a_forgotten_write_is_refused_and_a_later_write_is_applied() {
    let run = |restarts: bool| {
        let mut rig = Rig::probe();
        attempt(&mut rig, "early", START_MS, START_MS).unwrap();
        apply_empty_entries(&mut rig, SESSION_ENTRIES);
        if restarts {
            rig = rig.reopen();
        }

        let now_ms = START_MS + MINUTE_MS;
        let retry = attempt(&mut rig, "early", START_MS, now_ms);
        assert!(is_too_old(&retry), "{retry:?}");
        assert_eq!(code(&retry), Some(Code::Aborted));
        assert_eq!(rig.number(COUNT), 1);

        attempt(&mut rig, "late", now_ms, now_ms).unwrap();
        assert_eq!(rig.number(COUNT), 2);
        rig.digest()
    };
    assert_eq!(run(false), run(true));
}

#[test]
fn a_retry_gets_the_first_reply_while_the_machine_remembers_it_however_late_it_is() {
    let mut rig = Rig::probe();
    let first = attempt(&mut rig, "early", START_MS, START_MS);
    apply_empty_entries(&mut rig, SESSION_ENTRIES - 1);
    assert_eq!(attempt(&mut rig, "early", START_MS, START_MS + 60 * MINUTE_MS), first);
    assert_eq!(rig.number(COUNT), 1);
}

#[test]
fn a_clock_that_is_a_little_ahead_does_not_let_a_retry_through() {
    let mut rig = Rig::probe();
    let first_attempt_ms = START_MS + 1_900;
    attempt(&mut rig, "ahead", first_attempt_ms, START_MS).unwrap();
    apply_empty_entries(&mut rig, SESSION_ENTRIES);
    let retry = attempt(&mut rig, "ahead", first_attempt_ms, START_MS + MINUTE_MS);
    assert!(is_too_old(&retry), "{retry:?}");
    assert_eq!(rig.number(COUNT), 1);
}

/// A write of a tracked client, which adds a row.
fn tracked_write(index: u64, client: &str, request: u64) -> Command {
    let write = with_session(command(index, call("exec", "INSERT INTO t(v) VALUES (NULL)")), client, request);
    Command { tracks_client: true, ..write }
}

fn apply_tracked(rig: &mut Rig, client: &str, request: u64) -> Outcome {
    rig.command(tracked_write(rig.next(), client, request))
}

#[test]
fn a_forgotten_request_of_a_tracked_client_is_refused_also_after_a_restart_and_from_a_snapshot() {
    let mut rig = Rig::probe();
    let first = apply_tracked(&mut rig, "app", 7);
    apply_empty_entries(&mut rig, SESSION_ENTRIES - 2);
    apply_tracked(&mut rig, "app", 3).expect("an id that another has overtaken");
    assert_eq!(apply_tracked(&mut rig, "app", 7), first);

    let mut restored = Rig::empty();
    restored.restore(&rig.take()).unwrap();
    let digests = [rig.reopen(), restored].map(|mut rig| {
        let retry = apply_tracked(&mut rig, "app", 7);
        assert_eq!(retry, Err(Cause::RequestForgotten { request: 7, highest: 7 }.into()));
        assert_eq!(rig.number(COUNT), 2);
        apply_tracked(&mut rig, "app", 8).unwrap();
        apply_tracked(&mut rig, "other", 1).unwrap();
        assert_eq!(rig.number(COUNT), 4);
        rig.digest()
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn the_time_of_a_first_attempt_lets_no_tracked_write_through_again_and_refuses_no_later_write() {
    let mut rig = Rig::probe();
    rig.command(Command { time_us: START_MS * 1_000, ..tracked_write(rig.next(), "app", 5) }).unwrap();
    apply_empty_entries(&mut rig, SESSION_ENTRIES);

    let now_ms = START_MS + MINUTE_MS;
    let mut apply_timed = |request: u64, first_attempt_ms: u64| {
        let write = tracked_write(rig.next(), "app", request);
        rig.command(Command { tracks_client: false, first_attempt_ms, time_us: now_ms * 1_000, ..write })
    };
    // The client's clock may be behind, or a little ahead.
    for first_attempt_ms in [START_MS - MINUTE_MS, START_MS, START_MS + 1_900] {
        assert_eq!(apply_timed(5, first_attempt_ms), Err(Cause::RequestForgotten { request: 5, highest: 5 }.into()));
    }
    apply_timed(6, START_MS).expect("an id that is not forgotten");
    apply_timed(2, now_ms).expect("a new write with a lower id");
    assert_eq!(rig.number(COUNT), 3);
}

#[test]
fn a_reader_tells_remembered_and_forgotten_attempts_from_new_writes() {
    let mut rig = Rig::probe();
    let tracked = tracked_write(rig.next(), "app", 5);
    let timed = Command { first_attempt_ms: START_MS, time_us: START_MS * 1_000, ..tracked_write(0, "timed", 5) };
    let writes = [timed, tracked];
    let found = |rig: &Rig| writes.each_ref().map(|write| rig.reader.earlier_attempt(write).unwrap());
    assert_eq!(found(&rig), [EarlierAttempt::NotSeen; 2]);
    for write in &writes {
        rig.command(write.clone()).unwrap();
    }
    assert_eq!(found(&rig), [EarlierAttempt::Remembered; 2]);
    apply_empty_entries(&mut rig, SESSION_ENTRIES);
    assert_eq!(found(&rig), [EarlierAttempt::MayBeForgotten; 2]);
    assert_eq!(rig.reader.earlier_attempt(&tracked_write(0, "app", 6)).unwrap(), EarlierAttempt::NotSeen);
}

#[test]
fn entries_from_before_the_tracking_of_clients_are_applied_as_they_were() {
    let mut rig = Rig::probe();
    for _ in 0..2 {
        rig.command(Command { tracks_client: false, ..tracked_write(rig.next(), "app", 1) }).unwrap();
        apply_empty_entries(&mut rig, SESSION_ENTRIES);
    }
    assert_eq!(rig.number(COUNT), 2);
}

#[test]
fn batches_and_lost_transactions_do_not_change_what_is_tracked() {
    let run = |batch_entries: usize| {
        let mut rig = Rig::probe().reopen_with(MachineOptions { session_entries: 16, ..MachineOptions::default() });
        let next_entry = |index: u64| {
            // Every fifth write repeats an id of long ago.
            let request = if index.is_multiple_of(5) { index / 2 } else { index };
            let write = tracked_write(index, &format!("client {}", index % 3), request);
            // This statement makes SQLite roll back the whole transaction, from the first tracked write on.
            let aborting = call("exec", "INSERT OR ROLLBACK INTO t(k) VALUES (-1), (-1)");
            entry(index, if index % 7 == 3 { Command { body: Some(aborting), ..write } } else { write })
        };
        let entries: Vec<Entry> = (rig.next()..200).map(next_entry).collect();
        let outcomes: Vec<Outcome> =
            entries.chunks(batch_entries).flat_map(|batch| rig.machine.apply_ahead(batch).unwrap()).collect();
        rig.machine.make_visible().unwrap();
        (outcomes, rig.digest())
    };
    let (outcomes, digest) = run(1);
    let rejections = || outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
    assert!(rejections().any(|rejection| matches!(rejection.cause, Cause::RequestForgotten { .. })));
    assert!(rejections().any(|rejection| matches!(rejection.cause, Cause::TransactionLost { .. })));
    assert_eq!(run(50), (outcomes, digest));
}
