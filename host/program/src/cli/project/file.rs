//! The keys of `telegraft.toml` that describe an application. Owns that an environment's values replace the others, and that each
//! error has its line.

use std::{
    collections::BTreeMap,
    ops::{Deref, Range},
    path::{Path, PathBuf},
};

use serde::Deserialize;
use telegraft_author::{APPLICATION_KEYS, MANIFEST_FILE, MODULE_KEYS, project_of};
use telegraft_cli_base::{failure::Failure, files, shown::one_line};
use telegraft_directory::MAIN_NAME;
use toml::{
    Spanned, Value,
    de::{DeTable, DeValue},
};

/// The environment of `telegraft dev`, which a file need not have.
pub const DEV: &str = "dev";

/// A table whose keys know their lines.
pub type Table<T> = BTreeMap<Spanned<String>, T>;

/// A project's file, with the values of one environment.
pub struct ProjectFile {
    /// The project's folder.
    pub folder: PathBuf,
    /// Whether it is for `telegraft dev`.
    pub is_for_dev: bool,
    text: String,
    keys: Keys,
}

/// The file's top level.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Keys {
    pub name: String,
    pub domains: Vec<Spanned<String>>,
    /// By name or prefix.
    pub machines: Table<Machines>,
    /// By `METHOD /PATH`.
    pub routes: Table<Route>,
    pub page: Option<Spanned<Page>>,
    pub clients: Clients,
    /// The permissions of custom roles.
    pub roles: Table<Vec<String>>,
    pub dev: Dev,
}

/// One machine, or all with a prefix.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Machines {
    pub module: Option<Spanned<PathBuf>>,
    pub replicas: Option<u32>,
    pub quota: Option<u32>,
    pub calls: Vec<Spanned<String>>,
    pub grants: Vec<Spanned<String>>,
    pub destinations: Vec<Spanned<Destination>>,
    pub settings: Table<Value>,
    pub limits: Table<Value>,
    pub secrets: Table<Secret>,
    pub webhooks: Table<Webhook>,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "a destination is a pattern, or { pattern = …, networks = […] }")]
