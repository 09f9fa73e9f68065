//! Rollback to the previously active module, the kept states for it, and its lines in the history.

use std::path::Path;

use prost::Message;
use telegraft_machine::{MachineOptions, SnapshotFolder};
use telegraft_ports::{Code, Digest, FaultKind, Machine};
use telegraft_proto::{
    internal::{self, Rollback, command::Body, rollback::Way},
    v1::RolledBack,
};

use crate::probe::{PROBE, Probe, Rig, activation, call, code, command, entry, message, set, whole, with_session};

pub fn back_to(module: &[u8], way: Way) -> Body {
    back_from(b"", module, way)
}

/// Like `back_to`, but names the module to leave: the one with the digest `from`.
fn back_from(from: &[u8], module: &[u8], way: Way) -> Body {
    let digest = Digest::of(module).0.to_vec().into();
    Body::Rollback(Rollback { digest, way: way.into(), from: from.to_vec().into(), ..Rollback::default() })
}

fn happened(rig: &Rig) -> Vec<String> {
    rig.reader.history(100).unwrap().into_iter().map(|record| record.what).collect()
}

#[test]
fn a_damaged_kept_state_halts_the_host_that_has_it() {
    let one = PROBE.build();
    let two = risen().build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'x')")).unwrap();
    rig.install(&two, false);
    let kept = rig.dir.join(format!("kept-{}.state", rig.machine.applied_index()));
    std::fs::write(&kept, "").unwrap();
    let next = rig.next();
    let entries = [entry(next, command(next, back_to(&one, Way::KeptState)))];
    assert_eq!(rig.machine.apply(&entries).unwrap(), []);
    assert!(rig.machine.halted().unwrap().contains("missing or incomplete"), "{:?}", rig.machine.halted());
}

#[test]
fn a_snapshot_does_not_hide_the_damage_of_a_kept_state() {
    let damages: [fn(&Path, Vec<u8>); 3] = [
        |file, mut bytes| {
            let at = bytes.windows(7).position(|window| window == b"a value").unwrap();
            bytes[at] ^= 1;
            std::fs::write(file, bytes).unwrap();
        },
        |file, bytes| std::fs::write(file, &bytes[..bytes.len() - 4_096]).unwrap(),
        |file, _| std::fs::remove_file(file).unwrap(),
    ];
    for damage in damages {
        let mut rig = Rig::probe().reopen_with(crate::states::on_host(false));
        rig.one(call("exec", "INSERT INTO t VALUES (1, 'a value')")).unwrap();
        rig.install(&risen().build(), false);
        let folder = SnapshotFolder::new(&rig.dir);
        let name = format!("kept-{}.db", rig.machine.applied_index());
        assert!(folder.take(&rig.reader, 0).unwrap().is_some() && !rig.reader.lacks_kept_state().unwrap());
        let kept = rig.dir.join(&name);
        damage(&kept, std::fs::read(&kept).unwrap());
        assert_eq!(folder.take(&rig.reader, 0).unwrap_err().kind, FaultKind::Damaged);
        assert!(rig.reader.lacks_kept_state().unwrap());

        // A replica that continues from a snapshot without the state does not take that for damage.
        let info = folder.take_undamaged(&rig.reader, 0).unwrap().unwrap();
        std::fs::rename(folder.database_file(info.index).with_file_name(&name), &kept).unwrap();
        assert!(folder.take(&rig.reader, 0).unwrap().is_some() && rig.reader.lacks_kept_state().unwrap());
    }
}

#[test]
fn a_refused_activation_leaves_no_state_behind() {
    let mut rig = Rig::probe();
    let failing = Probe { version: "2", schema: 2, init: ["no statement", ""], ..PROBE }.build();
    rig.one(whole(&failing)).unwrap();
    rig.one(activation(&failing, false)).unwrap_err();
    let kept = std::fs::read_dir(&rig.dir)
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().file_name().to_str().unwrap().starts_with("kept-"));
    assert_eq!(kept.count(), 0);
}

