//! Tests that components still run whose names differ only in hyphens. Hosts up to 0.6.0 have stored such components.

use telegraft_ports::{Digest, chain};
use telegraft_wasm::{BadModule, Compiler, CompilerOptions, InstanceLimits, PreparedModule, label};

use crate::{database::TestDatabase, module::compiler};

/// The core instance that `joined.wat` needs. With it, calls reply with the number 7.
const SEVEN: &str = r#"(core module $seven (func (export "next") (result i32) (i32.const 7)))
    (core instance $other (instantiate $seven))"#;

fn prepare(compiler: &Compiler, definitions: &str) -> Result<PreparedModule, BadModule> {
    let bytes = wat::parse_str(include_str!("joined.wat").replace("{other}", definitions)).unwrap();
    compiler.prepare(&Digest::of(&bytes), || Ok(bytes)).expect("this host")
}

/// Checks that calls reply with `number`. Returns whether the last of them had a restored instance.
fn check_replies(definitions: &str, number: u32) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let compiler = Compiler::new(CompilerOptions::new(folder.path())).unwrap();
    let module = prepare(&compiler, definitions).unwrap_or_else(|bad| panic!("{definitions}: {}", chain(&bad)));
    let mut database = TestDatabase::with("");
    let mut is_restored = false;
    for _ in 0..12 {
        let mut guest = compiler.fresh(&module, InstanceLimits::DEFAULT, label("a", "1")).unwrap();
        assert_eq!(database.apply(&mut guest, "", "").as_deref(), Ok(&number.to_le_bytes()[..]), "{definitions}");
        is_restored = guest.is_restored();
        compiler.give_back(guest);
    }
    is_restored
}

#[test]
fn a_component_runs_wherever_it_has_similar_labels() {
    for definitions in [
        r#"(type (enum "log-in" "login" "lo-gin" "x0000"))"#,
        r#"(type (flags "ab" "A-B")) (type (flags "a-b" "AB"))"#,
        r#"(type (record (field "user-name" u8) (field "username" u8)))"#,
        r#"(type (variant (case "set-up") (case "setup" u8)))"#,
        r#"(type (func (param "check-in" u8) (param "checkin" u8)))"#,
        r#"(type (instance (export "log-in" (func)) (export "login" (func))))"#,
        r#"(type (component (import "my-shop:api/users@1.0.0" (instance)) (import "myshop:api/users@1.0.0" (instance))))"#,
        r#"(type (instance
            (export "log-in" (type $first (sub resource))) (export "login" (type $second (sub resource)))
            (export "[constructor]log-in" (func (result (own $first))))
            (export "[method]login.time-out" (func (param "self" (borrow $second))))
            (export "[method]login.timeout" (func (param "self" (borrow $second))))))"#,
        // The contract has the later spellings, and must keep them.
        r#"(type (enum "notfound" "not-found" "timeus" "ap-ply"))"#,
    ] {
        assert!(check_replies(&format!("{definitions} {SEVEN}"), 7), "{definitions}: instances are not restored");
    }
}

/// As in a component that was composed of two: the names connect the parts.
#[test]
fn each_similar_name_still_leads_to_its_own_function() {
    for (name, number) in [("log-in", 1), ("login", 2)] {
        let definitions = format!(
            r#"(component $library
                (core module $numbers
                  (func (export "one") (result i32) (i32.const 1)) (func (export "two") (result i32) (i32.const 2)))
                (core instance $numbers (instantiate $numbers))
                (func (export "log-in") (result u32) (canon lift (core func $numbers "one")))
                (func (export "login") (result u32) (canon lift (core func $numbers "two"))))
              (instance $library (instantiate $library))
              (component $forwarder
                (import "login" (func $second (result u32))) (import "log-in" (func $first (result u32)))
                (instance $both (export "log-in" (func $first)) (export "login" (func $second)))
                (export "both" (instance $both)))
              (instance $forwarder
                (instantiate $forwarder (with "log-in" (func $library "log-in")) (with "login" (func $library "login"))))
              (core func $next (canon lower (func $forwarder "both" "{name}")))
              (core instance $other (export "next" (func $next)))"#
        );
        check_replies(&definitions, number);
    }
}

#[test]
fn a_component_with_another_mistake_is_refused_under_its_own_names() {
    for (labels, refused) in [(r#""login" "login""#, "`login`"), (r#""login" "log-in" "log-in""#, "`log-in`")] {
        let refusal = prepare(compiler(), &format!("(type (enum {labels})) {SEVEN}")).err().expect("a refusal");
        assert!(chain(&refusal).contains(&format!("{refused} conflicts with previous")), "{}", chain(&refusal));
    }
}
