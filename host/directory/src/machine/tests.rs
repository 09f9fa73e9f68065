//! Tests of the directory's file: restarts, modules, snapshots, and other versions.

use std::sync::Mutex;

use telegraft_proto::internal::{
    AccessKind, AccessRecord, AdmitHost, ChangeRules, CreateMachine, FoundCluster, RemoveModule, Rule, RuleKind,
    SubmitRevision,
};
use telegraft_raft::{ConfState, MemStorage};

use super::*;

fn entry(index: Index, body: Body) -> Entry {
    let data = command(body).encode_to_vec().into();
    Entry { term: 1, index, kind: EntryKind::Normal, data }
}

fn host(id: u64) -> HostRecord {
    HostRecord {
        id,
        folder_id: format!("f{id}"),
        client_address: format!("h:{id}0"),
        peer_address: format!("h:{id}1"),
        level: FEATURE_LEVEL,
        ..HostRecord::default()
    }
}

fn entries() -> Vec<Entry> {
    let found = FoundCluster { cluster_id: "c".into(), name: "test".into(), hosts: vec![host(1)], founder: 1 };
    vec![
        Entry { term: 1, index: 1, kind: EntryKind::Normal, data: Bytes::new() },
        entry(2, Body::FoundCluster(found)),
        entry(3, Body::AdmitHost(AdmitHost { host: Some(host(0)) })),
        entry(4, Body::CreateMachine(CreateMachine { name: "orders".into(), ..Default::default() })),
        entry(5, Body::CreateMachine(CreateMachine { name: "orders".into(), ..Default::default() })),
    ]
}

fn open(folder: &Path) -> (Directory, Arc<Mutex<State>>) {
    let seen = Arc::<Mutex<State>>::default();
    let told = seen.clone();
    (Directory::open(folder, move |state| *told.lock().unwrap() = state.clone()).unwrap(), seen)
}

#[test]
fn the_state_is_there_after_a_restart_and_entries_count_once() {
    let folder = tempfile::tempdir().unwrap();
    let (mut directory, seen) = open(folder.path());
    let outcomes = directory.apply(&entries()).unwrap();
    assert_eq!(outcomes.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, true, true, false]);
    let state = seen.lock().unwrap().clone();
    assert_eq!((state.hosts.len(), state.machine("orders").unwrap().group), (2, 2));
    drop(directory);

    let (mut directory, seen) = open(folder.path());
    assert_eq!((directory.applied_index(), &*seen.lock().unwrap()), (5, &state));
    directory.apply(&entries()).unwrap();
    assert_eq!(*seen.lock().unwrap(), state);
}

const MODULE: &[u8] = b"the bytes of a module";

#[test]
fn a_revision_still_runs_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let submit = Body::SubmitRevision(SubmitRevision { project: "desk".into(), ..SubmitRevision::default() });
    open(folder.path()).0.apply(&[entries(), vec![entry(6, submit)]].concat()).unwrap();
    assert!(open(folder.path()).0.state.is_running("desk", 1));
}

fn chunk(index: Index, from: usize, to: usize) -> Entry {
    let digest = Digest::of(MODULE).0.to_vec().into();
    let data = Bytes::copy_from_slice(&MODULE[from..to]);
    entry(index, Body::StoreModule(StoreModule { digest, size: MODULE.len() as u64, offset: from as u64, data }))
}

fn remove(index: Index, retired: Index) -> Entry {
    entry(index, Body::RemoveModule(RemoveModule { digest: Digest::of(MODULE).0.to_vec().into(), retired }))
}

#[test]
fn a_module_is_stored_in_chunks() {
    let folder = tempfile::tempdir().unwrap();
    let (mut directory, seen) = open(folder.path());
    // Two hosts store it at the same time; one leaves a gap.
    let end = MODULE.len();
    let chunks = [chunk(6, 0, 9), chunk(7, 0, 9), chunk(8, 12, end), chunk(9, 9, end), chunk(10, 9, end)];
    let all = [entries(), chunks.to_vec()].concat();
    let outcomes = directory.apply(&all[..7]).unwrap();
    assert!(outcomes[5..].iter().all(Result::is_ok));
    let files = ModuleFiles::in_folder(folder.path());
    assert!(!seen.lock().unwrap().has_module(&Digest::of(MODULE)), "it is not complete");
    let outcomes = directory.apply(&all[7..]).unwrap();
    assert_eq!(outcomes.iter().map(Result::is_ok).collect::<Vec<_>>(), [false, true, true]);
    drop(directory);

    // The files of modules that are missing are written from the log at the start.
    std::fs::remove_file(files.path(&Digest::of(MODULE))).unwrap();
    let (directory, seen) = open(folder.path());
    assert!(seen.lock().unwrap().offers_module(&Digest::of(MODULE)));
    directory.recover_modules_from_log(&MemStorage::new()).unwrap();
    assert!(files.bytes(&Digest::of(MODULE)).is_err());
    let mut log = MemStorage::new();
    log.append(&all).unwrap();
    directory.recover_modules_from_log(&log).unwrap();
    assert_eq!(files.bytes(&Digest::of(MODULE)).unwrap(), MODULE);
    // A damaged file is replaced when the module is stored again, and a chunk alone is no module.
    std::fs::write(files.path(&Digest::of(MODULE)), "something else, and longer").unwrap();
    assert!(files.bytes(&Digest::of(MODULE)).unwrap_err().to_string().contains("damaged"));
    drop(directory);
    let (mut directory, _) = open(folder.path());
    directory.apply(&[chunk(11, 9, MODULE.len()), chunk(12, 0, 9)]).unwrap();
    assert!(files.bytes(&Digest::of(MODULE)).is_err());
    directory.apply(&[chunk(13, 9, MODULE.len())]).unwrap();
    assert_eq!(files.bytes(&Digest::of(MODULE)).unwrap(), MODULE);
}

