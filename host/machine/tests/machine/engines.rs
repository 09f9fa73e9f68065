//! A machine whose hosts get another engine, one after the other: which entries each of them applies, and how they all
//! reach the same state.

use bytes::Bytes;
use telegraft_machine::{MachineOptions, engine_name};
use telegraft_ports::{Machine, WaitReason};
use telegraft_proto::internal::{Activate, Checkpoint, DigestReport, Limits, Remove, SetEngine, command::Body};
use telegraft_raft::{Entry, EntryKind, Index};

use crate::probe::{PROBE, Rig, activation, call, command, entry, set, whole};

const NEW: &str = "a new engine";

fn new_engine() -> MachineOptions {
    MachineOptions { engine: NEW.to_owned(), ..MachineOptions::default() }
}

fn insert(key: Index) -> Body {
    call("exec", format!("INSERT INTO t VALUES ({key}, 'value {key}')"))
}

fn moves_to(engine: &str) -> Body {
    Body::SetEngine(SetEngine { engine: engine.to_owned() })
}

/// The log of a machine, from its first entry on.
fn log(bodies: impl IntoIterator<Item = Body>) -> Vec<Entry> {
    (1..).zip(bodies).map(|(index, body)| entry(index, command(index, body))).collect()
}

impl Rig {
    /// Passes all entries of the log to the machine that it has not applied.
    fn follow(&mut self, log: &[Entry]) {
        let applied = usize::try_from(self.machine.applied_index()).unwrap();
        self.machine.apply(&log[applied..]).unwrap();
    }

    fn engine(&self) -> String {
        self.reader.active().unwrap().record.engine.clone()
    }
}

/// The replicas of an upgrade: the first host gets the new engine early, the last one after the change.
#[test]
fn replicas_of_two_engines_reach_the_same_state_by_way_of_the_last_one_of_the_old_engine() {
    let module = PROBE.build();
    let mut bodies = vec![whole(&module), activation(&module, false)];
    bodies.extend((1..5).map(insert));
    let before = log(bodies.clone());
    let mut first = Rig::empty();
    let mut last = Rig::empty();
    first.follow(&before[..4]);
    last.follow(&before);

    let mut first = first.reopen_with(new_engine());
    assert_eq!(first.machine.waits_for(), Some(WaitReason::Entry));
    first.follow(&before);
    assert_eq!((first.machine.waits_for(), first.machine.applied_index()), (Some(WaitReason::State), 4));

    bodies.extend([moves_to(NEW), insert(5), insert(6)]);
    let all = log(bodies);
    last.follow(&all);
    assert_eq!(last.machine.waits_for(), Some(WaitReason::Named(NEW.to_owned())));
    assert_eq!((last.machine.applied_index(), last.engine()), (6, engine_name().to_owned()));
    let state = last.take();

    first.restore(&state).unwrap();
    assert_eq!((first.machine.waits_for(), first.machine.halted()), (Some(WaitReason::Entry), None));
    first.follow(&all);
    assert_eq!((first.machine.waits_for(), first.engine()), (None, NEW.to_owned()));
    assert_eq!(first.number("SELECT count(*) FROM t"), 6);
    // The last host gets the new engine too, and continues from its own state.
    let mut last = last.reopen_with(new_engine());
    last.follow(&all);
    assert_eq!((last.machine.waits_for(), last.machine.applied_index()), (None, 9));
    assert_eq!(last.digest(), first.digest());
    assert_eq!(last.reader.effect_digest(), first.reader.effect_digest());
    let history = last.reader.history(1).unwrap().remove(0);
    assert_eq!((history.what.as_str(), history.index, history.engine.as_str()), ("engine-changed", 7, NEW));

    // A host that gets its old version back waits, and loses nothing.
    let mut last = last.reopen();
    assert_eq!(last.machine.waits_for(), Some(WaitReason::Entry));
    last.follow(&[all, vec![entry(10, command(10, moves_to(engine_name())))]].concat());
    assert_eq!((last.machine.waits_for(), last.number("SELECT count(*) FROM t")), (None, 6));
}

