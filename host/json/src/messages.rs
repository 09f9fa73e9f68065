//! Messages with their lists and maps, and the well-known types, whose JSON has other forms.

use std::collections::BTreeMap;

use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor};

use crate::{
    mismatch::{Mismatch, excerpt},
    scalars::{self, NULL_VALUE, WireValue},
    tree::{self, Json, Members},
};

/// Maximum number of messages inside each other. A level of JSON may be two, such as a `Value` and its `Struct`. A
/// module can also define a well-known type that contains itself.
const DEPTH_MAX: usize = 2 * tree::DEPTH_MAX + 2;
/// The message that stands for any JSON.
const VALUE: &str = "google.protobuf.Value";

/// The form of a message's JSON. Well-known types have special forms.
#[derive(PartialEq, Eq)]
enum JsonForm {
    /// An object with the message's fields.
    Fields,
    /// The JSON of the message's first field, as for `StringValue` or `Struct`.
    Wrapper,
    /// A string, as for `Timestamp`.
    Text,
    /// Any JSON. Its type chooses the field of `google.protobuf.Value`.
    Value,
    /// An object with `@type`.
    Any,
}

/// The form that a message has in JSON: an object of its fields, unless it is one of protobuf's well-known types.
fn json_form(message: &MessageDescriptor) -> JsonForm {
    match message.full_name().strip_prefix("google.protobuf.").unwrap_or_default() {
        "BoolValue" | "BytesValue" | "DoubleValue" | "FloatValue" | "Int32Value" | "Int64Value" | "ListValue"
        | "StringValue" | "Struct" | "UInt32Value" | "UInt64Value" => JsonForm::Wrapper,
        "Duration" | "FieldMask" | "Timestamp" => JsonForm::Text,
        "Value" => JsonForm::Value,
        "Any" => JsonForm::Any,
        _ => JsonForm::Fields,
    }
}

/// A field or an extension.
struct Field {
    number: u32,
    kind: Kind,
    is_list: bool,
    is_map: bool,
    is_packed: bool,
    is_group: bool,
    /// Whether its default value is written too.
    has_presence: bool,
}

/// The library's descriptors of fields and of extensions have these methods, but no public trait.
macro_rules! field {
    ($of:expr) => {
        Field {
            number: $of.number(),
            kind: $of.kind(),
            is_list: $of.is_list(),
            is_map: $of.is_map(),
            is_packed: $of.is_packed(),
            is_group: $of.is_group(),
            has_presence: $of.supports_presence(),
        }
    };
}

/// Encodes a message that is within `depth` others.
pub(crate) fn encode(message: &MessageDescriptor, json: &Json<'_>, depth: usize) -> Result<Vec<u8>, Mismatch> {
    if depth > DEPTH_MAX {
        return Err(Mismatch::new(format_args!("recursion limit exceeded: there are more than {DEPTH_MAX} messages")));
    }
    // The remaining forms stand for a single field, whose number follows from the form and the JSON's type.
    let field_number = match (json_form(message), json) {
        (JsonForm::Fields, Json::Object(members)) => return encode_fields(message, members.iter(), depth),
        (JsonForm::Any, Json::Object(members)) => return encode_any(message, members, depth),
        (JsonForm::Fields | JsonForm::Any, _) => return Err(json.mismatch("an object")),
        (JsonForm::Text, Json::Text(text)) => return encode_text(message, text),
        (JsonForm::Text, _) => return Err(json.mismatch("a string")),
        (JsonForm::Wrapper, _) | (JsonForm::Value, Json::Null) => 1,
        (JsonForm::Value, Json::Number(_)) => 2,
        (JsonForm::Value, Json::Text(_)) => 3,
        (JsonForm::Value, Json::Bool(_)) => 4,
        (JsonForm::Value, Json::Object(_)) => 5,
        (JsonForm::Value, Json::List(_)) => 6,
    };
    let mut out = Vec::new();
    Field::by_number(message, field_number)?.write(json, depth, &mut out)?;
    Ok(out)
}

