//! Parses TOML that has secrets. The parser's own errors quote the text, so they are replaced.

use anyhow::{anyhow, bail};
use serde::de::DeserializeOwned;
use toml::{Table, Value};

/// The value of the key `format` in the files that this version reads and writes.
pub(super) const FORMAT: i64 = 1;

/// Parses a text. An error names only the line.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    toml::from_str(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        anyhow!("it is damaged or incomplete at line {line}")
    })
}

/// Checks the key `format` of a file.
pub(super) fn check_format(table: &Table) -> anyhow::Result<()> {
    match table.get("format").and_then(Value::as_integer) {
        Some(FORMAT) => Ok(()),
        Some(format) if format > FORMAT => bail!("a later version of Telegraft has written it: use that version"),
        _ => bail!("it lacks the line `format = {FORMAT}`, so it is another kind of file, or incomplete"),
    }
}
