//! A statement of a script. Its notation keeps long values short, so that a person can read a failed script.
//!
//! | notation | meaning |
//! |---|---|
//! | `?text(ab, 2048 + -1)` | a parameter: a text of 2,047 bytes, which repeats `ab`. An underscore stands for a space |
//! | `?blob(ab, 2048 + -1)` | the same as a blob |
//! | `{ab*3}` | `ababab` |
//! | `[execute]`, `[select]` at the beginning | the function of the store that runs the statement |

use std::fmt;

use telegraft_machine::Value;

/// The function of the store that runs a statement. `guest.wat` knows these numbers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StoreFunction {
    Execute = 0,
    Query = 1,
    Select = 2,
}

#[derive(Clone)]
pub struct Statement {
    notation: String,
    pub function: StoreFunction,
    pub sql: String,
    pub parameters: Vec<Value>,
}

impl Statement {
    /// Without a tag, a statement that can return rows runs with `query`, and any other with `execute`.
    pub fn parse(notation: &str) -> Statement {
        let notation = notation.split_whitespace().collect::<Vec<_>>().join(" ");
        let (function, text) = if let Some(text) = notation.strip_prefix("[execute] ") {
            (StoreFunction::Execute, text)
        } else if let Some(text) = notation.strip_prefix("[select] ") {
            (StoreFunction::Select, text)
        } else if notation.starts_with("SELECT") || notation.contains("RETURNING") {
            (StoreFunction::Query, notation.as_str())
        } else {
            (StoreFunction::Execute, notation.as_str())
        };
        let (sql, parameters) = take_parameters(&expand_repetitions(text));
        Statement { notation, function, sql, parameters }
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.notation)
    }
}

fn expand_repetitions(text: &str) -> String {
    let mut parts = text.split('{');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (repetition, after) = part.split_once('}').expect("a closing brace");
        let (unit, count) = repetition.rsplit_once('*').expect("a repetition");
        expanded.push_str(&unit.repeat(count.parse().expect("a count")));
        expanded.push_str(after);
    }
    expanded
}

/// Leaves a `?` for each parameter, and returns their values beside the SQL.
fn take_parameters(text: &str) -> (String, Vec<Value>) {
    let mut parts = text.split('?');
    let mut sql = parts.next().unwrap_or_default().to_owned();
    let mut parameters = Vec::new();
    for part in parts {
        sql.push('?');
        if let Some((kind @ ("text" | "blob"), rest)) = part.split_once('(') {
            let (arguments, after) = rest.split_once(')').expect("a closing parenthesis");
            let content = parameter_content(arguments);
            parameters.push(if kind == "text" { Value::Text(content) } else { Value::Blob(content.into_bytes()) });
            sql.push_str(after);
        } else {
            sql.push_str(part);
        }
    }
    (sql, parameters)
}

/// The text for arguments such as `ab, 2048 + -1`. It repeats only whole units, and is filled up with spaces.
fn parameter_content(arguments: &str) -> String {
    let (unit, sum) = arguments.split_once(", ").expect("a unit and a length");
    let length: isize = sum.split(" + ").map(|term| term.parse::<isize>().expect("a number")).sum();
    let length = usize::try_from(length).expect("a length");
    unit.replace('_', " ").repeat(length / unit.len()) + &" ".repeat(length % unit.len())
}
