//! Tests of the names that unfinished restores await.

use telegraft_proto::{
    internal::{BeginRestore, ChangeTemplate, ClusterModule, DirectoryState, EndRestore},
    v1::AwaitedItems,
};

use super::*;
use crate::{RESTORE_NAMES_PER_ENTRY_MAX, features::FEATURE_LEVEL};

fn run(state: &mut State, body: Body) -> Result<Bytes, Code> {
    state.index += 1;
    let outcome = apply(state, DirectoryCommand { body: Some(body), ..DirectoryCommand::default() }).unwrap();
    outcome.map_err(|rejection| rejection.code())
}

/// A cluster of one host, in which a write to any name creates its machine.
fn new_cluster() -> State {
    let mut state = State::default();
    let hosts = vec![HostRecord { id: 1, level: FEATURE_LEVEL, ..HostRecord::default() }];
    let found = FoundCluster { cluster_id: "c".into(), name: "test".into(), hosts, founder: 1 };
    run(&mut state, Body::FoundCluster(found)).unwrap();
    let digest = Bytes::from(vec![7; 32]);
    let chunk = StoreModule { digest: digest.clone(), size: 1, offset: 0, data: "x".into() };
    run(&mut state, Body::StoreModule(chunk)).unwrap();
    let module = Some(ClusterModule { digest, ..ClusterModule::default() });
    let template = ChangeTemplate { machines: "*".into(), module, quota: Some(100), ..ChangeTemplate::default() };
    run(&mut state, Body::ChangeTemplate(template)).unwrap();
    state
}

fn begin(command: &str, names: &[&str], awaits_records: bool) -> Body {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    Body::BeginRestore(BeginRestore { command: command.into(), names, awaits_records, replaces_through: 0 })
}

fn end(state: &mut State, machines: &str, records: bool) -> (String, bool) {
    let reply = run(state, Body::EndRestore(EndRestore { machines: machines.into(), records })).unwrap();
    let ended = AwaitedItems::decode(reply).unwrap();
    (ended.names.join(" "), ended.records)
}

fn create(name: &str, by_write: bool) -> Body {
    Body::CreateMachine(CreateMachine { name: name.into(), by_write, ..CreateMachine::default() })
}

fn restore(name: &str) -> Body {
    let restored = "folder".into();
    Body::CreateMachine(CreateMachine { name: name.into(), founder: 1, restored, ..CreateMachine::default() })
}

fn rename(name: &str, to: &str) -> Body {
    Body::RenameMachine(RenameMachine { name: name.into(), to: to.into(), replace: true, sealed: None })
}

/// Each restore's command, with what it awaits.
fn summary(state: &State) -> Vec<String> {
    let mut lines = Vec::new();
    for restore in state.unfinished_restores.all() {
        let awaited = state.unfinished_restores.awaited_machines().filter(|one| one.restore == restore.number);
        let mut items: Vec<&str> = awaited.map(|machine| &*machine.name).collect();
        items.extend(restore.awaits_records.then_some("RECORDS"));
        lines.push(format!("{}: {}", restore.command, items.join(" ")));
    }
    lines
}

#[test]
fn only_a_restored_machine_gets_an_awaited_name() {
    let mut state = new_cluster();
    run(&mut state, create("empty", false)).unwrap();
    run(&mut state, begin("one", &["a", "b", "main"], false)).unwrap();
    for refused in [create("a", false), create("a", true), rename("empty", "a"), rename("empty", "main")] {
        assert_eq!(run(&mut state, refused.clone()), Err(Code::FailedPrecondition), "{refused:?}");
    }
    run(&mut state, create("other", true)).unwrap();
    run(&mut state, restore("a")).unwrap();
    run(&mut state, restore("main.restored")).unwrap();
    assert_eq!(summary(&state), ["one: b main"]);
    assert_eq!(State { index: state.index, ..State::from(DirectoryState::from(&state)) }, state);
    run(&mut state, rename("main.restored", "main")).unwrap();
    run(&mut state, restore("b")).unwrap();
    assert_eq!(summary(&state), [""; 0]);
}

#[test]
fn a_later_restore_takes_over_what_it_shares_with_an_earlier_one() {
    let mut state = new_cluster();
    for _ in 0..2 {
        run(&mut state, begin("one", &["a", "b"], true)).unwrap();
        assert_eq!(summary(&state), ["one: a b RECORDS"]);
    }
    run(&mut state, begin("two", &["b", "c"], false)).unwrap();
    assert_eq!(summary(&state), ["one: a RECORDS", "two: b c"]);
    run(&mut state, begin("three", &["a"], true)).unwrap();
    assert_eq!(summary(&state), ["two: b c", "three: a RECORDS"]);
}

#[test]
fn a_machine_that_was_restored_meanwhile_is_awaited_only_by_a_restore_that_replaces_it() {
    let mut state = new_cluster();
    run(&mut state, restore("a")).unwrap();
    run(&mut state, begin("adds", &["a", "b"], false)).unwrap();
    assert_eq!(summary(&state), ["adds: b"]);
    let replaces_through = state.last_group;
    run(&mut state, restore("b")).unwrap();
    let names = vec!["a".into(), "b".into()];
    let replacing = BeginRestore { command: "replaces".into(), names, awaits_records: false, replaces_through };
    run(&mut state, Body::BeginRestore(replacing)).unwrap();
    assert_eq!(summary(&state), ["replaces: a"]);
}

#[test]
fn an_abandoned_name_is_free_again() {
    let mut state = new_cluster();
    run(&mut state, begin("one", &["a/1", "a/2", "b", "bb"], true)).unwrap();
    assert_eq!(end(&mut state, "a/*", false), ("a/1 a/2".to_owned(), false));
    assert_eq!(end(&mut state, "b", false), ("b".to_owned(), false));
    run(&mut state, create("a/1", true)).unwrap();
    assert_eq!(end(&mut state, "", true), (String::new(), true));
    assert_eq!(summary(&state), ["one: bb"]);
    assert_eq!(end(&mut state, "*", true), ("bb".to_owned(), false));
    assert_eq!(summary(&state), [""; 0]);
}

#[test]
fn restores_and_their_entries_are_bounded() {
    let mut state = new_cluster();
    for malformed in [begin("", &["a"], false), begin("a\nb", &["a"], false), begin("one", &["A"], false)] {
        assert_eq!(run(&mut state, malformed), Err(Code::InvalidArgument));
    }
    let longest_command = "c".repeat(2048);
    let names: Vec<String> = (0..2 * MACHINES_MAX).map(|number| format!("{number:0128}")).collect();
    for part in names.chunks(RESTORE_NAMES_PER_ENTRY_MAX) {
        let body = begin(&longest_command, &part.iter().map(String::as_str).collect::<Vec<_>>(), false);
        assert!(body.encoded_len() < 70 << 10);
        run(&mut state, body).unwrap();
    }
    let before = state.unfinished_restores.clone();
    assert_eq!(run(&mut state, begin("two", &["a"], true)), Err(Code::ResourceExhausted));
    assert!(state.unfinished_restores == before, "a refused command changes nothing");

    let is_recorded = |number: &usize| run(&mut state, begin(&number.to_string(), &[&names[*number]], false)).is_ok();
    assert_eq!((0..100).take_while(is_recorded).count(), 31);
}
