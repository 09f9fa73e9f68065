//! The key `checks` of `telegraft.toml`. Checks are always strict, but files of 0.6.0 say so with this key.

use std::path::Path;

use crate::BuildError;

/// The key, which both a module's file and an application's may have.
pub(crate) const CHECKS_KEY: &str = "checks";

/// Checks that the `text` of a manifest's `file` asks for no other checks than the strict ones.
///
/// # Errors
///
/// Fails if the key has another value. A text that is no TOML is left to the code that needs its other keys.
pub fn refuse_lenient_checks(file: &Path, text: &str) -> Result<(), BuildError> {
    let table: toml::Table = text.parse().unwrap_or_default();
    match table.get(CHECKS_KEY) {
        Some(value) if value.as_str() != Some("strict") => {
            let advice =
                "checks are always strict: delete the key checks, and correct what is then reported as an error";
            Err(BuildError::invalid(file, advice))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::{MANIFEST_FILE, Manifest};

    #[test]
    fn a_manifest_may_name_only_the_strict_checks() {
        let project = tempfile::tempdir().unwrap();
        let load = |line: &str| {
            fs::write(project.path().join(MANIFEST_FILE), format!("name = 'a'\nlanguage = 'rust'\n{line}")).unwrap();
            Manifest::load(project.path())
        };
        load("").unwrap();
        load("checks = 'strict'").unwrap();
        for line in ["checks = 'warn'", "checks = true"] {
            let message = telegraft_ports::chain(&load(line).unwrap_err());
            assert!(message.contains(MANIFEST_FILE) && message.contains("delete the key checks"), "{message}");
        }
    }
}
