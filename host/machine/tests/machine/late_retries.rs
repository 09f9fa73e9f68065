//! The time of a write's first attempt: a machine refuses the write if it may have forgotten an attempt of that time.

use bytes::Bytes;
use telegraft_machine::SESSION_ENTRIES;
use telegraft_ports::{Cause, Code, Machine, Outcome};
use telegraft_proto::internal::Command;
use telegraft_raft::{Entry, EntryKind};

use crate::probe::{Rig, call, code, command, with_session};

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
