//! Formats output: tables for people, JSON for programs, colors only on a terminal; also counts, digests and paths.

use std::{
    io::{self, IsTerminal},
    path::Path,
    time::{Duration, SystemTime},
};

use comfy_table::{Cell, CellAlignment, Color, Table, presets};
use serde_json::Value;
pub use telegraft_ports::sizes::format_count;

use crate::{failure::Failure, safe_text::SafeText, streams::stdout_line};

/// The format of a command's output.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// Whether to print JSON instead of text.
    pub json: bool,
    /// Whether to use colors: stdout is a terminal and NO_COLOR is not set.
    pub color: bool,
}

impl Output {
    /// Chooses the format from the command line and the terminal.
    pub fn new(json: bool) -> Self {
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Self { json, color: !json && !plain && io::stdout().is_terminal() }
    }

    /// Prints one line on stdout. If that fails, the command fails at its end.
    pub fn line(&self, text: &str) {
        self.print(&SafeText::new(text));
    }

    /// Like [`Self::line`], for a text that may have colors.
    pub fn print(&self, text: &SafeText) {
        stdout_line(text);
    }

    /// Prints a JSON document: indented on a terminal, one line for a pipe.
    pub fn json(&self, value: &Value) -> Result<(), Failure> {
        let text =
            if io::stdout().is_terminal() { serde_json::to_string_pretty(value) } else { serde_json::to_string(value) };
        self.line(&text.map_err(|error| Failure::refused(format!("cannot print the result as JSON: {error}")))?);
        Ok(())
    }

    /// Creates a table with these headings.
    pub fn table(&self, headings: &[&str]) -> Table {
        let mut table = Table::new();
        table
            .load_style(presets::NOTHING)
            .set_header(headings.iter().map(|text| self.heading(text)).collect::<Vec<_>>());
        if !self.color {
            table.force_no_tty();
        }
        table
    }

    /// Prints a table without trailing spaces.
    pub fn print_table(&self, table: &Table) {
        self.print(&SafeText::table(table));
    }

    fn heading(&self, text: &str) -> Cell {
        let cell = Cell::new(text.to_uppercase());
        if self.color { cell.fg(Color::DarkGrey) } else { cell }
    }

    /// A table cell with a good state, green on a terminal.
    pub fn good(&self, text: impl ToString) -> Cell {
        self.colored(text, Color::Green)
    }

    /// A table cell with a state that needs attention, red on a terminal.
    pub fn bad(&self, text: impl ToString) -> Cell {
        self.colored(text, Color::Red)
    }

    /// A verdict, green or red on a terminal.
    pub fn verdict(&self, text: &str, good: bool) -> SafeText {
        if self.color { SafeText::new(text).colored(good) } else { SafeText::new(text) }
    }

    fn colored(&self, text: impl ToString, color: Color) -> Cell {
        let cell = Cell::new(text.to_string());
        if self.color { cell.fg(color) } else { cell }
    }
}

/// A table cell with a right-aligned number.
pub fn number_cell(value: impl ToString) -> Cell {
    Cell::new(value.to_string()).set_alignment(CellAlignment::Right)
}

/// The first digits of a digest: enough to identify a module.
pub fn short_digest(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}

/// Formats a count with its noun: `1 command`, `2,000 commands`.
pub fn counted(number: u64, thing: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{} {thing}{ending}", format_count(number))
}

/// A path, quoted for a shell if necessary.
pub fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-+,:@%".contains(letter);
    if !text.is_empty() && text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Formats a time in UTC, to the second. A time beyond the year 9999 is printed in microseconds.
pub fn format_time(time_us: u64) -> String {
    /// 9999-12-31T23:59:59Z, the last time that RFC 3339 can represent.
    const LAST_SECOND: u64 = 253_402_300_799;
    if time_us / 1_000_000 > LAST_SECOND {
        return format!("{time_us} us");
    }
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_micros(time_us)).to_string()
}

/// Formats nanoseconds in a suitable unit.
pub fn format_elapsed(nanoseconds: u64) -> String {
    let value = nanoseconds as f64;
    match nanoseconds {
        0 => "0".to_owned(),
        1..1_000_000 => format!("{:.1} µs", value / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} ms", value / 1e6),
        _ => format!("{:.2} s", value / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_is_singular_and_any_other_number_is_plural() {
        for (number, text) in [(0, "0 commands"), (1, "1 command"), (2, "2 commands"), (1_000, "1,000 commands")] {
            assert_eq!(counted(number, "command"), text);
        }
    }

    #[test]
    fn a_path_is_quoted_if_a_shell_would_split_it() {
        for (path, text) in [("a/b-1.wasm", "a/b-1.wasm"), ("my poll.wasm", "'my poll.wasm'"), ("it's", r"'it'\''s'")] {
            assert_eq!(quoted(Path::new(path)), text);
        }
    }

    #[test]
    fn a_table_without_a_terminal_has_no_color_and_no_trailing_blanks() {
        let output = Output { json: false, color: false };
        let mut table = output.table(&["host", "state"]);
        table
            .add_row(vec![number_cell(1), output.good("ok")])
            .add_row(vec![number_cell(20), output.bad("unreachable")]);
        let text = SafeText::table(&table);
        assert!(text.starts_with("HOST"), "{text:?}");
        assert!(!text.contains('\u{1b}'), "{text:?}");
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines, text.lines().collect::<Vec<_>>(), "{text:?}");
        assert!(lines[0].contains("HOST") && lines[2].contains("unreachable"), "{text}");
        assert_eq!(
            lines[1].find('1').map(|at| at + 1),
            lines[2].find("20").map(|at| at + 2),
            "numbers are right-aligned:\n{text}"
        );
    }

    #[test]
    fn colored_headings_are_above_their_columns() {
        let mut table = Output { json: false, color: true }.table(&["host"]);
        table.add_row(vec!["one"]).enforce_styling();
        let text = SafeText::table(&table);
        let (heading, row) = text.split_once('\n').unwrap();
        assert!(heading.starts_with('\u{1b}') && heading.contains("mHOST"), "{text:?}");
        assert!(row.starts_with("one"), "{text:?}");
    }

    #[test]
    fn times_are_shown_in_a_suitable_unit() {
        for (ns, text) in [(0, "0"), (1_500, "1.5 µs"), (2_500_000, "2.5 ms"), (61_000_000_000, "61.00 s")] {
            assert_eq!(format_elapsed(ns), text);
        }
    }

    #[test]
    fn long_numbers_are_grouped() {
        for (number, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(format_count(number), text);
        }
    }

    #[test]
    fn a_short_digest_never_splits_a_letter() {
        assert_eq!(short_digest("0123456789abcdef"), "0123456789ab");
        assert_eq!(short_digest("ab"), "ab");
    }
}