#[test]
fn a_kept_state_comes_back_though_its_checks_would_fail_by_now() {
    let one = PROBE.build();
    let two = risen().build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.one(call("exec", "CREATE TABLE offers(until INTEGER CHECK (until > unixepoch()))")).unwrap();
    rig.one(call("exec", "INSERT INTO offers VALUES (5)")).unwrap();
    rig.install(&two, false);
    let mut later = command(rig.next(), back_to(&one, Way::KeptState));
    later.time_us = 60_000_000;
    rig.command(later).unwrap();
    assert_eq!(rig.number("SELECT until FROM offers"), 5);
    assert!(rig.one(call("exec", "INSERT INTO offers VALUES (5)")).is_err(), "checks hold again");
    let rig = rig.reopen();
    assert_eq!(rig.number("SELECT until FROM offers"), 5);
}

#[test]
fn a_swap_is_rolled_back_with_the_data_unchanged() {
    let one = PROBE.build();
    let two = Probe { version: "2", ..PROBE }.build();
    let mut rig = Rig::empty();
    rig.install(&one, true);
    let nothing = rig.one(back_to(&one, Way::Unspecified));
    assert_eq!(code(&nothing), Some(Code::FailedPrecondition));
    assert!(message(&nothing).contains("no module was active before"), "{}", message(&nothing));
    rig.install(&two, false);
    // The same with reuse of instances.
    rig.one(activation(&two, true)).unwrap();
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'two')")).unwrap();
    assert_eq!(rig.reader.module_before().unwrap().unwrap().digest, Digest::of(&one));
    // The operator meant another module than the active one.
    assert_eq!(code(&rig.one(back_to(&two, Way::Unspecified))), Some(Code::FailedPrecondition));

    let reply = RolledBack::decode(rig.one(back_to(&one, Way::Unspecified)).unwrap()).unwrap();
    assert_eq!((reply.data.as_str(), reply.commands_lost), ("unchanged", 0));
    assert_eq!(reply.from_digest, Digest::of(&two).to_string());
    let active = rig.reader.active().unwrap();
    assert_eq!((active.record.digest, active.reuse), (Digest::of(&one), true));
    assert_eq!(rig.text("SELECT v FROM t"), "two");
    assert_eq!(
        happened(&rig),
        ["rolled-back", "rollback-refused", "activated", "activated", "rollback-refused", "activated"]
    );
    let rig = rig.reopen();
    assert_eq!(rig.reader.active().unwrap().record.version, "1.0.0");
    assert_eq!(rig.reader.module_before().unwrap(), None);
}

#[test]
fn a_rollback_leaves_only_the_module_that_it_names() {
    let [one, two, three] = ["1", "2", "3"].map(|version| Probe { version, ..PROBE }.build());
    let digest = |module: &[u8]| Digest::of(module).0;
    let mut rig = Rig::empty();
    for module in [&one, &two, &three] {
        rig.install(module, false);
    }
    let version = |rig: &Rig| rig.reader.active().unwrap().record.version.clone();
    rig.one(back_from(&digest(&three), &two, Way::Unspecified)).unwrap();
    assert_eq!(version(&rig), "2");
    // The operator wants to leave version three, which is no longer active.
    for way in [Way::Unspecified, Way::KeptState] {
        let refused = rig.one(back_from(&digest(&three), &one, way));
        assert_eq!(code(&refused), Some(Code::FailedPrecondition));
        let present = Digest::of(&two).to_string();
        let meant = Digest::of(&three).to_string();
        assert!([&present, &meant].iter().all(|digest| message(&refused).contains(*digest)), "{}", message(&refused));
        assert!(message(&refused).contains("the rollback has already happened"), "{}", message(&refused));
        assert_eq!(version(&rig), "2");
        assert_eq!(happened(&rig)[0], "rollback-refused");
    }
    let refused = rig.one(back_from(b"short", &one, Way::Unspecified));
    assert!(message(&refused).contains("no digest"), "{}", message(&refused));
    rig.one(back_from(&digest(&two), &one, Way::Unspecified)).unwrap();
    assert_eq!(version(&rig), "1");
}

