//! A parsed project file. The values of the chosen environment replace those of the top level, and each error has its
//! line.

use std::{
    ops::{Deref, Range},
    path::PathBuf,
    time::Duration,
};

use serde::Deserialize;
use telegraft_directory::MAIN_NAME;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::keys::{Keys, Machines};

/// The environment of `telegraft dev`, which a file need not have.
pub const DEV: &str = "dev";

const FILE_NAME: &str = "telegraft.toml";

/// The keys that name a cluster, of which a table has at most one.
const CLUSTER_KEYS: [&str; 2] = ["hosts", "profile"];

/// A mistake in a project's file.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct FileError {
    /// The file and the line, from 1; `None` if the file lacks the environment.
    pub place: Option<(PathBuf, usize)>,
    /// What is wrong. It may quote any characters of the file.
    pub why: String,
}

/// The rules that belong to the build tools and to the HTTP client, which this crate does not depend on.
pub struct ExternalRules {
    /// The keys that describe a module, apart from `name`.
    pub module_keys: &'static [&'static str],
    /// Checks a project's name.
    pub name: fn(&str) -> Result<(), String>,
    /// The normal form of a destination.
    pub pattern: fn(&str) -> Result<String, String>,
    /// Whether a destination in its normal form covers a URL.
    pub covers: fn(&str, &str) -> bool,
    /// The normal form of a network.
    pub network: fn(&str) -> Result<String, String>,
    /// Parses a duration.
    pub duration: fn(&str) -> Result<Duration, String>,
    /// Whether a URL names this computer.
    pub is_loopback: fn(&str) -> bool,
}

/// A project's file, with the values of one environment.
pub struct ProjectFile {
    /// The project's folder.
    pub folder: PathBuf,
    /// Whether the environment is that of `telegraft dev`.
    pub is_for_dev: bool,
    pub(super) rules: &'static ExternalRules,
    text: String,
    keys: Keys,
}

impl Deref for ProjectFile {
    type Target = Keys;

    fn deref(&self) -> &Keys {
        &self.keys
    }
}

impl ProjectFile {
    /// Parses the text of the file in `folder`.
    ///
    /// # Errors
    ///
    /// A key is unknown or has another type, in any environment, or the file lacks this one.
    pub fn parse(
        folder: PathBuf,
        text: String,
        environment: Option<&str>,
        rules: &'static ExternalRules,
    ) -> Result<Self, FileError> {
        let mut file = Self { folder, is_for_dev: environment == Some(DEV), rules, text, keys: Keys::default() };
        file.keys = file.parse_keys(environment)?;
        Ok(file)
    }

    /// Parses the text, and returns the keys with the values of `environment` merged in.
    fn parse_keys(&self, environment: Option<&str>) -> Result<Keys, FileError> {
        let wrong = |error: toml::de::Error| self.error(error.span().unwrap_or_default(), error.message());
        let mut table = DeTable::parse(&self.text).map_err(|error| self.syntax_error(&error))?;
        let is_module = table.get_ref().contains_key("language");
        // A module's own file is also a project, whose machine `main` runs that module.
        if is_module {
            for key in self.rules.module_keys {
                table.get_mut().remove(*key);
            }
        }
        // The build tools read this key, which is the same for all environments.
        table.get_mut().remove("checks");
        let environments = match table.get_mut().remove("environments").map(|all| (all.span(), all.into_inner())) {
            None => DeTable::new(),
            Some((_, DeValue::Table(all))) => all,
            Some((span, _)) => return Err(self.error(span, "write an environment as [environments.NAME]")),
        };
        let keys_of = |table| -> Result<Keys, FileError> {
            let mut keys = Keys::deserialize(toml::Deserializer::from(table)).map_err(wrong)?;
            if let Some(profile) = &keys.profile
                && !keys.hosts.is_empty()
            {
                return Err(self.error(profile.span(), "`hosts` and `profile` both name a cluster: remove one"));
            }
            if is_module && keys.machines.is_empty() {
                let module = Some(Spanned::new(0..0, PathBuf::from(".")));
                keys.machines
                    .insert(Spanned::new(0..0, MAIN_NAME.to_owned()), Machines { module, ..Machines::default() });
            }
            Ok(keys)
        };
        // `Keys` lacks `checks`, so its list of the valid keys does too.
        let top_level = keys_of(table.clone()).map_err(|mut error| {
            error.why = error.why.replace("one of `name`, `hosts`", "one of `name`, `checks`, `hosts`");
            error
        })?;
        // The environment of `telegraft dev` need not be in the file.
        let mut chosen = environment.is_none_or(|name| name == DEV).then_some(top_level);
        // Parse every environment, so that a typo shows long before the deployment that needs it.
        for (name, values) in &environments {
            let mut merged = table.clone();
            match values.get_ref() {
                DeValue::Table(values) if !values.contains_key("name") => merge_environment(merged.get_mut(), values),
                _ => {
                    return Err(
                        self.error(name.span(), "an environment is a table with any keys of the file but `name`")
                    );
                }
            }
            let keys = keys_of(merged)?;
            if Some(&**name.get_ref()) == environment {
                chosen = Some(keys);
            }
        }
        chosen.ok_or_else(|| {
            let names: Vec<&str> = environments.keys().map(|name| &**name.get_ref()).collect();
            let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            let why = format!("{FILE_NAME} has no [environments.{}]: it has {known}", environment.unwrap_or_default());
            FileError { place: None, why }
        })
    }

