//! Snapshots and kept states that share chunks: their size, their way to another replica, crashes and damage.

use std::{fs, path::Path, sync::Arc};

use telegraft_machine::{CHECKPOINT_BYTES, HostEnvironment, MachineOptions, SnapshotFolder};
use telegraft_ports::{FaultKind, Machine as _};
use telegraft_proto::internal::rollback::Way;

use crate::{
    probe::{PROBE, Rig, call},
    rollback::{back_to, risen},
};

#[derive(Debug)]
struct Host {
    shares_chunks: bool,
}

impl HostEnvironment for Host {
    fn shares_chunks(&self) -> bool {
        self.shares_chunks
    }

    fn trial_reserve_bytes(&self) -> u64 {
        0
    }
}

/// The options of a host, at feature level 12 or below it.
pub fn on_host(shares_chunks: bool) -> MachineOptions {
    let host: Arc<dyn HostEnvironment> = Arc::new(Host { shares_chunks });
    MachineOptions { host: Some(host), checkpoint_bytes: Some(CHECKPOINT_BYTES), ..MachineOptions::default() }
}

/// A machine with 500 rows of 4 kB.
fn filled(shares_chunks: bool) -> Rig {
    let mut rig = Rig::probe().reopen_with(on_host(shares_chunks));
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500) INSERT INTO t SELECT i, hex(randomblob(2000)) FROM n";
    rig.one(call("exec", rows)).unwrap();
    rig
}

fn migrate(rig: &mut Rig) {
    rig.install(&risen().build(), false);
    rig.one(call("exec", "DELETE FROM t WHERE k <= 3")).unwrap();
}

#[track_caller]
fn roll_back(rig: &mut Rig) {
    assert_eq!(rig.number("SELECT count(*) FROM t"), 497);
    rig.one(back_to(&PROBE.build(), Way::KeptState)).unwrap();
    assert_eq!(rig.number("SELECT count(*) FROM t WHERE length(v) = 4000"), 500);
}

fn kept_forms(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter_map(|name| Some(name.strip_prefix("kept-")?.split_once('.')?.1.to_owned())).collect()
}

#[test]
fn a_replica_gets_the_data_once_with_its_kept_state_and_goes_on_sharing_it() {
    let once = filled(true).take_as_sent().files[0].1.len() as u64;
    for was_whole in [false, true] {
        let mut rig = filled(!was_whole);
        migrate(&mut rig);
        let mut rig = rig.reopen_with(on_host(true));
        let taken = rig.take_as_sent();
        let mut other = Rig::empty();
        other.restore(&taken).unwrap();
        other.take();
        let sent = taken.files.iter().map(|(_, content)| content.len() as u64).sum();
        let sizes = [sent, SnapshotFolder::new(&other.dir).store().disk_bytes()];
        assert!(sizes.iter().all(|bytes| bytes.abs_diff(once) < once / 10), "{sizes:?}, {once}");
        assert_eq!([kept_forms(&rig.dir), kept_forms(&other.dir)], [["state"], ["state"]]);
        [&mut rig, &mut other].into_iter().for_each(roll_back);
        assert_eq!(rig.digest(), other.digest());
    }
}

#[test]
fn entries_go_on_while_a_state_is_unwritten_and_a_crash_does_not_lose_it() {
    for is_checkpointed in [false, true] {
        let mut rig = filled(true);
        let crashed = tempfile::tempdir().unwrap();
        rig.one(crate::probe::whole(&risen().build())).unwrap();
        if is_checkpointed {
            rig.machine.make_durable().unwrap();
        }
        // No state can be written meanwhile.
        SnapshotFolder::new(&rig.dir).store().while_moving_lists(|| {
            rig.one(crate::probe::activation(&risen().build(), false)).unwrap();
            rig.one(call("exec", "DELETE FROM t WHERE k <= 3")).unwrap();
            rig.machine.make_durable().unwrap();
            rig.machine.close().unwrap();
            assert_eq!(kept_forms(&rig.dir), ["pinned"]);
            assert!(!rig.reader.lacks_kept_state().unwrap());
            for file in fs::read_dir(&rig.dir).unwrap().map(Result::unwrap).filter(|file| file.path().is_file()) {
                fs::copy(file.path(), crashed.path().join(file.file_name())).unwrap();
            }
        });
        let mut again = SnapshotFolder::new(crashed.path()).store().while_moving_lists(|| {
            let mut again = Rig::with(on_host(true), crashed.path());
            again.machine.make_durable().unwrap();
            again
        });
        again.take();
        assert_eq!(kept_forms(&again.dir), ["state"]);
        [&mut rig, &mut again].into_iter().for_each(roll_back);
        assert_eq!((kept_forms(&rig.dir).len(), rig.digest()), (0, again.digest()));
    }
}

#[test]
fn a_rollback_does_not_wait_for_the_thread_that_writes_its_state() {
    let mut rig = filled(true);
    let folder = SnapshotFolder::new(&rig.dir);
    folder.store().while_moving_lists(|| {
        migrate(&mut rig);
        while !folder.store().is_busy() {
            std::thread::yield_now();
        }
        roll_back(&mut rig);
    });
    rig.take();
    assert_eq!(kept_forms(&rig.dir), [""; 0]);
}