#[test]
fn a_module_is_removed_unless_it_was_stored_again() {
    let folder = tempfile::tempdir().unwrap();
    let (mut directory, seen) = open(folder.path());
    let digest = Digest::of(MODULE);
    directory.apply(&[entries(), vec![chunk(6, 0, MODULE.len()), remove(7, 0), remove(8, 0)]].concat()).unwrap();
    let known = |seen: &Mutex<State>| seen.lock().unwrap().modules.get(&digest).map(|module| module.retired);
    assert_eq!(known(&seen), Some(7));
    assert!(seen.lock().unwrap().has_module(&digest) && !seen.lock().unwrap().offers_module(&digest));
    // A host that needs it now stores it again.
    let outcomes = directory.apply(&[chunk(9, 0, 9), remove(10, 7)]).unwrap();
    assert!(outcomes[0].is_ok() && outcomes[1].is_err() && seen.lock().unwrap().offers_module(&digest));
    directory.apply(&[remove(11, 0)]).unwrap();
    drop(directory);

    let (mut directory, seen) = open(folder.path());
    assert_eq!(known(&seen), Some(11));
    let files = ModuleFiles::in_folder(folder.path());
    assert!(files.bytes(&digest).is_ok());
    assert!(directory.apply(&[remove(12, 11), remove(13, 11)]).unwrap().iter().all(Result::is_ok));
    assert!(known(&seen).is_none() && !files.path(&digest).exists());
    drop(directory);
    assert_eq!(known(&open(folder.path()).1), None);
}

#[test]
fn a_snapshot_is_the_same_state_elsewhere() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let (mut directory, state) = open(from.path());
    directory.apply(&[entries(), vec![chunk(6, 0, 9)]].concat()).unwrap();
    let conf_state = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let meta = SnapshotMeta { conf_state, index: 6, term: 1 };
    let data = DirectoryState::from(&*state.lock().unwrap()).encode_to_vec().into();
    let snapshot = Snapshot { meta: meta.clone(), data };
    let (mut other, restored) = open(to.path());
    other.restore(&snapshot).unwrap();
    assert_eq!(*restored.lock().unwrap(), *state.lock().unwrap());
    drop(other);
    let (other, restored) = open(to.path());
    assert_eq!((other.applied_index(), other.restored_from()), (6, Some(meta)));
    assert_eq!(*restored.lock().unwrap(), *state.lock().unwrap());
}

#[test]
fn changes_are_in_the_audit_log_and_refused_ones_are_not() {
    let folder = tempfile::tempdir().unwrap();
    let (mut directory, seen) = open(folder.path());
    let role = AccessRecord { kind: AccessKind::Role.into(), name: "guest".into(), ..AccessRecord::default() };
    let again = Body::AdmitHost(AdmitHost { host: Some(host(0)) });
    directory.apply(&[entries(), vec![entry(6, again), entry(7, Body::PutAccess(role))]].concat()).unwrap();
    let state = seen.lock().unwrap().clone();
    let actions: Vec<_> = state.audit.after(0).map(|record| format!("{} {}", record.action, record.target)).collect();
    assert_eq!(actions, ["cluster.create test", "host.join 2", "machine.create orders", "role.set guest"]);
    drop(directory);
    assert_eq!(*open(folder.path()).1.lock().unwrap(), state);
    assert_eq!(State { index: 7, ..DirectoryState::from(&state).into() }, state);
}

