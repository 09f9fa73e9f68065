//! Page tokens: those of a module's listings, and those of the list of machines, which are names.
#![no_main]

use std::sync::{Arc, LazyLock, Mutex};

use libfuzzer_sys::fuzz_target;
use telegraft_directory::{Directory, FEATURE_LEVEL, State, command};
use telegraft_fuzz::{folder, probe::entry};
use telegraft_guest::Page;
use telegraft_ports::Machine;
use telegraft_proto::internal::{CreateMachine, FoundCluster, HostRecord, directory_command::Body};

/// A directory with some machines.
static DIRECTORY: LazyLock<State> = LazyLock::new(|| {
    let folder = folder();
    let state = Arc::new(Mutex::new(State::default()));
    let seen = Arc::clone(&state);
    let mut directory =
        Directory::open(folder.path(), move |state| *seen.lock().unwrap() = state.clone()).expect("a new directory");
    let host = HostRecord { id: 1, folder_id: "f".repeat(32), level: FEATURE_LEVEL, ..HostRecord::default() };
    let cluster_id = "c".repeat(32);
    let found = FoundCluster { cluster_id, name: "fuzz".to_owned(), hosts: vec![host], founder: 1 };
    let create = |name: &str| Body::CreateMachine(CreateMachine { name: name.to_owned(), ..CreateMachine::default() });
    let bodies = [Body::FoundCluster(found), create("a"), create("ab"), create("b"), create("b-2")];
    for (index, body) in (1..).zip(bodies) {
        let outcomes = directory.apply(&[entry(index, command(body))]).expect("the directory works");
        outcomes.into_iter().for_each(|outcome| drop(outcome.expect("a valid command")));
    }
    state.lock().unwrap().clone()
});

fuzz_target!(|input: (&[u8], &str, &str)| {
    let (scope, token, prefix) = input;
    let page = Page::new(&[scope]);
    if let Ok(Some(cursor)) = page.cursor(token) {
        assert_eq!(page.token(&cursor), token, "a token with two forms");
    }
    let made = page.token(token.as_bytes());
    assert_eq!(page.cursor(&made).ok().flatten().as_deref(), Some(token.as_bytes()));
    for machine in DIRECTORY.machines_with_prefix(prefix, Some(token)) {
        assert!(machine.name.starts_with(prefix) && *machine.name > *token, "{} is not after {token}", machine.name);
    }
});
