//! Tests how calls end: with a reply, a failure, at a limit, or with a trap, and the effect on the instance.

use telegraft_ports::{
    Cause, Code,
    cause::{Limit, Trap},
};
use telegraft_wasm::InstanceLimits;

use crate::{
    database::{TestDatabase, cause},
    module::{IDLE, Module},
};

const PAGE: u64 = 1 << 16;

/// Replies with the number of calls of this instance.
const COUNT: &str = "(i32.store (i32.const 0x300) (global.get $calls))";

#[test]
fn a_call_ends_when_its_fuel_is_used_up() {
    let mut data = TestDatabase::with("");
    let limits = InstanceLimits { fuel: 1_000_000, ..InstanceLimits::DEFAULT };
    let mut guest = Module::calling("(loop $forever (br $forever))").instantiate(limits).unwrap();
    let ended = data.apply(&mut guest, "", "");
    assert_eq!(ended, Err(Cause::LimitReached { limit: Limit::Fuel, max: 1_000_000, actual: None }));
    assert!(guest.is_dead());
    assert_eq!(guest.fuel_used(), 1_000_000);
}

#[test]
fn each_call_has_all_of_its_fuel_and_instantiation_takes_none_of_it() {
    let mut data = TestDatabase::with("");
    let mut costs = |module: Module, fuel| {
        let mut guest = module.instantiate(InstanceLimits { fuel, ..InstanceLimits::DEFAULT }).unwrap();
        [0, 1].map(|_| data.apply(&mut guest, "", "").map(|_| guest.fuel_used()))
    };
    let [first, _] = costs(IDLE, 10_000);
    let cost = first.unwrap();
    assert!(cost > 0);
    let count_down = "(func $start (local $i i32) (local.set $i (i32.const 100000))
        (loop $next (br_if $next (local.tee $i (i32.sub (local.get $i) (i32.const 1)))))) (start $start)";
    for module in [IDLE, Module { fields: count_down, ..IDLE }] {
        // The fuel suffices for one call, but not for two together.
        assert_eq!(costs(module, cost * 3 / 2), [Ok(cost), Ok(cost)]);
    }
}

#[test]
fn memory_that_grows_beyond_the_limit_ends_the_call() {
    // Grows the memory by one page for each byte of the payload, and replies with the size before.
    let grow = "(i32.store (i32.const 0x300) (memory.grow (local.get $len)))";
    let limits = InstanceLimits { memory_bytes: 4 * PAGE, ..InstanceLimits::DEFAULT };
    let reached = Cause::LimitReached { limit: Limit::MemoryBytes, max: 4 * PAGE, actual: None };
    let mut data = TestDatabase::with("");
    let mut guest = Module::calling(grow).instantiate(limits).unwrap();
    assert_eq!(data.apply(&mut guest, "", "12").unwrap()[..], 2_u32.to_le_bytes());
    assert!(!guest.is_dead() && !guest.was_near_limits());
    assert_eq!(data.apply(&mut guest, "", "1"), Err(reached.clone()));
    assert!(guest.is_dead());

    // The initial pages count as well.
    let large = Module { memory: "5", ..IDLE }.instantiate(limits);
    assert_eq!(large.err().map(cause), Some(reached));
}

#[test]
fn a_guest_is_told_that_its_memory_has_its_own_maximum() {
    let grow = "(i32.store (i32.const 0x300) (memory.grow (local.get $len)))";
    let mut data = TestDatabase::with("");
    let mut guest = Module { memory: "2 3", ..Module::calling(grow) }.start();
    assert_eq!(data.apply(&mut guest, "", "12").unwrap()[..], (-1_i32).to_le_bytes());
    assert!(guest.was_near_limits() && !guest.is_dead());
    assert_eq!(data.apply(&mut guest, "", "1").unwrap()[..], 2_u32.to_le_bytes());
    assert!(!guest.was_near_limits(), "that was the call before");
}

#[test]
fn each_trap_has_its_cause() {
    const FIELDS: &str = "(type $number (func (result i32)))
        (func $nothing) (table 2 funcref) (elem (i32.const 0) func $nothing)
        (func $deep (param i32) (result i32) (i32.add (call $deep (local.get 0)) (i32.const 1)))";
    let mut data = TestDatabase::with("");
    for (call, trap) in [
        ("(unreachable)", Trap::Unreachable),
        ("(drop (call $deep (i32.const 1)))", Trap::StackOverflow),
        ("(drop (i32.load (i32.const -8)))", Trap::MemoryOutOfBounds),
        ("(drop (call_indirect (type $number) (i32.const 9)))", Trap::UndefinedElement),
        ("(drop (call_indirect (type $number) (i32.const 1)))", Trap::UndefinedElement),
        ("(drop (call_indirect (type $number) (i32.const 0)))", Trap::BadSignature),
        (
            "(drop (i32.div_s (i32.const 0x80000000) (i32.sub (i32.const 0) (global.get $calls))))",
            Trap::IntegerOverflow,
        ),
        ("(drop (i32.div_u (i32.const 1) (i32.const 0)))", Trap::DivisionByZero),
        ("(drop (i32.trunc_f64_s (f64.const nan)))", Trap::BadConversion),
        ("(return (call $ok (i32.const 0x7fff0000) (i32.const 9)))", Trap::BrokeComponentModel),
    ] {
        let mut guest = Module { fields: FIELDS, ..Module::calling(call) }.start();
        assert_eq!(data.apply(&mut guest, "", ""), Err(Cause::Trapped { instantiating: false, trap }), "{call}");
        assert!(guest.is_dead(), "{call}");
    }
    let started = Module { fields: "(func $start (unreachable)) (start $start)", ..IDLE };
    let trapped = started.instantiate(InstanceLimits::DEFAULT).err().map(cause);
    assert_eq!(trapped, Some(Cause::Trapped { instantiating: true, trap: Trap::Unreachable }));
}

#[test]
fn an_instance_that_is_used_again_remembers_and_a_fresh_one_does_not() {
    let mut data = TestDatabase::with("");
    let count = Module::calling(COUNT);
    let mut reused = count.start();
    for number in 1..=3_u32 {
        assert_eq!(data.apply(&mut reused, "", "").unwrap()[..], number.to_le_bytes());
        assert_eq!(data.apply(&mut count.start(), "", "").unwrap()[..], 1_u32.to_le_bytes());
    }
}

#[test]
fn an_instance_survives_its_own_failures_and_long_replies() {
    let mut data = TestDatabase::with("");
    let fail_first = "(if (i32.eq (global.get $calls) (i32.const 1)) (then (return (call $failure))))";
    let mut guest =
        Module::calling(fail_first).instantiate(InstanceLimits { reply_bytes: 3, ..InstanceLimits::DEFAULT }).unwrap();
    let failure = Cause::Module { code: Code::NotFound, message: "no such thing".to_owned() };
    assert_eq!(data.apply(&mut guest, "", ""), Err(failure));
    let long = Cause::LimitReached { limit: Limit::ReplyBytes, max: 3, actual: Some(4) };
    assert_eq!(data.apply(&mut guest, "", ""), Err(long));
    assert!(!guest.is_dead());
}
