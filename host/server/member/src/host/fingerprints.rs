//! The fingerprints of this host's [shared keys](super::shared_keys), and their comparison with those of other hosts.
//!
//! A fingerprint is the first 8 bytes of the digest of a value's canonical text. Hosts of different releases compare
//! them, so that text must never change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::SeqCst},
};

use parking_lot::Mutex;
use serde_json::Value;
use telegraft_conditions::{Condition, Subject};
use telegraft_config::settings::Settings;
use telegraft_ports::Digest;
use telegraft_proto::internal::KeyFingerprints;
use telegraft_raft::NodeId;

use super::{
    live_settings::AppliedConfiguration,
    shared_keys::{SHARED_KEYS, SharedKey},
};

/// The fields of an issuer that only say where this host gets the keys. A URL may also contain a secret.
const KEY_SOURCE_FIELDS: [&str; 2] = ["keys_file", "keys_url"];

/// The fingerprint of a value. Neither the order in a list nor an empty field counts.
pub fn fingerprint(value: &Value) -> u64 {
    let Digest(digest) = Digest::of(canonical_text(value).as_bytes());
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn canonical_text(value: &Value) -> String {
    let mut parts: Vec<String> = match value {
        Value::Array(items) => items.iter().map(canonical_text).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| !KEY_SOURCE_FIELDS.contains(&name.as_str()))
            .map(|(name, field)| (name, canonical_text(field)))
            .filter(|(_, text)| text != "\"\"" && text != "[]")
            .map(|(name, text)| format!("{name}={text}"))
            .collect(),
        scalar => return scalar.to_string(),
    };
    parts.sort_unstable();
    parts.dedup();
    format!("[{}]", parts.join(","))
}

/// The fingerprints that this host tells the others.
pub struct OwnFingerprints {
    report: Mutex<Report>,
    /// Rises with each change. It is outside of the lock, because the sender of every frame reads it.
    version: AtomicU64,
}

/// What a host says of its configuration.
#[derive(Default)]
struct Report {
    of_values: BTreeMap<&'static str, Vec<u64>>,
    of_files: BTreeMap<&'static str, Vec<u64>>,
    /// The version of the stored configuration to which the values belong.
    stored_version: u64,
    overridden: BTreeSet<&'static str>,
    unusable: BTreeSet<String>,
}

/// The fingerprints of the shared keys that a host with these settings compares by their values.
fn value_fingerprints(settings: &Settings) -> BTreeMap<&'static str, Vec<u64>> {
    // Only the data folder's resolved path may be no Unicode, which JSON needs.
    let settings = Settings { data_dir: Default::default(), ..settings.clone() };
    let values = serde_json::to_value(&settings).unwrap_or_default();
    let compared = SHARED_KEYS.iter().filter(|key| key.comparison.applies_to_value(&settings));
    compared.filter_map(|key| Some((key.path, vec![fingerprint(value_of(&values, key.path)?)]))).collect()
}

impl OwnFingerprints {
    /// The fingerprints of the values in `settings`. Those of files follow when the files are read.
    pub fn new(settings: &Settings) -> Self {
        let report = Report { of_values: value_fingerprints(settings), ..Report::default() };
        Self { report: Mutex::new(report), version: AtomicU64::new(0) }
    }

    /// Sets the fingerprints of the values, after the stored configuration has changed.
    pub(super) fn set_values(&self, applied: &AppliedConfiguration) {
        let of_values = value_fingerprints(&applied.effective.settings);
        let mut report = self.report.lock();
        report.of_values = of_values;
        report.stored_version = applied.stored.version();
        report.overridden.clone_from(&applied.effective.overridden);
        report.unusable = applied.effective.unusable.keys().cloned().collect();
        self.version.fetch_add(1, SeqCst);
    }

    /// Sets the fingerprints of a file's content: first of what the host uses, and then of what it also accepts.
    pub fn set_file(&self, key: &'static str, fingerprints: &[u64]) {
        let previous = self.report.lock().of_files.insert(key, fingerprints.to_vec());
        if previous.as_deref() != Some(fingerprints) {
            self.version.fetch_add(1, SeqCst);
        }
    }

    /// A number that changes with the fingerprints. A later call of [`Self::all`] includes at least that change.
    pub fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    /// All fingerprints, and the stored keys that this host does not use, as they are sent.
    pub fn all(&self) -> Vec<KeyFingerprints> {
        let report = self.report.lock();
        let compared = report.of_values.keys().chain(report.of_files.keys());
        let mut keys: BTreeSet<&str> = compared.chain(&report.overridden).copied().collect();
        keys.extend(report.unusable.iter().map(String::as_str));
        let describe = |key: &str| KeyFingerprints {
            key: key.to_owned(),
            fingerprints: report.of_values.get(key).or_else(|| report.of_files.get(key)).cloned().unwrap_or_default(),
            version: report.stored_version,
            is_overridden: report.overridden.contains(key),
            is_unusable: report.unusable.contains(key),
        };
        keys.into_iter().map(describe).collect()
    }
}

