//! Warns of the author's uses of files, sockets, processes, threads and other things that a module does not have.
//!
//! The target's standard library returns an error for them, which a module may ignore. The compiler inlines that error,
//! and may leave nothing of the call in the module. So this reads the sources, and knows functions only by the last two
//! parts of their paths.

use std::{fs, path::Path};

/// The modules and types, their functions (all if there are none), and what to use instead.
const UNAVAILABLE: [(&[&str], &[&str], &str); 7] = [
    (&["fs"], &[], FILES),
    (&["File", "OpenOptions", "DirBuilder"], &["open", "create", "create_new", "options", "new"], FILES),
    (&["TcpStream", "TcpListener", "UdpSocket"], &[], "call servers with cx.http, and other machines with cx.call"),
    (&["process"], &["Command"], "run the program behind a server, and call that with cx.http"),
    (&["thread"], &["spawn", "scope", "sleep", "Builder"], "do the work in the call, or later with cx.set_alarm"),
    (&["env"], &["var", "var_os", "vars", "vars_os"], "read the machine's settings with cx.setting"),
    (&["Instant"], &["now"], "for the entry's time, use cx.now_us()"),
];

const FILES: &str = "keep data in tables, or use include_bytes!";

/// Warns of the uses in those of the project's own files that cargo's file `dependencies` lists for the module.
pub(super) fn warn(project: &Path, dependencies: &Path, say: &mut dyn FnMut(&str)) {
    // The file is a rule for make, which escapes the blanks in paths.
    let rule = fs::read_to_string(dependencies).unwrap_or_default().replace("\\ ", "\0");
    for file in rule.split_whitespace().skip(1).map(|file| project.join(file.replace('\0', " "))) {
        let Ok(own) = file.strip_prefix(project) else { continue };
        let is_other =
            ["telegraft", ".telegraft", "target"].iter().any(|it| own.starts_with(it)) || own.ends_with("build.rs");
        if is_other || own.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        for (line, function, instead) in unavailable_uses(&fs::read_to_string(&file).unwrap_or_default()) {
            say(&format!("warning: `{function}` ({}:{line}) is not available in a module: {instead}", own.display()));
        }
    }
}

/// The line, the function and the advice for each use in a file, except in items that are only for tests or for other
/// targets.
fn unavailable_uses(source: &str) -> Vec<(usize, String, &'static str)> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = tokens(source).into_iter().unzip();
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(rest) = tokens.get(at..).filter(|rest| !rest.is_empty()) {
        match rest {
            ["#", "[", "test", ..]
            | ["#", "[", "cfg", "(", "test" | "unix" | "windows", ..]
            | ["#", "[", "cfg", "(", "not", "(", "target_family" | "target_arch", ..] => at += item_length(rest) - 1,
            [owner, ":", ":", function, next, ..] if *next == "(" || function.starts_with(char::is_uppercase) => {
                // Of `fs`, the types have their own row.
                let is_type_of_fs = *owner == "fs" && *next != "(";
                let row = UNAVAILABLE.iter().find(|(owners, functions, _)| {
                    owners.contains(owner) && (functions.is_empty() || functions.contains(function)) && !is_type_of_fs
                });
                found.extend(row.map(|(.., instead)| (lines[at], format!("{owner}::{function}"), *instead)));
            }
            _ => {}
        }
        at += 1;
    }
    found
}

/// The number of tokens up to the end of the first item or statement.
fn item_length(tokens: &[&str]) -> usize {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_of_the_module_is_warned_of() {
        let source = r##"use std::fs::File; // fs::read("a")
            fn a<'é>(x: &'é str) { ('"', '\'', "\" fs::read(", r#"" fs::read("#); /* fs::read(
            */ std::fs::File::open(x); }
            #[cfg(test)]
            mod tests { fn b() { fs::write("a", "}"); } }
            #[cfg(test)] use x::y;
            fn c() { env::var("A"); Command::new(store); process::abort(); }"##;
        let found: Vec<String> =
            unavailable_uses(source).iter().map(|(line, function, _)| format!("{line} {function}")).collect();
        assert_eq!(found, ["3 File::open", "7 env::var"]);
    }
}