pub enum Destination {
    Public(String),
    Within { pattern: String, networks: Vec<String> },
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Secret {
    pub destinations: Vec<Spanned<String>>,
    /// The variable with its value.
    pub variable: Option<String>,
    /// Its value in `telegraft dev`, without that variable.
    pub dev: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    pub url: String,
    #[serde(default)]
    pub topics: Vec<String>,
    #[serde(default)]
    pub prefixes: Vec<String>,
    pub secret_variable: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Route {
    pub machine: Option<String>,
    pub method: String,
    pub public: bool,
    pub headers: Vec<String>,
    pub signature: Option<Signature>,
    pub id_header: Option<String>,
    pub id_field: Option<String>,
    pub creates: bool,
    pub body_bytes: Option<Value>,
    pub rate: Option<std::num::NonZeroU32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signature {
    pub scheme: String,
    pub secret: String,
    #[serde(default)]
    pub header: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Page {
    pub folder: PathBuf,
    /// A command of the shell that writes the folder.
    pub build: Option<String>,
    pub fallback: Option<String>,
    #[serde(default)]
    pub values: toml::Table,
}

/// The folders for the generated clients.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    pub typescript: Option<PathBuf>,
    pub python: Option<PathBuf>,
    pub rust: Option<PathBuf>,
}

/// The grants of all test users, and further ones by name.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Dev {
    pub roles: Vec<Spanned<String>>,
    pub users: BTreeMap<String, Vec<Spanned<String>>>,
}

impl Deref for ProjectFile {
    type Target = Keys;

    fn deref(&self) -> &Keys {
        &self.keys
    }
}

/// Whether a folder has a file that describes more than a module. That may have errors.
pub fn is_application(folder: &Path) -> bool {
    let text = files::text(&folder.join(MANIFEST_FILE)).unwrap_or_default();
    let begins = |line: &str, key: &str| {
        line.trim_start_matches([' ', '\t', '['])
            .strip_prefix(key)
            .is_some_and(|rest| rest.starts_with([' ', '=', '.', ']']))
    };
    text.lines().any(|line| APPLICATION_KEYS.iter().any(|key| begins(line, key)))
}

impl ProjectFile {
    /// Reads the file of a project.
    pub fn load(project: &Path, environment: Option<&str>) -> Result<Self, Failure> {
        let missing = || {
            Failure::usage(format!(
                "{} is no folder with a {MANIFEST_FILE}: create a project with `telegraft new NAME`",
                project.display()
            ))
        };
        let folder = project_of(project).filter(|folder| folder.join(MANIFEST_FILE).exists()).ok_or_else(missing)?;
        let text = files::text(&folder.join(MANIFEST_FILE))?;
        let mut file = Self { folder, is_for_dev: environment == Some(DEV), text, keys: Keys::default() };
        file.keys = file.read(environment)?;
        Ok(file)
    }

    fn read(&self, environment: Option<&str>) -> Result<Keys, Failure> {
        let wrong = |error: toml::de::Error| self.error(error.span().unwrap_or_default(), error.message());
        let mut table = DeTable::parse(&self.text).map_err(wrong)?;
        let is_module = table.get_ref().contains_key("language");
        MODULE_KEYS.iter().filter(|_| is_module).for_each(|key| drop(table.get_mut().remove(*key)));
        let environments = match table.get_mut().remove("environments").map(|all| (all.span(), all.into_inner())) {
            None => DeTable::new(),
            Some((_, DeValue::Table(all))) => all,
            Some((span, _)) => return Err(self.error(span, "write an environment as [environments.NAME]")),
        };
        let keys_of = |table| -> Result<Keys, Failure> {
            let mut keys = Keys::deserialize(toml::Deserializer::from(table)).map_err(wrong)?;
            if is_module && keys.machines.is_empty() {
                let module = Some(Spanned::new(0..0, PathBuf::from(".")));
                keys.machines
                    .insert(Spanned::new(0..0, MAIN_NAME.to_owned()), Machines { module, ..Machines::default() });
            }
            Ok(keys)
        };
        let mut chosen = (keys_of(table.clone())?, environment.is_none_or(|name| name == DEV));
        // All of them, so that a typo shows long before the deployment that needs it.
        for (name, values) in &environments {
            let mut merged = table.clone();
            match values.get_ref() {
                DeValue::Table(values) if !values.contains_key("name") => merge(merged.get_mut(), values),
                _ => {
                    return Err(
                        self.error(name.span(), "an environment is a table with any keys of the file but `name`")
                    );
                }
            }
            let keys = keys_of(merged)?;
            if Some(&**name.get_ref()) == environment {
                chosen = (keys, true);
            }
        }
        if let (_, false) = chosen {
            let names: Vec<&str> = environments.keys().map(|name| &**name.get_ref()).collect();
            let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(Failure::usage(format!(
                "{MANIFEST_FILE} has no [environments.{}]: it has {known}",
                environment.unwrap_or_default()
            )));
        }
        Ok(chosen.0)
    }

    /// The failure for a mistake at a place of the file.
    pub fn error(&self, span: Range<usize>, why: impl AsRef<str>) -> Failure {
        let line = 1 + self.text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
        let file = self.folder.join(MANIFEST_FILE);
        let file = file.strip_prefix(".").unwrap_or(&file);
        let mut failure = Failure::usage(format!("{}:{line}: {}", file.display(), one_line(why.as_ref())));
        (failure.details["file"], failure.details["line"]) = (file.to_string_lossy().into(), line.into());
        failure
    }

    /// The names and prefixes of the project's machines.
    pub fn machine_names(&self) -> Vec<String> {
        self.machines.keys().map(|name| name.get_ref().clone()).collect()
    }

    /// The names under which the project is served. `telegraft dev` always has one on loopback.
    pub fn domains(&self) -> Vec<String> {
        let (local, mut all): (_, Vec<_>) =
            (format!("{}.localhost", self.name), self.domains.iter().map(|one| one.get_ref().clone()).collect());
        if all.is_empty() || (self.is_for_dev && !all.contains(&local)) {
            all.insert(0, local);
        }
        all
    }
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
