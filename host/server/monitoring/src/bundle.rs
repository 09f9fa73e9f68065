//! What this host adds to `telegraft debug bundle`. Owns which files that is, and that the settings have no secrets.

use std::{collections::HashMap, fs};

use telegraft_ports::anchor;
use telegraft_server_base::telemetry::recent::RecentLines;
use telegraft_server_cluster::machines::Machines;

use crate::http::metrics;

/// Files of the system that a bundle gets. None has the environment or the command line, which may have secrets.
const SYSTEM_FILES: [&str; 8] = [
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/self/status",
    "/proc/self/limits",
    "/proc/self/io",
];
/// Parts of the names of settings whose texts a bundle does not get.
const SECRET_WORDS: [&str; 5] = ["secret", "password", "token", "key", "credential"];
/// What a bundle has instead.
const REMOVED: &str = "(removed)";

/// The texts of the files, by name. Blocks.
pub fn bundle_files(machines: &Machines) -> HashMap<String, String> {
    let settings = toml::Value::try_from(&*machines.host.live_settings()).and_then(|mut settings| {
        remove_secrets("", &mut settings);
        toml::to_string(&settings).map(|text| anchor::with_names(&text).into_owned())
    });
    let system = SYSTEM_FILES.iter().filter_map(|path| Some(format!("# {path}\n{}\n", fs::read_to_string(path).ok()?)));
    let files = [
        ("metrics.txt", metrics::render(machines)),
        ("settings.toml", settings.unwrap_or_else(|error| format!("# cannot be printed: {error}\n"))),
        ("host.log", RecentLines::text()),
        ("system.txt", system.collect()),
    ];
    files.map(|(name, text)| (name.to_owned(), text)).into()
}

/// Removes the texts of settings that are named like secrets, and the user and the query of URLs.
fn remove_secrets(path: &str, value: &mut toml::Value) {
    match value {
        toml::Value::Table(table) => {
            table.iter_mut().for_each(|(name, value)| remove_secrets(&format!("{path}.{name}"), value));
        }
        toml::Value::Array(list) => list.iter_mut().for_each(|value| remove_secrets(path, value)),
        toml::Value::String(text) if !text.is_empty() && SECRET_WORDS.iter().any(|word| path.contains(word)) => {
            REMOVED.clone_into(text);
        }
        toml::Value::String(text) => {
            if let Some((scheme, rest)) = text.split_once("://") {
                let place = rest.rsplit('@').next().and_then(|rest| rest.split('?').next()).unwrap_or_default();
                *text = format!("{scheme}://{place}");
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_lose_their_secrets() {
        let text =
            "zone = 'a'\nurl = 'http://me:pw@there:1/x?sig=1'\n[tokens]\nlist = ['x']\nmax = 3\n[tls]\nkey = 'k'\n";
        let mut settings = toml::Value::Table(text.parse().unwrap());
        remove_secrets("", &mut settings);
        let expected =
            "zone = 'a'\nurl = 'http://there:1/x'\n[tokens]\nlist = ['(removed)']\nmax = 3\n[tls]\nkey = '(removed)'\n";
        assert_eq!(settings, toml::Value::Table(expected.parse().unwrap()));
    }
}