#[test]
fn a_damaged_chunk_is_mended_from_the_database_as_long_as_that_has_it() {
    let mut rig = filled(true);
    migrate(&mut rig);
    let folder = SnapshotFolder::new(&rig.dir);
    let chunks = rig.dir.join("states/chunks-1");
    let info = folder.take(&rig.reader, 0).unwrap().unwrap();
    folder.complete(&info).unwrap();
    let damage = || {
        let mut bytes = fs::read(&chunks).unwrap();
        bytes[500_000] ^= 0x55;
        fs::write(&chunks, bytes).unwrap();
    };
    let check = |rig: &Rig| {
        folder.scrub(&rig.reader, 0..usize::MAX, &|| false).map(|it| (it.mended, it.needs_snapshot)).unwrap()
    };
    damage();
    assert_eq!([check(&rig), check(&rig)], [(1, false), (0, false)]);
    damage();
    assert!(!rig.reader.lacks_kept_state().unwrap() && folder.is_undamaged(&info));

    rig.one(call("exec", "UPDATE t SET v = lower(v)")).unwrap();
    damage();
    assert_eq!(check(&rig), (0, true));
    assert_eq!(folder.take(&rig.reader, 0).unwrap_err().kind, FaultKind::Damaged);
    let without = folder.take_undamaged(&rig.reader, 0).unwrap().unwrap();
    assert!(rig.reader.lacks_kept_state().unwrap() && folder.is_undamaged(&without) && !folder.is_undamaged(&info));
    assert!(rig.reader.warnings()[0].ends_with("was damaged, and is lost"));
    folder.complete(&without).unwrap();
    assert_eq!(check(&rig), (0, false), "the loss is known");
    assert_eq!(folder.list().unwrap(), [without], "no trial begins at the damaged one");
}

#[test]
fn a_rebuilt_machine_shares_no_chunk_that_was_not_checked() {
    let rig = filled(true);
    let same = filled(true);
    rig.take();
    let folder = SnapshotFolder::new(&rig.dir);
    fs::write(rig.dir.join("states/chunks-1"), vec![1; 4 << 20]).unwrap();
    folder.set_database_aside().unwrap();
    assert_eq!(folder.rebuild(1).unwrap(), None);
    assert!(folder.is_undamaged(&folder.take(&same.reader, 0).unwrap().unwrap()));
}

#[test]
fn an_activation_needs_room_only_for_the_changes_also_after_a_start() {
    let mut rig = filled(true);
    let need = |rig: &Rig, schema| rig.reader.bytes_to_activate("probe", schema, 0).unwrap();
    let all = need(&rig, 2);
    rig.take();
    rig.one(call("exec", "DELETE FROM t WHERE k = 250")).unwrap();
    let rig = rig.reopen_with(on_host(true));
    let mut other = Rig::empty();
    assert_eq!(rig.reader.changed_bytes(), None);
    assert!(need(&rig, 2) + 2_000_000 < all && need(&rig, 1) == 0, "{} of {all}", need(&rig, 2));
    // The activation does not compare all of it again, and misses nothing.
    assert!(rig.reader.changed_bytes().is_some_and(|bytes| bytes > 0));
    other.restore(&rig.take_as_sent()).unwrap();
    assert_eq!(other.digest(), rig.digest());
}

/// A folder with what a killed host leaves of a machine with a snapshot, and that snapshot's index. The database and
/// the snapshot are damaged in different places.
fn damaged_twice() -> (tempfile::TempDir, u64) {
    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for file in fs::read_dir(from).unwrap().map(|file| file.unwrap().path()) {
            let place = to.join(file.file_name().unwrap());
            if file.is_dir() { copy(&file, &place) } else { fs::copy(&file, place).map(drop).unwrap() }
        }
    }
    let mut rig = filled(true);
    migrate(&mut rig);
    let snapshots = SnapshotFolder::new(&rig.dir);
    let info = snapshots.take(&rig.reader, 0).unwrap().unwrap();
    snapshots.complete(&info).unwrap();
    let folder = tempfile::tempdir().unwrap();
    copy(&rig.dir, folder.path());
    for (name, at) in [("machine.db", 100), ("states/chunks-1", 500_000)] {
        let mut bytes = fs::read(folder.path().join(name)).unwrap();
        bytes[at] ^= 0x55;
        fs::write(folder.path().join(name), bytes).unwrap();
    }
    (folder, info.index)
}

#[test]
fn a_rebuild_takes_chunks_from_the_old_database_wherever_it_was_killed() {
    for moved in [&[][..], &["machine.db"], &["machine.db", "machine.db-wal"]] {
        let (folder, index) = damaged_twice();
        let snapshots = SnapshotFolder::new(folder.path());
        let damaged = folder.path().join("damaged");
        fs::create_dir(&damaged).unwrap();
        moved.iter().for_each(|name| fs::rename(folder.path().join(name), damaged.join(name)).unwrap());
        if moved.is_empty() {
            snapshots.set_database_aside().unwrap();
        }
        assert_eq!(snapshots.rebuild(index + 1).unwrap(), Some(index), "{moved:?}");
        assert_eq!(telegraft_machine::check_database(folder.path()).unwrap(), index);
        assert!(damaged.join("machine.db-wal").exists());
    }
}

#[test]
fn old_databases_stay_until_a_rebuild_succeeds() {
    let (folder, index) = damaged_twice();
    let snapshots = SnapshotFolder::new(folder.path());
    let damaged = folder.path().join("damaged");
    let later =
        || (1..=4).filter(|number| damaged.join(format!("later-{number}/machine.db")).exists()).collect::<Vec<_>>();
    snapshots.set_database_aside().unwrap();
    for _ in 0..4 {
        // No snapshot fits this log.
        assert_eq!(snapshots.rebuild(index + 100).unwrap(), None);
        fs::write(folder.path().join("machine.db"), "another one").unwrap();
        snapshots.set_database_aside().unwrap();
    }
    assert_eq!((later(), kept_forms(&damaged).len()), (vec![1, 2, 3, 4], 1));
    assert_eq!(snapshots.rebuild(index + 1).unwrap(), Some(index));
    assert_eq!(later(), [3, 4]);
    assert!(damaged.join("machine.db").exists());
}
