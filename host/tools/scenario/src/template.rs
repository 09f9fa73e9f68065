//! Variables in requests and expectations. A text that is exactly `$name` becomes the variable's value, of any type.
//! `{{name}}` inside a text is replaced with the value's text. `$$` at the beginning of a text is one `$`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Values by name.
pub type Variables = BTreeMap<String, Value>;

/// Whether a text can be a variable's name.
pub fn is_name(text: &str) -> bool {
    let mut letters = text.chars();
    letters.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_')
        && letters.all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}

/// The names of the variables that a value uses.
pub fn variables_in(value: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    // This call replaces nothing, and only records each name.
    let _ = map_strings(value, &mut |text| {
        replace(text, &mut |name| {
            found.insert(name.to_owned());
            Some(Value::Null)
        })
    });
    found
}

/// Returns the value with its variables replaced.
///
/// # Errors
/// Fails if a variable does not exist. The message names it.
pub fn fill(value: &Value, variables: &Variables) -> Result<Value, String> {
    map_strings(value, &mut |text| replace(text, &mut |name| variables.get(name).cloned()))
}

/// Copies `value`, and replaces each string in it, at any depth, with what `with` returns for it. The names of fields
/// stay as they are.
fn map_strings(value: &Value, with: &mut dyn FnMut(&str) -> Result<Value, String>) -> Result<Value, String> {
    Ok(match value {
        Value::String(text) => with(text)?,
        Value::Array(elements) => {
            Value::Array(elements.iter().map(|element| map_strings(element, with)).collect::<Result<_, _>>()?)
        }
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| Ok((name.clone(), map_strings(value, with)?));
            Value::Object(fields.iter().map(field).collect::<Result<_, String>>()?)
        }
        plain => plain.clone(),
    })
}

/// Replaces the variables in one text. `value_of` returns `None` for a variable that does not exist.
fn replace(text: &str, value_of: &mut dyn FnMut(&str) -> Option<Value>) -> Result<Value, String> {
    if let Some(rest) = text.strip_prefix("$$") {
        return Ok(Value::String(format!("${rest}")));
    }
    let missing = |name: &str| format!("there is no variable {name:?} here; `save` creates one");
    if let Some(name) = text.strip_prefix('$').filter(|name| is_name(name)) {
        return value_of(name).ok_or_else(|| missing(name));
    }
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let Some((name, behind)) = after.split_once("}}") else { break };
        let name = name.trim();
        let value = value_of(name).ok_or_else(|| missing(name))?;
        result.push_str(before);
        match value {
            Value::String(words) => result.push_str(&words),
            other => result.push_str(&other.to_string()),
        }
        rest = behind;
    }
    result.push_str(rest);
    Ok(Value::String(result))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variables_keep_their_type_alone_and_become_text_inside_a_text() {
        let variables = Variables::from([("n".to_owned(), json!(7)), ("who".to_owned(), json!("ada"))]);
        let filled = fill(&json!({ "a": "$n", "b": ["{{who}} has {{ n }}", "$$n", "$5", "{{open"] }), &variables);
        assert_eq!(filled, Ok(json!({ "a": 7, "b": ["ada has 7", "$n", "$5", "{{open"] })));
        assert!(fill(&json!("$other"), &variables).unwrap_err().contains("\"other\""));
        assert!(fill(&json!("a {{other}}"), &variables).is_err());
    }

    #[test]
    fn the_names_used_are_found_everywhere() {
        let value = json!({ "a": "$n", "b": [{ "c": "{{x}}{{ y }}" }, 3, "$$z"] });
        assert_eq!(variables_in(&value), ["n", "x", "y"].map(str::to_owned).into());
    }
}
