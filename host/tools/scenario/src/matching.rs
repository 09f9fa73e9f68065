//! Compares a reply with an expectation. An object must have the expected fields with their values, and may have more;
//! a list must have the same number of elements; all other values must be equal, or meet a
//! [comparison](crate::comparison).

use serde_json::Value;

use crate::comparison::{is_comparison, unmet_comparison};

/// Finds the first difference. Returns a description with its position in the reply, or `None` if the reply is as
/// expected.
pub fn difference(expected: &Value, actual: &Value) -> Option<String> {
    difference_at("reply", expected, actual)
}

/// Like [`difference`], for a value with the name `place`.
pub fn difference_at(place: &str, expected: &Value, actual: &Value) -> Option<String> {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => expected.iter().find_map(|(name, value)| {
            let place = format!("{place}.{name}");
            // The expectation may have the field's name in snake_case.
            match actual.get(name).or_else(|| actual.get(&to_camel_case(name))) {
                Some(found) => difference_at(&place, value, found),
                None => {
                    let fields: Vec<&str> = actual.keys().map(String::as_str).collect();
                    Some(format!("{place} is missing; there are {}", fields.join(", ")))
                }
            }
        }),
        (Value::Object(expected), _) if is_comparison(expected) => unmet_comparison(place, expected, actual),
        (Value::Array(expected), Value::Array(actual)) if expected.len() != actual.len() => {
            Some(format!("{place} has {} elements, expected {}", actual.len(), expected.len()))
        }
        (Value::Array(expected), Value::Array(actual)) => {
            let mut pairs = expected.iter().zip(actual).enumerate();
            pairs.find_map(|(number, (expected, actual))| difference_at(&format!("{place}.{number}"), expected, actual))
        }
        _ if equal(expected, actual) => None,
        _ => Some(format!("{place} is {actual}, expected {expected}")),
    }
}

/// Compares two simple values. Protobuf JSON has 64-bit integers as strings, which also match numbers.
fn equal(expected: &Value, actual: &Value) -> bool {
    match (expected, actual) {
        (Value::Number(number), Value::String(text)) | (Value::String(text), Value::Number(number)) => {
            number.to_string() == *text
        }
        (Value::Number(one), Value::Number(other)) => one == other || one.as_f64() == other.as_f64(),
        _ => expected == actual,
    }
}

/// Finds the value at a path, for example `messages.0.id`.
pub fn find<'a>(path: &str, reply: &'a Value) -> Option<&'a Value> {
    path.split('.').try_fold(reply, |value, part| match value {
        Value::Object(fields) => fields.get(part).or_else(|| fields.get(&to_camel_case(part))),
        Value::Array(elements) => elements.get(part.parse::<usize>().ok()?),
        _ => None,
    })
}

/// Converts a field's name to its JSON name, in camelCase.
fn to_camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |text, word| {
        let mut letters = word.chars();
        letters
            .next()
            .map_or_else(|| text.clone(), |first| format!("{text}{}{}", first.to_uppercase(), letters.as_str()))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn named_fields_must_agree_and_others_do_not_matter() {
        let reply = json!({ "id": "u", "count": "12", "tags": ["a", { "k": 1, "l": 2 }], "lastSeen": 0 });
        for fits in [
            json!({}),
            json!({ "id": "u" }),
            json!({ "count": 12 }),
            json!({ "tags": ["a", { "k": 1.0 }] }),
            json!({ "last_seen": 0 }),
        ] {
            assert_eq!(difference(&fits, &reply), None, "{fits}");
        }
        for (not, place) in [
            (json!({ "id": "v" }), "reply.id is \"u\", expected \"v\""),
            (json!({ "count": 13 }), "reply.count"),
            (json!({ "tags": ["a"] }), "reply.tags has 2 elements, expected 1"),
            (json!({ "tags": ["a", { "k": 2 }] }), "reply.tags.1.k"),
            (json!({ "name": "" }), "reply.name is missing; there are count, id, lastSeen, tags"),
            (json!([]), "reply is"),
        ] {
            let found = difference(&not, &reply).unwrap_or_default();
            assert!(found.starts_with(place), "{not}: {found}");
        }
    }

    #[test]
    fn a_path_leads_through_fields_and_elements() {
        let reply = json!({ "userList": [{ "id": 7 }] });
        assert_eq!(find("userList.0.id", &reply), Some(&json!(7)));
        assert_eq!(find("user_list.0.id", &reply), Some(&json!(7)));
        for nowhere in ["", "userList.1", "userList.x", "userList.0.id.more"] {
            assert_eq!(find(nowhere, &reply), None, "{nowhere:?}");
        }
    }
}
