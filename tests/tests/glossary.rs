//! Checks that no text in this repository uses a word that `docs/glossary.md` bans, so that each thing has one name.
//! The table of banned words is read from that file. Needs no cluster.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// Path of the glossary.
const GLOSSARY: &str = "docs/glossary.md";

/// The heading above the table of banned words.
const HEADING: &str = "## Words we do not use";

/// Files, and folders with a `/` at the end, that may use banned words, each with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[(GLOSSARY, "it says which words are banned")];

/// Folders without texts that people write.
const SKIPPED_FOLDERS: &[&str] = &[".git", "target", "data", "telegraft-dev", "proptest-regressions", "node_modules"];

/// A banned phrase, and its replacement.
#[derive(Debug, PartialEq, Eq)]
struct Ban {
    words: Vec<String>,
    instead: String,
}

impl Ban {
    fn phrase(&self) -> String {
        self.words.join(" ")
    }
}

/// A word of a text, in lower case.
struct Word<'a> {
    text: String,
    line: usize,
    /// The text between this word and the previous one.
    gap: &'a str,
}

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_owned()
}

/// Whether the words of a file are checked. `name` is its path from the root.
fn is_checked(name: &str) -> bool {
    let path = Path::new(name);
    let is_a = |extension: &str| path.extension().is_some_and(|found| found == extension);
    let of_a_kind = ["rs", "md", "proto", "wit", "wat"].iter().any(|extension| is_a(extension));
    let with_text = name == "Makefile"
        || name.starts_with("host/sqlite/tests/scripts/")
        || name.starts_with("host/author/templates/")
        || name.ends_with("clippy.toml");
    (of_a_kind || with_text) && !name.ends_with("package-lock.json")
}

fn checked_files() -> Result<Vec<(String, String)>> {
    let root = root();
    let (mut found, mut folders) = (Vec::new(), vec![root.clone()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("reading {}", folder.display()))? {
            let path = entry?.path();
            let name = path.strip_prefix(&root)?.to_string_lossy().into_owned();
            if path.is_dir() {
                let last = path.file_name().unwrap_or_default().to_string_lossy();
                if !SKIPPED_FOLDERS.contains(&last.as_ref()) {
                    folders.push(path);
                }
            } else if is_checked(&name) {
                let text = fs::read_to_string(&path).with_context(|| format!("reading {name}"))?;
                found.push((name, text));
            }
        }
    }
    found.sort();
    ensure!(found.len() > 40, "only {} files below {}: is this the repository?", found.len(), root.display());
    Ok(found)
}

/// Splits a text into words. An identifier has several: `NextIndex` and `next_index` are `next` and `index`.
fn words(text: &str) -> Vec<Word<'_>> {
    let mut words: Vec<Word<'_>> = Vec::new();
    let (mut line, mut ended, mut before) = (1, 0, ' ');
    let mut begun = None;
    // Add a character after the end, which ends the last word.
    for (at, char) in text.char_indices().chain([(text.len(), ' ')]) {
        let in_word = char.is_alphanumeric();
        let camel = before.is_lowercase() && char.is_uppercase();
        if let Some(start) = begun
            && (!in_word || camel)
        {
            words.push(Word { text: text[start..at].to_lowercase(), line, gap: &text[ended..start] });
            (begun, ended) = (None, at);
        }
        if in_word && begun.is_none() {
            begun = Some(at);
        }
        line += usize::from(char == '\n');
        before = char;
    }
    words
}

/// Whether a phrase may continue across the text between two words: blanks, an underscore in an identifier, or the end
/// of a line within a comment, a text or a table.
fn joins(gap: &str) -> bool {
    let within_a_line = |char: char| char.is_whitespace() || char == '_';
    let over_a_line = |char: char| char.is_whitespace() || "/!#*|\\".contains(char);
    gap.chars().all(within_a_line) || (gap.contains('\n') && gap.chars().all(over_a_line))
}

