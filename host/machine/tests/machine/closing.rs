//! A machine that is closed while it is idle has no open files, and continues as if it had stayed open.

use std::{fs, path::Path};

use telegraft_ports::Machine;

use crate::probe::{Rig, call, command, number, with_session};

const INSERT: &str = "INSERT INTO t(v) VALUES (NULL)";

/// How many files in this folder the process has open.
fn open_files(folder: &Path) -> usize {
    let links = fs::read_dir("/proc/self/fd").unwrap().flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
    links.filter(|path| path.starts_with(folder)).count()
}

#[test]
fn a_closed_machine_has_no_open_files_and_is_read_all_the_same() {
    let mut rig = Rig::probe();
    rig.one(call("exec", INSERT)).unwrap();
    assert_eq!(rig.number("SELECT count(*) FROM t"), 1);
    assert!(open_files(&rig.dir) > 0);

    rig.machine.close().unwrap();
    rig.machine.close().unwrap();
    assert_eq!(open_files(&rig.dir), 0);
    assert_eq!(rig.number("SELECT count(*) FROM t"), 1);
    assert_eq!(open_files(&rig.dir), 0, "the read's connection was closed after it");

    rig.one(call("exec", INSERT)).unwrap();
    assert_eq!(rig.number("SELECT count(*) FROM t"), 2);
    assert!(open_files(&rig.dir) > 0);
}

#[test]
fn answers_are_remembered_while_a_machine_is_closed() {
    let mut rig = Rig::probe();
    let request = |rig: &mut Rig| rig.command(with_session(command(rig.next(), call("exec", INSERT)), "c", 1));
    let first = request(&mut rig);
    rig.machine.close().unwrap();
    assert_eq!((request(&mut rig), number(&first)), (first, 1));
    assert_eq!(rig.number("SELECT count(*) FROM t"), 1);
}

#[test]
fn a_closed_machine_can_be_saved_and_replaced() {
    let mut rig = Rig::probe();
    let mut other = Rig::probe();
    rig.one(call("exec", INSERT)).unwrap();
    rig.machine.close().unwrap();
    rig.machine.make_durable().unwrap();
    rig.machine.close().unwrap();
    other.machine.close().unwrap();
    other.restore(&rig.take()).unwrap();
    assert_eq!(other.digest(), rig.digest());
}

#[test]
fn a_database_that_changed_while_it_was_closed_is_a_fault() {
    let mut rig = Rig::probe();
    rig.machine.close().unwrap();
    fs::remove_file(rig.dir.join("machine.db")).unwrap();
    let fault = rig.machine.apply(&[]).unwrap_err();
    assert!(fault.to_string().contains("machine.db"), "{fault}");
}
