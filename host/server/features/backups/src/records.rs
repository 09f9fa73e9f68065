//! Saves the cluster's records, and restores them. The URLs and secrets of webhooks are encrypted on their way out, if
//! this host has a key.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{BACKUP_FOLDER_KEY, ClusterFeature, State, kind_name, project_of, records};
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{
        AccessKind, AccessRecord, ClusterRecords, RestoreRecords, Rule, RuleKind, SavedPosition, SavedWebhook,
        SealedAuthority, SetHold, Setting, WebhookProgress, WebhookRecord, directory_command::Body,
    },
    v1::{Deployment, RestoredRecord, RestoredRecords, SaveRecords, restored_record::Result as RestoreOutcome},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    activations::changes::store_in_directory, levels::check_feature, machines::Machines, requester::Requester,
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::keys::{KeyFile, Keys};
use telegraft_site::{credentials::key_of_level_13, delivery::sets_retry_match, signature::Signature};
use tokio::task::spawn_blocking;

/// Maximum number of records in one entry. The directory counts all rules for each that it takes.
const RECORDS_PER_ENTRY_MAX: usize = 100;
const ENDINGS_PER_ENTRY_MAX: usize = 500;
/// Stands for the machines to which an encrypted webhook is bound. No secret of a module can have them.
const WEBHOOK_BINDING: &str = "the webhook";

/// The records of a state as a backup has them, without modules and tenures.
///
/// # Errors
///
/// If the system has no random numbers.
pub fn records_for_backup(host: &HostState, keys: &Keys, state: &State) -> Result<ClusterRecords, Refusal> {
    let mut saved = records::from_state(state, |group| host.origin(group));
    // The origins of the machines come from this one.
    saved.cluster_id = host.member.cluster_id.to_string();
    // Hosts of 0.6.0 refuse records with this field, as they refuse archived outcomes.
    if state.supports(ClusterFeature::ArchivedOutcomes) {
        saved.has_access_control = Some(host.live_settings().access.required);
    }
    if keys.first_id().is_some() {
        for webhook in &mut saved.webhooks {
            encrypt(keys, webhook).ok_or_else(|| Refusal::defect("the secret of a webhook cannot be encrypted"))?;
        }
    }
    Ok(saved)
}

fn binding(webhook: &WebhookRecord) -> Rule {
    Rule { machines: WEBHOOK_BINDING.to_owned(), name: webhook.name.clone(), ..Rule::default() }
}

/// Moves a webhook's URL and secrets out of its record into `saved.encrypted`. Returns `None` if there is no record, or
/// if `keys` cannot encrypt. In that case too they are removed from the record, so they are never saved in plain text.
fn encrypt(keys: &Keys, saved: &mut SavedWebhook) -> Option<()> {
    let record = saved.record.as_mut()?;
    let hidden = WebhookRecord {
        url: std::mem::take(&mut record.url),
        secret: std::mem::take(&mut record.secret),
        old_secret: std::mem::take(&mut record.old_secret),
        ..WebhookRecord::default()
    };
    let Rule { key_id, encrypted, .. } = keys.encrypt(binding(record), &STANDARD.encode(hidden.encode_to_vec()))?;
    saved.key_id = key_id;
    saved.encrypted = encrypted;
    Some(())
}

/// The record of a webhook with its secrets. `None` without their key.
fn decrypted(keys: &Keys, saved: &SavedWebhook) -> Option<WebhookRecord> {
    let mut record = saved.record.clone().unwrap_or_default();
    if !saved.key_id.is_empty() {
        let hidden = Rule { key_id: saved.key_id.clone(), encrypted: saved.encrypted.clone(), ..binding(&record) };
        record.merge(&*STANDARD.decode(keys.decrypt(&hidden)?).ok()?).ok()?;
    }
    Some(record)
}

