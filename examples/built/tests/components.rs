//! Checks the built components: the world that they implement, and that they import nothing else.

use std::process::Command;

use wit_component::DecodedWasm;
use wit_parser::{Resolve, WorldId, WorldItem, WorldKey};

fn world(component: &[u8]) -> (Resolve, WorldId) {
    match wit_component::decode(component).expect("a component") {
        DecodedWasm::Component(resolve, world) => (resolve, world),
        DecodedWasm::WitPackage(..) => panic!("a WIT package instead of a component"),
    }
}

/// The interfaces among `items`, each with its functions. Any other item fails the test.
fn interfaces<'a>(
    resolve: &Resolve,
    items: impl Iterator<Item = (&'a WorldKey, &'a WorldItem)>,
) -> Vec<(String, Vec<String>)> {
    let mut found: Vec<_> = items
        .map(|(key, item)| match (key, item) {
            (WorldKey::Interface(id), WorldItem::Interface { .. }) => {
                let functions = resolve.interfaces[*id].functions.keys().cloned().collect();
                (resolve.id_of(*id).expect("a package's interface"), functions)
            }
            other => panic!("not an interface of a package: {other:?}"),
        })
        .collect();
    found.sort();
    found
}

#[test]
fn modules_import_the_store_and_the_log_and_the_rest_only_if_they_use_it() {
    for (name, component) in telegraft_modules::ALL {
        let (resolve, world) = world(component);
        let imports = interfaces(&resolve, resolve.worlds[world].imports.iter());
        // The last interface has only types, so nothing can be called through it.
        let mut offered: Vec<(&str, &[&str])> = vec![
            ("telegraft:machine/log@0.2.0", &["write"]),
            ("telegraft:machine/store@0.2.0", &["execute", "query", "select"]),
            ("telegraft:machine/types@0.2.0", &[]),
        ];
        if ["beacon.wasm", "chat.wasm"].contains(&name) {
            offered.insert(0, ("telegraft:machine/alarms@0.2.0", &["set", "cancel"]));
            offered.insert(1, ("telegraft:machine/events@0.2.0", &["emit", "follow", "unfollow"]));
        }
        if name == "teller.wasm" {
            offered.insert(0, ("telegraft:machine/calls@0.2.0", &["http", "write"]));
            offered.insert(2, ("telegraft:machine/settings@0.2.0", &["get"]));
        }
        if ["etcd.wasm", "queue.wasm"].contains(&name) {
            offered.push(("telegraft:machine/alarms@0.2.0", &["set", "cancel"]));
            offered.push(("telegraft:machine/continuity@0.2.0", &["serving-since-us", "generation"]));
            offered.push(("telegraft:machine/settings@0.2.0", &["get"]));
        }
        if name == "queue.wasm" {
            offered.push(("telegraft:machine/replies@0.2.0", &["wait", "answer-with", "set-status"]));
        }
        offered.sort_unstable();
        assert_eq!(imports.len(), offered.len(), "{name}: {imports:?}");
        for ((interface, functions), (expected, known)) in imports.iter().zip(offered) {
            assert_eq!(interface, expected, "{name}");
            // A component imports only the functions that it calls. Every module reads with a function that cannot
            // write.
            assert!(functions.iter().all(|function| known.contains(&function.as_str())), "{name}: {functions:?}");
            let reads = functions.iter().any(|function| function == "select");
            assert_eq!(reads, known.contains(&"select"), "{name}: {functions:?}");
        }
    }
}

#[test]
fn modules_export_the_machine_and_a_downgrade_only_if_they_have_one() {
    for (name, component) in telegraft_modules::ALL {
        let (resolve, world) = world(component);
        let exports = interfaces(&resolve, resolve.worlds[world].exports.iter());
        let mut expected = vec![("telegraft:machine/machine@0.2.0", 4)];
        if ["chat.wasm", "greetings.wasm"].contains(&name) {
            expected.insert(0, ("telegraft:machine/downgrade@0.2.0", 1));
        }
        let found: Vec<_> = exports.iter().map(|(name, functions)| (name.as_str(), functions.len())).collect();
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn modules_are_small_and_contain_no_paths_of_the_build_computer() {
    let home = std::env::var("HOME").unwrap_or_default();
    for (name, component) in telegraft_modules::ALL {
        let kib_max = if ["chat.wasm", "etcd.wasm", "queue.wasm", "teller.wasm"].contains(&name) { 288 } else { 128 };
        assert!(component.len() < kib_max * 1024, "{name} has {} bytes", component.len());
        for path in [env!("CARGO_MANIFEST_DIR"), home.as_str()] {
            let found = path.len() > 1 && component.windows(path.len()).any(|bytes| bytes == path.as_bytes());
            assert!(!found, "{name} contains {path}");
        }
    }
}

#[test]
fn the_program_writes_the_modules_and_prints_their_digests() {
    let folder = tempfile::tempdir().expect("a folder");
    let target = folder.path().join("new/modules");
    let run = Command::new(env!("CARGO_BIN_EXE_telegraft-modules")).arg(&target).output().expect("runs");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    let printed = String::from_utf8(run.stdout).expect("text");
    for ((name, component), line) in telegraft_modules::ALL.into_iter().zip(printed.lines()) {
        assert_eq!(std::fs::read(target.join(name)).expect("written"), component);
        let fields: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(fields[..4], [name, &component.len().to_string(), "bytes", "sha256"]);
        assert_eq!(fields[4].len(), 64);
    }
    assert_eq!(printed.lines().count(), telegraft_modules::ALL.len());

    let without = Command::new(env!("CARGO_BIN_EXE_telegraft-modules")).output().expect("runs");
    assert_eq!(without.status.code(), Some(2));
    for (flag, code) in [("--help", 0), ("--unknown", 2)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_telegraft-modules"));
        let run = command.arg(flag).current_dir(folder.path()).output().expect("runs");
        assert!([run.stdout, run.stderr].concat().starts_with(b"usage:") && !folder.path().join(flag).exists());
        assert_eq!(run.status.code(), Some(code));
    }
    let file = target.join("chat.wasm");
    let onto_file = Command::new(env!("CARGO_BIN_EXE_telegraft-modules")).arg(&file).output().expect("runs");
    assert_eq!(onto_file.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&onto_file.stderr).contains("chat.wasm"));
}
