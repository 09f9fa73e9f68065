//! The keys of `telegraft.toml` that describe an application.

#![allow(missing_docs, reason = "docs/modules/projects.md explains each key")]

use std::{collections::BTreeMap, path::PathBuf};

use serde::Deserialize;
use toml::{Spanned, Value};

/// A table whose keys know their lines.
pub type Table<T> = BTreeMap<Spanned<String>, T>;

/// The file's top level.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Keys {
    pub name: String,
    /// The addresses of the cluster to which `telegraft deploy` goes.
    pub hosts: Vec<Spanned<String>>,
    /// The profile of that cluster, instead of `hosts`. The path begins in the project's folder.
    pub profile: Option<Spanned<PathBuf>>,
    pub domains: Vec<Spanned<String>>,
    /// By name or prefix.
    pub machines: Table<Machines>,
    /// By `METHOD /PATH`.
    pub routes: Table<Route>,
    pub page: Option<Spanned<Page>>,
    pub sign_in: Option<SignIn>,
    pub visitors: Option<Spanned<Visitors>>,
    pub files: Option<Spanned<Files>>,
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
    /// Its value in `telegraft dev`.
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
    pub retry_match: String,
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
    /// A command of the shell that fails if the page has a mistake.
    pub check: Option<String>,
    /// The folder that Vite serves under `telegraft dev`.
    pub vite: Option<PathBuf>,
    pub fallback: Option<String>,
    #[serde(default)]
    pub values: toml::Table,
    /// By the path or the prefix of their files, and by name.
    #[serde(default)]
    pub headers: Table<Table<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignIn {
    pub grants: Spanned<Vec<String>>,
    pub claims: Option<Vec<String>>,
    pub days: Option<u32>,
    #[serde(default)]
    pub providers: Table<Provider>,
    #[serde(default)]
    pub groups: Table<Group>,
}

/// Users who have further grants.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Group {
    pub grants: Vec<String>,
    pub addresses: Vec<String>,
    /// A value or a list of values, by the claim's name.
    pub claims: BTreeMap<String, Value>,
    pub provider: String,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Visitors {
    /// By the name or the prefix of their machines.
    pub methods: Table<Vec<String>>,
    pub calls_per_minute: Option<std::num::NonZeroU32>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Provider {
    pub issuer: String,
    pub former_issuer: String,
    pub client_id: String,
    /// The variable with the client's secret.
    pub secret_variable: Option<String>,
    pub allow: Vec<String>,
    pub scopes: Vec<String>,
    pub base_scopes: Option<Vec<String>>,
    pub parameters: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Files {
    /// The methods that allow uploads, by their machines.
    pub allow: Table<String>,
    pub size_max: Option<Spanned<toml::Value>>,
    pub quota: Option<Spanned<toml::Value>>,
    pub keep_deleted: Option<Spanned<String>>,
    pub attach_within: Option<Spanned<String>>,
    pub folder: Option<String>,
    pub bucket: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// The variable with the bucket's key.
    pub secret_variable: Option<String>,
    /// The older way: the name of a secret of the machines.
    pub secret: String,
    pub former_clusters: Vec<String>,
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