/// The rows of the table under a heading, without its header. The cells are trimmed.
fn table<'a>(text: &'a str, heading: &str) -> Result<Vec<Vec<&'a str>>> {
    let mut section = text.lines().skip_while(|line| *line != heading);
    ensure!(section.next().is_some(), "no heading {heading:?}");
    let rows: Vec<Vec<&str>> = section
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim().trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    ensure!(rows.len() > 2, "no table under {heading:?}");
    Ok(rows.into_iter().skip(2).collect())
}

/// The bans in a glossary.
fn bans(glossary: &str) -> Result<Vec<Ban>> {
    let mut bans: Vec<Ban> = Vec::new();
    for row in table(glossary, HEADING)? {
        let [banned, instead] = row[..] else { anyhow::bail!("a row with {} columns: {row:?}", row.len()) };
        ensure!(!instead.is_empty(), "nothing to write in the place of {banned}");
        let phrases: Vec<&str> = banned.split('`').skip(1).step_by(2).collect();
        ensure!(!phrases.is_empty(), "no phrase in backticks: {banned:?}");
        for phrase in phrases {
            let ban = Ban {
                words: words(phrase).into_iter().map(|word| word.text).collect(),
                instead: instead.replace('`', ""),
            };
            ensure!(!ban.words.is_empty(), "a phrase without words: {banned:?}");
            ensure!(bans.iter().all(|other| other.words != ban.words), "{phrase:?} is banned twice");
            bans.push(ban);
        }
    }
    Ok(bans)
}

/// Finds banned phrases in a text. Returns the line and the ban of each.
fn offenses<'b>(text: &str, bans: &'b [Ban]) -> Vec<(usize, &'b Ban)> {
    let words = words(text);
    let mut found = Vec::new();
    for at in 0..words.len() {
        let says = |ban: &&Ban| {
            let Some(here) = words.get(at..at + ban.words.len()) else { return false };
            here.iter().zip(&ban.words).all(|(word, banned)| word.text == *banned)
                && here.iter().skip(1).all(|word| joins(word.gap))
        };
        found.extend(bans.iter().filter(says).map(|ban| (words[at].line, ban)));
    }
    found
}

fn may_say(name: &str) -> bool {
    EXCEPTIONS.iter().any(|(path, _)| *path == name || (path.ends_with('/') && name.starts_with(path)))
}

#[test]
fn one_thing_has_one_name() -> Result<()> {
    let files = checked_files()?;
    let glossary = fs::read_to_string(root().join(GLOSSARY)).with_context(|| format!("reading {GLOSSARY}"))?;
    let bans = bans(&glossary)?;
    ensure!(bans.len() > 10, "only {} phrases are banned", bans.len());
    let (mut wrong, mut counts) = (Vec::new(), BTreeMap::new());
    for (name, text) in files.iter().filter(|(name, _)| !may_say(name)) {
        for (line, ban) in offenses(text, &bans) {
            let folder = name.split_once('/').map_or(".", |(folder, _)| folder);
            *counts.entry((ban.phrase(), folder)).or_insert(0) += 1;
            wrong.push(format!("{name}:{line}: \"{}\": write {}", ban.phrase(), ban.instead));
        }
    }
    let counts: Vec<String> = counts
        .iter()
        .map(|((phrase, folder), count): (_, &usize)| format!("{count:5}  {phrase:24} {folder}"))
        .collect();
    ensure!(
        wrong.is_empty(),
        "words that {GLOSSARY} bans:\n  {}\n\nby phrase and folder:\n{}",
        wrong.join("\n  "),
        counts.join("\n")
    );
    Ok(())
}

#[test]
fn an_exception_is_there_and_has_a_reason() -> Result<()> {
    for (path, reason) in EXCEPTIONS {
        ensure!(root().join(path).exists() && !reason.is_empty(), "EXCEPTIONS: {path} is gone or has no reason");
    }
    Ok(())
}