fn encode_text(message: &MessageDescriptor, text: &str) -> Result<Vec<u8>, Mismatch> {
    let parsed = DynamicMessage::deserialize(message.clone(), serde_json::Value::from(text));
    parsed.map(|parsed| parsed.encode_to_vec()).map_err(Mismatch::new)
}

/// Encodes an object's members as the fields of a message, ordered by number. If a field occurs twice, the last one
/// counts.
fn encode_fields<'m, 'j: 'm>(
    message: &MessageDescriptor,
    members: impl Iterator<Item = &'m (std::borrow::Cow<'j, str>, Json<'j>)>,
    depth: usize,
) -> Result<Vec<u8>, Mismatch> {
    let mut fields_by_number = BTreeMap::new();
    let mut oneofs = BTreeMap::new();
    for (name, json) in members {
        let (field, oneof) = match message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name)) {
            Some(field) => (field!(field), field.containing_oneof()),
            None => match message.get_extension_by_json_name(name) {
                Some(extension) => (field!(extension), None),
                None => return Err(unrecognized_field(name)),
            },
        };
        if matches!(json, Json::Null) && !field.takes_null() {
            continue;
        }
        if let Some(oneof) = oneof
            && oneofs.insert(oneof.name().to_owned(), field.number).is_some_and(|other| other != field.number)
        {
            return Err(Mismatch::new(format_args!("multiple fields provided for oneof '{}'", excerpt(oneof.name()))));
        }
        fields_by_number.insert(field.number, (field, name, json));
    }
    let mut out = Vec::new();
    for (field, name, json) in fields_by_number.into_values() {
        field.write(json, depth, &mut out).map_err(|mismatch| mismatch.within(name))?;
    }
    Ok(out)
}

fn unrecognized_field(name: &str) -> Mismatch {
    Mismatch::new(format_args!("unrecognized field name '{}'", excerpt(name)))
}

/// Encodes a `google.protobuf.Any`. Beside `@type`, the object has the fields of the contained message, or only `value`
/// if that message is a well-known type with a special form.
fn encode_any(any: &MessageDescriptor, members: &Members<'_>, depth: usize) -> Result<Vec<u8>, Mismatch> {
    let url = match members.iter().find(|(name, _)| name == "@type") {
        Some((_, Json::Text(url))) => url,
        Some((_, other)) => return Err(other.mismatch("a string").within("@type")),
        None if members.is_empty() => return Ok(Vec::new()),
        None => return Err(Mismatch::new("expected the field '@type'")),
    };
    let find_message = |name| {
        any.parent_pool().get_message_by_name(name).or_else(|| DescriptorPool::global().get_message_by_name(name))
    };
    let unknown = || Mismatch::new(format_args!("the type '{}' is not known", excerpt(url)));
    let message = url.rsplit_once('/').and_then(|(_, name)| find_message(name)).ok_or_else(unknown)?;
    let rest = members.iter().filter(|(name, _)| name != "@type");
    // Implementations differ on whether `Empty` is written with `value`.
    let is_empty_with_value = message.full_name() == "google.protobuf.Empty" && rest.clone().next().is_some();
    let value = if json_form(&message) == JsonForm::Fields && !is_empty_with_value {
        encode_fields(&message, rest, depth + 1)?
    } else if let Some((other, _)) = rest.clone().find(|(name, _)| name != "value") {
        return Err(unrecognized_field(other));
    } else {
        let (name, json) = rest.clone().next_back().ok_or_else(|| Mismatch::new("expected the field 'value'"))?;
        encode(&message, json, depth + 1).map_err(|mismatch| mismatch.within(name))?
    };
    Ok(prost_reflect::prost_types::Any { type_url: url.to_string(), value }.encode_to_vec())
}

