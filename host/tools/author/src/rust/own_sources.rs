//! Reads the author's files as tokens, for the checks that cannot be made on the compiled module.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// One of the author's files.
pub(super) struct SourceFile {
    /// Relative to the project.
    pub path: PathBuf,
    pub text: String,
}

/// Those of the project's own files that cargo's file `dependencies` lists for the module.
pub(super) fn read(project: &Path, dependencies: &Path) -> Vec<SourceFile> {
    // The file is a rule for make, which escapes the blanks in paths.
    let rule = fs::read_to_string(dependencies).unwrap_or_default().replace("\\ ", "\0");
    let mut sources = Vec::new();
    for file in rule.split_whitespace().skip(1).map(|file| project.join(file.replace('\0', " "))) {
        let Ok(own) = file.strip_prefix(project) else { continue };
        let is_other =
            ["telegraft", ".telegraft", "target"].iter().any(|it| own.starts_with(it)) || own.ends_with("build.rs");
        if !is_other && own.extension().is_some_and(|extension| extension == "rs") {
            sources.push(SourceFile { path: own.to_owned(), text: fs::read_to_string(&file).unwrap_or_default() });
        }
    }
    sources
}

/// The tokens of a file with their lines, except those of items that are only for tests or for other targets.
pub(super) fn module_tokens(source: &str) -> Vec<(usize, &str)> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = tokens(source).into_iter().unzip();
    let mut kept = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        if let ["#", "[", "test", ..]
        | ["#", "[", "cfg", "(", "test" | "unix" | "windows", ..]
        | ["#", "[", "cfg", "(", "not", "(", "target_family" | "target_arch", ..] = tokens[at..]
        {
            at += item_length(&tokens[at..]);
        } else {
            kept.push((lines[at], tokens[at]));
            at += 1;
        }
    }
    kept
}

/// The number of tokens up to the end of the first item or statement.
pub(super) fn item_length(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let is_last = |token: &&str| {
        depth += i32::from(["(", "[", "{"].contains(token)) - i32::from([")", "]", "}"].contains(token));
        depth <= 0 && [";", "}"].contains(token)
    };
    tokens.iter().position(is_last).map_or(tokens.len(), |last| last + 1)
}

/// The words and the other characters of a file, with their lines, without comments and literals.
fn tokens(source: &str) -> Vec<(usize, &str)> {
    let mut tokens = Vec::new();
    let mut rest = source;
    let mut line = 1;
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(rest.len());
        let skipped = comment_or_literal_length(rest, word);
        let (token, after) = rest.split_at(skipped.unwrap_or(word.max(first.len_utf8())));
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push((line, token));
        }
        rest = after;
        line += token.matches('\n').count();
    }
    tokens
}

/// The length of the comment or the literal with which `text` begins; `None` if it begins with neither. `word` is the
/// length of its leading word, which may be the prefix of a raw string.
fn comment_or_literal_length(text: &str, word: usize) -> Option<usize> {
    let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    let (start, rest) = text.split_at(word);
    let hashes = &rest[..rest.len() - rest.trim_start_matches('#').len()];
    if ["r", "br", "cr"].contains(&start) && rest[hashes.len()..].starts_with('"') {
        return Some(through(word + hashes.len() + 1, &format!("\"{hashes}")));
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(through(2, "\n")),
        [b'/', b'*', ..] => Some(through(2, "*/")),
        [b'\'', b'\\', b'\'', ..] => Some(through(3, "'")),
        [b'\'', _, b'\'', ..] => Some(3),
        [b'\'', b'\\', ..] => Some(through(2, "'")),
        [b'"', bytes @ ..] => {
            let mut is_escaped = false;
            let is_last = |byte: &u8| {
                let ends = *byte == b'"' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                ends
            };
            Some(bytes.iter().position(is_last).map_or(text.len(), |last| last + 2))
        }
        _ => None,
    }
}
