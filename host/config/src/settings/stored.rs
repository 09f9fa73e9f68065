//! The keys that a cluster may store (docs/operating/cluster-settings.md): which they are, how they combine with a host's
//! own, and which changes are refused.
//!
//! A stored value lies between the default and the host's own file. It never keeps a host from running: one that the
//! host cannot use is left out, and reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use telegraft_directory::{ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY, StoredConfiguration};
use telegraft_ports::truncate_text;

use super::{
    Settings,
    check::{BACKUPS_KEPT_MAX, check},
    keys::{Input, KEYS, Key},
    load::{LoadedSettings, Mistake, Mistakes, nearest_among, nearest_key},
};

const ACME_URL_KEY: &str = "tls.acme.url";
const BACKUPS_KEPT_KEY: &str = "backups.kept";
const ISSUERS_KEY: &str = "access.issuers";
/// Maximum length of an unknown key in a message, in bytes.
const KEY_BYTES_SHOWN_MAX: usize = 100;

/// The keys that a cluster may store. The keys of one *group* depend on each other, so a host uses all stored values of
/// a group or none.
///
/// Add a key only if a change takes effect without a restart: all code must read it from the host's live settings.
const STORABLE_GROUPS: &[&[&str]] = &[
    &[ACCESS_REQUIRED_KEY],
    &["access.anonymous"],
    &["access.admin_certificates"],
    &[
        "access.jwt_issuer",
        "access.jwt_audience",
        "access.jwt_audience_claim",
        "access.jwt_token_type",
        "access.jwt_grants",
        "access.jwt_grants_claim",
        "access.jwt_claims",
        "access.jwt_keys_url",
        ISSUERS_KEY,
    ],
    &["access.jwt_keys_interval"],
    &["access.revocation_time"],
    &["access.expiry_alarm"],
    &[
        BACKUP_FOLDER_KEY,
        "backups.interval",
        BACKUPS_KEPT_KEY,
        "backups.log_interval",
        "backups.whole_files",
        "backups.check_interval",
        "backups.check_rate_max",
        "backups.expire_after",
    ],
    &["destinations.loopback"],
    &["heal.after"],
    &["requests.payload_bytes_max"],
    &[ACME_URL_KEY, "tls.acme.domains", "tls.acme.retry_time"],
    &["tls.certificate_lifetime"],
    &["tls.names"],
    &["web.allowed_origins"],
    &["web.allowed_names"],
    &["web.trusted_proxies"],
];

/// The keys that a cluster may store.
pub fn storable_keys() -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(|key| STORABLE_GROUPS.iter().any(|group| group.contains(&key.path)))
}

fn storable_key(path: &str) -> Option<&'static Key> {
    storable_keys().find(|key| key.path == path)
}

/// A host's own settings, completed with those that its cluster stores.
#[derive(Clone, Debug)]
pub struct EffectiveSettings {
    /// The values that the host uses.
    pub settings: Arc<Settings>,
    /// The stored keys for which the host has another value of its own.
    pub overridden: BTreeSet<&'static str>,
    /// The stored keys that the host cannot use, each with the reason.
    pub unusable: BTreeMap<String, String>,
    /// Whether access control is on only because the host may not be open, although its own and the stored values leave
    /// it off.
    pub is_held_closed: bool,
}

impl LoadedSettings {
    /// Completes these settings with the `stored` ones.
    pub fn with_stored(&self, stored: &StoredConfiguration) -> EffectiveSettings {
        let mut values = stored.values().clone();
        if stored.is_backup_folder_held() {
            values.remove(BACKUP_FOLDER_KEY);
        }
        self.with_values(&values)
    }