impl Field {
    fn by_number(message: &MessageDescriptor, number: u32) -> Result<Self, Mismatch> {
        let lacking = || Mismatch::new(format_args!("{} lacks its field {number}", excerpt(message.full_name())));
        message.get_field(number).map(|field| field!(field)).ok_or_else(lacking)
    }

    /// Whether `null` is a value of the field. Otherwise `null` means that the field is not set.
    fn takes_null(&self) -> bool {
        match &self.kind {
            Kind::Message(message) => !self.is_list && message.full_name() == VALUE,
            Kind::Enum(values) => !self.is_list && values.full_name() == NULL_VALUE,
            _ => false,
        }
    }

    /// Appends the field with its key. A default value is omitted, unless the field has presence.
    fn write(&self, json: &Json<'_>, depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
        match (json, &self.kind) {
            (Json::Object(members), Kind::Message(entry)) if self.is_map => self.write_map(entry, members, depth, out),
            _ if self.is_map => Err(json.mismatch("an object")),
            (Json::List(elements), _) if self.is_list => self.write_list(elements, depth, out),
            _ if self.is_list => Err(json.mismatch("a list")),
            _ => {
                let value = self.encode(json, depth)?;
                if self.has_presence || !value.is_default() {
                    self.write_with_key(value, out);
                }
                Ok(())
            }
        }
    }

    /// Appends the elements of a repeated field to `out` in protobuf's binary format: as one value if the field is
    /// packed, and otherwise each with its own key. An empty list appends nothing.
    fn write_list(&self, elements: &[Json<'_>], depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
        let mut packed = Vec::new();
        for (position, json) in elements.iter().enumerate() {
            let value = self.encode(json, depth).map_err(|mismatch| mismatch.within(&position.to_string()))?;
            if self.is_packed { packed.extend(value.1) } else { self.write_with_key(value, out) }
        }
        if !packed.is_empty() {
            self.write_with_key(WireValue(WireType::LengthDelimited, packed), out);
        }
        Ok(())
    }

    /// Appends the entries of a map, sorted by their encoded keys, so that equal maps give equal bytes.
    fn write_map(
        &self,
        entry: &MessageDescriptor,
        members: &Members<'_>,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Mismatch> {
        let key_field = Self::by_number(entry, 1)?;
        let value_field = Self::by_number(entry, 2)?;
        let mut entries = BTreeMap::new();
        for (name, json) in members {
            let key = match (&key_field.kind, name.parse()) {
                (Kind::Bool, Ok(truth)) => Json::Bool(truth),
                _ => Json::Text(name.as_ref().into()),
            };
            let mut encoded_key = Vec::new();
            let mut encoded_value = Vec::new();
            let written = key_field
                .write(&key, depth, &mut encoded_key)
                .and_then(|()| value_field.write(json, depth, &mut encoded_value));
            written.map_err(|mismatch| mismatch.within(name))?;
            entries.insert(encoded_key, encoded_value);
        }
        for (key, value) in entries {
            self.write_with_key(WireValue(WireType::LengthDelimited, [key, value].concat()), out);
        }
        Ok(())
    }

    /// Encodes one value of the field.
    fn encode(&self, json: &Json<'_>, depth: usize) -> Result<WireValue, Mismatch> {
        let wire_type = if self.is_group { WireType::StartGroup } else { WireType::LengthDelimited };
        match &self.kind {
            Kind::Message(message) => Ok(WireValue(wire_type, encode(message, json, depth + 1)?)),
            scalar => scalars::encode(scalar, json),
        }
    }

    /// Writes one value with the field's key.
    fn write_with_key(&self, WireValue(wire_type, bytes): WireValue, out: &mut Vec<u8>) {
        encode_key(self.number, wire_type, out);
        if wire_type == WireType::LengthDelimited {
            encode_varint(bytes.len() as u64, out);
        }
        out.extend(bytes);
        if wire_type == WireType::StartGroup {
            encode_key(self.number, WireType::EndGroup, out);
        }
    }
}
