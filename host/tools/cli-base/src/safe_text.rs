//! Text that is safe to print. Modules, callers and files choose much of what the command line prints, and none of it
//! may control a terminal. The function `escaped` replaces control characters, and the functions of `streams` print
//! only text that has passed through it.

use std::{
    borrow::Cow,
    fmt::{self, Display},
    ops::Deref,
};

use comfy_table::{Cell, Row, Table};

/// Text in which only this program's own colors are escape sequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafeText(String);

impl SafeText {
    /// Any text. Its line feeds and tabs stay.
    pub fn new(text: impl Display) -> Self {
        Self(escaped(&text.to_string(), "\n\t").into_owned())
    }

    /// A table without its leading empty column and without trailing spaces. Each row has one line.
    pub fn table(table: &Table) -> Self {
        let safe_cell = |cell: &Cell| match one_line(&cell.content()) {
            Cow::Borrowed(_) => cell.clone(),
            Cow::Owned(text) => Cell::new(text),
        };
        let safe_row = |row: &Row| row.cell_iter().map(safe_cell).collect::<Vec<_>>();
        // A table's cells cannot be changed, so the escaped cells go into a copy.
        let mut copy = Table::new();
        copy.load_style(table.style()).force_no_tty().add_rows(table.row_iter().map(safe_row));
        if let Some(header) = table.header() {
            copy.set_header(safe_row(header));
        }
        if table.should_style() {
            copy.enforce_styling();
        }
        // Otherwise the blank before a colored text would be a part of it, and would not be removed.
        copy.style_text_only();
        let text = copy.trim_fmt();
        Self(text.lines().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n"))
    }

    /// The text in green or in red.
    pub fn colored(self, is_good: bool) -> Self {
        // SGR 32 and 31: green and red (ECMA-48, 8.3.117).
        Self(format!("\u{1b}[{}m{}\u{1b}[0m", if is_good { 32 } else { 31 }, self.0))
    }

    /// This text, followed by another.
    pub fn and(self, more: &Self) -> Self {
        Self(self.0 + &more.0)
    }
}

impl Deref for SafeText {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Display for SafeText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Escapes an untrusted text, including its line feeds, so that it stays within one line.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escaped(text, "")
}

/// Formats an untrusted text that may have several lines. Each line after the first begins with `|`, so that it cannot
/// be mistaken for a line of this program, such as "what to do".
pub fn marked_lines(text: &str) -> String {
    text.lines().collect::<Vec<_>>().join("\n    | ")
}

/// Replaces the characters that control a terminal, except for those in `kept`. The escapes are JSON's, and serialized
/// JSON has such characters only within strings, so it stays valid and keeps its value.
fn escaped<'a>(text: &'a str, kept: &str) -> Cow<'a, str> {
    let is_unsafe = |letter: char| is_control(letter) && !kept.contains(letter);
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            _ if !is_unsafe(letter) => safe.push(letter),
            '\n' | '\r' | '\t' => safe.extend(letter.escape_default()),
            _ => safe.push_str(&format!("\\u{:04x}", u32::from(letter))),
        }
    }
    Cow::Owned(safe)
}

/// Whether this is a C0 or C1 control, DEL, a separator of lines or paragraphs, or has Unicode's property
/// `Bidi_Control`.
fn is_control(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::output::Output;

    const HOSTILE: &str = "\u{1b}]0;x\u{7}\r\u{7f}\u{9b}2J\u{202e}\u{2067}\u{2028}";
    const ESCAPED: &str = r"\u001b]0;x\u0007\r\u007f\u009b2J\u202e\u2067\u2028";

    #[test]
    fn controls_are_escaped_and_all_other_text_stays() {
        assert_eq!(&*SafeText::new(HOSTILE), ESCAPED);
        let harmless = "grüße \\ \"שלום\" 👩\u{200d}🔬\tand\nmore";
        assert_eq!(&*SafeText::new(harmless), harmless);
        assert_eq!(one_line("a\nb\tc"), r"a\nb\tc");
        assert_eq!(marked_lines("no\r\n  what to do: harm\n"), "no\n    |   what to do: harm");
    }

    #[test]
    fn json_keeps_its_value() {
        let every: String = ('\0'..='\u{3000}').flat_map(|letter| ['\\', letter]).collect();
        let value = json!({ HOSTILE: [every] });
        for text in [format!("{value}"), format!("{value:#}")] {
            let shown = SafeText::new(text);
            assert!(!shown.contains(|letter| is_control(letter) && letter != '\n'));
            assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), value);
        }
    }

    #[test]
    fn a_cell_stays_in_its_row_and_the_colors_of_others_stay() {
        let output = Output { json: false, color: true };
        let mut table = output.table(&["name", "state"]);
        table.add_row([Cell::new("a\nb"), output.good("ok")]).add_row([output.bad(HOSTILE), Cell::new("x")]);
        let shown = SafeText::table(table.enforce_styling());
        let [_, first, second] = shown.lines().collect::<Vec<_>>()[..] else { panic!("{shown:?}") };
        assert!(first.starts_with(r"a\nb") && first.contains("mok\u{1b}["), "{first:?}");
        assert_eq!(second, format!("{ESCAPED}  x"));
    }
}
