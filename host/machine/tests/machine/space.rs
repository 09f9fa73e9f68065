//! A machine on a small disk: it waits instead of using the reserve, and its write-ahead log (WAL) shrinks without a
//! write.

use std::{
    fs, io,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use telegraft_machine::{CHECKPOINT_BYTES, Limits, MachineOptions, SnapshotFolder};
use telegraft_ports::{FaultKind, Machine};
use telegraft_proto::internal::{command::Body, rollback::Way};

use crate::{
    probe::{PROBE, Probe, Rig, activation, call, command, entry, set, whole},
    rollback::back_to,
};

const MIB: u64 = 1 << 20;
/// More than an activation needs for its kept state, which is checked before it begins.
const RESERVE_BYTES: u64 = 64 * MIB;
/// The file in a machine's folder with the size of its disk.
const CAPACITY_FILE: &str = "capacity";
const COPY_ALL: &str = "CREATE TABLE copied AS SELECT * FROM big";

fn used_bytes(folder: &Path) -> u64 {
    let files = fs::read_dir(folder).unwrap().flatten().filter_map(|file| file.metadata().ok());
    files.map(|file| file.len()).sum()
}

/// The free space of a disk that has only the files at the top of a machine's folder.
fn free_bytes(path: &Path) -> io::Result<u64> {
    let folder = if path.is_dir() { path } else { path.parent().unwrap() };
    let capacity: u64 = fs::read_to_string(folder.join(CAPACITY_FILE))?.parse().unwrap();
    Ok(capacity.saturating_sub(used_bytes(folder)))
}

fn leave_free(rig: &Rig, bytes: u64) {
    fs::write(rig.dir.join(CAPACITY_FILE), (used_bytes(&rig.dir) + bytes).to_string()).unwrap();
}

fn options() -> MachineOptions {
    MachineOptions {
        free_bytes,
        reserve_bytes: RESERVE_BYTES,
        checkpoint_bytes: Some(CHECKPOINT_BYTES),
        ..MachineOptions::default()
    }
}

fn wal_bytes(rig: &Rig) -> u64 {
    fs::metadata(rig.dir.join("machine.db-wal")).map_or(0, |file| file.len())
}

/// A machine with a table `big` of 12 MiB, after the entries `then`, and with an empty WAL.
fn filled(then: &[Body]) -> Rig {
    let mut rig = Rig::probe();
    let fill = "CREATE TABLE big AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3072) \
                SELECT i, hex(randomblob(2000)) AS v FROM n";
    for body in [set(Limits::MAX.into()), call("exec", fill)].iter().chain(then) {
        rig.one(body.clone()).unwrap();
    }
    rig.reopen_with(options())
}

/// Applies an entry that must find no room. Returns the free space that the machine asks for.
fn apply_without_room(rig: &mut Rig, body: &Body) -> u64 {
    let index = rig.next();
    let used_before = used_bytes(&rig.dir);
    let free_before = free_bytes(&rig.dir).unwrap();
    let fault = rig.machine.apply(&[entry(index, command(index, body.clone()))]).unwrap_err();
    assert!(fault.kind == FaultKind::NoSpace && rig.machine.lacks_space(), "{fault:?}");
    assert!(used_bytes(&rig.dir) < used_before + MIB, "the space is not given back");
    let needed = rig.reader.needed_bytes().unwrap();
    let why = rig.machine.halted().unwrap();
    assert!(why.contains(&format!("{} MiB of free disk space", needed.div_ceil(MIB))), "{why}");
    assert!(needed > free_before, "it would try again at once: {why}");
    assert!(!why.contains("quota"), "{why}");
    needed
}

#[test]
fn an_entry_without_room_is_undone_and_has_its_usual_result_with_the_space_that_it_asks_for() {
    let copying = Probe { schema: 2, init: [COPY_ALL, ""], ..PROBE }.build();
    let dropping = Probe { schema: 2, init: ["DROP TABLE big", ""], ..PROBE }.build();
    let cases = [
        ("a write", vec![], call("exec", COPY_ALL), 24),
        ("a write in place", vec![], call("exec", "UPDATE big SET v = lower(v)"), 24),
        ("a migration", vec![whole(&copying)], activation(&copying, false), 24),
        (
            "a rollback",
            vec![whole(&dropping), activation(&dropping, false)],
            back_to(&PROBE.build(), Way::KeptState),
            12,
        ),
    ];
    for (what, before, body, real_mebibytes) in cases {
        let mut never_full = filled(&before);
        let expected = never_full.one(body.clone());
        assert!(expected.is_ok(), "{what}: {expected:?}");

        let mut rig = filled(&before);
        leave_free(&rig, RESERVE_BYTES + 2 * MIB);
        let needed = apply_without_room(&mut rig, &body);
        assert!(needed < RESERVE_BYTES + (real_mebibytes + 4) * MIB, "{what} asks for {needed}");
        let mut rig = rig.reopen_with(options());
        leave_free(&rig, RESERVE_BYTES + (real_mebibytes + 4) * MIB);
        assert_eq!(rig.one(body), expected, "{what}");
        assert_eq!(rig.digest(), never_full.digest(), "{what}");
        assert_eq!(rig.reader.effect_digest(), never_full.reader.effect_digest(), "{what}");
    }
}

#[test]
fn a_transaction_that_fits_only_into_the_wal_is_not_committed_and_knows_its_need() {
    let mut rig = filled(&[]);
    leave_free(&rig, RESERVE_BYTES + 16 * MIB);
    let needed = apply_without_room(&mut rig, &call("exec", COPY_ALL));
    assert!((24 * MIB..28 * MIB).contains(&(needed - RESERVE_BYTES)), "{needed}");
    let mut rig = rig.reopen_with(options());
    leave_free(&rig, needed);
    rig.one(call("exec", COPY_ALL)).unwrap();
    rig.machine.make_durable().unwrap();
    assert!(free_bytes(&rig.dir).unwrap() >= RESERVE_BYTES);
}

#[test]
fn a_machine_that_does_not_know_its_need_names_that_of_rewriting_all_data() {
    let mut rig = filled(&[]);
    leave_free(&rig, RESERVE_BYTES + 2 * MIB);
    apply_without_room(&mut rig, &call("exec", COPY_ALL));
    let why = rig.machine.halted().unwrap();
    let (_, rest) = why.split_once("they need about ").unwrap_or_else(|| panic!("{why}"));
    let mebibytes: u64 = rest.split(' ').next().unwrap().parse().unwrap();
    let mut rig = rig.reopen_with(options());
    leave_free(&rig, mebibytes * MIB);
    rig.one(call("exec", COPY_ALL)).unwrap();
}

#[test]
fn a_machine_whose_folder_seems_to_have_room_says_where_else_to_look() {
    // As under a quota, the folder's disk has space that the files cannot get.
    let free_bytes = |path: &Path| Ok(if path.is_dir() { 1 << 40 } else { RESERVE_BYTES });
    let mut rig = filled(&[]).reopen_with(MachineOptions { free_bytes, ..options() });
    let index = rig.next();
    let fault = rig.machine.apply(&[entry(index, command(index, call("exec", COPY_ALL)))]).unwrap_err();
    assert_eq!(fault.kind, FaultKind::NoSpace);
    let why = rig.machine.halted().unwrap();
    assert!(why.contains("check for a quota") && why.contains("SQLITE_TMPDIR"), "{why}");
}

#[test]
fn writes_that_were_answered_in_an_undone_transaction_have_the_same_results_again() {
    let insert = |row: u32| call("exec", format!("INSERT INTO t(v) VALUES ({row} || hex(randomblob(8)))"));
    let bodies = [insert(1), insert(2), call("exec", "UPDATE big SET v = lower(v)")];
    let mut never_full = filled(&[]);
    let expected = never_full.batch(bodies.clone());

    let mut rig = filled(&[]);
    let first_index = rig.next();
    assert_eq!(rig.ahead(bodies[..2].to_vec()), expected[..2]);
    assert!(rig.machine.visible_index() < first_index, "they are committed already");
    leave_free(&rig, RESERVE_BYTES + 2 * MIB);
    apply_without_room(&mut rig, &bodies[2]);
    let mut rig = rig.reopen_with(options());
    assert_eq!(rig.next(), first_index);
    leave_free(&rig, 2 * RESERVE_BYTES);
    assert_eq!(rig.batch(bodies), expected);
    assert_eq!(rig.digest(), never_full.digest());
    assert_eq!(rig.reader.effect_digest(), never_full.reader.effect_digest());
}

#[test]
fn a_waiting_machine_asks_for_so_much_that_the_others_keep_their_writes() {
    let writable_bytes = RESERVE_BYTES + 15 * MIB;
    let mut rig = filled(&[]).reopen_with(MachineOptions { writable_bytes, ..options() });
    leave_free(&rig, writable_bytes + MIB);
    let needed = apply_without_room(&mut rig, &call("exec", COPY_ALL));
    let mut rig = rig.reopen_with(options());
    leave_free(&rig, needed);
    rig.one(call("exec", COPY_ALL)).unwrap();
    shrink_until_done(&mut rig);
    assert!(free_bytes(&rig.dir).unwrap() >= writable_bytes);
}

#[test]
fn temporary_files_leave_the_reserve_free_and_small_writes_may_use_it() {
    let mut rig = filled(&[]);
    leave_free(&rig, RESERVE_BYTES / 2);
    for key in 0..200 {
        rig.one(call("exec", format!("INSERT INTO t VALUES ({key}, 'row {key}')"))).unwrap();
    }
    assert!(wal_bytes(&rig) > MIB, "the free space was not looked at");
    let counting = "INSERT INTO t(v) SELECT count(*) FROM (SELECT DISTINCT v FROM big)";
    apply_without_room(&mut rig, &call("exec", counting));
}

fn shrink_until_done(rig: &mut Rig) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while rig.machine.has_oversized_files() {
        assert!(Instant::now() < deadline, "the WAL still has {} bytes", wal_bytes(rig));
        rig.machine.shrink_files().unwrap();
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_checkpoint_without_room_is_no_fault_and_the_wal_is_emptied_later_without_a_write() {
    let mut rig = filled(&[]);
    rig.one(call("exec", COPY_ALL)).unwrap();
    leave_free(&rig, RESERVE_BYTES / 4 + 4 * MIB);
    assert_eq!(rig.machine.make_durable().unwrap(), rig.machine.applied_index());
    assert!(free_bytes(&rig.dir).unwrap() >= RESERVE_BYTES / 4 + 2 * MIB, "it took space and freed none");
    // This leaves an idle connection in a read transaction.
    assert_eq!(rig.number("SELECT count(*) FROM copied"), 3072);

    leave_free(&rig, 2 * RESERVE_BYTES);
    assert!(rig.machine.has_oversized_files());
    shrink_until_done(&mut rig);
    assert_eq!(wal_bytes(&rig), 0);
    assert_eq!(rig.number("SELECT count(*) FROM copied"), 3072);
}

#[test]
fn a_start_cuts_off_the_pages_of_an_unfinished_transaction_and_keeps_all_commits() {
    let mut rig = filled(&[]);
    rig.one(call("exec", COPY_ALL)).unwrap();
    let committed_bytes = wal_bytes(&rig);
    let crashed = tempfile::tempdir().unwrap();
    for name in ["machine.db", "machine.db-wal"] {
        fs::copy(rig.dir.join(name), crashed.path().join(name)).unwrap();
    }
    let wal = fs::File::options().write(true).open(crashed.path().join("machine.db-wal")).unwrap();
    wal.set_len(committed_bytes + 100 * MIB).unwrap();

    let mut started = Rig::with(options(), crashed.path());
    assert_eq!(wal_bytes(&started), committed_bytes);
    shrink_until_done(&mut started);
    assert_eq!(wal_bytes(&started), 0);
    assert_eq!(started.digest(), rig.digest());
}

#[test]
fn the_files_of_a_transfer_go_when_none_of_them_has_grown_for_long() {
    let machine = tempfile::tempdir().unwrap();
    let snapshots = SnapshotFolder::new(machine.path());
    let paths = ["machine.db", "kept-3.db"].map(|name| snapshots.incoming(name).unwrap());
    fs::create_dir_all(paths[0].parent().unwrap()).unwrap();
    let files = paths.each_ref().map(|path| fs::File::create(path).unwrap());
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3_600);
    for (file, stay) in files.iter().zip([true, false]) {
        file.set_modified(yesterday).unwrap();
        snapshots.clear_abandoned_incoming().unwrap();
        assert_eq!(paths.each_ref().map(|path| path.exists()), [stay, stay]);
    }
}
