//! Tests that invalid components are refused before anything is replicated, each for the right reason.

use telegraft_ports::{Cause, cause::Limit};
use telegraft_wasm::{BadModule, Contract};

use crate::module::{IDLE, Module, compiler};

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
    let later = r#"(component (import "telegraft:machine/store@9.0.0" (instance)))"#;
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
