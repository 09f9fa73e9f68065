//! Tests requests as JSON, as `telegraft call` and scenarios accept them: all forms that protobuf's JSON mapping allows
//! for a value give the same message as its usual form. (<https://protobuf.dev/programming-guides/json/>)

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use telegraft_author::{Language, Manifest, service::file_descriptor_set};

/// A field of the message `Shapes`, the usual form of a value, and its other forms.
const FORMS: &[(&str, &str, &[&str])] = &[
    ("double", "1.5", &["\"1.5\"", "15e-1"]),
    ("float", "2.0", &["2", "\"2\""]),
    ("int32", "100", &["\"100\"", "1e2", "100.0"]),
    ("int64", "\"-9223372036854775808\"", &["-9223372036854775808"]),
    ("uint32", "4294967295", &["\"4294967295\"", "4294967295.0"]),
    ("uint64", "\"18446744073709551615\"", &["18446744073709551615"]),
    ("string", "\"ß\"", &["\"\\u00df\""]),
    ("bytes", "\"+/8=\"", &["\"+/8\"", "\"-_8=\"", "\"-_8\""]),
    ("repeated", "[\"1\", \"2\"]", &["[1, 2]"]),
    ("numbers", "{\"a\": \"1\"}", &["{\"a\": 1}", "{\"\\u0061\": 1}"]),
    ("color", "\"COLOR_RED\"", &["1", "\"COLOR_ROUGE\""]),
    ("timestamp", "\"2024-02-29T12:00:00Z\"", &["\"2024-02-29T13:00:00+01:00\"", "\"2024-02-29T12:00:00.000Z\""]),
    ("duration", "\"1.500s\"", &["\"1.5s\"", "\"1.500000000s\""]),
    ("int64Value", "\"5\"", &["5"]),
];

/// The descriptor of the message `Shapes`, which has every form of field.
fn shapes() -> Result<MessageDescriptor> {
    let manifest = Manifest {
        name: "mirror".to_owned(),
        version: None,
        language: Language::Rust,
        proto: vec!["proto/mirror.proto".into()],
        proto_root: "proto".into(),
        main: None,
        out: None,
        calls: Vec::new(),
        sql: telegraft_author::Sql::default(),
    };
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/modules/mirror");
    let pool = DescriptorPool::decode(file_descriptor_set(&project, &manifest)?.as_slice())?;
    pool.get_message_by_name("Odd_Names.V1.Shapes").context("no message Shapes")
}

fn encoded(of: &MessageDescriptor, field: &str, value: &str) -> Result<Vec<u8>> {
    let json = format!("{{\"{field}\": {value}}}");
    let mut reader = serde_json::Deserializer::from_str(&json);
    Ok(DynamicMessage::deserialize(of.clone(), &mut reader).with_context(|| json.clone())?.encode_to_vec())
}

#[test]
fn all_forms_of_a_value_give_one_message() -> Result<()> {
    let shapes = shapes()?;
    for (field, usual, others) in FORMS {
        let expected = encoded(&shapes, field, usual)?;
        ensure!(!expected.is_empty(), "{field}: {usual}");
        for other in *others {
            ensure!(encoded(&shapes, field, other)? == expected, "{field}: {other} is not {usual}");
        }
    }
    Ok(())
}

/// NaN does not equal itself, so only the encoded bytes can be compared.
#[test]
fn nan_is_a_value_of_a_double_and_of_a_float() -> Result<()> {
    let shapes = shapes()?;
    let expected: [(&str, &[u8]); 2] =
        [("double", &[0x09, 0, 0, 0, 0, 0, 0, 0xf8, 0x7f]), ("float", &[0x15, 0, 0, 0xc0, 0x7f])];
    for (field, bytes) in expected {
        let found = encoded(&shapes, field, "\"NaN\"")?;
        ensure!(found == bytes, "{field}: {found:02x?}");
    }
    Ok(())
}

#[test]
fn a_field_has_two_names_and_null_leaves_it_unset() -> Result<()> {
    let shapes = shapes()?;
    for field in shapes.fields() {
        // For these types, null is a value.
        let null_is_a_value = ["value", "nothing"].contains(&field.name());
        for name in [field.name(), field.json_name()] {
            ensure!(encoded(&shapes, name, "null")?.is_empty() != null_is_a_value, "{name}");
        }
    }
    ensure!(encoded(&shapes, "int64_value", "5")? == encoded(&shapes, "int64Value", "5")?);
    ensure!(encoded(&shapes, "no_such_field", "5").is_err());
    Ok(())
}
