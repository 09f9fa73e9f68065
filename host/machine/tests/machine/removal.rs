//! Removal of modules: one by one, or all that are not needed. Shows what is kept for rollbacks, and what happens to
//! files and to the log.

use std::fs;

use bytes::Bytes;
use prost::Message;
use telegraft_ports::{Code, Digest, Outcome};
use telegraft_proto::{
    internal::{Remove, Rollback, command::Body, rollback::Way},
    v1::RemovedModules,
};

use crate::{
    probe::{PROBE, Probe, Rig, activation, call, code, message, whole},
    trial::{LoggedRig, other},
};

fn digest(module: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Digest::of(module).0)
}

fn remove(module: &[u8]) -> Body {
    Body::Remove(Remove { digest: digest(module), ..Remove::default() })
}

fn prune(keep: u32, rollbacks: Option<u32>) -> Body {
    Body::Remove(Remove { keep, rollbacks, ..Remove::default() })
}

fn back_to(module: &[u8], way: Way) -> Body {
    Body::Rollback(Rollback { digest: digest(module), way: way.into(), ..Rollback::default() })
}

fn version(version: &'static str) -> Vec<u8> {
    Probe { version, ..PROBE }.build()
}

/// A module with another schema version, so that the state before its activation is kept.
fn risen(version: &'static str, schema: u32) -> Vec<u8> {
    Probe { version, schema, init: ["INSERT INTO t(v) VALUES (NULL)", ""], ..PROBE }.build()
}

/// The versions of the modules that an answer names.
fn removed(outcome: &Outcome) -> Vec<String> {
    let answer = RemovedModules::decode(outcome.clone().unwrap()).unwrap();
    answer.modules.into_iter().map(|module| module.version).collect()
}

/// The versions of all modules of the machine, in the order of their uploads.
fn here(rig: &Rig) -> Vec<String> {
    rig.reader.modules().unwrap().into_iter().map(|module| module.version).collect()
}

