//! The context that a call takes from its log entry: index, time and entropy, for the module and for its SQL. The SQL
//! functions that use it are tested in `host/sqlite`, without a machine.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use telegraft_machine::MachineOptions;
use telegraft_ports::{Machine, Outcome};
use telegraft_proto::internal::Command;

use crate::probe::{Rig, call, command, entry};

#[test]
fn the_context_carries_index_time_and_entropy_and_time_never_goes_back() {
    let mut rig = Rig::probe();
    let i = rig.next();
    let stamp = |index, time_us| {
        let mut c = command(index, call("context", ""));
        c.time_us = time_us;
        (c.entropy_high, c.entropy_low) = (1, 2);
        entry(index, c)
    };
    let outcomes = rig.machine.apply(&[stamp(i, 5_000_000), stamp(i + 1, 4_000_000)]).unwrap();
    let numbers = |o: &Bytes| -> Vec<u64> { o.chunks(8).map(|c| u64::from_le_bytes(c.try_into().unwrap())).collect() };
    assert_eq!(numbers(outcomes[0].as_ref().unwrap()), [i, 5_000_000, 1, 2]);
    assert_eq!(numbers(outcomes[1].as_ref().unwrap()), [i + 1, 5_000_000, 1, 2]);
    let mut rig = rig.reopen();
    let outcomes = rig.machine.apply(&[stamp(i + 2, 3_000_000)]).unwrap();
    assert_eq!(numbers(outcomes[0].as_ref().unwrap()), [i + 2, 5_000_000, 1, 2]);
}

#[test]
fn sql_has_the_time_and_the_random_numbers_of_the_entry_and_a_read_has_other_numbers() {
    let mut rig = Rig::probe();
    let sql = "SELECT datetime('subsec') || ' ' || hex(randomblob(8))";
    let ask = |rig: &mut Rig, time_us, (entropy_high, entropy_low)| -> Outcome {
        let index = rig.next();
        rig.command(Command { time_us, entropy_high, entropy_low, ..command(index, call("q", sql)) })
    };
    // The second entry has an earlier time than the first, so it gets the first one's.
    for (time_us, entropy, expected) in [
        (1_234_567_890_123_456, (3, 4), "2009-02-13 23:31:30.123 CEFDD68ED287CE50"),
        (1_234_567_000_000_000, (0, 1), "2009-02-13 23:31:30.123 B2507FBCC609EBAB"),
    ] {
        assert_eq!(ask(&mut rig, time_us, entropy), Ok(Bytes::from_static(expected.as_bytes())));
        let read = rig.text(sql);
        assert!(read.starts_with("2009-02-13 23:31:30.123 ") && read != expected, "{read}");
    }
}

#[test]
fn each_read_draws_its_own_entropy_wherever_it_runs() {
    static DRAWS: AtomicU64 = AtomicU64::new(0);
    let options = MachineOptions {
        read_entropy: Some(|| (DRAWS.fetch_add(1, Ordering::Relaxed), 0)),
        ..MachineOptions::default()
    };
    let mut rig = Rig::probe().reopen_with(options);
    let sql = "SELECT hex(randomblob(16))";
    let mut values = vec![rig.ahead([call("q", sql)]).remove(0).unwrap()];
    for _ in 0..2 {
        let (_, outcome) = rig.machine.query_ahead("q", sql.as_bytes(), None).unwrap().expect("a short read");
        values.push(outcome.unwrap());
    }
    rig.machine.make_visible().unwrap();
    values.extend([rig.text(sql), rig.text(sql)].map(Bytes::from));
    assert_eq!(values.iter().collect::<BTreeSet<_>>().len(), 5, "{values:?}");
}
