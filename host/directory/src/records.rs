//! The cluster's *records*: the part of the directory that a backup contains. This file selects them, and defines their
//! file.
//!
//! | bytes | what |
//! |---|---|
//! | 8 | `TGRECORD` |
//! | 4 | the format, 1, big-endian |
//! | any | a [`ClusterRecords`] |
//! | 32 | the SHA-256 of all bytes before |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::Digest;
use telegraft_proto::internal::{
    AccessRecord, ClusterRecords, Ending, Rule, RuleKind, SavedPosition, SavedWebhook, TemplateRecord, WebhookProgress,
    WebhookRecord,
};

use crate::{
    access, projects,
    restore_policy::{RecordKind, RestorePolicy},
    rules, saved_projects,
    state::State,
    tombstones,
    webhooks::progress_in,
};

/// Maximum size of a file, in bytes. It is read into memory, and most of it is modules.
pub const RECORDS_BYTES_MAX: u64 = 1 << 30;

/// The word for a kind of record, in counts and results.
pub const WEBHOOK: &str = "webhook";
/// The word for a key of the stored configuration.
pub const CONFIGURATION_KEY: &str = "configuration key";
/// The word for the client CA of a cluster with managed certificates.
pub const CLIENT_AUTHORITY: &str = "client CA";
pub(crate) const LIMIT: &str = "default limit";
pub(crate) const TEMPLATE: &str = "template";

const MAGIC: &[u8] = b"TGRECORD";
const FORMAT: u32 = 1;

/// Why a file has no records that can be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordsFileError {
    /// It is damaged, or something else.
    #[error("the cluster's records are damaged or incomplete")]
    Damaged,
    /// It has something that this version does not know, which may restrict what it does know.
    #[error("a later version has saved the cluster's records: use that version")]
    Later,
}

/// The file with these records.
#[must_use]
pub fn encode(records: &ClusterRecords) -> Bytes {
    let mut file = [MAGIC, &FORMAT.to_be_bytes(), &records.encode_to_vec()].concat();
    file.extend(Digest::of(&file).0);
    file.into()
}

/// The records in a file.
///
/// # Errors
///
/// If it is damaged, or comes from a later version.
pub fn decode(file: &Bytes) -> Result<ClusterRecords, RecordsFileError> {
    let checked = file.split_last_chunk().filter(|(content, sum)| Digest::of(content).0 == **sum);
    let content = checked.and_then(|(content, _)| content.strip_prefix(MAGIC)?.split_first_chunk());
    let (format, message) = content.ok_or(RecordsFileError::Damaged)?;
    if u32::from_be_bytes(*format) != FORMAT {
        return Err(RecordsFileError::Later);
    }
    let records = ClusterRecords::decode(file.slice_ref(message)).map_err(|_| RecordsFileError::Damaged)?;
    // Decoding drops unknown fields, so a message that has become shorter had some.
    if records.encoded_len() < message.len() { Err(RecordsFileError::Later) } else { Ok(records) }
}

/// The records of a state, without modules and tenures. The secrets of its webhooks are not encrypted yet. `origin`
/// gives the origin of a group.
#[must_use]
pub fn from_state(state: &State, origin: impl Fn(u64) -> String) -> ClusterRecords {
    let saved = |webhook: &WebhookRecord| {
        let id = webhook.progress.as_ref().map_or(0, |progress| progress.id);
        let record = WebhookRecord {
            progress: Some(WebhookProgress { id, ..WebhookProgress::default() }),
            origin: if webhook.origin == origin(webhook.group) { String::new() } else { webhook.origin.clone() },
            ..webhook.clone()
        };
        let positions = state.webhook_machines(webhook).filter_map(|machine| {
            let WebhookProgress { index, number, .. } = *progress_in(webhook, machine)?;
            Some(SavedPosition { machine: machine.name.clone(), group: machine.group, index, number })
        });
        SavedWebhook { record: Some(record), positions: positions.collect(), ..SavedWebhook::default() }
    };
    // An invitation names its cluster and hosts, so it would be of no use after a restore.
    let lasting_access = state.access.records.values().filter(|record| !access::is_invitation(record));
    ClusterRecords {
        cluster_id: state.cluster_id.clone(),
        name: state.name.clone(),
        index: state.index,
        last_group: state.last_group,
        last_audit: state.audit.last_number(),
        access: lasting_access.map(|record| AccessRecord::clone(record)).collect(),
        rules: state.rules.records.values().map(|rule| Rule::clone(rule)).collect(),
        default_limits: state.default_limits,
        webhooks: state.webhooks.values().map(|webhook| saved(webhook)).collect(),
        templates: state.templates.values().map(|template| TemplateRecord::clone(template)).collect(),
        endings: state.tombstones.values().map(|ending| Ending::clone(ending)).collect(),
        revisions: saved_projects::revisions_to_back_up(state),
        configuration: state.configuration.to_list(),
        client_authority: state.client_authority().cloned(),
        ..ClusterRecords::default()
    }
}