    /// Completes these settings with `values` that the cluster stores, or is about to store.
    pub fn with_values(&self, values: &BTreeMap<String, String>) -> EffectiveSettings {
        let mut settings = self.settings.clone();
        let mut unusable = BTreeMap::new();
        for path in values.keys().filter(|path| storable_key(path).is_none()) {
            unusable.insert(path.clone(), "this version of Telegraft takes no such key from the cluster".to_owned());
        }
        for group in STORABLE_GROUPS {
            let paths: Vec<&str> = group.iter().copied().filter(|path| values.contains_key(*path)).collect();
            match self.apply_group(&settings, &paths, values) {
                Ok(completed) => settings = completed,
                Err(mistakes) => {
                    let reasons: Vec<String> =
                        mistakes.iter().map(|one| format!("{}: {}", one.key, one.message)).collect();
                    unusable.extend(paths.iter().map(|path| ((*path).to_owned(), reasons.join("; "))));
                }
            }
        }
        // A host that cannot tell whether access control is wanted must not be open.
        settings.access.required |= unusable.contains_key(ACCESS_REQUIRED_KEY);
        let is_held_closed = !settings.access.required && !settings.may_be_open();
        settings.access.required |= is_held_closed;
        // A host must not remove the backups that the unusable values would keep.
        let writes_backups = !settings.backups.folder.as_os_str().is_empty();
        let lacks_backup_values = unusable.keys().any(|path| path.starts_with("backups."));
        if writes_backups && lacks_backup_values && !self.origins.contains_key(BACKUPS_KEPT_KEY) {
            settings.backups.kept = BACKUPS_KEPT_MAX;
        }
        let is_overridden = |key: &&'static Key| {
            let Some(value) = values.get(key.path) else { return false };
            let mut with_stored_value = settings.clone();
            self.origins.contains_key(key.path)
                && (set_value(&mut with_stored_value, key, value).is_err() || with_stored_value != settings)
        };
        let overridden = storable_keys().filter(is_overridden).map(|key| key.path).collect();
        EffectiveSettings { settings: Arc::new(settings), overridden, unusable, is_held_closed }
    }

    /// These settings as they would be if the host left all storable keys to the cluster.
    #[must_use]
    pub fn without_own_storable_keys(&self) -> Self {
        let mut plain = self.clone();
        let defaults = toml::Value::try_from(Settings::default()).ok();
        for key in storable_keys().filter(|key| self.origins.contains_key(key.path)) {
            plain.origins.remove(key.path);
            let default =
                defaults.as_ref().and_then(|all| key.path.split('.').try_fold(all, |table, name| table.get(name)));
            if let Some(default) = default {
                // A test shows that each key takes its printed default.
                let _ = (key.set)(&mut plain.settings, &Input::Toml(default));
            }
        }
        plain
    }

    /// Checks a change of the `stored` values by the rules for a file, and returns the values after it.
    ///
    /// Only the groups that the change touches are checked, and any stored key may be removed. Otherwise a value from
    /// another version would block all changes.
    ///
    /// # Errors
    ///
    /// Returns all mistakes, each with its key.
    pub fn check_change(
        &self,
        stored: &BTreeMap<String, String>,
        set: &BTreeMap<String, String>,
        unset: &[String],
    ) -> Result<BTreeMap<String, String>, Mistakes> {
        let named_keys = set.keys().chain(unset.iter().filter(|path| !stored.contains_key(*path)));
        let mut mistakes: Vec<Mistake> = named_keys.filter_map(|path| key_mistake(path)).collect();
        for path in unset.iter().filter(|path| set.contains_key(*path)) {
            mistakes.push(Mistake { key: path.clone(), message: "cannot be both set and unset".to_owned() });
        }
        // A script's unset variable must not end the backups, or take the certificates from the sites.
        for path in [BACKUP_FOLDER_KEY, ACME_URL_KEY] {
            if set.get(path).is_some_and(String::is_empty) {
                let message = format!("is empty; if you mean to turn this off, use `--unset {path}`");
                mistakes.push(Mistake { key: path.to_owned(), message });
            }
        }
        let mut values = stored.clone();
        values.retain(|path, _| !unset.contains(path));
        values.extend(set.clone());

        // A value of this host's own must not hide a mistake that the other hosts would meet.
        let plain = self.without_own_storable_keys();
        let is_changed = |path: &&str| set.contains_key(*path) || unset.iter().any(|removed| removed == path);
        for group in STORABLE_GROUPS.iter().filter(|group| group.iter().any(is_changed)) {
            let paths: Vec<&str> = group.iter().copied().filter(|path| values.contains_key(*path)).collect();
            mistakes.extend(plain.apply_group(&plain.settings, &paths, &values).err().unwrap_or_default());
        }
        if mistakes.is_empty() { Ok(values) } else { Err(Mistakes(mistakes)) }
    }

    /// The `settings` with the `values` of the keys in `paths`, or the rules that these values break. The host's own
    /// keys keep their values.
    fn apply_group(
        &self,
        settings: &Settings,
        paths: &[&str],
        values: &BTreeMap<String, String>,
    ) -> Result<Settings, Vec<Mistake>> {
        let mut completed = settings.clone();
        if paths.is_empty() {
            return Ok(completed);
        }
        let mut mistakes = Vec::new();
        for key in storable_keys().filter(|key| paths.contains(&key.path) && !self.origins.contains_key(key.path)) {
            if let Some(value) = values.get(key.path)
                && let Err(message) = set_value(&mut completed, key, value)
            {
                mistakes.push(Mistake { key: key.path.to_owned(), message });
            }
        }
        if !mistakes.is_empty() {
            return Err(mistakes);
        }
        if paths.contains(&ACME_URL_KEY) && values.get(ACME_URL_KEY).is_some_and(|url| !url.is_empty()) {
            completed.tls.acme.follows_projects = !completed.tls.acme.url.is_empty();
        }
        let earlier_findings = check(settings);
        for finding in check(&completed).into_iter().filter(|finding| !earlier_findings.contains(finding)) {
            let key = finding.keys.first().copied().unwrap_or("settings").to_owned();
            mistakes.push(Mistake { key, message: finding.message });
        }
        if mistakes.is_empty() { Ok(completed) } else { Err(mistakes) }
    }
}

