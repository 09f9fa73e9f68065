//! Finds the author's statics that can change.
//!
//! A host resets a module's memory after each call. A native test cannot do that: it runs in one process with other
//! tests, and Rust has no way to give a static its first value again. So a module that relies on a static would pass its
//! tests and lose the value on a host.

use super::own_sources::{SourceFile, item_length, module_tokens};
use crate::BuildError;

/// The comment on the line above a static, with which the author accepts that it does not last.
const ACCEPTANCE: &str = "// lasts for one call";

/// The types that can change through a shared reference, apart from the atomic ones. `LazyLock` is not among them,
/// because its value cannot come from a call's arguments.
const MUTABLE_TYPES: [&str; 7] = ["Mutex", "RwLock", "Cell", "RefCell", "UnsafeCell", "OnceLock", "OnceCell"];

/// Reports each such static to `say`.
///
/// # Errors
///
/// Fails if there is one.
pub(super) fn check(files: &[SourceFile], say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let mut findings = Vec::new();
    for file in files {
        for (line, name) in mutable_statics(&file.text) {
            findings.push(format!(
                "error: the static `{name}` ({}:{line}) keeps its value between the calls of a native test, but a host \
                 resets it after each call: keep the value in a table, or write `{ACCEPTANCE}` on the line above",
                file.path.display()
            ));
        }
    }
    for finding in &findings {
        say(finding);
    }
    if !findings.is_empty() {
        let status = "the sources are refused".to_owned();
        return Err(BuildError::ToolFailed { tool: "the build".to_owned(), status, output: findings.join("\n") });
    }
    Ok(())
}

/// The line and the name of each static that can change, and that the author has not accepted.
fn mutable_statics(source: &str) -> Vec<(usize, &str)> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = module_tokens(source).into_iter().unzip();
    let mut found = Vec::new();
    for (at, line) in lines.into_iter().enumerate() {
        let is_lifetime = at > 0 && tokens[at - 1] == "'";
        let name = match tokens[at..] {
            _ if is_lifetime => continue,
            ["static", "mut", name, ":", ..] => name,
            // `static ref` is the syntax of `lazy_static!`.
            ["static", name, ":", ..] | ["static", "ref", name, ":", ..] if has_mutable_type(&tokens[at..]) => name,
            _ => continue,
        };
        let line_above = line.checked_sub(2).and_then(|index| source.lines().nth(index)).unwrap_or_default();
        if !line_above.contains(ACCEPTANCE) {
            found.push((line, name));
        }
    }
    found
}

/// Whether the declaration with which the tokens begin names a type that can change.
fn has_mutable_type(tokens: &[&str]) -> bool {
    let mut before_value = tokens[..item_length(tokens)].iter().take_while(|token| **token != "=");
    before_value.any(|token| token.starts_with("Atomic") || MUTABLE_TYPES.contains(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statics_of_the_module_that_can_change_are_found() {
        let source = r#"static NEXT_ID: AtomicU64 = AtomicU64::new(0);
            pub static mut TOTAL: u64 = 0;
            thread_local! { static SEEN: RefCell<Vec<u8>> = RefCell::default(); }
            static CACHE: LazyLock<std::sync::Mutex<[u8; 4]>> = LazyLock::new(Mutex::default);
            lazy_static! { static ref JOBS: RwLock<u8> = RwLock::new(0); }
            static NAMES: [&'static str; 1] = ["static mut X: u8"];
            static PATTERN: LazyLock<Regex> = LazyLock::new(|| { Cell::new(1); pattern() });
            fn leak(cell: &'static mut Cell<u8>) {}
            // lasts for one call
            static DEPTH: AtomicU8 = AtomicU8::new(0);
            #[cfg(test)]
            mod tests { static CALLS: AtomicU8 = AtomicU8::new(0); }"#;
        assert_eq!(mutable_statics(source), [(1, "NEXT_ID"), (2, "TOTAL"), (3, "SEEN"), (4, "CACHE"), (5, "JOBS")]);
    }

    #[test]
    fn a_mutable_static_stops_the_build() {
        let files = [SourceFile { path: "src/lib.rs".into(), text: "static mut TOTAL: u64 = 0;".to_owned() }];
        let mut said = String::new();
        check(&files, &mut |line| said.push_str(line)).unwrap_err();
        assert!(said.starts_with("error: the static `TOTAL` (src/lib.rs:1)"), "{said}");
    }
}