/// The modules and the pages that belong to the records.
#[must_use]
pub fn modules(records: &ClusterRecords) -> BTreeSet<Digest> {
    let modules = records.templates.iter().filter_map(|template| template.module.as_ref());
    modules
        .map(|module| &module.digest)
        .chain(records.revisions.iter().flat_map(|revision| &revision.files))
        .filter_map(|digest| Digest::try_from(&**digest).ok())
        .chain(records.rules.iter().flat_map(projects::pages))
        .collect()
}

/// The number of records of each kind that has any.
#[must_use]
pub fn counts(records: &ClusterRecords) -> BTreeMap<String, u64> {
    let kinds = records.access.iter().map(|record| displayed_kind(access::kind_name(record.kind())));
    let kinds = kinds
        .chain(records.rules.iter().map(|rule| rules::kind_name(rule.kind())))
        .chain(
            records
                .default_limits
                .iter()
                .flat_map(|limits| limits.named())
                .filter(|(_, value)| *value > 0)
                .map(|_| LIMIT),
        )
        .chain(records.webhooks.iter().map(|_| WEBHOOK))
        .chain(records.configuration.iter().map(|_| CONFIGURATION_KEY))
        .chain(records.client_authority.iter().map(|_| CLIENT_AUTHORITY))
        .chain(records.templates.iter().map(|_| TEMPLATE));
    let mut counts = BTreeMap::new();
    kinds.for_each(|kind| *counts.entry(kind.to_owned()).or_default() += 1);
    counts
}

/// The word for a kind of record in counts and results.
pub(crate) fn displayed_kind(kind: &str) -> &str {
    if matches!(kind, "certificate" | "machine-grant") { "grant" } else { kind }
}

/// Whether a tombstone is that of a template, a webhook or a project, which are restored after the machines.
#[must_use]
pub fn needs_machines(ending: &Ending) -> bool {
    ending
        .record
        .split_once(' ')
        .is_some_and(|(kind, _)| [TEMPLATE, WEBHOOK, rules::kind_name(RuleKind::Project)].contains(&kind))
}

/// The records that a restore to an earlier time takes from that time, in a form that can be compared between backups.
/// Webhooks lack their positions and secrets. A changed webhook is still noticed, because each change gives it a new
/// id.
#[must_use]
pub fn time_dependent_records(records: &ClusterRecords) -> ClusterRecords {
    let defined = |saved: &SavedWebhook| {
        let record = saved.record.as_ref().map(|record| WebhookRecord {
            name: record.name.clone(),
            progress: record.progress.clone(),
            ..WebhookRecord::default()
        });
        SavedWebhook { record, ..SavedWebhook::default() }
    };
    ClusterRecords {
        rules: records.rules.iter().filter(|rule| RecordKind::Rule(rule.kind()).depends_on_moment()).cloned().collect(),
        revisions: records.revisions.clone(),
        default_limits: records.default_limits,
        webhooks: records.webhooks.iter().map(defined).collect(),
        templates: records.templates.clone(),
        ..ClusterRecords::default()
    }
}

