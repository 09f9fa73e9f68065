//! Activations that return to one module or expect another, and the dry runs that deployments make.

use telegraft_machine::{
    Limits,
    trial::{Candidate, dry_run_on_empty},
};
use telegraft_ports::{Code, Digest, Outcome};
use telegraft_proto::internal::{Activate, command::Body, rollback::Way};

use crate::{
    probe::{PROBE, Probe, Rig, call, code, compiler, message, whole},
    rollback::back_to,
    trial::{candidate, dry_run},
};

const TWO: Probe = version("2", 2, "CREATE TABLE two(k)", "");
const THREE: Probe = version("3", 3, "CREATE TABLE three(k)", "DROP TABLE three");

const fn version(version: &'static str, schema: u32, init: &'static str, downgrade: &'static str) -> Probe {
    let mut probe = PROBE;
    (probe.version, probe.schema, probe.init, probe.downgrade) = (version, schema, [init, ""], downgrade);
    probe
}

fn with(probes: &[Probe]) -> Rig {
    let mut rig = Rig::empty();
    for probe in probes {
        rig.install(&probe.build(), false);
    }
    rig
}

fn activate(rig: &mut Rig, probe: &Probe, how: Activate) -> Outcome {
    let module = probe.build();
    rig.one(whole(&module)).unwrap();
    rig.one(Body::Activate(Activate { digest: Digest::of(&module).0.to_vec().into(), ..how }))
}

fn return_to(rig: &mut Rig, probe: &Probe) -> Outcome {
    activate(rig, probe, Activate { returns: true, ..Activate::default() })
}

/// The newest event, the active version, and the one that a rollback would reach.
fn standing(rig: &Rig) -> [String; 3] {
    let before = rig.reader.module_before().unwrap().map(|record| record.version).unwrap_or_default();
    [rig.reader.history(1).unwrap().remove(0).what, rig.reader.active().unwrap().record.version.clone(), before]
}

#[test]
fn a_return_undoes_all_later_activations_and_leaves_the_kept_state_of_its_target() {
    let mut rig = with(&[PROBE, TWO, THREE, Probe { version: "hotfix", ..THREE }]);
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'stays')")).unwrap();
    return_to(&mut rig, &TWO).unwrap();
    let mut rig = rig.reopen();
    assert_eq!(standing(&rig), ["rolled-back", "2", "1.0.0"]);
    assert!(rig.one(call("exec", "DELETE FROM three")).is_err(), "the downgrade has run");

    assert!(message(&return_to(&mut rig, &PROBE)).contains("offers no downgrade"));
    assert_eq!(standing(&rig), ["rollback-refused", "2", "1.0.0"]);
    assert_eq!(rig.text("SELECT v FROM t"), "stays");
    rig.one(back_to(&PROBE.build(), Way::KeptState)).unwrap();
    assert_eq!(rig.number("SELECT count(*) FROM t"), 0);
}

#[test]
fn a_return_to_a_module_that_was_never_active_leaves_no_rollback_to_a_higher_schema() {
    for (mut rig, before) in [(with(&[THREE]), ""), (with(&[PROBE, THREE]), "1.0.0")] {
        return_to(&mut rig, &TWO).unwrap();
        assert_eq!(standing(&rig), ["rolled-back", "2", before]);
        // The way to a higher schema is an ordinary activation.
        return_to(&mut rig, &THREE).unwrap();
        assert_eq!(standing(&rig), ["activated", "3", "2"]);
        assert_eq!(rig.number("SELECT count(*) FROM three"), 0);
    }
}

#[test]
fn an_activation_that_expects_another_one_may_be_repeated_but_not_come_late() {
    let expecting = |index| Activate { expected_index: Some(index), ..Activate::default() };
    let mut rig = Rig::empty();
    for _ in 0..2 {
        activate(&mut rig, &PROBE, expecting(0)).unwrap();
    }
    assert_eq!(code(&activate(&mut rig, &TWO, expecting(0))), Some(Code::Aborted));
    activate(&mut rig, &TWO, expecting(2)).unwrap();
    assert_eq!(standing(&rig), ["activated", "2", "1.0.0"]);
}

#[test]
fn the_dry_run_of_a_return_downgrades_and_finds_no_edited_migration() {
    let rig = with(&[THREE]);
    let edited = version("edited", 3, "CREATE TABLE other(k)", "");
    let tried = |probe: &Probe, returns| dry_run(&rig, &Candidate { returns, ..candidate(probe) }).unwrap();
    assert!(tried(&edited, false).edited.is_some() && tried(&edited, true).edited.is_none());
    let back = tried(&TWO, true).activation;
    assert_eq!((back.refused, back.schema_changes.len()), (None, 1));
    assert_eq!(standing(&rig), ["activated", "3", ""]);
}

#[test]
fn a_dry_run_on_an_empty_database_has_the_limits_that_it_is_given() {
    let folder = tempfile::tempdir().unwrap();
    let compiler = compiler();
    let tried = |candidate| dry_run_on_empty(&compiler, folder.path(), 0, &candidate).unwrap().activation;
    let first = tried(Candidate { settings: [("a".to_owned(), "b".to_owned())].into(), ..candidate(&TWO) });
    assert_eq!((first.refused, first.from_schema, first.schema_changes.len()), (None, None, 1));
    let other_limits = Some(Limits { module_bytes: 1, ..Limits::DEFAULT });
    let refused = tried(Candidate { other_limits, ..candidate(&TWO) }).refused.unwrap();
    assert!(refused.message().contains("module_bytes"), "{refused:?}");
}
