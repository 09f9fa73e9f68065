//! Compares the encoded messages with their text format as `prost-reflect` reads it, and with bytes where that is not
//! exact.

use std::{fs, sync::LazyLock};

use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use telegraft_json::{to_binary, to_value};

const FILES: [(&str, &str); 2] = [
    (
        "new.proto",
        r#"syntax = "proto3";
        import "google/protobuf/any.proto"; import "google/protobuf/duration.proto";
        import "google/protobuf/struct.proto"; import "google/protobuf/wrappers.proto";
        enum Color { NONE = 0; RED = 1; }
        message M {
          double d = 1; float f = 2; int32 i32 = 3; int64 i64 = 4; uint32 u32 = 5; uint64 u64 = 6;
          sint32 s32 = 7; sint64 s64 = 8; fixed32 x32 = 9; fixed64 x64 = 10; sfixed32 y32 = 11; sfixed64 y64 = 12;
          bool b = 13; string two_words = 14; bytes bytes = 15; Color color = 16; optional int32 maybe = 17;
          repeated sint32 list = 18; repeated M more = 19; map<int32, M> by_number = 20; map<bool, string> by_truth = 21;
          oneof one { int32 this = 22; string that = 23; google.protobuf.NullValue nothing = 24; }
          google.protobuf.Any any = 25; google.protobuf.Value value = 26; repeated google.protobuf.Value values = 27;
          google.protobuf.FloatValue wrapped = 28; google.protobuf.Duration time = 29;
        }"#,
    ),
    (
        "old.proto",
        r#"syntax = "proto2";
        message Old { optional int32 n = 1; repeated int32 list = 2; optional group G = 3 { optional int32 n = 1; } extensions 9; }
        extend Old { optional int64 extra = 9; }"#,
    ),
];

fn compiled(files: &[(&str, &str)]) -> DescriptorPool {
    let folder = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, text)| fs::write(folder.path().join(name), text).unwrap());
    let mut compiler = protox::Compiler::new([folder.path()]).unwrap();
    compiler.open_files(files.iter().map(|file| file.0)).unwrap().descriptor_pool()
}

fn message(name: &str) -> MessageDescriptor {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| compiled(&FILES));
    POOL.get_message_by_name(name).unwrap()
}

fn binary(json: &str) -> Vec<u8> {
    to_binary(&message("M"), json.as_bytes()).unwrap_or_else(|mismatch| panic!("{json}: {mismatch}"))
}