/// The file with the present records and their modules. For a `survivor`, no majority confirms that they are current.
pub async fn records_file(
    machines: &Machines,
    keys: &KeyFile,
    requester: &Requester<'_>,
    request: SaveRecords,
) -> Result<Bytes, Refusal> {
    let SaveRecords { survivor, with_revisions, with_configuration, with_authority, with_access_control } = request;
    let state = if survivor {
        requester.host.directory.current()
    } else {
        machines.directory.current_state(requester.deadline()).await?
    };
    check_feature(ClusterFeature::RecordBackups, state.level, "a backup of the cluster's records")?;
    let host = machines.host.clone();
    let files = machines.modules.files.clone();
    let keys = keys.current();
    let write = move || {
        let mut saved = records_for_backup(&host, &keys, &state)?;
        if !with_revisions {
            fit_older_command_line(&mut saved);
        }
        if !with_configuration {
            saved.configuration.clear();
        }
        if !with_authority {
            saved.client_authority = None;
        }
        if !with_access_control {
            saved.has_access_control = None;
        }
        for digest in records::modules(&saved) {
            let unreadable =
                |e| Refusal::new(Cause::ReadFailed, "a module or a page of the cluster cannot be read").caused_by(e);
            saved.modules.push(files.bytes(&digest).map_err(unreadable)?.into());
        }
        Ok(records::encode(&saved))
    };
    spawn_blocking(write).await.map_err(|e| Refusal::defect("saving the records panicked").caused_by(e))?
}

/// Removes the fields that came with revisions or later. A command line that does not ask for revisions is of an
/// earlier release, and refuses a file with any of them.
fn fit_older_command_line(saved: &mut ClusterRecords) {
    saved.revisions.clear();
    drop_former_values(&mut saved.rules);
}

fn drop_former_values(rules: &mut [Rule]) {
    for rule in rules {
        rule.old_encrypted = Bytes::new();
        rule.old_expires_us = 0;
    }
}

/// What [`restore`] has done, and what it leaves to its caller.
pub struct RecordsRestoration {
    /// What has become of each record.
    pub results: RestoredRecords,
    /// The file's client CA, which was not restored.
    pub client_authority: Option<SealedAuthority>,
}

