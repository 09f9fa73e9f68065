//! The steps of rollouts: repeated, late, and for machines that the rollout has not changed.

use prost::Message;
use telegraft_ports::{Cause, Digest};
use telegraft_proto::internal::{
    Activate, ChangeSettings, Command, Limits, RevisionTurn, Rollback, RolloutStep, Setting, TakenStep, command::Body,
    taken_step::Outcome,
};

use crate::probe::{PROBE, Probe, Rig, activation, call, command, set, whole};

/// A machine on which the first of three modules is active, and these.
fn with_three() -> (Rig, [Vec<u8>; 3]) {
    let mut rig = Rig::empty();
    let modules = ["1", "2", "3"].map(|version| Probe { version, ..PROBE }.build());
    rig.batch(modules.iter().map(|module| whole(module)));
    rig.one(activation(&modules[0], false)).unwrap();
    (rig, modules)
}

/// A step that is proposed in the machine's present state.
fn step(rig: &Rig, rollout: u64, turn: u64) -> RolloutStep {
    let activated = rig.reader.active().unwrap().record.activated_index;
    RolloutStep { rollout, turn, origin: 7, activated, of_all: false }
}

/// Applies a step, and returns its outcome and the version that is active afterwards.
fn take(rig: &mut Rig, body: Body) -> (Outcome, String) {
    let taken = TakenStep::decode(rig.one(body).unwrap()).unwrap();
    (taken.outcome(), rig.reader.active().unwrap().record.version.clone())
}

fn forth(module: &[u8], step: RolloutStep) -> Body {
    Body::Activate(Activate { digest: Digest::of(module).0.to_vec().into(), step: Some(step), ..Activate::default() })
}

fn back(from: &[u8], to: &[u8], step: RolloutStep) -> Body {
    let [from, digest] = [from, to].map(|module| Digest::of(module).0.to_vec().into());
    Body::Rollback(Rollback { from, digest, step: Some(step), ..Rollback::default() })
}

#[test]
fn a_repeated_step_changes_nothing_and_a_late_one_undoes_no_rollback() {
    let (mut rig, [one, two, _]) = with_three();
    let first = forth(&two, step(&rig, 1, 10));
    for body in [first.clone(), first] {
        assert_eq!(take(&mut rig, body), (Outcome::Activated, "2".into()));
    }
    let resumed = forth(&two, step(&rig, 1, 11));
    assert_eq!(take(&mut rig, resumed), (Outcome::Activated, "2".into()));
    for turn in [12, 12, 13] {
        let body = back(&two, &one, step(&rig, 1, turn));
        assert_eq!(take(&mut rig, body), (Outcome::RolledBack, "1".into()));
    }
    let mut rig = rig.reopen();
    let late = forth(&two, step(&rig, 1, 11));
    assert_eq!(take(&mut rig, late), (Outcome::Late, "1".into()));
    assert_eq!(rig.reader.history(100).unwrap().len(), 3, "two activations and a rollback");

    // The turns from before a recovery of the cluster do not count.
    let recovered = forth(&two, RolloutStep { origin: 8, ..step(&rig, 1, 2) });
    assert_eq!(take(&mut rig, recovered), (Outcome::Activated, "2".into()));
}

#[test]
fn a_step_that_changes_nothing_still_fences_earlier_ones() {
    let (mut rig, [one, two, three]) = with_three();
    let late = forth(&two, step(&rig, 1, 10));
    let rollback = back(&two, &one, step(&rig, 1, 11));
    assert_eq!(take(&mut rig, rollback), (Outcome::Unchanged, "1".into()));
    assert_eq!(take(&mut rig, late), (Outcome::Late, "1".into()));
    let late = forth(&two, step(&rig, 2, 12));
    let later = forth(&one, step(&rig, 3, 13));
    assert_eq!(take(&mut rig, later), (Outcome::Unchanged, "1".into()));
    assert_eq!(take(&mut rig, late), (Outcome::Late, "1".into()));

    let delayed = forth(&two, step(&rig, 4, 14));
    rig.one(activation(&three, false)).unwrap();
    assert_eq!(take(&mut rig, delayed), (Outcome::Outdated, "3".into()));
}

#[test]
fn only_the_activation_of_the_rollout_is_rolled_back() {
    let (mut rig, [one, two, three]) = with_three();
    let body = forth(&two, step(&rig, 1, 10));
    take(&mut rig, body);
    rig.batch([activation(&three, false), activation(&two, false)]);
    let exact = back(&two, &three, step(&rig, 1, 11));
    assert_eq!(take(&mut rig, exact), (Outcome::Covered, "2".into()));
    let of_all = back(&two, &three, RolloutStep { of_all: true, ..step(&rig, 2, 12) });
    assert_eq!(take(&mut rig, of_all), (Outcome::RolledBack, "3".into()));
    let again = back(&two, &one, RolloutStep { of_all: true, ..step(&rig, 2, 13) });
    assert_eq!(take(&mut rig, again), (Outcome::RolledBack, "3".into()));
}

#[test]
fn a_migration_that_was_refused_is_run_again_only_in_a_later_turn() {
    let (mut rig, _) = with_three();
    let module = Probe { version: "4", schema: 2, init: ["DELETE FROM missing", ""], ..PROBE }.build();
    rig.one(whole(&module)).unwrap();
    let body = forth(&module, step(&rig, 1, 10));
    assert!(rig.one(body.clone()).is_err());
    rig.one(call("exec", "CREATE TABLE missing(k)")).unwrap();
    assert_eq!(take(&mut rig, body), (Outcome::Refused, "1".into()));
    let resumed = forth(&module, step(&rig, 1, 11));
    assert_eq!(take(&mut rig, resumed), (Outcome::Activated, "4".into()));
}

#[test]
fn a_late_change_of_a_revision_is_refused_although_the_values_are_as_it_has_seen_them() {
    let refusal = |rig: &mut Rig, origin, index, body| {
        let command = Command { turn: Some(RevisionTurn { origin, index }), ..command(rig.next(), body) };
        rig.command(command).err().map(|rejection| rejection.cause)
    };
    let mode = |value: &str| {
        let set = vec![Setting { name: "mode".into(), value: value.into() }];
        Body::ChangeSettings(ChangeSettings { set, unset: Vec::new() })
    };
    let (mut rig, [_, two, _]) = with_three();
    for (index, value) in [(10, "a"), (20, "b"), (20, "b"), (30, "a")] {
        assert_eq!(refusal(&mut rig, 7, index, mode(value)), None);
    }
    // Rollouts have their own fence.
    let body = forth(&two, step(&rig, 1, 5));
    assert_eq!(take(&mut rig, body), (Outcome::Activated, "2".into()));
    let mut rig = rig.reopen();
    for body in [mode("b"), set(Limits { database_bytes: 1 << 30, ..Limits::default() })] {
        assert_eq!(refusal(&mut rig, 7, 20, body), Some(Cause::LateStep));
    }
    assert_eq!(refusal(&mut rig, 7, 40, Body::ChangeSettings(ChangeSettings::default())), None);
    assert_eq!(refusal(&mut rig, 7, 30, mode("b")), Some(Cause::LateStep));
    let values: Vec<_> = rig.reader.settings().unwrap().1.into_values().map(|(value, _)| value).collect();
    assert_eq!(values, ["a"]);

    // Neither an operator nor a recovered cluster is fenced.
    rig.one(mode("c")).unwrap();
    assert_eq!(refusal(&mut rig, 8, 1, mode("d")), None);
}