#[test]
fn a_host_without_the_kept_state_refuses_what_all_refuse() {
    let one = PROBE.build();
    let two = risen().build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.install(&two, false);
    let session = |rig: &Rig| with_session(command(rig.next(), back_to(&one, Way::KeptState)), "operator", 1);
    rig.command(session(&rig)).unwrap();
    rig.one(activation(&two, false)).unwrap();
    std::fs::remove_file(rig.dir.join(format!("kept-{}.state", rig.machine.applied_index()))).unwrap();
    for (body, why) in [
        (back_from(&Digest::of(&one).0, &one, Way::KeptState), "the rollback has already happened"),
        (back_to(&two, Way::KeptState), "not the requested one"),
        (set(internal::Limits { module_bytes: 100, ..Default::default() }), ""),
        (back_to(&one, Way::KeptState), "over the machine's limit of 100 (module_bytes)"),
    ] {
        let outcome = rig.one(body);
        assert!(message(&outcome).contains(why), "{why}: {}", message(&outcome));
    }
    // A repeated request gets the same answer again.
    assert!(rig.command(session(&rig)).is_ok());
    let mut nameless = session(&rig);
    nameless.client_id = "c".repeat(100);
    assert_eq!(code(&rig.command(nameless)), Some(Code::InvalidArgument));
    assert_eq!(rig.machine.halted(), None);
}

/// A module with a table of its own, whose columns depend on its schema version.
fn own_table(name: &'static str, schema: u32) -> Vec<u8> {
    let init = match (name, schema) {
        ("alpha", 1) => "CREATE TABLE a(x)",
        ("alpha", _) => "ALTER TABLE a ADD COLUMN y DEFAULT 2",
        _ => "CREATE TABLE b(x)",
    };
    Probe { name, schema, init: [init, ""], ..PROBE }.build()
}

#[test]
fn a_kept_state_comes_back_with_the_schema_versions_of_all_names() {
    let [alpha, alpha_two, beta] = [("alpha", 1), ("alpha", 2), ("beta", 1)].map(|(name, n)| own_table(name, n));
    // Between the activation that kept the state and the rollback to it, another name's schema version rose.
    let mut rig = Rig::empty();
    for module in [&alpha, &beta, &alpha_two] {
        rig.install(module, false);
    }
    rig.one(back_to(&beta, Way::Unspecified)).unwrap();
    rig.one(back_to(&alpha, Way::KeptState)).unwrap();
    rig.one(activation(&alpha_two, false)).unwrap();
    rig.one(call("exec", "INSERT INTO a(x, y) VALUES (1, 2)")).unwrap();

    // Another name became known.
    let mut rig = Rig::probe();
    for module in [&alpha, &beta] {
        rig.install(module, false);
    }
    rig.one(back_to(&alpha, Way::Unspecified)).unwrap();
    rig.one(back_to(&PROBE.build(), Way::KeptState)).unwrap();
    rig.one(activation(&beta, false)).unwrap();
    rig.one(call("exec", "INSERT INTO b VALUES (1)")).unwrap();
}

/// The second schema version of the probe.
pub fn risen() -> Probe {
    Probe { version: "2", schema: 2, init: ["ALTER TABLE t ADD COLUMN extra INTEGER DEFAULT 7", ""], ..PROBE }
}