#[test]
fn the_terms_are_in_order_and_explained_once() -> Result<()> {
    let glossary = fs::read_to_string(root().join(GLOSSARY))?;
    let rows = table(&glossary, "# Glossary")?;
    let mut terms: Vec<String> = Vec::new();
    for row in rows {
        ensure!(row.len() == 2 && row.iter().all(|cell| !cell.is_empty()), "not a term with its meaning: {row:?}");
        terms.push(row[0].to_lowercase());
    }
    ensure!(terms.is_sorted(), "the terms are not in alphabetical order: {terms:?}");
    ensure!(terms.windows(2).all(|pair| pair[0] != pair[1]), "a term is explained twice");
    Ok(())
}

/// A glossary whose banned words do not occur in this repository.
const SAMPLE: &str = "\
# Glossary

| term | meaning |
|---|---|
| host | a process |

## Words we do not use

Some prose.

| do not write | write |
|---|---|
| `zorkmid`, `zorkmids` | `coin` |
| `grues at dusk` | grues in the evening |

| not | this table |
|---|---|
| `host` | x |
";

fn said(text: &str) -> Result<Vec<(usize, String)>> {
    let bans = bans(SAMPLE)?;
    Ok(offenses(text, &bans).into_iter().map(|(line, ban)| (line, ban.phrase())).collect())
}

#[test]
fn the_table_is_read_as_it_stands() -> Result<()> {
    let bans = bans(SAMPLE)?;
    let read: Vec<(String, &str)> = bans.iter().map(|ban| (ban.phrase(), ban.instead.as_str())).collect();
    let expected = [("zorkmid", "coin"), ("zorkmids", "coin"), ("grues at dusk", "grues in the evening")]
        .map(|(a, b)| (a.to_owned(), b));
    ensure!(read == expected, "{read:?}");
    Ok(())
}

#[test]
fn a_table_that_says_nothing_is_refused() {
    for (from, to) in [
        ("## Words we do not use", "## Words"),
        ("| `zorkmid`, `zorkmids` | `coin` |", "| zorkmid | coin |"),
        ("| grues in the evening |", "| |"),
        ("`zorkmids`", "`zorkmid`"),
    ] {
        let text = SAMPLE.replace(from, to);
        assert!(text != SAMPLE && bans(&text).is_err(), "{from:?} was replaced by {to:?}, and nobody minds");
    }
}

#[test]
fn a_phrase_is_found_at_word_boundaries_in_any_case() -> Result<()> {
    for text in ["a zorkmid.", "A Zorkmid", "ZORKMID_MAX", "a_zorkmid_b", "ZorkmidBag", "bag.zorkmid()", "`zorkmid`"] {
        ensure!(said(text)? == [(1, "zorkmid".to_owned())], "{text:?}: {:?}", said(text)?);
    }
    for text in ["zorkmidian", "azorkmid", "zork mid", "host"] {
        ensure!(said(text)?.is_empty(), "{text:?}: {:?}", said(text)?);
    }
    Ok(())
}

#[test]
fn a_phrase_is_found_over_the_end_of_a_line() -> Result<()> {
    for text in [
        "x\n/// of grues at\n    /// dusk",
        "x\n grues\n at dusk",
        "x\n# grues at\n# dusk",
        "x\n \"grues at \\\n dusk\"",
        "x\n fn grues_at_dusk() {}",
    ] {
        let said = said(text)?;
        ensure!(said == [(2, "grues at dusk".to_owned())], "{text:?}: {said:?}");
    }
    for text in ["grues at. Dusk", "grues / at dusk", "grues (at) dusk"] {
        ensure!(said(text)?.is_empty(), "{text:?}: {:?}", said(text)?);
    }
    Ok(())
}

#[test]
fn the_right_files_are_checked() {
    for name in [
        "README.md",
        "docs/internals/write-path.md",
        "Makefile",
        "wit/machine.wit",
        "proto/telegraft/v1/telegraft.proto",
        "host/program/src/main.rs",
        "host/author/templates/python/README.md.template",
    ] {
        assert!(is_checked(name), "{name}");
    }
    for name in ["Cargo.lock", "host/author/templates/javascript/package-lock.json", "tests/x.bin"] {
        assert!(!is_checked(name), "{name}");
    }
}
