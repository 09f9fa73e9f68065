//! Parses the lines of a script: abbreviated texts, parameters, and tags.

use std::collections::BTreeSet;

use telegraft_sqlite::Value;

/// Separates a statement from its parameters.
const PARAMS: &str = " <- ";

/// The tags of one statement.
#[derive(Clone, Debug, Default)]
pub struct Tags {
    pub names: BTreeSet<String>,
    /// Runs the statement once for each of these numbers.
    pub numbers: Option<std::ops::RangeInclusive<u64>>,
}

const TAGS: &[&str] = &["canceled", "columns", "effects", "execute", "kept", "query", "read", "select", "steps"];

impl Tags {
    pub fn parse<'a>(tags: impl IntoIterator<Item = &'a String>) -> Result<Tags, String> {
        let mut parsed = Tags::default();
        for tag in tags {
            if let Some((first, last)) = tag.split_once("..") {
                let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{tag} is no range of numbers"));
                parsed.numbers = Some(number(first)?..=number(last)?);
            } else if TAGS.contains(&tag.as_str()) {
                parsed.names.insert(tag.clone());
            } else {
                return Err(format!("unknown tag {tag}: there are {}, and ranges like 1..9", TAGS.join(", ")));
            }
        }
        Ok(parsed)
    }

    pub fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }
}

/// The statement's text and its parameters.
pub fn statement(line: &str, number: Option<u64>) -> Result<(String, Vec<Value>), String> {
    let (sql, params) = match line.rsplit_once(PARAMS) {
        Some((sql, params)) => (sql, Some(params)),
        None => (line, None),
    };
    let params = params.map_or(Ok(Vec::new()), |params| split(params).into_iter().map(value).collect())?;
    Ok((expand(sql, number)?, params))
}

/// Expands braces: `{TEXT*N}` is the text N times, `{i}` and `{i-1}` are the number of a repeated statement and the
/// previous one, `{nul}` is the NUL character. Other braces stay.
fn expand(sql: &str, number: Option<u64>) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = sql;
    while let Some(at) = rest.find('{') {
        let (before, after) = rest.split_at(at);
        out.push_str(before);
        let rest_after_brace = after.get(1..).unwrap_or_default();
        // Only innermost braces are expanded, so the next brace must be a closing one.
        let inside = match rest_after_brace.find(['{', '}']) {
            Some(end) if rest_after_brace[end..].starts_with('}') => rest_after_brace.get(..end),
            _ => None,
        };
        let put = match inside {
            Some("nul") => Some("\0".to_owned()),
            Some("i") => Some(number.ok_or("{i} stands for the number of a repeated statement")?.to_string()),
            Some("i-1") => Some((number.ok_or("{i-1} stands for a number")? - 1).to_string()),
            Some(inside) => inside.rsplit_once('*').and_then(|(text, n)| Some(text.repeat(n.parse().ok()?))),
            None => None,
        };
        match (put, inside) {
            (Some(put), Some(inside)) => {
                out.push_str(&put);
                rest = after.get(inside.len() + 2..).unwrap_or_default();
            }
            _ => {
                out.push('{');
                rest = after.get(1..).unwrap_or_default();
            }
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Splits parameters at commas outside of quotes.
fn split(params: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut from = 0;
    let mut quoted = false;
    for (at, c) in params.char_indices() {
        match c {
            '\'' => quoted = !quoted,
            ',' if !quoted => {
                parts.push(params[from..at].trim());
                from = at + 1;
            }
            _ => (),
        }
    }
    parts.push(params[from..].trim());
    parts
}

/// Parses a parameter: a SQL literal, or `text(N)` and `blob(N)` for values of N bytes.
fn value(text: &str) -> Result<Value, String> {
    let length =
        |name: &str| -> Option<usize> { text.strip_prefix(name)?.strip_prefix('(')?.strip_suffix(')')?.parse().ok() };
    let quoted = |prefix: &str| text.strip_prefix(prefix)?.strip_prefix('\'')?.strip_suffix('\'');
    if text == "null" {
        Ok(Value::Null)
    } else if let Ok(integer) = text.parse() {
        Ok(Value::Integer(integer))
    } else if let Ok(real) = text.parse() {
        Ok(Value::Real(real))
    } else if let Some(bytes) = length("text") {
        Ok(Value::Text("a".repeat(bytes)))
    } else if let Some(bytes) = length("blob") {
        Ok(Value::Blob(vec![0; bytes]))
    } else if let Some(hex) = quoted("x") {
        let byte = |i: usize| hex.get(2 * i..2 * i + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let bytes: Option<Vec<u8>> = (0..hex.len().div_ceil(2)).map(byte).collect();
        bytes.map(Value::Blob).ok_or_else(|| format!("{text} is no blob"))
    } else {
        quoted("").map(|text| Value::Text(text.replace("''", "'"))).ok_or_else(|| format!("{text} is no parameter"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braces_and_parameters_mean_what_they_say() {
        let of = |line| statement(line, Some(7)).unwrap();
        assert_eq!(of("SELECT '{ab*3}' || '{\"a\":1}'"), ("SELECT 'ababab' || '{\"a\":1}'".to_owned(), vec![]));
        assert_eq!(of("v{i} on v{i-1}{nul}").0, "v7 on v6\0");
        let (sql, params) = of("SELECT ?1 <- 1, 1.5, 'it''s, well', x'00ff', null, text(2), blob(1)");
        assert_eq!(sql, "SELECT ?1");
        let [one, real, text, blob, null, long, zero] = &params[..] else { panic!("{params:?}") };
        assert_eq!([one, real, null], [&Value::Integer(1), &Value::Real(1.5), &Value::Null]);
        assert_eq!([text, long], [&Value::Text("it's, well".to_owned()), &Value::Text("aa".to_owned())]);
        assert_eq!([blob, zero], [&Value::Blob(vec![0, 255]), &Value::Blob(vec![0])]);
        assert!(statement("SELECT {i}", None).is_err());
        assert!(statement("SELECT ?1 <- what", None).is_err());
    }
}
