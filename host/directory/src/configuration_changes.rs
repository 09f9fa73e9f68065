//! How commands and restores change the [stored configuration](crate::configuration), and what the audit log says of that.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::internal::{ChangeConfiguration, Ending, Setting};

use crate::{
    audit::AuditEvent, configuration::BACKUP_FOLDER_KEY, records::CONFIGURATION_KEY, state::State,
    tombstones::tombstone_key,
};

/// Maximum size of all keys and values, in bytes. Each commit of the directory writes them.
const BYTES_MAX: usize = 64 << 10;
/// The keys whose values the audit log leaves out, because a URL in them may contain a secret.
const HIDDEN_KEYS: [&str; 2] = ["access.jwt_keys_url", "access.issuers"];

impl State {
    /// Stores a key, or with `None` removes it. Every command that changes a key calls this, so that no restore takes
    /// the change back.
    pub(crate) fn set_configuration(&mut self, key: &str, value: Option<&str>) {
        if key == BACKUP_FOLDER_KEY {
            // Whoever names a location for this cluster means it.
            self.hold_backup_folder(false);
        }
        let previous = self.configuration.values.get(key).map(String::as_str);
        if previous == value {
            return;
        }
        let record = tombstone_key(CONFIGURATION_KEY, key);
        if previous.is_some() || self.tombstones.contains_key(&record) {
            self.put_tombstone(Ending { record, is_removed: value.is_none(), index: self.index });
        }
        let values = Arc::make_mut(&mut self.configuration.values);
        match value {
            Some(value) => values.insert(key.to_owned(), value.to_owned()),
            None => values.remove(key),
        };
        self.configuration.version = self.index;
    }

    /// Sets whether the stored `backups.folder`, if there is one, awaits a release.
    pub(crate) fn hold_backup_folder(&mut self, holds: bool) {
        let has_folder = self.configuration.values.get(BACKUP_FOLDER_KEY).is_some_and(|folder| !folder.is_empty());
        let is_held = holds && has_folder;
        if self.configuration.is_backup_folder_held != is_held {
            self.configuration.is_backup_folder_held = is_held;
            self.configuration.version = self.index;
        }
    }
}

/// Applies the command `ChangeConfiguration`. The reply is empty.
pub(crate) fn change(state: &mut State, change: &ChangeConfiguration) -> Outcome {
    if change.version != state.configuration.version {
        return Err(Rejection::module(Code::Aborted, "the configuration was changed at the same time: try again"));
    }
    // Work on a copy, so that a refused command changes nothing.
    let mut next = state.clone();
    for key in &change.unset {
        next.set_configuration(key, None);
    }
    for Setting { name, value } in &change.set {
        next.set_configuration(name, Some(value));
    }
    check_size(&next)?;
    *state = next;
    Ok(Bytes::new())
}

/// Stores a key of a backup. If the backup is that of another cluster, its location for backups awaits a release.
pub(crate) fn restore(state: &mut State, saved: &Setting, is_foreign: bool) -> Result<(), Rejection> {
    state.set_configuration(&saved.name, Some(&saved.value));
    if saved.name == BACKUP_FOLDER_KEY {
        state.hold_backup_folder(is_foreign);
    }
    check_size(state)
}

fn check_size(state: &State) -> Result<(), Rejection> {
    let bytes: usize = state.configuration.values.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes <= BYTES_MAX {
        return Ok(());
    }
    let message = format!("the stored configuration would have {bytes} bytes, and at most {BYTES_MAX} are allowed");
    Err(Rejection::module(Code::ResourceExhausted, message))
}

