//! Tests that invalid components are refused before anything is replicated, each for the right reason.

use telegraft_ports::{Cause, Digest, cause::Limit, chain};
use telegraft_wasm::{BadModule, Contract, Guest, InstanceLimits, PreparedModule, label};

use crate::{
    database::TestDatabase,
    module::{IDLE, Module, compiler},
};

/// Whether a refusal has the right reason.
type IsRight = fn(&BadModule) -> bool;

fn wasm(text: &str) -> Vec<u8> {
    wat::parse_str(text).expect("WebAssembly text")
}

#[test]
fn a_sound_module_is_described() {
    let bytes = IDLE.build();
    let inspection = compiler().inspect(&bytes).unwrap();
    assert_eq!((inspection.name.as_str(), inspection.version.as_str(), inspection.schema), ("guest", "1.0.0", 0));
    assert_eq!((inspection.size, inspection.contract), (bytes.len() as u64, Contract::V0_1));
    assert!(inspection.exports.contains(&"telegraft:machine/machine@0.1.0".to_owned()), "{inspection:?}");
}

#[test]
fn each_bad_component_is_refused_for_what_is_wrong_with_it() {
    let sound = IDLE.build();
    let clock = r#"(component (import "wasi:clocks/wall-clock@0.3.0" (instance (export "now" (func (result u64))))))"#;
    let later = r#"(component (import "telegraft:machine/store@9.0.0" (instance (export "execute" (func)))))"#;
    let hollow = r#"(component (instance $i) (export "telegraft:machine/machine@0.1.0" (instance $i)))"#;
    let describing = |describe| Module { describe, ..IDLE }.build();
    let named = |name| Module { name, ..IDLE }.build();
    let cases: [(Vec<u8>, IsRight); 13] = [
        (Vec::new(), |bad| matches!(bad, BadModule::NotWasm(_))),
        (b"(component)".to_vec(), |bad| matches!(bad, BadModule::NotWasm(_))),
        (vec![0; (32 << 20) + 1], |bad| matches!(bad, BadModule::TooLarge { .. })),
        (wasm("(module)"), |bad| matches!(bad, BadModule::CoreModule)),
        (wasm("(component)"), |bad| matches!(bad, BadModule::WrongWorld { exports } if exports == "nothing")),
        (wasm(clock), |bad| matches!(bad, BadModule::ForeignImport { hint, .. } if hint.contains("WASI 0.2"))),
        (wasm(later), |bad| matches!(bad, BadModule::ForeignImport { hint, .. } if hint.contains("another version"))),
        (wasm(hollow), |bad| matches!(bad, BadModule::WrongTypes(..))),
        (sound[..sound.len() - 1].to_vec(), |bad| matches!(bad, BadModule::Invalid(_))),
        (describing("(unreachable)"), |bad| matches!(bad, BadModule::Undescribed(Cause::Trapped { .. }, _))),
        (describing("(loop $l (br $l))"), |bad| {
            matches!(bad, BadModule::Undescribed(Cause::LimitReached { limit: Limit::Fuel, .. }, _))
        }),
        (named(""), |bad| matches!(bad, BadModule::BadDescription(why, _) if why.contains("is empty"))),
        (named("two words"), |bad| matches!(bad, BadModule::BadDescription(why, _) if why.contains("white space"))),
    ];
    for (number, (bytes, is_right)) in cases.into_iter().enumerate() {
        let refused = compiler().inspect(&bytes).unwrap_err();
        assert!(is_right(&refused), "case {number}: {refused:?}");
        assert!(!refused.is_host_failure(), "case {number}: every host refuses it");
    }
}

/// Prepares a component with these further definitions, whose calls reply with the number 7.
fn prepare_with(definitions: &str) -> Result<PreparedModule, BadModule> {
    let seven = r#"(core module $seven (func (export "next") (result i32) (i32.const 7)))
        (core instance $other (instantiate $seven))"#;
    let bytes = wasm(&include_str!("joined.wat").replace("{other}", &format!("{definitions} {seven}")));
    compiler().prepare(&Digest::of(&bytes), || Ok(bytes)).expect("this host")
}

#[test]
fn an_import_without_functions_and_resources_is_accepted() {
    let record = r#"(type $point (record (field "x" u32))) (export "point" (type (eq $point)))"#;
    for imports in [
        r#"(import "tool:setup/nothing" (instance))"#.to_owned(),
        format!(r#"(import "tool:setup/types" (instance {record}))"#),
        format!(r#"(import "wasi:cli/types@0.3.0" (instance {record}))"#),
        format!(r#"(import "outer" (instance (export "inner" (instance {record}))))"#),
        // What `use tool:setup/types.{point}` in a world becomes.
        format!(
            r#"(import "tool:setup/types" (instance $types {record}))
            (alias export $types "point" (type $point)) (import "point" (type (eq $point)))"#
        ),
        // Only the outermost component imports from the host.
        r#"(component (import "function" (func)))"#.to_owned(),
    ] {
        let module = prepare_with(&imports).unwrap_or_else(|bad| panic!("{imports}: {}", chain(&bad)));
        let mut guest = Guest::instantiate(&module, InstanceLimits::DEFAULT, label("a", "1"), None).unwrap();
        let reply = TestDatabase::with("").apply(&mut guest, "", "");
        assert_eq!(reply.as_deref(), Ok(&7_u32.to_le_bytes()[..]), "{imports}");
    }
}

#[test]
fn an_import_that_needs_a_definition_is_refused_before_the_compiler_sees_it() {
    // The engine would refuse this memory with another error.
    let shared_memory = "(core module (memory 1 1 shared))";
    for (name, import) in [
        ("function", "(func)"),
        ("handle", "(type (sub resource))"),
        ("library", "(core module)"),
        ("part", "(component)"),
        ("tool:setup/functions", r#"(instance (export "run" (func)))"#),
        ("tool:setup/resources", r#"(instance (export "handle" (type (sub resource))))"#),
        ("outer", r#"(instance (export "inner" (instance (export "run" (func)))))"#),
        ("telegraft:machine/log@0.2.0", r#"(instance (export "write" (func)))"#),
    ] {
        let refusal = prepare_with(&format!(r#"(import "{name}" {import}) {shared_memory}"#)).err();
        assert!(matches!(&refusal, Some(BadModule::ForeignImport { name: found, .. }) if found == name), "{refusal:?}");
    }
}

#[test]
fn a_component_for_wasi_0_3_is_told_to_use_0_2() {
    let stdout = r#"(import "wasi:cli/stdout@0.3.0" (instance
        (type $bytes (stream u8)) (export "write-via-stream" (func (param "data" $bytes)))))"#;
    for definitions in [stdout, "(type (stream u8))", "(type (future))", "(type (func async))"] {
        let refusal = chain(&prepare_with(definitions).err().expect("a refusal"));
        assert!(refusal.contains("build for WASI 0.2"), "{definitions}: {refusal}");
    }
}
