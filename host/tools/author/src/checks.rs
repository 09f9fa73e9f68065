//! The key `checks` of `telegraft.toml`, which says whether a probable mistake is an error or a warning.

use std::path::Path;

use serde::Deserialize;

use crate::{APPLICATION_KEYS, BuildError, MANIFEST_FILE};

/// The key, which both a module's file and an application's may have.
pub(crate) const CHECKS_KEY: &str = "checks";

/// What builds and deployments do when they find a probable mistake that earlier releases let pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Checks {
    /// They stop. New projects have this value.
    Strict,
    /// They warn, so that a project of an earlier release keeps working.
    #[default]
    Warn,
}

impl Checks {
    /// The checks of the module or the application in `folder`. A module without the key has those of the application
    /// around it.
    ///
    /// # Errors
    ///
    /// Fails if the key has an unknown value. A file that cannot be read is left to the code that needs its other keys.
    pub fn of(folder: &Path) -> Result<Self, BuildError> {
        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        for ancestor in folder.ancestors() {
            let file = ancestor.join(MANIFEST_FILE);
            let Ok(text) = telegraft_ports::input::text(&file) else { continue };
            let Ok(mut table) = text.parse::<toml::Table>() else { continue };
            if let Some(value) = table.remove(CHECKS_KEY) {
                let advice = "the key checks must be \"strict\" or \"warn\"";
                return value.try_into().map_err(|_| BuildError::invalid(&file, advice));
            }
            if APPLICATION_KEYS.iter().any(|key| table.contains_key(*key)) {
                break;
            }
        }
        Ok(Self::Warn)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn checks_of_module(application_file: &str, module_file: &str) -> Result<Checks, BuildError> {
        let application = tempfile::tempdir().unwrap();
        let module = application.path().join("module");
        fs::create_dir(&module).unwrap();
        fs::write(application.path().join(MANIFEST_FILE), format!("{application_file}\n[machines.a]")).unwrap();
        fs::write(module.join(MANIFEST_FILE), module_file).unwrap();
        Checks::of(&module)
    }

    #[test]
    fn a_module_has_its_own_checks_or_those_of_its_application() {
        assert_eq!(checks_of_module("", "").unwrap(), Checks::Warn);
        assert_eq!(checks_of_module("checks = 'strict'", "").unwrap(), Checks::Strict);
        assert_eq!(checks_of_module("checks = 'strict'", "checks = 'warn'").unwrap(), Checks::Warn);
        let error = checks_of_module("checks = true", "").unwrap_err();
        assert!(telegraft_ports::chain(&error).contains("\"strict\" or \"warn\""), "{error:?}");
    }
}
