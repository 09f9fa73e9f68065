//! Checksums of pages: a changed byte in a machine's file is a fault, and never a wrong row.

use std::{fs, os::unix::fs::FileExt as _, path::Path};

use rusqlite::Connection;
use telegraft_machine::{SnapshotFolder, open};
use telegraft_ports::{FaultKind, Machine as _, Queries as _, chain};
use telegraft_sqlite::checksums;

use crate::probe::{PROBE, Probe, Rig, call, command, compiler, entry};

/// A module whose values have no index, so that each is in the file once.
fn module() -> Vec<u8> {
    Probe { init: ["CREATE TABLE t(k INTEGER PRIMARY KEY, v)", ""], ..PROBE }.build()
}

/// A closed machine with a short and a long value, and so much other data that its start does not read all of it.
fn write(dir: &Path) {
    let mut rig = Rig::at(dir);
    rig.install(&module(), false);
    let values = ["'a short value'", "hex(zeroblob(9000)) || 'a long value' || hex(zeroblob(9000))"];
    for value in values.into_iter().chain(["zeroblob(500000)"; 8]) {
        rig.one(call("exec", format!("INSERT INTO t(v) VALUES ({value})"))).unwrap();
    }
    rig.machine.make_durable().unwrap();
    rig.machine.close().unwrap();
}

fn change(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_changed_byte_in_a_value_is_damage_for_writes_and_snapshots() {
    for part in ["a short value", "a long value"] {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path());
        change(&folder.path().join("machine.db"), |bytes| {
            let at = bytes.windows(part.len()).position(|window| window == part.as_bytes()).unwrap();
            bytes[at] ^= 1;
        });
        let mut rig = Rig::at(folder.path());
        let fault = SnapshotFolder::new(folder.path()).take(&rig.reader, 0).unwrap_err();
        assert_eq!(fault.kind, FaultKind::Damaged, "{}", chain(&fault));
        let index = rig.next();
        let copy = call("exec", "INSERT INTO t(v) SELECT v FROM t WHERE k <= 2");
        let fault = rig.machine.apply(&[entry(index, command(index, copy))]).unwrap_err();
        assert!(fault.kind == FaultKind::Damaged && chain(&fault).contains("checksum"), "{}", chain(&fault));
    }
}

#[test]
fn a_short_read_that_meets_damage_leaves_it_to_a_reader_and_loses_no_write() {
    let folder = tempfile::tempdir().unwrap();
    let part = "a long value";
    write(folder.path());
    flip_last(&folder.path().join("machine.db"), part);
    let mut rig = Rig::at(folder.path());
    let sql = b"SELECT v FROM t WHERE k = 2";
    rig.ahead([call("exec", "INSERT INTO t(v) VALUES (1)")]).remove(0).unwrap();
    assert_eq!(rig.machine.query_ahead("q", sql, None).unwrap(), None);
    rig.one(call("exec", "INSERT INTO t(v) VALUES (2)")).unwrap();
    assert_eq!(rig.number("SELECT sum(v) FROM t WHERE k > 10"), 3);
    assert_eq!(rig.reader.query("q", sql).unwrap_err().kind, FaultKind::Damaged);
}

/// An open machine whose newest two rows are in its WAL.
fn with_wal() -> Rig {
    let mut rig = Rig::empty();
    rig.install(&module(), false);
    for value in ["an older value", "a newer value"] {
        rig.one(call("exec", format!("INSERT INTO t(v) VALUES ('{value}')"))).unwrap();
    }
    rig
}

/// Flips a bit in the newest copy of a text in a file, in place.
fn flip_last(file: &Path, part: &str) {
    let bytes = fs::read(file).unwrap();
    let at = bytes.windows(part.len()).rposition(|window| window == part.as_bytes()).unwrap();
    fs::OpenOptions::new().write(true).open(file).unwrap().write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

#[test]
fn a_changed_byte_in_the_wal_is_damage_for_reads() {
    let rig = with_wal();
    flip_last(&rig.dir.join("machine.db-wal"), "a newer value");
    let fault = rig.reader.query("q", b"SELECT v FROM t WHERE k = 2").map(drop).unwrap_err();
    assert!(fault.kind == FaultKind::Damaged && chain(&fault).contains("write-ahead log"), "{}", chain(&fault));
}

#[test]
fn a_wal_that_ends_before_what_was_copied_from_it_is_damage() {
    for is_copied in [false, true] {
        let mut rig = with_wal();
        let crashed = tempfile::tempdir().unwrap();
        if is_copied {
            rig.machine.make_durable().unwrap();
        }
        for name in ["machine.db", "machine.db-wal"] {
            fs::copy(rig.dir.join(name), crashed.path().join(name)).unwrap();
        }
        flip_last(&crashed.path().join("machine.db-wal"), "a newer value");
        // Otherwise it is like a torn end, and the log has the entry.
        let expected = if is_copied { Err(FaultKind::Damaged) } else { Ok(rig.machine.applied_index() - 1) };
        for attempt in 1..=2 {
            let opened = open(compiler(), crashed.path()).map(|(machine, _)| machine.applied_index());
            assert_eq!(opened.map_err(|fault| fault.kind), expected, "attempt {attempt}");
        }
    }
}

#[test]
fn a_snapshot_has_the_checksums_of_all_pages() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path());
    let taken = Rig::at(folder.path()).take().database().to_vec();
    let mut sealed = taken.clone();
    checksums::seal(&mut sealed);
    assert!(taken == sealed && taken.len() > 4_000_000);
}

#[test]
fn damage_to_the_header_does_not_turn_the_checksums_off() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path());
    change(&folder.path().join("machine.db"), |bytes| bytes[20] = 0);
    let fault = open(compiler(), folder.path()).map(drop).unwrap_err();
    assert_eq!(fault.kind, FaultKind::Damaged, "{}", chain(&fault));
}

#[test]
fn a_file_from_before_the_checksums_has_the_same_state() {
    let mut new = Rig::empty();
    let folder = tempfile::tempdir().unwrap();
    let tables = "SELECT group_concat(sql, ';') FROM sqlite_schema";
    let of_new = Connection::open(new.dir.join("machine.db")).unwrap();
    let tables: String = of_new.query_row(tables, [], |row| row.get(0)).unwrap();
    let file = Connection::open(folder.path().join("machine.db")).unwrap();
    let first = "INSERT INTO _telegraft_meta VALUES (1, 0, 0, 0, 0, 0, zeroblob(32), 0, 0)";
    file.execute_batch(format!("PRAGMA application_id = 0x54475246; PRAGMA user_version = 3; {tables}; {first}"))
        .unwrap();
    assert!(checksums::are_enabled(&of_new) && !checksums::are_enabled(&file));
    drop(file);
    let mut old = Rig::at(folder.path());
    for rig in [&mut old, &mut new] {
        rig.install(&module(), false);
        rig.one(call("exec", "INSERT INTO t(v) VALUES (hex(zeroblob(9000)))")).unwrap();
        Rig::empty().restore(&rig.take()).unwrap();
    }
    assert_eq!(old.reopen().digest(), new.digest());
}