#[test]
fn a_cluster_of_a_level_before_the_first_release_is_refused() {
    for (level, is_refused) in
        [(ClusterFeature::Directory.level() - 1, true), (ClusterFeature::Directory.level(), false)]
    {
        let folder = tempfile::tempdir().unwrap();
        let hosts = vec![HostRecord { level, ..host(1) }];
        let found = FoundCluster { cluster_id: "c".into(), name: "n".into(), hosts, founder: 1 };
        let applied = open(folder.path()).0.apply(&[entry(1, Body::FoundCluster(found))]);
        assert_eq!(applied.is_err_and(|fault| fault.to_string().contains("never released")), is_refused);
    }
}

/// Whether the directory in a folder is found to be damaged. Otherwise it must have this state.
fn is_damaged(folder: &Path, state: &State) -> bool {
    match Directory::open(folder, |_| {}) {
        Ok(directory) => assert_eq!(directory.state, *state),
        Err(fault) => {
            assert!(fault.kind == FaultKind::Damaged && fault.to_string().contains(" is damaged"), "{fault:?}");
            return true;
        }
    }
    false
}

fn setting(index: Index) -> Entry {
    let kind = RuleKind::Setting.into();
    let put = vec![Rule { name: "color".into(), ..Rule::default() }];
    entry(index, Body::ChangeRules(ChangeRules { kind, machines: "*".into(), put, ..ChangeRules::default() }))
}

#[test]
fn rules_are_in_snapshots_and_in_the_file_with_a_checksum_of_their_own() {
    let folder = tempfile::tempdir().unwrap();
    let (bytes, state) = write_sample_directory(folder.path());
    let path = Directory::file(folder.path());
    assert_eq!((state.rules.settings("orders").len(), state.rules.settings_version), (1, 8));
    assert_eq!(State::from(DirectoryState::from(&state)).rules, state.rules);
    assert!(!is_damaged(folder.path(), &state));
    // An earlier release knows neither table, and must find its own checksum right.
    Connection::open(&path).unwrap().execute_batch("DROP TABLE rules; DROP TABLE rules_checksum").unwrap();
    assert!(Directory::open(folder.path(), |_| {}).is_ok());
    fs::write(&path, &bytes).unwrap();
    Connection::open(&path).unwrap().execute("DELETE FROM rules", []).unwrap();
    assert!(is_damaged(folder.path(), &state));
}

/// The file of a directory with a few records, and its state.
fn write_sample_directory(folder: &Path) -> (Vec<u8>, State) {
    let (mut directory, _) = open(folder);
    directory.apply(&[entries(), vec![chunk(6, 0, MODULE.len()), remove(7, 0), setting(8)]].concat()).unwrap();
    let state = directory.state.clone();
    drop(directory);
    (fs::read(Directory::file(folder)).unwrap(), state)
}

#[test]
fn a_flipped_bit_or_a_truncation_is_noticed_or_harmless() {
    let folder = tempfile::tempdir().unwrap();
    let (bytes, state) = write_sample_directory(folder.path());
    let path = Directory::file(folder.path());
    let used = (0..bytes.len()).filter(|at| *at < 100 || (bytes[*at] != 0 && at % 7 == 0));
    for at in used {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1 << (at % 8);
        fs::write(&path, flipped).unwrap();
        is_damaged(folder.path(), &state);
    }
    for length in [1, 50, 4096, 10_000, bytes.len() - 4096] {
        fs::write(&path, &bytes[..length]).unwrap();
        assert!(is_damaged(folder.path(), &state), "{length}");
    }
}

#[test]
fn a_lost_or_outdated_row_is_noticed() {
    let folder = tempfile::tempdir().unwrap();
    let (bytes, state) = write_sample_directory(folder.path());
    let path = Directory::file(folder.path());
    for change in ["DELETE FROM machines WHERE id = 2", "DELETE FROM retired", "UPDATE modules SET stored = 9"] {
        fs::write(&path, &bytes).unwrap();
        Connection::open(&path).unwrap().execute(change, []).unwrap();
        assert!(is_damaged(folder.path(), &state), "{change}");
    }
}

#[test]
fn what_only_a_newer_version_knows_halts_it() {
    let folder = tempfile::tempdir().unwrap();
    let (mut directory, _) = open(folder.path());
    directory.apply(&entries()).unwrap();
    // Field 99 of a command, which this version does not know.
    let payload = Bytes::from_static(&[0x9a, 0x06, 0x01, b'x']);
    let call = command::Body::Call(Call { method: METHOD.to_owned(), payload });
    let data = Command { body: Some(call), ..Command::default() }.encode_to_vec().into();
    let newer = Entry { term: 1, index: 6, kind: EntryKind::Normal, data };
    assert_eq!(directory.apply(&[newer]).unwrap(), []);
    assert!(directory.halted().unwrap().contains("newer version"));
    assert_eq!(directory.applied_index(), 5);
}