    /// The error for invalid TOML. If the line has a Unicode space, which TOML does not accept, the message names it:
    /// text that is copied from a web page may have such spaces, and editors do not show them.
    fn syntax_error(&self, cause: &toml::de::Error) -> FileError {
        let error = self.error(cause.span().unwrap_or_default(), cause.message());
        let line = error.place.as_ref().and_then(|(_, number)| self.text.lines().nth(number - 1)).unwrap_or_default();
        let Some(space) = line.chars().find(|letter| letter.is_whitespace() && !letter.is_ascii()) else {
            return error;
        };
        let why =
            format!("{}. This line has the special space U+{:04X}: type a plain one", error.why, u32::from(space));
        FileError { why, ..error }
    }

    /// The error for a mistake at a place of the file.
    pub fn error(&self, span: Range<usize>, why: impl AsRef<str>) -> FileError {
        let line = 1 + self.text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
        let file = self.folder.join(FILE_NAME);
        FileError {
            place: Some((file.strip_prefix(".").unwrap_or(&file).to_owned(), line)),
            why: why.as_ref().to_owned(),
        }
    }

    /// Whether `[environments.dev]` itself has the key with this path.
    pub(super) fn dev_has(&self, path: &[&str]) -> bool {
        let Ok(table) = DeTable::parse(&self.text) else { return false };
        let root = DeValue::Table(table.into_inner());
        let found = ["environments", DEV].iter().chain(path).try_fold(&root, |value, key| match value {
            DeValue::Table(table) => table.get(*key).map(Spanned::get_ref),
            _ => None,
        });
        found.is_some()
    }

    /// The names of the file's environments, without that of `telegraft dev`.
    pub fn environments(&self) -> Vec<String> {
        let Ok(table) = DeTable::parse(&self.text) else { return Vec::new() };
        let Some(DeValue::Table(all)) = table.get_ref().get("environments").map(Spanned::get_ref) else {
            return Vec::new();
        };
        all.keys().map(|name| &**name.get_ref()).filter(|name| *name != DEV).map(str::to_owned).collect()
    }

    /// The names and prefixes of the project's machines.
    pub fn machine_names(&self) -> Vec<String> {
        self.machines.keys().map(|name| name.get_ref().clone()).collect()
    }

    /// The names under which the project is served. `telegraft dev` always has one on loopback.
    pub fn domains(&self) -> Vec<String> {
        let local = format!("{}.localhost", self.name);
        let mut all: Vec<_> = self.domains.iter().map(|one| one.get_ref().clone()).collect();
        if all.is_empty() || (self.is_for_dev && !all.contains(&local)) {
            all.insert(0, local);
        }
        all
    }
}

/// Puts an environment's values into the top level. An environment that names its cluster inherits nothing of another
/// one.
fn merge_environment<'t>(top_level: &mut DeTable<'t>, values: &DeTable<'t>) {
    if CLUSTER_KEYS.iter().any(|key| values.contains_key(*key)) {
        for key in CLUSTER_KEYS {
            top_level.remove(key);
        }
    }
    merge(top_level, values);
}

/// Puts an environment's values into a table. Tables are merged, and anything else is replaced.
fn merge<'t>(table: &mut DeTable<'t>, values: &DeTable<'t>) {
    for (key, value) in values {
        match (table.get_mut(&**key.get_ref()).map(Spanned::get_mut), value.get_ref()) {
            (Some(DeValue::Table(own)), DeValue::Table(more)) => merge(own, more),
            _ => {
                table.remove(&**key.get_ref());
                table.insert(key.clone(), value.clone());
            }
        }
    }
}
