//! The Rust names of fields. prost makes them from the words of a name, so different names can become equal, or empty.
//!
//! Fields are renamed only for the generated code. Messages are encoded by the numbers of their fields, and clients get
//! the descriptors as they were.

use std::collections::BTreeSet;

use prost_build::Module;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    field_descriptor_proto::{Label, Type},
};

/// A name in the code of one message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RustName {
    Field(String),
    Method(String),
    /// A variant of the oneof with this index.
    Variant(i32, String),
}

/// Prepares files for prost: appends its number to the name of each field that would have no Rust name of its own.
pub fn make_fields_distinct(files: &mut [FileDescriptorProto]) {
    for file in files {
        let is_proto2 = file.syntax() != "proto3";
        make_distinct(&mut file.message_type, is_proto2);
    }
}

/// Renames the fields of these messages and of their nested messages until no two fields of one message claim the same
/// Rust name. The names of oneofs are reserved first; after that, the earlier field keeps its name.
fn make_distinct(messages: &mut [DescriptorProto], is_proto2: bool) {
    for message in messages {
        make_distinct(&mut message.nested_type, is_proto2);
        let oneofs: BTreeSet<i32> = message.field.iter().filter_map(oneof_of).collect();
        let oneofs = (0..).zip(&message.oneof_decl).filter(|(index, _)| oneofs.contains(index));
        let mut taken: BTreeSet<RustName> =
            oneofs.map(|(_, oneof)| RustName::Field(prost_field_name(oneof.name()))).collect();
        let enum_maps = enum_map_type_suffixes(&message.nested_type);
        for field in &mut message.field {
            let is_enum_map = enum_maps.iter().any(|entry| field.type_name().ends_with(entry));
            if prost_field_name(field.name()).is_empty() {
                field.name = Some(format!("field_{}", field.number()));
            }
            while rust_names_of_field(field, is_proto2, is_enum_map).iter().any(|name| taken.contains(name)) {
                field.name = Some(format!("{}_{}", field.name(), field.number()));
            }
            taken.extend(rust_names_of_field(field, is_proto2, is_enum_map));
        }
    }
}

/// The index of the oneof that a field belongs to. The compiler wraps each `optional` field of proto3 in a synthetic
/// oneof, for which prost generates no code, so such a field has `None`.
fn oneof_of(field: &FieldDescriptorProto) -> Option<i32> {
    if field.proto3_optional() { None } else { field.oneof_index }
}

/// For each map whose values are enums, the suffix of its entry type's full name, such as `.ColorsEntry`.
fn enum_map_type_suffixes(nested: &[DescriptorProto]) -> Vec<String> {
    let entries = nested.iter().filter(|entry| entry.options.as_ref().is_some_and(|options| options.map_entry()));
    let of_enums = entries.filter(|entry| entry.field.iter().any(|field| field.r#type() == Type::Enum));
    of_enums.map(|entry| format!(".{}", entry.name())).collect()
}

/// The names that a field takes: its own, and those of the methods that prost derives for it.
fn rust_names_of_field(field: &FieldDescriptorProto, is_proto2: bool, is_enum_map: bool) -> Vec<RustName> {
    let name = prost_field_name(field.name());
    let bare = name.trim_start_matches("r#");
    if let Some(oneof) = oneof_of(field) {
        return vec![RustName::Variant(oneof, bare.split('_').map(capitalized).collect())];
    }
    let is_optional = field.proto3_optional() || (is_proto2 && field.label() == Label::Optional);
    let prefixes: &[&str] = match field.r#type() {
        Type::Enum if field.label() == Label::Repeated => &["", "push_"],
        Type::Enum => &["", "set_"],
        Type::Message if is_enum_map => &["get_", "insert_"],
        Type::Message | Type::Group => &[],
        _ if is_optional => &[""],
        _ => &[],
    };
    let methods = prefixes.iter().map(|prefix| RustName::Method(format!("{prefix}{bare}")));
    methods.chain([RustName::Field(name.clone())]).collect()
}

/// The name that prost gives a field. It names modules in the same way, and only that function is public.
fn prost_field_name(name: &str) -> String {
    Module::from_protobuf_package_name(name).parts().collect()
}

fn capitalized(word: &str) -> String {
    word.char_indices().map(|(at, letter)| if at == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}