/// The value of the key with this path, such as `access.required`.
fn value_of<'v>(values: &'v Value, path: &str) -> Option<&'v Value> {
    path.split('.').try_fold(values, |table, name| table.get(name))
}

/// One condition for each key in which these hosts differ. A host that has sent no fingerprint of a key is left out.
pub fn differences(hosts: &BTreeMap<NodeId, Vec<KeyFingerprints>>) -> Vec<Condition> {
    SHARED_KEYS.iter().filter_map(|key| difference(key, hosts)).collect()
}

fn difference(key: &SharedKey, hosts: &BTreeMap<NodeId, Vec<KeyFingerprints>>) -> Option<Condition> {
    let mut hosts_by_value: BTreeMap<&[u64], Vec<NodeId>> = BTreeMap::new();
    for (id, sent) in hosts {
        if let Some(sent) = sent.iter().find(|sent| sent.key == key.path && !sent.fingerprints.is_empty()) {
            hosts_by_value.entry(&sent.fingerprints).or_default().push(*id);
        }
    }
    // Hosts agree if each accepts what each other one uses. So an orderly rotation of a key is no difference.
    let is_accepted_by_all = |used: &u64| hosts_by_value.keys().all(|accepted| accepted.contains(used));
    if hosts_by_value.keys().filter_map(|fingerprints| fingerprints.first()).all(is_accepted_by_all) {
        return None;
    }
    let mut sides: Vec<Vec<NodeId>> = hosts_by_value.into_values().collect();
    sides.sort_unstable();
    let sides: Vec<String> = sides.iter().map(|ids| name_hosts(ids)).collect();
    let message = format!("{} differs between {}, so {}", key.path, sides.join(" and "), key.effect);
    Some(Condition::new(key.kind, Subject::Setting(key.path.to_owned()), message))
}

/// `host 1`, or `hosts 1, 2`.
fn name_hosts(ids: &[NodeId]) -> String {
    let numbers: Vec<String> = ids.iter().map(NodeId::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "host" } else { "hosts" }, numbers.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use telegraft_config::settings::KEYS;

    use super::*;
    use crate::host::shared_keys::SECRETS_KEY_FILE;

    fn messages(hosts: &[&OwnFingerprints]) -> Vec<String> {
        let hosts = (1..).zip(hosts.iter().map(|host| host.all())).collect();
        differences(&hosts).into_iter().map(|condition| condition.message).collect()
    }

    #[test]
    fn every_shared_key_is_a_key_with_a_value() {
        let values = serde_json::to_value(Settings::default()).unwrap();
        for SharedKey { path, .. } in SHARED_KEYS {
            assert!(KEYS.iter().any(|key| key.path == *path), "{path}");
            assert!(value_of(&values, path).is_some(), "{path}");
        }
    }

    #[test]
    fn the_canonical_text_omits_order_empty_fields_and_the_sources_of_keys() {
        let issuers = json!([{"name": "b", "grants": ["write", "read"], "claims": []}, {"name": "a", "keys_url": "u"}]);
        assert_eq!(canonical_text(&issuers), r#"[[grants=["read","write"],name="b"],[name="a"]]"#);
    }

    #[test]
    fn anonymous_grants_must_be_equal_only_with_access_control() {
        let host = |is_required, grant: &str| {
            let mut settings = Settings::default();
            settings.access.required = is_required;
            settings.access.anonymous = vec![grant.to_owned()];
            OwnFingerprints::new(&settings)
        };
        assert!(messages(&[&host(false, "read"), &host(false, "write")]).is_empty());
        let usual = host(true, "read");
        let found = messages(&[&usual, &host(true, "write"), &usual]);
        let expected = "access.anonymous differs between hosts 1, 3 and host 2,";
        assert!(matches!(&found[..], [only] if only.starts_with(expected)), "{found:?}");
    }

    #[test]
    fn hosts_agree_while_each_accepts_the_key_that_the_other_uses() {
        let differ = |first: &[u64], second: &[u64]| {
            let hosts = [first, second].map(|keys| {
                let host = OwnFingerprints::new(&Settings::default());
                host.set_file(SECRETS_KEY_FILE, keys);
                host
            });
            !messages(&hosts.each_ref()).is_empty()
        };
        assert!(!differ(&[1], &[1, 2]) && !differ(&[1, 2], &[2, 1]) && !differ(&[2, 1], &[2]));
        assert!(differ(&[1], &[2]) && differ(&[1], &[2, 1]));
    }

    #[test]
    fn a_host_that_sends_no_fingerprints_differs_from_nobody() {
        let own = OwnFingerprints::new(&Settings::default());
        assert!(differences(&BTreeMap::from([(1, own.all()), (2, Vec::new())])).is_empty());
    }
}