#[test]
fn the_state_at_a_change_of_the_engine_survives_a_power_loss() {
    let module = PROBE.build();
    let all = log([whole(&module), activation(&module, false), insert(1), moves_to(NEW), insert(2)]);
    let mut rig = Rig::empty();
    rig.follow(&all[..3]);
    let mut rig = rig.reopen_with(new_engine());
    assert_eq!(rig.machine.durable_index(), 3);
    rig.follow(&all);
    assert!(rig.machine.durable_index() >= 4, "no host of the new engine could apply the entries before it again");
}

#[test]
fn an_idle_machine_needs_no_other_host_s_state() {
    let mut old = Rig::probe();
    old.one(insert(1)).unwrap();
    let next = old.next();
    let report = DigestReport { index: next, host_id: 1, digest: Bytes::from(vec![7; 32]) };
    let bodies = [
        Body::Checkpoint(Checkpoint { voters: 3, voter_ids: Vec::new() }),
        Body::DigestReport(report),
        moves_to(NEW),
        insert(2),
    ];
    let mut entries: Vec<Entry> =
        (next..).zip(bodies).map(|(index, body)| entry(index, command(index, body))).collect();
    // A new leader's entry.
    let empty = Entry { term: 2, index: next + 4, kind: EntryKind::Normal, data: Bytes::new() };
    entries.push(empty);
    let mut rig = old.reopen_with(new_engine());
    assert_eq!(rig.machine.apply(&entries).unwrap().len(), 5);
    assert_eq!((rig.machine.waits_for(), rig.number("SELECT count(*) FROM t")), (None, 2));
    // The same entry again, as after a leader that did not learn of the first one, changes nothing.
    assert_eq!(rig.one(moves_to(NEW)), Ok(Bytes::new()));
    assert_eq!(rig.reader.history(1).unwrap()[0].index, next + 2);
}

/// Another version may compute all of them differently.
#[test]
fn a_waiting_host_applies_no_entry_with_effects() {
    let module = PROBE.build();
    let with_effects = [
        insert(1),
        set(Limits { fuel: 1_000_000_000, ..Limits::default() }),
        whole(&module),
        Body::Remove(Remove::default()),
    ];
    let mut rig = Rig::probe().reopen_with(new_engine());
    let next = rig.next();
    for body in with_effects {
        assert_eq!(rig.machine.apply(&[entry(next, command(next, body))]).unwrap(), []);
        assert_eq!(rig.machine.waits_for(), Some(WaitReason::State));
        rig = rig.reopen_with(new_engine());
    }
    // An activation names its engine, so the new module runs here. (A host with the old engine halts before it.)
    let Body::Activate(activate) = activation(&module, false) else { unreachable!() };
    rig.one(Body::Activate(Activate { engine: NEW.to_owned(), ..activate })).unwrap();
    assert_eq!((rig.machine.waits_for(), rig.engine()), (None, NEW.to_owned()));
}

#[test]
fn a_machine_without_a_module_has_no_engine() {
    let mut rig = Rig::empty().reopen_with(new_engine());
    assert_eq!(rig.machine.waits_for(), None);
    assert_eq!(rig.one(moves_to(NEW)), Ok(Bytes::new()));
    assert!(rig.reader.history(1).unwrap().is_empty());
    rig.install(&PROBE.build(), false);
    assert_eq!(rig.engine(), NEW);
}

#[test]
fn a_replay_of_the_release_0_5_0_rejects_what_its_estimate_of_memory_has_rejected() {
    let lookups: Vec<String> = (1..=1_000).map(|key| format!("((SELECT v FROM texts WHERE k = {key}))")).collect();
    let insertion = format!("INSERT INTO texts (v) VALUES {}", lookups.join(","));
    for (engine, fits) in [("earlier, settings 18", true), ("earlier, settings 19", false), (engine_name(), true)] {
        let mut rig =
            Rig::empty().reopen_with(MachineOptions { engine: engine.to_owned(), ..MachineOptions::default() });
        rig.install(&PROBE.build(), false);
        rig.one(call("exec", "CREATE TABLE texts (k INTEGER PRIMARY KEY, v)")).unwrap();
        rig.one(call("exec", "INSERT INTO texts VALUES (1, hex(zeroblob(20000)))")).unwrap();
        match rig.one(call("exec", &insertion)) {
            Ok(_) => assert!(fits, "{engine}"),
            Err(rejection) => assert!(!fits && rejection.to_string().contains("256 MiB"), "{engine}: {rejection}"),
        }
    }
}