/// The indexes of the activations whose states are kept.
fn kept(rig: &Rig) -> Vec<u64> {
    let names = fs::read_dir(&rig.dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut kept: Vec<u64> =
        names.filter_map(|name| name.strip_prefix("kept-")?.strip_suffix(".state")?.parse().ok()).collect();
    kept.sort_unstable();
    kept
}

#[test]
fn a_module_is_removed_unless_it_is_active_or_a_rollback_returns_to_it() {
    let [one, two, never] = ["1", "2", "3"].map(version);
    let mut rig = Rig::empty();
    rig.install(&one, false);
    rig.install(&two, false);
    rig.one(whole(&never)).unwrap();

    for (body, expected, words) in [
        (remove(&two), Code::FailedPrecondition, "is active"),
        (remove(&one), Code::FailedPrecondition, "active 1 activation ago. `telegraft module prune --rollbacks 0`"),
        (remove(b"never uploaded"), Code::NotFound, "telegraft module list"),
        (
            Body::Remove(Remove { digest: Bytes::from_static(b"short"), ..Remove::default() }),
            Code::InvalidArgument,
            "digest",
        ),
    ] {
        let outcome = rig.one(body);
        assert_eq!(code(&outcome), Some(expected), "{outcome:?}");
        assert!(message(&outcome).contains(words), "{}", message(&outcome));
    }
    assert_eq!(here(&rig).len(), 3);

    assert_eq!(removed(&rig.one(remove(&never))).len(), 1);
    assert_eq!(here(&rig), ["1", "2"]);
    let newest = rig.reader.history(1).unwrap().remove(0);
    assert_eq!((newest.what.as_str(), newest.digest), ("modules-removed", Some(Digest::of(&never))));
    assert_eq!(code(&rig.one(remove(&never))), Some(Code::NotFound));
    assert_eq!(code(&rig.one(activation(&never, false))), Some(Code::NotFound));
    // The module can be uploaded again, and the others are unchanged.
    rig.install(&never, false);
    rig.one(back_to(&two, Way::Unspecified)).unwrap();
    rig.one(back_to(&one, Way::Unspecified)).unwrap();
    assert_eq!(rig.reader.active().unwrap().record.version, "1");
}

#[test]
fn a_prune_keeps_what_is_needed_and_the_newest_uploads() {
    let versions = ["1", "2", "3", "4"].map(version);
    let stranger = Probe { name: "stranger", version: "9", ..PROBE }.build();
    let mut rig = Rig::empty();
    rig.install(&stranger, false);
    for module in &versions {
        rig.install(module, false);
    }
    // Every module is the target of a rollback.
    assert!(removed(&rig.one(prune(0, None))).is_empty());
    assert_eq!(rig.reader.history(1).unwrap()[0].what, "activated", "nothing has happened");

    // The preview names exactly the modules that are removed. Modules with other names stay.
    let only = Remove { rollbacks: Some(1), name: "probe".to_owned(), ..Remove::default() };
    let expected = rig.reader.unneeded_modules(&only).unwrap();
    assert_eq!(here(&rig).len(), 5, "nothing is removed yet");
    let outcome = rig.one(Body::Remove(only));
    assert_eq!(RemovedModules::decode(outcome.clone().unwrap()).unwrap(), expected);
    assert_eq!((removed(&outcome), expected.rollbacks), (vec!["1".to_owned(), "2".to_owned()], 3));
    assert_eq!(here(&rig), ["9", "3", "4"]);

    assert!(removed(&rig.one(prune(3, None))).is_empty());
    assert_eq!(removed(&rig.one(prune(1, None))), ["9"]);
    rig.one(back_to(&versions[2], Way::Unspecified)).unwrap();
    let outcome = rig.one(back_to(&versions[1], Way::Unspecified));
    assert!(message(&outcome).contains("nothing to roll back to"), "{outcome:?}");
    assert_eq!(removed(&rig.one(prune(0, None))), ["4"]);
}

#[test]
fn rollbacks_that_are_given_up_take_their_kept_states_along() {
    let [one, two, three] = [PROBE.build(), risen("2", 2), risen("3", 3)];
    let mut rig = Rig::empty();
    for module in [&one, &two, &three] {
        rig.install(module, false);
    }
    assert_eq!(kept(&rig), [4, 6]);
    assert_eq!(removed(&rig.one(prune(0, Some(1)))), ["1.0.0"]);
    assert_eq!(kept(&rig), [6]);
    // A crash between the commit and the removal leaves the file.
    fs::copy(rig.dir.join("kept-6.state"), rig.dir.join("kept-4.state")).unwrap();
    let mut rig = rig.reopen();
    assert_eq!(kept(&rig), [6]);

    rig.one(back_to(&two, Way::KeptState)).unwrap();
    assert_eq!(rig.reader.active().unwrap().record.version, "2");
    assert_eq!(rig.number("SELECT count(*) FROM t"), 1);
    assert!(message(&rig.one(back_to(&one, Way::KeptState))).contains("nothing to roll back to"));
    assert!(kept(&rig).is_empty());
}

#[test]
fn replicas_agree_however_they_batch_stop_or_get_the_state() {
    let [one, two, three] = ["1", "2", "3"].map(version);
    let bodies = || {
        vec![
            whole(&one),
            activation(&one, false),
            // The module is completed and removed in one transaction.
            whole(&two),
            remove(&two),
            whole(&two),
            remove(&two),
            whole(&two),
            call("exec", "INSERT INTO t VALUES (1, 'x')"),
            activation(&two, false),
            whole(&three),
            prune(1, Some(0)),
            remove(&three),
            call("exec", "INSERT INTO t VALUES (2, 'y')"),
        ]
    };
    let mut together = Rig::empty();
    let outcomes = together.batch(bodies());
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    let mut apart = Rig::empty();
    for (body, expected) in bodies().into_iter().zip(&outcomes) {
        assert_eq!(apart.one(body), *expected);
        apart = apart.reopen();
    }
    assert_eq!(here(&together), ["2"]);
    assert_eq!(together.digest(), apart.digest());
    assert_eq!(together.reader.effect_digest(), apart.reader.effect_digest());

    let mut restored = Rig::empty();
    restored.restore(&together.take()).unwrap();
    assert_eq!((here(&restored), restored.digest()), (here(&together), together.digest()));
}

#[test]
fn the_space_of_removed_modules_is_used_again() {
    // These bytes are not a module, but the machine finds that out only at an activation.
    let bytes = |byte: u8| vec![byte; 4 << 20];
    let mut rig = Rig::empty();
    for byte in 1..=4 {
        rig.one(whole(&bytes(byte))).unwrap();
        rig.one(remove(&bytes(byte))).unwrap();
    }
    let rig = rig.reopen();
    let file = fs::metadata(rig.dir.join("machine.db")).unwrap().len();
    assert!(file < 6 << 20, "{file} bytes");
}

#[test]
fn one_entry_removes_a_limited_number_of_modules_and_the_next_one_continues() {
    let mut rig = Rig::empty();
    let modules: Vec<Vec<u8>> = (0..300_u16).map(|number| number.to_le_bytes().to_vec()).collect();
    // One batch, so that no module is compiled that is about to be removed.
    let prunes = (0..3).map(|_| prune(10, None));
    let outcomes = rig.batch(modules.iter().map(|module| whole(module)).chain(prunes));
    let numbers: Vec<usize> = outcomes.iter().skip(modules.len()).map(|outcome| removed(outcome).len()).collect();
    assert_eq!(numbers, [256, 34, 0]);
    assert_eq!(here(&rig).len(), 10);
}

#[test]
fn a_rehearsal_replays_calls_of_modules_that_were_removed() {
    let mut logged = LoggedRig::probe();
    logged.insert(1);
    logged.install(&Probe { version: "1.1", ..PROBE });
    logged.insert(2);
    assert_eq!(removed(&logged.one(prune(0, Some(0)))), ["1.0.0"]);
    logged.insert(3);
    let before = logged.fingerprint();
    let (report, differences) = logged.rehearse(&other(), 3).unwrap();
    assert_eq!((report.commands, report.first_index, differences.len()), (3, 3, 0), "{report:?}");
    assert!(report.notes.iter().all(|note| !note.contains("gave other effects")), "{:?}", report.notes);
    assert_eq!(logged.fingerprint(), before);
}