/// Restores the records in a file. With `replace`, also those that the cluster has in another form.
pub async fn restore(
    machines: &Machines,
    keys: &KeyFile,
    requester: &Requester<'_>,
    file: Bytes,
    replace: bool,
) -> Result<RecordsRestoration, Refusal> {
    let state = machines.directory.current_state(requester.deadline()).await?;
    check_feature(ClusterFeature::RecordBackups, state.level, "restoring the cluster's records")?;
    let read = move || {
        let saved = records::decode(&file).map_err(|bad| Refusal::bad_call(bad.to_string()))?;
        let digests: Vec<Digest> = saved.modules.iter().map(|module| Digest::of(module)).collect();
        Ok::<_, Refusal>((saved, digests))
    };
    let read = spawn_blocking(read).await.map_err(|e| Refusal::defect("reading the records panicked").caused_by(e));
    let (mut saved, digests) = read??;
    for (digest, bytes) in digests.iter().zip(&saved.modules) {
        store_in_directory(requester.host, requester.directory, digest, bytes.clone(), requester.timeout).await?;
    }
    let keys = keys.current();
    let mut restored = RestoredRecords::default();
    let is_own_cluster = saved.cluster_id == requester.host.member.cluster_id.to_string();
    let has_tombstones = state.supports(ClusterFeature::Tombstones);
    if !has_tombstones {
        restored.records = leave_out_revoked(&mut saved, &state, is_own_cluster);
    }
    restored.records.extend(leave_out_newer(&mut saved.rules, state.level));
    if !is_own_cluster {
        restored.records.extend(leave_out_backup_keys(&mut saved.configuration, &state));
    }
    // A role must exist before it is granted.
    saved.access.sort_by_key(|record| record.kind() != AccessKind::Role);
    let is_foreign = has_tombstones && !is_own_cluster;
    let blank = || RestoreRecords { source: saved.name.clone(), replace, is_foreign, ..RestoreRecords::default() };
    let mut commands: Vec<_> = saved
        .access
        .chunks(RECORDS_PER_ENTRY_MAX)
        .map(|batch| RestoreRecords { access: batch.to_vec(), ..blank() })
        .collect();
    let projects: Vec<Rule> = saved.rules.extract_if(.., |rule| rule.kind() == RuleKind::Project).collect();
    commands.extend(
        saved.rules.chunks(RECORDS_PER_ENTRY_MAX).map(|batch| RestoreRecords { rules: batch.to_vec(), ..blank() }),
    );
    for project in projects {
        let revisions = if state.supports(ClusterFeature::Revisions) {
            saved.revisions.iter().filter(|revision| revision.project == project.name).cloned().collect()
        } else {
            Vec::new()
        };
        commands.push(RestoreRecords { rules: vec![project], revisions, ..blank() });
    }
    commands.extend(saved.default_limits.map(|limits| RestoreRecords { default_limits: Some(limits), ..blank() }));
    for webhook in &saved.webhooks {
        match attach_webhook(requester.host, &keys, &state, is_own_cluster, webhook) {
            Ok((record, positions)) => commands.push(RestoreRecords { webhook: Some(record), positions, ..blank() }),
            Err(reason) => restored.records.push(RestoredRecord {
                kind: records::WEBHOOK.to_owned(),
                name: webhook.record.as_ref().map(|record| record.name.clone()).unwrap_or_default(),
                result: RestoreOutcome::Refused.into(),
                reason,
            }),
        }
    }
    commands.extend(saved.templates.iter().map(|one| RestoreRecords { template: Some(one.clone()), ..blank() }));
    if state.supports(ClusterFeature::StoredConfiguration) {
        if !saved.configuration.is_empty() {
            commands.push(RestoreRecords { configuration: saved.configuration.clone(), ..blank() });
        }
    } else {
        restored.records.extend(saved.configuration.iter().map(|key| RestoredRecord {
            kind: records::CONFIGURATION_KEY.to_owned(),
            name: key.name.clone(),
            result: RestoreOutcome::Refused.into(),
            reason: "the cluster can store it when all hosts run this version".to_owned(),
        }));
    }
    // The tombstones come last, because the backup may have a later version of a record that was once removed. The
    // cluster that made the backup has them already.
    if is_foreign {
        let batches = saved.endings.chunks(ENDINGS_PER_ENTRY_MAX);
        commands.extend(batches.map(|batch| RestoreRecords { endings: batch.to_vec(), ..blank() }));
    }
    for command in commands {
        let (_, reply) = requester.change_directory(Body::RestoreRecords(command)).await?;
        restored.merge(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
    }
    let secrets = saved.rules.iter().filter(|rule| rule.kind() == RuleKind::Secret && !keys.has_key(&rule.key_id));
    restored.missing_keys = secrets.map(|secret| secret.key_id.clone()).collect::<BTreeSet<_>>().into_iter().collect();
    Ok(RecordsRestoration { results: restored, client_authority: saved.client_authority })
}

/// Has the cluster hold each machine that is created from now on.
pub async fn hold_new_machines(requester: &Requester<'_>) -> Result<(), Refusal> {
    requester.require_feature(ClusterFeature::Holds, "copies that hold their new machines").await?;
    requester.change_directory(Body::SetHold(SetHold { holds_new_machines: true, holds_all: false })).await.map(drop)
}

/// Takes out of the records the tokens that this cluster has revoked or rotated since the backup, according to its
/// audit log. Returns their results. This is needed only while the directory has no tombstones.
fn leave_out_revoked(saved: &mut ClusterRecords, state: &State, is_own: bool) -> Vec<RestoredRecord> {
    let since = state.audit.after(if is_own { saved.last_audit } else { 0 });
    let ended = since.filter(|record| matches!(&*record.action, "token.revoke" | "token.rotate"));
    let ended: BTreeSet<&str> = ended.map(|record| &*record.target).collect();
    let left_out =
        saved.access.extract_if(.., |record| record.kind() == AccessKind::Token && ended.contains(&*record.name));
    let kept = |token: AccessRecord| RestoredRecord {
        kind: kind_name(token.kind()).to_owned(),
        name: token.name,
        result: RestoreOutcome::Kept.into(),
        reason: "it was revoked or rotated after the backup".to_owned(),
    };
    left_out.map(kept).collect()
}

/// Takes the keys `backups.…` out of another cluster's `saved` configuration, if this cluster stores a location of its
/// own. They could stop its backups, or remove some. Returns their results.
fn leave_out_backup_keys(saved: &mut Vec<Setting>, state: &State) -> Vec<RestoredRecord> {
    let stored = state.configuration.values();
    if !stored.contains_key(BACKUP_FOLDER_KEY) || state.configuration.is_backup_folder_held() {
        return Vec::new();
    }
    let left_out =
        saved.extract_if(.., |key| key.name.starts_with("backups.") && stored.get(&key.name) != Some(&key.value));
    let kept = |key: Setting| RestoredRecord {
        kind: records::CONFIGURATION_KEY.to_owned(),
        name: key.name,
        result: RestoreOutcome::Kept.into(),
        reason: "this cluster has backups of its own; `telegraft cluster config` changes their keys".to_owned(),
    };
    left_out.map(kept).collect()
}

/// Takes out of rules what some hosts of a cluster at this feature level may not know. Returns the refused projects.
fn leave_out_newer(rules: &mut Vec<Rule>, level: u32) -> Vec<RestoredRecord> {
    let mut refused = Vec::new();
    // `PageHeaders`, `Logins` and `Files` have the same level, so this one check and its message cover them too.
    if !ClusterFeature::WebhookSenders.is_enabled_at(level) {
        // Older hosts would drop a secret's former value, and so have another directory.
        drop_former_values(rules);
        // They would serve the page without its headers, or none of the routes.
        let is_newer = |one: &Deployment| {
            let mut schemes = one.routes.iter().filter_map(|route| Signature::new(route.signature.as_ref()?).ok());
            !one.headers.is_empty()
                || one.sign_in.is_some()
                || one.files.is_some()
                || schemes.any(|scheme| !scheme.is_of_level_11())
        };
        let features = "sign-in, files, a page's headers and the schemes svix, slack and twilio";
        refused.extend(leave_out_projects(rules, is_newer, features, ClusterFeature::WebhookSenders));
    }
    if !ClusterFeature::RetryMatch.is_enabled_at(level) {
        let features = "routes with `retry_match`";
        refused.extend(leave_out_projects(rules, sets_retry_match, features, ClusterFeature::RetryMatch));
    }
    if !ClusterFeature::ProjectCredentials.is_enabled_at(level) {
        let is_newer = |one: &Deployment| key_of_level_13(one).is_some();
        let features = "the newer keys of [sign_in] and [files]";
        refused.extend(leave_out_projects(rules, is_newer, features, ClusterFeature::ProjectCredentials));
    }
    if !ClusterFeature::ProjectAccess.is_enabled_at(level) {
        let features = "visitors and groups of users";
        refused.extend(leave_out_projects(
            rules,
            telegraft_site::has_access_rules,
            features,
            ClusterFeature::ProjectAccess,
        ));
    }
    refused
}

/// Takes out of rules the projects with a deployment that uses `features` of a higher level. Returns their refusals.
fn leave_out_projects(
    rules: &mut Vec<Rule>,
    uses_features: impl Fn(&Deployment) -> bool,
    features: &str,
    needed: ClusterFeature,
) -> Vec<RestoredRecord> {
    let left_out = rules.extract_if(.., |rule| {
        project_of(rule).is_some_and(|project| project.current.iter().chain(&project.previous).any(&uses_features))
    });
    let refused = |rule: Rule| RestoredRecord {
        kind: "project".to_owned(),
        name: format!("{} of {}", rule.name, rule.machines),
        result: RestoreOutcome::Refused.into(),
        reason: format!("{features} need feature level {}: upgrade all hosts first", needed.level()),
    };
    left_out.map(refused).collect()
}

/// The record and the positions of a webhook for the machines that have its machines' names here, or why there are
/// none. `is_same_origin` if it comes from this cluster.
fn attach_webhook(
    host: &HostState,
    keys: &Keys,
    state: &State,
    is_own: bool,
    saved: &SavedWebhook,
) -> Result<(WebhookRecord, Vec<WebhookProgress>), String> {
    let mut record = decrypted(keys, saved).ok_or_else(|| {
        format!(
            "this host lacks the key {} of its URL and its secret. Add that key to `secrets.key_file`; if it is lost, create \
             the webhook again",
            saved.key_id
        )
    })?;
    let local_position = |SavedPosition { machine: name, group, index, number }: &SavedPosition| {
        let machine = state.machine(name).ok_or_else(|| format!("there is no machine {name}: restore that first"))?;
        if machine.restored.is_empty() && !(is_own && machine.group == *group) {
            return Err(format!("it belongs to another machine than the present {name}, which comes from no backup"));
        }
        Ok(WebhookProgress { group: machine.group, index: *index, number: *number, ..WebhookProgress::default() })
    };
    let positions = if record.machines.is_empty() {
        let position = local_position(saved.positions.first().ok_or("its machine was not restored")?)?;
        record.group = position.group;
        vec![WebhookProgress { group: 0, ..position }]
    } else {
        saved.positions.iter().filter_map(|position| local_position(position).ok()).collect()
    };
    if record.origin.is_empty() {
        record.origin = host.origin(record.group);
    }
    Ok((record, positions))
}

#[cfg(test)]
mod tests {
    use telegraft_directory::rule_of;
    use telegraft_proto::v1::{PageHeader, Project, Route, RouteSignature};

    use super::*;

    fn signed(scheme: &str) -> Deployment {
        let signature = RouteSignature { scheme: scheme.to_owned(), secret: "hook".to_owned(), header: String::new() };
        Deployment { routes: vec![Route { signature: Some(signature), ..Route::default() }], ..Deployment::default() }
    }

    #[test]
    fn an_older_command_line_gets_a_secret_without_its_former_value() {
        let secret = Rule { kind: RuleKind::Secret.into(), encrypted: Bytes::from_static(b"new"), ..Rule::default() };
        let rotated = Rule { old_encrypted: Bytes::from_static(b"old"), old_expires_us: 1, ..secret.clone() };
        let mut saved = ClusterRecords { rules: vec![rotated], ..ClusterRecords::default() };
        fit_older_command_line(&mut saved);
        assert_eq!(saved.rules, [secret]);
    }

    #[test]
    fn a_project_with_retry_match_is_restored_only_when_all_hosts_know_that_key() {
        let routes = vec![Route { retry_match: "id".to_owned(), ..Route::default() }];
        let current = Some(Deployment { routes, ..Deployment::default() });
        let mut rules = vec![rule_of(&Project { name: "desk".to_owned(), current, ..Project::default() })];
        assert!(leave_out_newer(&mut rules, ClusterFeature::RetryMatch.level()).is_empty());
        assert_eq!(
            leave_out_newer(&mut rules, ClusterFeature::WebhookSenders.level())[0].result(),
            RestoreOutcome::Refused
        );
        assert!(rules.is_empty());
    }

    #[test]
    fn a_restore_brings_nothing_that_an_older_host_would_ignore() {
        let project =
            |current, previous| rule_of(&Project { name: "desk".to_owned(), current, previous, ..Project::default() });
        let known = project(Some(signed("stripe")), None);
        let secret = Rule { kind: RuleKind::Secret.into(), ..Rule::default() };
        let rotated = Rule { old_encrypted: Bytes::from_static(b"old"), old_expires_us: 1, ..secret.clone() };
        let with_headers = Deployment { headers: vec![PageHeader::default()], ..Deployment::default() };
        for newer in [signed("svix"), signed("slack"), signed("twilio"), with_headers] {
            let all = [known.clone(), project(Some(newer.clone()), None), project(None, Some(newer)), rotated.clone()];
            let mut rules = all.to_vec();
            assert!(leave_out_newer(&mut rules, ClusterFeature::WebhookSenders.level()).is_empty());
            assert_eq!(rules, all);

            let refused = leave_out_newer(&mut rules, ClusterFeature::Projects.level());
            let results: Vec<_> = refused.iter().map(|one| (&*one.name, one.result())).collect();
            assert_eq!(results, [("desk of *", RestoreOutcome::Refused); 2]);
            assert_eq!(rules, [known.clone(), secret.clone()]);
        }
    }
}