/// Combines the records for a restore to the time of the `earlier` ones. Whatever gives access is taken from the
/// `newest` records, so that nothing revoked comes back, and clients continue with their present credentials. `note`
/// receives a sentence for each project whose routes or domains stay closed.
#[must_use]
pub fn as_of(mut newest: ClusterRecords, earlier: ClusterRecords, note: impl Fn(&str)) -> ClusterRecords {
    let replaced: Vec<Rule> =
        newest.rules.extract_if(.., |rule| RecordKind::Rule(rule.kind()).depends_on_moment()).collect();
    newest.rules.extend(earlier.rules.into_iter().filter_map(|then| {
        let now = || {
            replaced.iter().find(|now| (now.kind, &now.machines, &now.name) == (then.kind, &then.machines, &then.name))
        };
        match RecordKind::Rule(then.kind()).restore_policy() {
            RestorePolicy::Newest => None,
            RestorePolicy::NewestIfExisted => now().cloned(),
            RestorePolicy::OfMoment => Some(then),
            RestorePolicy::Narrowed => {
                let (project, closed) =
                    saved_projects::narrowed_project(projects::project_of(&then)?, &projects::project_of(now()?)?);
                closed.as_deref().into_iter().for_each(&note);
                Some(projects::rule_of(&project))
            }
        }
    }));
    let identity = |saved: &SavedWebhook| {
        saved.record.as_ref().map(|record| (record.name.clone(), record.group, record.machines.clone()))
    };
    // A webhook that still exists keeps its newest record, because its endpoint has the newest secret, and has received
    // the events up to the newest positions.
    let with_newest_record = |then: SavedWebhook| {
        let Some(mut now) = newest.webhooks.iter().find(|now| identity(now) == identity(&then)).cloned() else {
            return then;
        };
        let known: BTreeSet<u64> = now.positions.iter().map(|position| position.group).collect();
        now.positions.extend(then.positions.into_iter().filter(|position| !known.contains(&position.group)));
        now
    };
    let removed: BTreeSet<&str> = newest.endings.iter().filter(|one| one.is_removed).map(|one| &*one.record).collect();
    let is_removed = |record: &WebhookRecord| removed.contains(&*tombstones::tombstone_key(WEBHOOK, &record.name));
    let webhooks = earlier.webhooks.into_iter().filter(|then| !then.record.as_ref().is_some_and(is_removed));
    let webhooks = webhooks.map(with_newest_record).collect();
    ClusterRecords {
        access: RecordKind::Access.choose(newest.access, earlier.access),
        default_limits: RecordKind::DefaultLimits.choose(newest.default_limits, earlier.default_limits),
        templates: RecordKind::Template.choose(newest.templates, earlier.templates),
        revisions: RecordKind::Rule(RuleKind::Project).choose(newest.revisions, earlier.revisions),
        webhooks,
        ..newest
    }
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::AccessKind;

    use super::*;

    fn records(token: &str, value: &str) -> ClusterRecords {
        let rule = |kind: RuleKind| Rule { kind: kind.into(), value: value.into(), ..Rule::default() };
        let token = AccessRecord { kind: AccessKind::Token.into(), name: token.into(), ..AccessRecord::default() };
        let rules = vec![rule(RuleKind::Secret), rule(RuleKind::Setting)];
        ClusterRecords { access: vec![token], rules, ..ClusterRecords::default() }
    }

    #[test]
    fn a_file_is_refused_if_it_is_damaged_or_has_an_unknown_field() {
        let file = encode(&records("ada", "x"));
        assert_eq!(decode(&file), Ok(records("ada", "x")));
        for at in 0..file.len() {
            let flipped = [&file[..at], &[file[at] ^ 1], &file[at + 1..]].concat();
            assert_eq!(decode(&flipped.into()), Err(RecordsFileError::Damaged));
            assert_eq!(decode(&file.slice(..at)), Err(RecordsFileError::Damaged));
        }
        let mut later = [&file[..file.len() - 32], b"\xf8\x07\x01"].concat();
        later.extend(Digest::of(&later).0);
        assert_eq!(decode(&later.into()), Err(RecordsFileError::Later));
    }

    #[test]
    fn an_earlier_time_has_its_settings_but_the_newest_tokens_and_secrets() {
        let restored = as_of(records("new", "new"), records("revoked", "old"), |_| {});
        assert_eq!(restored.access, records("new", "").access);
        let values: Vec<_> = restored.rules.iter().map(|rule| (rule.kind(), &*rule.value)).collect();
        assert_eq!(values, [(RuleKind::Secret, "new"), (RuleKind::Setting, "old")]);
    }
}
