//! Merges flags, environment variables, file and defaults, and reports all mistakes at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
};

use super::{
    Settings, check, format_size,
    keys::{Input, KEYS, Key},
    memory::BUDGET_MIN,
    setup::without_join_tokens,
};

/// The sources of the settings.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The TOML file, if there is one.
    pub file: Option<PathBuf>,
    /// The environment variables of the process. Only names that begin with `TELEGRAFT_` are used, and an empty value
    /// counts as unset.
    pub variables: Vec<(String, String)>,
    /// The flags that were given: the key's path ([`Key::path`]) and the value.
    pub flags: Vec<(String, String)>,
}

impl Sources {
    /// Uses `file` and the environment of this process.
    pub fn from_process(file: Option<PathBuf>) -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_string_lossy().into_owned())))
            .filter(|(name, _)| name.starts_with("TELEGRAFT_"))
            .collect();
        Self { file, variables, flags: Vec::new() }
    }
}

/// The source of a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The default: no source has the key.
    Default,
    /// The settings file.
    File,
    /// The environment variable with this name.
    Variable(String),
    /// The flag with this name, including its dashes.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File => f.write_str("file"),
            Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

/// Checked settings with their origins.
#[derive(Clone, Debug)]
pub struct LoadedSettings {
    /// The effective settings.
    pub settings: Settings,
    /// The origin of each setting that is not a default.
    pub origins: BTreeMap<&'static str, Origin>,
    /// Warnings, for example about variables that look like a misspelled setting.
    pub warnings: Vec<String>,
}

impl From<Settings> for LoadedSettings {
    /// Treats all values as defaults, so that those of the cluster replace them.
    fn from(settings: Settings) -> Self {
        Self { settings, origins: BTreeMap::new(), warnings: Vec::new() }
    }
}

impl LoadedSettings {
    /// Gives a key another default, in the form of a flag's value. The host's own sources and the cluster still win.
    ///
    /// # Errors
    ///
    /// Fails if there is no such key, or if the value cannot be parsed.
    pub fn set_default(&mut self, path: &str, value: &str) -> Result<(), Mistakes> {
        let key = KEYS.iter().find(|key| key.path == path).ok_or_else(|| Mistakes(vec![unknown_key_mistake(path)]))?;
        if self.origins.contains_key(path) {
            return Ok(());
        }
        (key.set)(&mut self.settings, &Input::Text(value))
            .map_err(|message| Mistakes(vec![Mistake { key: path.to_owned(), message }]))
    }
}

/// A mistake in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// The key's path, for example `raft.tick`, or the file's name if the file itself is the problem.
    pub key: String,
    /// What is wrong, and how to fix it.
    pub message: String,
}

