//! The name of a manifest's file, and which of its keys belong to a module and which to an application.

/// Name of the manifest's file. A folder with this file is a project.
pub const MANIFEST_FILE: &str = "telegraft.toml";

/// The keys of a manifest that describe a whole application, and not one module. `telegraft deploy` reads them.
pub const APPLICATION_KEYS: [&str; 13] = [
    "machines",
    "routes",
    "page",
    "sign_in",
    "visitors",
    "files",
    "domains",
    "clients",
    "roles",
    "dev",
    "hosts",
    "profile",
    "environments",
];

/// The keys that describe a module, apart from `name`.
pub const MODULE_KEYS: [&str; 8] = ["version", "language", "proto", "proto_root", "main", "out", "calls", "sql"];
