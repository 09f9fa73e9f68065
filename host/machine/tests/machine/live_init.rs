//! Events and alarms of a module's `init`: they are effects of its activation.

use telegraft_machine::AlarmKey;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use crate::probe::{Rig, activation, whole};

/// A module named "hello" whose `init` emits an event and sets an alarm with that name, and then runs `end`.
fn module(end: &str) -> Vec<u8> {
    let context = "(param i64 i64 i64 i64 i32 i32 i32 i32 i32 i32 i32 i32)";
    let text = format!(
        r#"(module
          (import "telegraft:machine/events@0.2.0" "emit" (func $emit (param i32 i32 i32 i32)))
          (import "telegraft:machine/alarms@0.2.0" "set" (func $set (param i32 i32 i64 i32 i32)))
          (memory (export "memory") 1)
          ;; At 0 is an empty reply, at 0x100 the description, and at 0x200 the name.
          (data (i32.const 0x100) "\00\02\00\00\05\00\00\00\00\02\00\00\05\00\00\00\01")
          (data (i32.const 0x200) "hello")
          (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 0x1000))
          (func (export "telegraft:machine/machine@0.2.0#describe") (result i32) (i32.const 0x100))
          (func (export "telegraft:machine/machine@0.2.0#init") {context} (param i32 i32) (result i32)
            (call $emit (i32.const 0x200) (i32.const 5) (i32.const 0) (i32.const 0))
            (call $set (i32.const 0x200) (i32.const 5) (i64.const 7) (i32.const 0) (i32.const 0))
            {end})
          (func (export "telegraft:machine/machine@0.2.0#apply") {context} (param i32 i32 i32 i32) (result i32) (i32.const 0))
          (func (export "telegraft:machine/machine@0.2.0#query") {context} (param i32 i32 i32 i32) (result i32) (i32.const 0)))"#
    );
    let mut core = wat::parse_str(text).unwrap();
    let mut resolve = Resolve::default();
    let package = resolve.push_source("machine.wit", include_str!("../../../../wit/machine.wit")).unwrap();
    let world = resolve.select_world(&[package], Some("state-machine")).unwrap();
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false).unwrap();
    ComponentEncoder::default().module(&core).and_then(|encoder| encoder.validate(true).encode()).unwrap()
}

#[test]
fn an_init_emits_events_and_sets_alarms_only_if_its_activation_succeeds() {
    let mut rig = Rig::empty();
    for (end, succeeds) in [("(unreachable)", false), ("(i32.const 0)", true)] {
        let module = module(end);
        rig.one(whole(&module)).unwrap();
        let index = rig.next();
        assert_eq!(rig.one(activation(&module, false)).is_ok(), succeeds);
        let entries = rig.reader.events(0, usize::MAX).unwrap().unwrap().entries;
        let events: Vec<_> = entries.iter().map(|entry| (entry.index, &*entry.events[0].topic)).collect();
        assert_eq!(events, Vec::from_iter(succeeds.then_some((index, "hello"))));
        let alarms = rig.reader.list_alarms(&AlarmKey::FIRST, 10).unwrap().2;
        let alarms: Vec<_> = alarms.iter().map(|alarm| (&*alarm.name, alarm.at_us)).collect();
        assert_eq!(alarms, Vec::from_iter(succeeds.then_some(("hello", 7))));
    }
}
