//! Runs a module with each Wasm proposal that is allowed, and tests that the others are refused.

use telegraft_wasm::{BadModule, PROPOSALS};

use crate::{
    database::TestDatabase,
    module::{IDLE, Module, compiler},
};

/// For each proposal: fields of a module, and an expression that uses the proposal to compute 7.
const ALLOWED: [(&str, &str, &str); 17] = [
    ("FLOATS", "", "(i32.trunc_f64_s (f64.sqrt (f64.const 49)))"),
    (
        "MUTABLE_GLOBAL",
        r#"(global $g (export "g") (mut i32) (i32.const 0))"#,
        "(block (result i32) (global.set $g (i32.const 7)) (global.get $g))",
    ),
    ("SATURATING_FLOAT_TO_INT", "", "(i32.and (i32.const 7) (i32.trunc_sat_f32_u (f32.const inf)))"),
    ("SIGN_EXTENSION", "", "(i32.sub (i32.const 6) (i32.extend8_s (i32.const 0xff)))"),
    ("MULTI_VALUE", "(func $two (result i32 i32) (i32.const 3) (i32.const 4))", "(i32.add (call $two))"),
    (
        "BULK_MEMORY",
        r#"(data $seven "\07")"#,
        "(block (result i32) (memory.init $seven (i32.const 0x500) (i32.const 0) (i32.const 1)) (data.drop $seven)
            (memory.copy (i32.const 0x600) (i32.const 0x500) (i32.const 4)) (i32.load (i32.const 0x600)))",
    ),
    (
        "REFERENCE_TYPES",
        "(table $t 1 funcref) (elem declare func $f) (func $f (result i32) (i32.const 7))",
        "(call_indirect $t (result i32) (table.grow $t (ref.func $f) (i32.const 1)))",
    ),
    ("SIMD", "", "(i32x4.extract_lane 1 (i32x4.add (v128.const i32x4 1 3 0 0) (v128.const i32x4 0 4 0 0)))"),
    // Of the results that the proposal permits, the deterministic one saturates.
    (
        "RELAXED_SIMD",
        "",
        "(i32.and (i32.const 7) (i32x4.extract_lane 0 (i32x4.relaxed_trunc_f32x4_s (v128.const f32x4 inf 0 0 0))))",
    ),
    (
        "TAIL_CALL",
        "(func $down (param i32) (result i32) (if (i32.eq (local.get 0) (i32.const 7)) (then (return (i32.const 7))))
            (return_call $down (i32.sub (local.get 0) (i32.const 1))))",
        "(call $down (i32.const 1000000))",
    ),
    ("EXTENDED_CONST", "(global $g i32 (i32.add (i32.const 3) (i32.const 4)))", "(global.get $g)"),
    (
        "MULTI_MEMORY",
        r#"(memory $other 1) (data (memory $other) (i32.const 0) "\07")"#,
        "(i32.load $other (i32.const 0))",
    ),
    (
        "FUNCTION_REFERENCES",
        "(type $t (func (result i32))) (elem declare func $f) (func $f (type $t) (i32.const 7))",
        "(call_ref $t (ref.as_non_null (ref.func $f)))",
    ),
    // Wasmtime 48.0.8 aborts the process at both calls.
    (
        "GC",
        "(type $wide (sub (func (param f32) (result i32)))) (type $narrow (sub $wide (func (param f32) (result i32))))
            (func $f (type $narrow) (i32.const 3)) (table 1 funcref) (elem (i32.const 0) func $f)
            (func $tail (result i32) (return_call_indirect (type $wide) (f32.const 0) (i32.const 0)))",
        "(i32.add (i32.const 1) (i32.add (call_indirect (type $wide) (f32.const 0) (i32.const 0)) (call $tail)))",
    ),
    (
        "GC",
        "(type $wide (sub (func (param f32) (result i32)))) (type $narrow (sub $wide (func (param f32) (result i32))))
            (func $f (type $narrow) (i32.const 6)) (table 1 funcref) (elem (i32.const 0) func $f)",
        "(i32.add (ref.test (ref $wide) (table.get 0 (i32.const 0)))
            (call_ref $wide (f32.const 0) (ref.cast (ref $wide) (table.get 0 (i32.const 0)))))",
    ),
    // Such a reference needs no collector, and can be on the operand stack without a type being named.
    ("GC", "(func $nothing)", "(block (result i32) (ref.i31 (i32.const 7)) (call $nothing) (i31.get_s))"),
    ("COMPONENT_MODEL", "", "(i32.const 7)"),
];

#[test]
fn each_allowed_proposal_computes() {
    let names: Vec<&str> = PROPOSALS.iter_names().map(|(name, _)| name).collect();
    let untested: Vec<_> = names.iter().filter(|name| ALLOWED.iter().all(|(tested, ..)| tested != *name)).collect();
    assert!(untested.is_empty(), "{untested:?}");
    let mut data = TestDatabase::with("");
    for (name, fields, seven) in ALLOWED {
        let call = format!("(i32.store (i32.const 0x300) {seven})").leak();
        let reply = data.apply(&mut Module { fields, call, ..IDLE }.start(), "", "");
        assert_eq!(reply.as_deref(), Ok(&7_u32.to_le_bytes()[..]), "{name}");
    }
}

#[test]
fn other_proposals_are_refused_alike_on_every_host() {
    for fields in [
        "(memory 1 1 shared)",
        "(memory i64 1)",
        "(memory 1 (pagesize 1))",
        "(tag $e) (func (throw $e))",
        "(type $s (struct (field i32))) (func (drop (struct.new_default $s)))",
        "(type $a (array i8)) (func (drop (array.new_default $a (i32.const 1))))",
        "(func (param externref))",
        "(func (param i31ref))",
        "(func (i64.mul_wide_s (i64.const 1) (i64.const 1)) drop drop)",
        "(type $f (func)) (type (cont $f))",
    ] {
        let bytes = wat::parse_str(format!("(component (core module {fields}))")).unwrap();
        let refused = compiler().prepare(&telegraft_ports::Digest::of(&bytes), || Ok(bytes)).unwrap().err();
        assert!(matches!(refused, Some(BadModule::Invalid(_))), "{fields}: {refused:?}");
    }
}