/// One event for each key that a command has changed. A single record would be too short for all of them.
pub(crate) fn describe(before: &State, after: &State) -> Vec<AuditEvent> {
    let old = &before.configuration;
    let new = &after.configuration;
    let mut events = Vec::new();
    for key in old.values.keys().filter(|key| !new.values.contains_key(*key)) {
        events.push(AuditEvent::new("config.unset", key.clone(), String::new()));
    }
    let is_released = old.is_backup_folder_held && !new.is_backup_folder_held;
    for (key, value) in new.values() {
        if old.values.get(key) != Some(value) || (is_released && key == BACKUP_FOLDER_KEY) {
            let detail = if HIDDEN_KEYS.contains(&key.as_str()) { String::new() } else { value.clone() };
            events.push(AuditEvent::new("config.set", key.clone(), detail));
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::{DirectoryState, RestoreRecords, SetHold, directory_command::Body};

    use super::*;
    use crate::{configuration::ACCESS_REQUIRED_KEY, features::FEATURE_LEVEL};

    fn cluster() -> State {
        State { cluster_id: "c".to_owned(), level: FEATURE_LEVEL, ..State::default() }
    }

    fn list(values: &[(&str, &str)]) -> Vec<Setting> {
        values.iter().map(|(name, value)| Setting { name: (*name).to_owned(), value: (*value).to_owned() }).collect()
    }

    fn store(state: &mut State, set: &[(&str, &str)], unset: &[&str]) -> Result<(), Rejection> {
        let unset = unset.iter().map(|key| (*key).to_owned()).collect();
        let version = state.configuration.version();
        state.try_command(Body::ChangeConfiguration(ChangeConfiguration { set: list(set), unset, version }))
    }

    fn restore_from_other_cluster(state: &mut State, values: &[(&str, &str)]) {
        let configuration = list(values);
        let records = RestoreRecords { configuration, replace: true, is_foreign: true, ..RestoreRecords::default() };
        state.try_command(Body::RestoreRecords(records)).unwrap();
    }

    #[test]
    fn each_changed_key_is_audited_and_a_repetition_is_not() {
        let mut state = cluster();
        let values = [("heal.after", "1m"), ("access.jwt_keys_url", "https://a.example/?secret")];
        store(&mut state, &values, &[]).unwrap();
        store(&mut state, &values, &["never.stored"]).unwrap();
        store(&mut state, &[], &["heal.after"]).unwrap();
        let audit: Vec<String> =
            state.audit.after(0).map(|one| format!("{} {} {}", one.action, one.target, one.detail)).collect();
        assert_eq!(audit, ["config.set access.jwt_keys_url ", "config.set heal.after 1m", "config.unset heal.after "]);
        assert_eq!(State::from(DirectoryState::from(&state)).configuration, state.configuration);
    }

    #[test]
    fn a_change_that_is_outdated_or_too_large_changes_nothing() {
        let mut state = cluster();
        store(&mut state, &[("heal.after", "1m")], &[]).unwrap();
        let before = state.configuration.clone();
        let outdated = ChangeConfiguration { set: list(&[("heal.after", "2m")]), unset: Vec::new(), version: 0 };
        assert!(state.try_command(Body::ChangeConfiguration(outdated)).is_err());
        let long_value = "x".repeat(BYTES_MAX);
        assert!(store(&mut state, &[("web.allowed_names", &long_value)], &["heal.after"]).is_err());
        assert_eq!(state.configuration, before);
    }

    #[test]
    fn a_restore_neither_takes_a_change_back_nor_opens_the_cluster() {
        let mut state = cluster();
        let old = [("access.anonymous", "read"), ("access.jwt_grants", "admin"), (ACCESS_REQUIRED_KEY, "false")];
        store(&mut state, &old[..2], &[]).unwrap();
        store(&mut state, &[("access.jwt_grants", "read")], &["access.anonymous"]).unwrap();
        restore_from_other_cluster(&mut state, &old);
        assert_eq!(state.configuration.to_list(), list(&[("access.jwt_grants", "read")]));
    }

    #[test]
    fn a_copy_uses_the_backup_folder_only_after_a_release_or_a_choice_of_its_own() {
        let mut copy = cluster();
        restore_from_other_cluster(&mut copy, &[(BACKUP_FOLDER_KEY, "/mnt/backups")]);
        store(&mut copy, &[("backups.kept", "3")], &[]).unwrap();
        assert!(copy.configuration.is_backup_folder_held() && copy.holds_new_machines);

        let mut released = copy.clone();
        released.try_command(Body::SetHold(SetHold::default())).unwrap();
        assert!(!released.configuration.is_backup_folder_held());
        released.try_command(Body::SetHold(SetHold { holds_new_machines: true, holds_all: true })).unwrap();
        assert!(released.configuration.is_backup_folder_held(), "it was recovered from a copied disk");

        store(&mut copy, &[(BACKUP_FOLDER_KEY, "/mnt/other")], &[]).unwrap();
        assert!(!copy.configuration.is_backup_folder_held());
    }
}
