//! Comparisons in expectations, such as `{ ">=" = 1, "<" = 10 }`.

use std::cmp::Ordering;

use serde_json::{Map, Value};

/// The operators, each with the orders of the actual and the expected value that it accepts.
const OPERATORS: [(&str, &[Ordering]); 5] = [
    ("<", &[Ordering::Less]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">", &[Ordering::Greater]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
];

/// Whether all keys of an expected table are operators.
pub(crate) fn is_comparison(expected: &Map<String, Value>) -> bool {
    !expected.is_empty() && expected.keys().all(|key| OPERATORS.iter().any(|(operator, _)| operator == key))
}

/// Describes the first of the `comparisons` that the `actual` value at `place` does not meet.
pub(crate) fn unmet_comparison(place: &str, comparisons: &Map<String, Value>, actual: &Value) -> Option<String> {
    OPERATORS.iter().find_map(|(operator, accepted)| {
        let bound = comparisons.get(*operator)?;
        match order(actual, bound) {
            Some(order) if accepted.contains(&order) => None,
            Some(_) => Some(format!("{place} is {actual}, expected {operator} {bound}")),
            None => Some(format!("{place} is {actual}, which cannot be compared with {bound}")),
        }
    })
}

/// The order of two numbers, times, texts or truth values. `None` if they are of different kinds.
fn order(actual: &Value, bound: &Value) -> Option<Ordering> {
    // A float would round 64-bit integers, such as times in nanoseconds.
    if let (Some(actual), Some(bound)) = (integer(actual), integer(bound)) {
        return Some(actual.cmp(&bound));
    }
    match (actual, bound) {
        (Value::String(actual), Value::String(bound)) => {
            // Protobuf writes times with 0, 3, 6 or 9 decimals, so the order of their texts can be wrong.
            match (humantime::parse_rfc3339(actual), humantime::parse_rfc3339(bound)) {
                (Ok(actual), Ok(bound)) => Some(actual.cmp(&bound)),
                _ => Some(actual.cmp(bound)),
            }
        }
        (Value::Bool(actual), Value::Bool(bound)) => Some(actual.cmp(bound)),
        _ => float(actual)?.partial_cmp(&float(bound)?),
    }
}

/// Protobuf JSON has 64-bit integers as strings.
fn integer(value: &Value) -> Option<i128> {
    match value {
        Value::Number(number) => number.as_i128(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}

fn float(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::matching::difference;

    #[test]
    fn numbers_times_and_texts_are_ordered_by_their_kind() {
        for (expected, actual) in [
            (json!({ ">": 9 }), json!("10")),
            (json!({ ">": "9" }), json!("10")),
            (json!({ ">=": 2, "<": 2.5 }), json!(2)),
            (json!({ "<=": -1.5 }), json!("-2")),
            (json!({ ">": "18446744073709551614" }), json!("18446744073709551615")),
            (json!({ ">": "2027-01-01T00:00:01Z" }), json!("2027-01-01T00:00:01.500Z")),
            (json!({ "<": "bob" }), json!("ada")),
            (json!({ "!=": "" }), json!("id")),
            (json!({ "!=": true }), json!(false)),
        ] {
            assert_eq!(difference(&expected, &actual), None, "{expected} of {actual}");
        }
    }

    #[test]
    fn an_unmet_comparison_is_named() {
        for (expected, actual, message) in [
            (json!({ ">": 1, "<": 3 }), json!("3"), "reply is \"3\", expected < 3"),
            (json!({ "!=": 3 }), json!("3"), "reply is \"3\", expected != 3"),
            (json!({ ">": 1 }), json!("many"), "reply is \"many\", which cannot be compared with 1"),
            (json!({ "<": 1 }), json!("NaN"), "reply is \"NaN\", which cannot be compared with 1"),
            (json!({ "!=": 1 }), json!([]), "reply is [], which cannot be compared with 1"),
        ] {
            assert_eq!(difference(&expected, &actual).as_deref(), Some(message));
        }
    }

    #[test]
    fn a_map_with_operators_as_its_keys_is_matched_by_its_entries() {
        assert_eq!(difference(&json!({ ">": 3 }), &json!({ ">": 3, "<": 4 })), None);
    }
}
