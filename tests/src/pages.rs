//! The pages of the manual, and the other files, that are generated from the program.

use std::{env, fs};

use anyhow::{Result, ensure};

use crate::repository::in_repository;

/// Compares a page of `docs/reference` with what it should be. With `UPDATE_GOLDENFILES=1`, writes it instead.
///
/// # Errors
///
/// If the page is outdated.
pub fn ensure_current(name: &str, text: &str) -> Result<()> {
    let text = format!("{}\n\n<!-- Generated from the program by `make reference`. -->\n", text.trim_end());
    ensure_file_current(&format!("docs/reference/{name}.md"), &text)
}

/// Like [`ensure_current`], for any generated file. `path` begins at the repository's root.
///
/// # Errors
///
/// If the file is outdated.
pub fn ensure_file_current(path: &str, text: &str) -> Result<()> {
    let file = in_repository(path);
    if env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        fs::write(&file, text)?;
    }
    let found = fs::read_to_string(&file).unwrap_or_default();
    let first = text.lines().zip(found.lines()).find(|(wanted, found)| wanted != found);
    ensure!(found == text, "{path} is outdated, and `make reference` writes it. Wanted and found: {first:#?}");
    Ok(())
}

/// A text as the cell of a table in Markdown. Code between backticks stays code.
pub fn cell(text: &str) -> String {
    let escaped = |(at, part): (usize, &str)| match at % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escaped).collect::<Vec<_>>().join("`").replace('|', "\\|")
}