/// All mistakes in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistakes(pub Vec<Mistake>);

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.len() {
            1 => f.write_str("the configuration has a mistake:")?,
            count => write!(f, "the configuration has {count} mistakes:")?,
        }
        for Mistake { key, message } in &self.0 {
            write!(f, "\n  {key}: {message}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Mistakes {}

/// Reads and checks the settings.
///
/// # Errors
///
/// Returns all mistakes, each with its key.
pub fn load(sources: &Sources) -> Result<LoadedSettings, Mistakes> {
    let mut mistakes = Vec::new();
    let mut merge = SettingsMerger::default();

    // A later source overrides an earlier one: first the file, then the variables, then the flags.
    if let Some(table) = read_file(sources, &mut mistakes) {
        merge.apply_table(&table, "", &mut mistakes);
    }
    for key in KEYS {
        let variable = key.variable();
        if let Some((_, value)) = sources.variables.iter().find(|(name, value)| *name == variable && !value.is_empty())
        {
            merge.apply_value(key, &Input::Text(value), Origin::Variable(variable), &mut mistakes);
        }
    }
    for (path, value) in &sources.flags {
        match KEYS.iter().find(|key| key.path == path) {
            Some(key) => {
                merge.apply_value(key, &Input::Text(value), Origin::Flag(format!("--{}", key.flag())), &mut mistakes);
            }
            None => mistakes.push(unknown_key_mistake(path)),
        }
    }

    let SettingsMerger { mut settings, origins, invalid_keys: refused } = merge;
    let mut warnings = suspicious_variables(&sources.variables);
    // In the first release, `host_id` had the default 1, so the settings of a cluster's first host may lack the key.
    if !origins.contains_key("host_id") && settings.hosts.iter().any(|host| host.id == 1) {
        settings.host_id = 1;
        if settings.hosts.len() > 1 {
            warnings.push("host_id is not set, so this is host 1 of `hosts`".to_owned());
        }
    }
    if (1..BUDGET_MIN).contains(&settings.memory_max) {
        let message = format!("must be at least {}, or 0 for all that is available", format_size(BUDGET_MIN));
        mistakes.push(Mistake { key: "memory_max".to_owned(), message });
    }
    mistakes.extend(settings.separate_join_token().map(|message| Mistake { key: "join".to_owned(), message }));
    settings.fit_to_managed_certificates(|key| origins.contains_key(key));
    settings.fit_to_memory(|key| origins.contains_key(key));
    settings.fit_shutdown_to_network(|key| origins.contains_key(key));
    // The default of the alarm must stay above `disk.free_min`, so that the warning comes before writes are refused.
    if !origins.contains_key("disk.free_alarm") && settings.disk.free_min > settings.disk.free_alarm {
        settings.disk.free_alarm = settings.disk.free_min.saturating_mul(2);
    }
    // An invalid value leaves the default in place, so findings about that key would be misleading.
    for finding in check::check(&settings) {
        if !finding.keys.iter().any(|key| refused.contains(key)) {
            let key = finding.keys.first().copied().unwrap_or("settings").to_owned();
            mistakes.push(Mistake { key, message: finding.message });
        }
    }
    for mistake in &mut mistakes {
        mistake.message = without_join_tokens(&mistake.message);
    }
    if mistakes.is_empty() { Ok(LoadedSettings { settings, origins, warnings }) } else { Err(Mistakes(mistakes)) }
}

/// Reads the settings file. Returns `None` if there is none, or after adding to `mistakes` why it cannot be used.
fn read_file(sources: &Sources, mistakes: &mut Vec<Mistake>) -> Option<toml::Table> {
    let path = sources.file.as_ref()?;
    let mut wrong = |message| {
        mistakes.push(Mistake { key: path.display().to_string(), message });
        None
    };
    match telegraft_ports::input::text(path) {
        Err(error) => wrong(format!("cannot be read: {error}")),
        Ok(text) => match text.parse::<toml::Table>() {
            Ok(table) => Some(table),
            Err(error) => wrong(format!("is not TOML: {}", error.to_string().trim_end().replace('\n', "\n    "))),
        },
    }
}

/// The settings while their sources are applied, one on top of the other.
#[derive(Default)]
struct SettingsMerger {
    settings: Settings,
    origins: BTreeMap<&'static str, Origin>,
    /// Keys whose values are invalid.
    invalid_keys: BTreeSet<&'static str>,
}

impl SettingsMerger {
    /// Sets one key, and records where its value came from. A value that cannot be parsed is added to `mistakes`
    /// instead, and its key to `invalid_keys`.
    fn apply_value(&mut self, key: &'static Key, input: &Input<'_>, origin: Origin, mistakes: &mut Vec<Mistake>) {
        match (key.set)(&mut self.settings, input) {
            Ok(()) => {
                self.origins.insert(key.path, origin);
            }
            Err(message) => {
                self.invalid_keys.insert(key.path);
                let message = match origin {
                    Origin::Variable(name) | Origin::Flag(name) => format!("{message} (from {name})"),
                    Origin::Default | Origin::File => message,
                };
                mistakes.push(Mistake { key: key.path.to_owned(), message });
            }
        }
    }

    /// Applies a table of the file. `prefix` is the path of its section, such as `raft.`, or empty at the top level.
    fn apply_table(&mut self, table: &toml::Table, prefix: &str, mistakes: &mut Vec<Mistake>) {
        for (name, value) in table {
            let path = format!("{prefix}{name}");
            if let Some(key) = KEYS.iter().find(|key| key.path == path) {
                self.apply_value(key, &Input::Toml(value), Origin::File, mistakes);
            } else if is_section(&path) {
                match value {
                    toml::Value::Table(inner) => self.apply_table(inner, &format!("{path}."), mistakes),
                    _ => mistakes.push(Mistake {
                        message: format!("is a section: write [{path}] with its keys below it"),
                        key: path,
                    }),
                }
            } else {
                mistakes.push(unknown_key_mistake(&path));
            }
        }
    }
}

/// Whether `path` is a section, with keys below it.
fn is_section(path: &str) -> bool {
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

fn unknown_key_mistake(path: &str) -> Mistake {
    let message = match nearest_key(path) {
        Some(key) => format!("unknown key; did you mean {key}?"),
        None => "unknown key; `telegraft config` prints all keys".to_owned(),
    };
    Mistake { key: path.to_owned(), message }
}

/// The key or section that was probably meant: one within a small edit distance, or with the same name in another
/// section.
pub(super) fn nearest_key(path: &str) -> Option<&'static str> {
    let name = path.rsplit('.').next().unwrap_or(path);
    let sections = KEYS.iter().filter_map(|key| Some(key.path.split_once('.')?.0));
    KEYS.iter()
        .map(|key| key.path)
        .chain(sections)
        .map(|known| {
            // The same name in another section counts as one edit.
            let elsewhere = if known.rsplit('.').next() == Some(name) { 1 } else { usize::MAX };
            (edit_distance(path, known).min(elsewhere), known)
        })
        .min_by_key(|(distance, _)| *distance)
        .filter(|(distance, known)| *distance <= 1 + known.len() / 4)
        .map(|(_, known)| known)
}

/// The Levenshtein distance: the number of letters to insert, delete or replace.
fn edit_distance(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    // `row[n]` is the distance between the letters of `from` that were read so far and the first `n` letters of `to`.
    for (above, letter) in from.chars().enumerate() {
        let mut diagonal = above;
        let mut left = above + 1;
        for (cell, other) in row.iter_mut().skip(1).zip(&to) {
            let next = (diagonal + usize::from(letter != *other)).min(left + 1).min(*cell + 1);
            diagonal = std::mem::replace(cell, next);
            left = next;
        }
        if let Some(first) = row.first_mut() {
            *first = above + 1;
        }
    }
    row.last().copied().unwrap_or(0)
}

/// Returns warnings about variables whose names almost match a setting. They are not errors, because an orchestrator
/// may set variables such as `TELEGRAFT_PORT` by itself.
fn suspicious_variables(variables: &[(String, String)]) -> Vec<String> {
    variables
        .iter()
        // The command line's variable `TELEGRAFT_HOST` differs by one letter from `TELEGRAFT_HOSTS`, but is no typo.
        .filter(|(name, _)| name != "TELEGRAFT_HOST" && KEYS.iter().all(|key| key.variable() != *name))
        .filter_map(|(name, _)| {
            let known = KEYS.iter().map(Key::variable).min_by_key(|known| edit_distance(name, known))?;
            (edit_distance(name, &known) <= 2)
                .then(|| format!("variable {name} is not a setting; did you mean {known}?"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::{io::Write, time::Duration};

    use super::*;
    use crate::settings::HostAddress;

    fn from(text: &str, variables: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<LoadedSettings, Mistakes> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let own = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        load(&Sources { file: Some(file.path().to_owned()), variables: own(variables), flags: own(flags) })
    }

    fn mistakes(text: &str) -> Vec<(String, String)> {
        from(text, &[], &[]).unwrap_err().0.into_iter().map(|mistake| (mistake.key, mistake.message)).collect()
    }

    fn only_mistake(text: &str) -> (String, String) {
        let found = mistakes(text);
        assert_eq!(found.len(), 1, "{found:?}");
        found.into_iter().next().unwrap()
    }

    #[test]
    fn without_sources_the_defaults_apply() {
        let loaded = load(&Sources::default()).unwrap();
        assert_eq!(loaded.settings, Settings::default());
        assert!(loaded.origins.is_empty() && loaded.warnings.is_empty());
    }

    #[test]
    fn only_a_host_that_other_computers_reach_delays_its_stop_by_default() {
        let seconds = |text| {
            let shutdown = from(text, &[], &[]).unwrap().settings.shutdown;
            [shutdown.delay.as_secs(), shutdown.grace.as_secs()]
        };
        assert_eq!(seconds(""), [0, 1]);
        assert_eq!(seconds("client_listen = '0.0.0.0:7400'"), [5, 10]);
        assert_eq!(seconds("peer_listen = '10.0.0.1:7401'"), [5, 10]);
        assert_eq!(seconds("peer_listen = '10.0.0.1:7401'\nshutdown.delay = '0s'"), [0, 10]);
        assert_eq!(seconds("shutdown.delay = '30s'"), [30, 1]);
    }

    #[test]
    fn the_default_of_the_disk_alarm_stays_above_the_minimum() {
        let alarm_gib = |text| from(text, &[], &[]).unwrap().settings.disk.free_alarm >> 30;
        assert_eq!(alarm_gib("disk.free_min = '1GiB'"), 1);
        assert_eq!(alarm_gib("disk.free_min = '3GiB'"), 6);
        assert_eq!(only_mistake("disk.free_min = '3GiB'\ndisk.free_alarm = '2GiB'").0, "disk.free_alarm");
    }

    #[test]
    fn a_listed_host_without_an_id_is_the_first() {
        let listed = |hosts| from("", &[], &[("hosts", hosts)]).map(|one| (one.settings.host_id, one.warnings.len()));
        assert_eq!(listed("1=a:1/a:2"), Ok((1, 0)));
        assert_eq!(listed("2=b:1/b:2,1=a:1/a:2"), Ok((1, 1)));
        assert!(listed("2=b:1/b:2").unwrap_err().to_string().contains("host_id: is not set"));
    }

    #[test]
    fn a_flag_beats_a_variable_beats_the_file() {
        let file = "[raft]\ntick = \"5ms\"\nheartbeat = \"45ms\"\n[machine]\nfuel = 7";
        let loaded = from(
            file,
            &[("TELEGRAFT_RAFT_TICK", "15ms"), ("TELEGRAFT_RAFT_HEARTBEAT", "60ms"), ("TELEGRAFT_CLUSTER", "")],
            &[("raft.tick", "30ms")],
        )
        .unwrap();
        assert_eq!(loaded.settings.raft.tick, Duration::from_millis(30));
        assert_eq!(loaded.settings.raft.heartbeat, Duration::from_millis(60));
        assert_eq!(loaded.settings.machine.fuel, 7);
        assert_eq!(loaded.settings.cluster, "telegraft", "an empty variable counts as unset");
        assert_eq!(loaded.origins["raft.tick"], Origin::Flag("--raft-tick".into()));
        assert_eq!(loaded.origins["raft.heartbeat"], Origin::Variable("TELEGRAFT_RAFT_HEARTBEAT".into()));
        assert_eq!(loaded.origins["machine.fuel"], Origin::File);
        assert_eq!(loaded.origins.len(), 3);
    }

    #[test]
    fn every_key_can_be_set_from_the_file_and_as_text() {
        // Parse each printed value again, as TOML and as text.
        let whole = toml::Value::try_from(Settings::default()).unwrap();
        for key in KEYS {
            let value = key.path.split('.').try_fold(&whole, |table, name| table.get(name));
            let value = value.unwrap_or_else(|| panic!("{} is not printed", key.path));
            let mut settings = Settings::default();
            assert_eq!((key.set)(&mut settings, &Input::Toml(value)), Ok(()), "{}", key.path);
            let text = match value {
                toml::Value::String(text) => text.clone(),
                toml::Value::Array(_) => String::new(),
                other => other.to_string(),
            };
            assert_eq!((key.set)(&mut settings, &Input::Text(&text)), Ok(()), "{}", key.path);
            assert_eq!(settings, Settings::default(), "{}", key.path);
        }
    }

    #[test]
    fn printed_settings_load_unchanged() {
        let mut settings = Settings::default();
        settings.raft.message_bytes_max = 1_000_001;
        settings.requests.timeout = Duration::from_millis(1500);
        settings.host_id = 2;
        settings.join.push("a.example:7401".into());
        settings.hosts.push(HostAddress { id: 2, client: "b.example:7400".into(), peer: "[::1]:9".into() });
        let text = toml::to_string(&settings).unwrap();
        assert_eq!(from(&text, &[], &[]).unwrap().settings, settings, "{text}");
    }

    #[test]
    fn all_mistakes_are_reported_at_once() {
        let found = mistakes(
            "clutser = \"x\"\nhost_id = \"one\"\nlog = \"sled\"\n[raft]\ntick = 10\npre_vote = \"yes\"\n[telemetry]\nlog_format = \"xml\"\n[machine]\nfuel = -1",
        );
        let keys: Vec<&str> = found.iter().map(|(key, _)| key.as_str()).collect();
        for key in ["clutser", "host_id", "log", "raft.tick", "raft.pre_vote", "telemetry.log_format", "machine.fuel"] {
            assert!(keys.contains(&key), "{key} is not named in {found:?}");
        }
        assert_eq!(found.len(), 7, "{found:?}");
    }

    #[test]
    fn an_unknown_key_is_reported_with_the_nearest_one() {
        assert_eq!(only_mistake("clutser = \"x\"").1, "unknown key; did you mean cluster?");
        assert_eq!(only_mistake("[raft]\nelection_mim = \"1s\"").1, "unknown key; did you mean raft.election_min?");
        assert_eq!(only_mistake("fuel = 3").1, "unknown key; did you mean machine.fuel?");
        assert_eq!(only_mistake("[telemetri]\nlog_level = \"info\"").1, "unknown key; did you mean telemetry?");
        assert!(only_mistake("zzzzzzzzzz = 1").1.contains("`telegraft config`"));
    }

    #[test]
    fn a_wrong_type_is_reported_with_the_expected_one() {
        assert_eq!(only_mistake("[raft]\ntick = 10").1, "needs a unit: write \"10ms\" or \"10s\", in quotes");
        assert_eq!(only_mistake("[raft]\nread = \"fast\"").1, "must be read-index or lease, not \"fast\"");
        assert!(only_mistake("raft = 3").1.contains("[raft]"));
        assert!(only_mistake("hosts = 3").1.contains("[[hosts]]"));
        assert!(only_mistake("[[hosts]]\nid = 1\nclient = \"a:1\"\nport = 3").1.contains("peer is missing"));
        assert!(only_mistake("client_listen = \"localhost\"").1.contains("127.0.0.1:7400"));
    }

    #[test]
    fn a_missing_file_and_one_that_is_not_toml_are_reported() {
        let missing = load(&Sources { file: Some("/nowhere/host.toml".into()), ..Sources::default() }).unwrap_err();
        assert!(missing.to_string().contains("/nowhere/host.toml: cannot be read"), "{missing}");
        assert!(only_mistake("cluster = ").1.starts_with("is not TOML"));
    }

    #[test]
    fn a_mistake_in_a_variable_or_flag_names_it() {
        let found = from("", &[("TELEGRAFT_MACHINE_ROWS", "many")], &[("raft.tick", "soon")]).unwrap_err().to_string();
        assert!(found.contains("TELEGRAFT_MACHINE_ROWS") && found.contains("--raft-tick"), "{found}");
    }

    #[test]
    fn a_misspelled_variable_causes_a_warning() {
        let variables =
            [("TELEGRAFT_RAFT_TIK", "1ms"), ("TELEGRAFT_PORT", "tcp://10.0.0.1:7400"), ("TELEGRAFT_HOST", "a:7400")];
        let loaded = from("", &variables, &[]).unwrap();
        assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
        assert!(loaded.warnings[0].contains("TELEGRAFT_RAFT_TICK"));
    }

    #[test]
    fn hosts_can_be_given_as_text() {
        let loaded = from("host_id = 1", &[], &[("hosts", "1=a:1/a:2, 2=b:1/b:2")]).unwrap();
        assert_eq!(loaded.settings.hosts[1], HostAddress { id: 2, client: "b:1".into(), peer: "b:2".into() });
        assert!(from("", &[], &[("hosts", "1=a:1")]).unwrap_err().to_string().contains("ID=CLIENT/PEER"));
    }

    #[test]
    fn the_hosts_to_join_are_a_list_or_a_text() {
        for (file, flags) in [("join = [\"a:1\", \"b:1\"]", &[][..]), ("", &[("join", "a:1, b:1")])] {
            assert_eq!(from(file, &[], flags).unwrap().settings.join, ["a:1", "b:1"]);
        }
        assert!(only_mistake("join = [3]").1.contains("a string"));
    }
}