#[test]
fn a_risen_schema_is_rolled_back_only_by_a_downgrade_or_explicitly() {
    let one = PROBE.build();
    let two = risen().build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    for sql in [
        "INSERT INTO t VALUES (1, 'kept')",
        "CREATE TABLE o(id INTEGER PRIMARY KEY AUTOINCREMENT, t INTEGER REFERENCES t(k) DEFERRABLE, rowid TEXT)",
        "INSERT INTO o(t, rowid) VALUES (1, 'a'), (1, 'b')",
        "DELETE FROM o WHERE id = 2",
        "CREATE TABLE w(a TEXT, b BLOB, PRIMARY KEY (a)) WITHOUT ROWID",
        "INSERT INTO w VALUES ('x', x'00ff')",
        "CREATE TABLE plain(a, g AS (a || '!'))",
        "INSERT INTO plain(rowid, a) VALUES (40, 'p')",
        "CREATE INDEX plain_a ON plain(a)",
        "CREATE VIEW seen AS SELECT * FROM t JOIN o ON o.t = t.k",
        "CREATE TRIGGER twice AFTER INSERT ON t BEGIN INSERT OR IGNORE INTO w VALUES (new.v, NULL); END",
    ] {
        rig.one(call("exec", sql)).unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
    let walk = |rig: &Rig| {
        [
            "SELECT group_concat(k || coalesce(v, '-'), ' ') FROM t",
            "SELECT group_concat(id || t || rowid, ' ') FROM o",
            "SELECT group_concat(a || hex(b), ' ') FROM w",
            "SELECT group_concat(rowid || a || g, ' ') FROM plain",
            "SELECT group_concat(name || seq, ' ') FROM sqlite_sequence",
            "SELECT group_concat(k || rowid, ' ') FROM seen",
        ]
        .map(|sql| rig.text(sql))
    };
    let before = walk(&rig);
    let used = rig.reader.limits().unwrap().data_bytes;
    rig.install(&two, false);
    rig.one(call("exec", "INSERT INTO t VALUES (2, 'lost', 8)")).unwrap();
    rig.one(call("exec", "DELETE FROM plain")).unwrap();

    let refused = rig.one(back_to(&one, Way::Unspecified));
    assert_eq!(code(&refused), Some(Code::FailedPrecondition));
    for words in ["from 1 to 2", "offers no downgrade", "discard 2 writes", "--discard-since-activation"] {
        assert!(message(&refused).contains(words), "{}", message(&refused));
    }
    assert_eq!(rig.reader.active().unwrap().record.version, "2");

    let reply = RolledBack::decode(rig.one(back_to(&one, Way::KeptState)).unwrap()).unwrap();
    assert_eq!((reply.data.as_str(), reply.commands_lost), ("kept-state", 2));
    assert_eq!(walk(&rig), before);
    assert_eq!(rig.reader.limits().unwrap().data_bytes, used);
    // Everything of the old schema works: the trigger, the sequence, the foreign key.
    rig.one(call("exec", "INSERT INTO t VALUES (3, 'three')")).unwrap();
    assert_eq!(rig.text("SELECT a FROM w WHERE a = 'three'"), "three");
    rig.one(call("exec", "INSERT INTO o(t, rowid) VALUES (3, 'c')")).unwrap();
    assert_eq!(rig.number("SELECT max(id) FROM o"), 3);
    let stranger = rig.one(call("exec", "INSERT INTO o(t, rowid) VALUES (99, 'd')"));
    assert!(message(&stranger).contains("FOREIGN KEY"), "{}", message(&stranger));
    // Activate the second version again, from the schema of the first.
    rig.one(activation(&two, false)).unwrap();
    assert_eq!(rig.number("SELECT extra FROM t WHERE k = 3"), 7);

    let downgrading =
        Probe { version: "3", schema: 3, init: ["SELECT 1", ""], downgrade: "DELETE FROM plain", ..risen() };
    rig.install(&downgrading.build(), false);
    let reply = RolledBack::decode(rig.one(back_to(&two, Way::Unspecified)).unwrap()).unwrap();
    assert_eq!((reply.data.as_str(), reply.commands_lost), ("downgraded", 0));
    assert_eq!(rig.number("SELECT count(*) FROM plain"), 0);
    assert_eq!(rig.number("SELECT count(*) FROM t"), 2);
}

#[test]
fn a_downgrade_that_fails_changes_nothing() {
    let one = PROBE.build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.install(&Probe { downgrade: "DELETE FROM nowhere", ..risen() }.build(), false);
    let outcome = rig.one(back_to(&one, Way::Unspecified));
    assert!(message(&outcome).contains("the downgrade by module probe 2 failed"), "{}", message(&outcome));
    assert!(message(&outcome).contains("nowhere"), "{}", message(&outcome));
    assert_eq!(rig.reader.active().unwrap().record.version, "2");
    assert_eq!(happened(&rig).first().map(String::as_str), Some("rollback-refused"));
}

#[test]
fn replicas_that_batch_otherwise_or_start_again_go_the_same_way_back() {
    let one = PROBE.build();
    let two = risen().build();
    let bodies = || {
        vec![
            whole(&one),
            activation(&one, false),
            call("exec", "INSERT INTO t VALUES (1, 'x')"),
            whole(&two),
            call("exec", "INSERT INTO t VALUES (2, 'y')"),
            activation(&two, false),
            call("exec", "INSERT INTO t VALUES (3, 'z', 1)"),
            back_to(&one, Way::KeptState),
            call("exec", "INSERT INTO t VALUES (4, 'w')"),
        ]
    };
    let mut together = Rig::empty();
    let outcomes = together.batch(bodies());
    let mut apart = Rig::empty();
    for (body, expected) in bodies().into_iter().zip(&outcomes) {
        assert_eq!(apart.one(body), *expected);
        apart = apart.reopen();
    }
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(together.digest(), apart.digest());
    assert_eq!(together.reader.effect_digest(), apart.reader.effect_digest());
    assert_eq!(together.text("SELECT group_concat(k, ' ') FROM t"), "1 2 4");
}

#[test]
fn a_host_without_the_kept_state_halts_and_says_so() {
    let one = PROBE.build();
    let two = risen().build();
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.install(&two, false);
    let kept: Vec<_> = std::fs::read_dir(&rig.dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("kept-"))
        .collect();
    assert_eq!(kept.len(), 1, "{kept:?}");
    std::fs::remove_file(&kept[0]).unwrap();
    let next = rig.next();
    let entries = [entry(next, command(next, back_to(&one, Way::KeptState)))];
    assert_eq!(rig.machine.apply(&entries).unwrap(), []);
    assert!(rig.machine.halted().unwrap().contains("kept at index"), "{:?}", rig.machine.halted());
    assert_eq!(rig.reader.active().unwrap().record.version, "2");
}

/// Whether there is a kept state for the activation at this index.
fn is_kept(rig: &Rig, at: u64) -> bool {
    rig.dir.join(format!("kept-{at}.state")).exists()
}

/// Options of a host whose disk reports this much free space, in bytes.
fn with_free(free_bytes: fn(&Path) -> std::io::Result<u64>) -> MachineOptions {
    MachineOptions { free_bytes, ..MachineOptions::default() }
}

#[test]
fn a_host_without_room_for_the_kept_state_halts_until_there_is_some() {
    let one = PROBE.build();
    let two = risen().build();
    let full = || with_free(|_| Ok(5 << 20));
    let uploaded = || {
        let mut rig = Rig::empty();
        rig.install(&one, false);
        rig.one(whole(&two)).unwrap();
        rig
    };
    let mut rig = uploaded().reopen_with(full());
    let first = rig.next();
    let entries: Vec<_> = [
        whole(&Probe { version: "1.1", ..PROBE }.build()),
        activation(&Probe { version: "1.1", ..PROBE }.build(), false),
        activation(&Probe { version: "unknown", ..PROBE }.build(), false),
        call("exec", "INSERT INTO t VALUES (1, 'x')"),
        activation(&two, false),
        call("exec", "INSERT INTO t VALUES (2, 'y', 3)"),
    ]
    .into_iter()
    .zip(first..)
    .map(|(body, index)| entry(index, command(index, body)))
    .collect();
    // Activations that keep no state, and refused ones, need no disk space.
    let outcomes = rig.machine.apply(&entries).unwrap();
    assert_eq!(outcomes.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false, true]);
    let why = rig.machine.halted().expect("halted");
    let place = format!("MiB of free disk space in {}, and there are 5", rig.dir.display());
    assert!(why.contains(&place) && rig.reader.needed_bytes() > Some(5 << 20), "{why}");
    assert!(why.contains(&format!("the next entry, {}, activates module probe 2", first + 4)), "{why}");
    // Nothing is half done. A restart without more disk space changes nothing.
    for _ in 0..2 {
        assert_eq!(rig.machine.apply(&entries[4..]).unwrap(), []);
        assert_eq!(rig.machine.halted().as_ref(), Some(&why));
        assert_eq!(rig.reader.active().unwrap().record.version, "1.1");
        assert_eq!(rig.text("SELECT v FROM t"), "x");
        assert!(!is_kept(&rig, first + 4));
        rig = rig.reopen_with(full());
    }

    let mut rig = rig.reopen_with(with_free(|_| Ok(500 << 20)));
    assert!(rig.machine.apply(&entries[4..]).unwrap().iter().all(Result::is_ok));
    assert_eq!(rig.reader.active().unwrap().record.version, "2");
    assert!(is_kept(&rig, first + 4));
    let mut never_full = uploaded();
    never_full.machine.apply(&entries).unwrap();
    assert_eq!(rig.digest(), never_full.digest());
    assert_eq!(rig.reader.effect_digest(), never_full.reader.effect_digest());
}

#[test]
fn a_host_that_cannot_ask_for_free_space_tries() {
    let unknown = with_free(|_| Err(std::io::Error::other("no idea")));
    let mut rig = Rig::probe().reopen_with(unknown);
    rig.install(&risen().build(), false);
    assert!(is_kept(&rig, rig.machine.applied_index()));
}