/// JSON, and the same message in the text format.
const VALID: &[(&str, &str)] = &[
    (r#"{"f": 3.4028235e38}"#, "f: 3.4028234663852886e38"),
    (
        r#"{"f": "-3.4028235e+38", "wrapped": 3.4028235e38}"#,
        "f: -3.4028234663852886e38 wrapped {value: 3.4028234663852886e38}",
    ),
    (r#"{"f": 1e-45, "d": 5e-324}"#, "f: 1.401298464324817e-45 d: 5e-324"),
    (r#"{"d": 1.7976931348623157e308, "f": "-Infinity"}"#, "d: 1.7976931348623157e308 f: -inf"),
    (r#"{"d": 2.2250738585072011e-308}"#, "d: 2.2250738585072011e-308"),
    (r#"{"i64": "1e3", "i32": "-1.5E+1", "u32": 100e-2, "u64": "7.000"}"#, "i64: 1000 i32: -15 u32: 1 u64: 7"),
    (
        r#"{"i64": 9.223372036854775807e18, "s64": "-9223372036854775808"}"#,
        "i64: 9223372036854775807 s64: -9223372036854775808",
    ),
    (
        r#"{"u64": 18446744073709551615.0, "x64": 9007199254740993e0}"#,
        "u64: 18446744073709551615 x64: 9007199254740993",
    ),
    (
        r#"{"s32": -2147483648, "x32": "4294967295", "y32": -1, "y64": "-2"}"#,
        "s32: -2147483648 x32: 4294967295 y32: -1 y64: -2",
    ),
    (r#"{"u32": -0, "i32": "0e999", "maybe": 0, "this": 0}"#, "maybe: 0 this: 0"),
    (r#"{"i32": "\u0031", "two_words": "\"\ud83e\udd80\\", "b": true}"#, r#"i32: 1 two_words: "\"🦀\\" b: true"#),
    (r#" { "twoWords" : ", :]}" , "bytes" : "-_8" } "#, r#"two_words: ", :]}" bytes: "\xfb\xff""#),
    (
        r#"{"more": [{"color": "RED"}, {"color": 1.0}, {"color": "1"}, {}]}"#,
        "more: [{color: RED}, {color: RED}, {color: RED}, {}]",
    ),
    (r#"{"list": [-1, "1e1", 0], "bytes": "+/8="}"#, r#"list: [-1, 10, 0] bytes: "\xfb\xff""#),
    (r#"{"byNumber": {"-1": {}, "0": {"b": true}}}"#, "by_number: [{key: -1 value {}}, {key: 0 value {b: true}}]"),
    (r#"{"byTruth": {"true": "a", "false": ""}}"#, r#"by_truth: [{key: true value: "a"}, {key: false value: ""}]"#),
    (r#"{"i32": null, "list": null, "byNumber": null, "values": null, "this": null, "that": "a"}"#, r#"that: "a""#),
    (r#"{"value": null, "nothing": null}"#, "value {null_value: NULL_VALUE} nothing: NULL_VALUE"),
    (
        r#"{"values": [null, 0, "", false]}"#,
        r#"values: [{null_value: 0}, {number_value: 0}, {string_value: ""}, {bool_value: false}]"#,
    ),
    (
        r#"{"value": {"a": [0.1]}}"#,
        r#"value {struct_value {fields {key: "a" value {list_value {values {number_value: 0.1}}}}}}"#,
    ),
    (r#"{"time": "-1.5s", "any": {}}"#, "time {seconds: -1 nanos: -500000000} any {}"),
    (r#"{"any": {"i32": "1e1", "@type": "a/M"}}"#, r#"any {type_url: "a/M" value: "\x18\x0a"}"#),
    (
        r#"{"any": {"@type": "a/google.protobuf.Int64Value", "value": "1e1"}}"#,
        r#"any {type_url: "a/google.protobuf.Int64Value" value: "\x08\x0a"}"#,
    ),
    (r#"{"any": {"@type": "a/google.protobuf.Empty"}}"#, r#"any {type_url: "a/google.protobuf.Empty"}"#),
    (r#"{"any": {"@type": "a/google.protobuf.Empty", "value": {}}}"#, r#"any {type_url: "a/google.protobuf.Empty"}"#),
];

#[test]
fn every_valid_value_is_encoded_exactly() {
    for (json, text) in VALID {
        let encoded = binary(json);
        let expected = DynamicMessage::parse_text_format(message("M"), text).unwrap();
        assert_eq!(DynamicMessage::decode(message("M"), &*encoded).unwrap(), expected, "{json}");
        assert_eq!(binary(&to_value(json).unwrap().to_string()), encoded, "{json}");
    }
    assert_eq!(binary(r#"{"f": -0.0, "d": 0}"#), [0x15, 0, 0, 0, 0x80]);
    assert!(f32::from_le_bytes(binary(r#"{"f": "NaN"}"#)[1..].try_into().unwrap()).is_nan());
    let old = to_binary(&message("Old"), br#"{"[extra]": "1e1", "g": {"n": 1}, "list": [1, 2], "n": 0}"#);
    assert_eq!(old.unwrap(), [0x08, 0, 0x10, 1, 0x10, 2, 0x1b, 0x08, 1, 0x1c, 0x48, 10]);
}

#[test]
fn the_order_of_members_does_not_change_the_bytes() {
    let mut members: Vec<String> = (0..50).map(|key| format!(r#""{key}": {{}}"#)).collect();
    let first = binary(&format!(r#"{{"b": true, "byNumber": {{{}}}}}"#, members.join(",")));
    members.reverse();
    assert_eq!(binary(&format!(r#"{{"byNumber": {{{}}}, "b": true}}"#, members.join(","))), first);
}

#[test]
fn a_mistake_is_named_with_its_place() {
    for (json, words) in [
        (r#"{"f": 3.4028236e38}"#, "expected a float, but found 3.4028236e38 at `f`"),
        (r#"{"f": "1e39"}"#, "expected a float"),
        (r#"{"d": -1e309}"#, "expected a double"),
        (r#"{"i64": 9223372036854775808.0}"#, "expected an int64"),
        (r#"{"u64": 18446744073709551616}"#, "expected a uint64"),
        (r#"{"u32": -1}"#, "expected a uint32"),
        (r#"{"i32": "1e9223372036854775807"}"#, "expected an int32"),
        (r#"{"i32": ""}"#, "expected an int32"),
        (r#"{"i32": " 1"}"#, "expected an int32"),
        (r#"{"more": [{}, {"i32": "15e-1"}]}"#, r#"found "15e-1" at `more.1.i32`"#),
        (r#"{"list": [null]}"#, "found null at `list.0`"),
        (r#"{"byTruth": {"yes": ""}}"#, "expected true or false"),
        (r#"{"b": "true"}"#, "expected true or false"),
        (r#"{"bytes": "a!"}"#, "base64"),
        (r#"{"color": "BLUE"}"#, "unrecognized enum value 'BLUE'"),
        (r#"{"\u001b": 1}"#, r"unrecognized field name '\u{1b}'"),
        (r#"{"this": 0, "that": ""}"#, "oneof 'one'"),
        (r#"{"twoWords": "\ud83e"}"#, "surrogate"),
        (r#"{"time": "1"}"#, "at `time`"),
        (r#"{"any": {"@type": "a/Other"}}"#, "'a/Other' is not known"),
        (r#"{"any": {"i32": 1}}"#, "'@type'"),
        (r#"{"i32": 1,}"#, "line 1 column 11"),
        (r#"{"i32": 01}"#, "invalid number"),
        ("{} {}", "trailing characters"),
        ("[]", "expected an object"),
    ] {
        let said = to_binary(&message("M"), json.as_bytes()).expect_err(json).to_string();
        assert!(said.contains(words), "{json}: {said}");
    }
}

#[test]
fn neither_deep_json_nor_a_type_that_contains_itself_overflows_the_stack() {
    let nested = |depth| format!("{}1{}", r#"{"value":"#.repeat(depth), "}".repeat(depth));
    assert!(!binary(&nested(128)).is_empty());
    let endless = r#"syntax = "proto3"; package google.protobuf; message BoolValue { BoolValue value = 1; }"#;
    let endless = compiled(&[("endless.proto", endless)]).get_message_by_name("google.protobuf.BoolValue").unwrap();
    for (message, json) in [(message("M"), nested(100_000)), (endless, "true".to_owned())] {
        assert!(to_binary(&message, json.as_bytes()).unwrap_err().to_string().contains("recursion limit"));
    }
}