/// Why a cluster cannot store a key; `None` if it can.
fn key_mistake(path: &str) -> Option<Mistake> {
    if storable_key(path).is_some() {
        return None;
    }
    let path = truncate_text(path, KEY_BYTES_SHOWN_MAX);
    let nearest = nearest_among(path, storable_keys().map(|key| key.path)).or_else(|| nearest_key(path));
    let message = if KEYS.iter().any(|key| key.path == path) {
        "belongs to each host, so the cluster does not store it: set it in the host's own configuration".to_owned()
    } else if let Some(known) = nearest.filter(|known| *known != path) {
        format!("unknown key; did you mean {known}?")
    } else {
        "unknown key; `telegraft cluster config --help` lists the keys".to_owned()
    };
    Some(Mistake { key: path.to_owned(), message })
}

/// Sets a key to a stored value. Refuses a value that means something on only one host.
fn set_value(settings: &mut Settings, key: &Key, value: &str) -> Result<(), String> {
    (key.set)(settings, &Input::Text(value))?;
    if key.path == BACKUP_FOLDER_KEY && !value.is_empty() && !value.contains("://") && Path::new(value).is_relative() {
        return Err(
            "must be an absolute path or s3://BUCKET/PREFIX, because each host has its own working folder".into()
        );
    }
    if key.path == ISSUERS_KEY && settings.access.issuers.iter().any(|issuer| !issuer.keys_file.as_os_str().is_empty())
    {
        return Err(
            "cannot name a `keys_file`, which belongs to a host: use `keys_url`, or the hosts' own files".into()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::settings::{Sources, load};

    fn map(values: &[(&str, &str)]) -> BTreeMap<String, String> {
        values.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn host(flags: &[(&str, &str)]) -> LoadedSettings {
        load(&Sources { flags: map(flags).into_iter().collect(), ..Sources::default() }).unwrap()
    }

    fn refusal(host: &LoadedSettings, set: &[(&str, &str)]) -> String {
        host.check_change(&BTreeMap::new(), &map(set), &[]).unwrap_err().to_string()
    }

    #[test]
    fn each_storable_key_exists_and_is_in_the_manual() {
        let page = include_str!("../../../../docs/operating/cluster-settings.md");
        for path in STORABLE_GROUPS.iter().copied().flatten() {
            assert!(storable_key(path).is_some(), "{path}");
            assert!(page.contains(&format!("`{path}`")), "{path}");
        }
    }

    #[test]
    fn a_stored_value_beats_the_default_and_yields_to_the_host() {
        let own = host(&[("backups.kept", "7"), ("heal.after", "60s")]);
        let stored = map(&[("backups.kept", "30"), ("heal.after", "1m"), ("backups.interval", "1h")]);
        let effective = own.with_values(&stored);
        assert_eq!(effective.settings.backups.kept, 7);
        assert_eq!(effective.settings.backups.interval, Duration::from_secs(3600));
        assert_eq!(Vec::from_iter(effective.overridden), ["backups.kept"], "an equal value is no difference");
        assert!(effective.unusable.is_empty());
    }

    #[test]
    fn another_default_yields_to_the_cluster_and_to_the_host() {
        let is_required = |flags: &[(&str, &str)], stored: &[(&str, &str)]| {
            let mut own = host(flags);
            own.set_default(ACCESS_REQUIRED_KEY, "true").unwrap();
            own.with_values(&map(stored)).settings.access.required
        };
        assert!(is_required(&[], &[]));
        assert!(!is_required(&[], &[(ACCESS_REQUIRED_KEY, "false")]));
        assert!(!is_required(&[(ACCESS_REQUIRED_KEY, "false")], &[]));
    }

    #[test]
    fn an_unusable_value_leaves_out_only_its_group_and_opens_nothing() {
        let stored = map(&[
            (ACCESS_REQUIRED_KEY, "strict"),
            ("access.later", "1"),
            (BACKUP_FOLDER_KEY, "/mnt/backups"),
            ("backups.kept", "all"),
            ("heal.after", "1m"),
        ]);
        let effective = host(&[]).with_values(&stored);
        assert!(effective.settings.access.required);
        assert_eq!(effective.settings.backups, Settings::default().backups, "seven backups would be too few");
        assert_eq!(effective.settings.heal.after, Duration::from_secs(60));
        let unusable: Vec<&str> = effective.unusable.keys().map(String::as_str).collect();
        assert_eq!(unusable, ["access.later", ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY, "backups.kept"]);
    }

    #[test]
    fn a_host_with_its_own_folder_removes_no_backups_while_their_stored_values_are_unusable() {
        let own = host(&[(BACKUP_FOLDER_KEY, "/mnt/backups")]);
        let kept = |stored: &[(&str, &str)]| own.with_values(&map(stored)).settings.backups.kept;
        assert_eq!(kept(&[(BACKUPS_KEPT_KEY, "30")]), 30);
        assert_eq!(kept(&[(BACKUPS_KEPT_KEY, "30"), ("backups.interval", "nightly")]), BACKUPS_KEPT_MAX);
    }

    #[test]
    fn a_value_from_another_version_blocks_no_change_and_can_be_removed() {
        let stored = map(&[("access.later", "1"), ("backups.kept", "all")]);
        let changed = host(&[]).check_change(&stored, &map(&[("heal.after", "1m")]), &["access.later".to_owned()]);
        assert_eq!(changed, Ok(map(&[("backups.kept", "all"), ("heal.after", "1m")])));
    }

    #[test]
    fn a_change_follows_the_rules_for_a_file_even_if_this_host_has_its_own_value() {
        let own = host(&[("heal.after", "1m")]);
        let with_file = "[{ name = 'a', issuer = 'a', audience = 'b', keys_file = '/keys.json' }]";
        for (key, value, words) in [
            ("heal.after", "0s", "at least 1s"),
            ("heal.aftre", "1m", "did you mean heal.after?"),
            ("data_dir", "/data", "belongs to each host"),
            ("access.admin_token_file", "/token", "belongs to each host"),
            ("access.jwt_issuer", "https://login.example", "access.jwt_audience: must be set"),
            (ISSUERS_KEY, with_file, "cannot name a `keys_file`"),
            (BACKUP_FOLDER_KEY, "backups", "absolute path"),
            (BACKUP_FOLDER_KEY, "", "--unset backups.folder"),
            (ACME_URL_KEY, "", "--unset tls.acme.url"),
            (ACME_URL_KEY, "https://ca.example/directory", "secrets.key_file"),
        ] {
            let found = refusal(&own, &[(key, value)]);
            assert!(found.contains(words), "{key}: {found}");
        }
    }

    #[test]
    fn certificates_follow_the_projects_only_with_a_stored_url() {
        let url = (ACME_URL_KEY, "https://ca.example/directory");
        let follows = |flags: &[(&str, &str)], stored: &[(&str, &str)]| {
            let flags = [flags, &[("tls.folder", "tls"), ("secrets.key_file", "key")]].concat();
            host(&flags).with_values(&map(stored)).settings.tls.acme.follows_projects
        };
        assert!(follows(&[], &[url]));
        assert!(follows(&[url], &[url]));
        assert!(!follows(&[url], &[]));
        assert!(!follows(&[], &[(ACME_URL_KEY, "")]));
    }
}
