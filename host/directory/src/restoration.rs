//! Restores records from a backup. Each record passes the checks of the command that creates such a record, and gets a
//! result of its own. No record is overwritten unless the command asks for that, and none comes back against its
//! [tombstone](crate::tombstones).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::Rejection;
use telegraft_proto::{
    internal::{
        AccessKind, AccessRecord, ChangeRules, ChangeTemplate, Limits, RestoreRecords, RevisionRecord, Rule, Setting,
        TemplateRecord, WebhookProgress, WebhookRecord,
    },
    v1::{Project, RestoredRecord, RestoredRecords, restored_record::Result as RestoreResult},
};

use crate::{
    access,
    configuration::{ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY},
    configuration_changes,
    features::ClusterFeature,
    managed::RECOVERY_TOKEN,
    projects::project_of,
    records::{CONFIGURATION_KEY, LIMIT, TEMPLATE, WEBHOOK, displayed_kind},
    rules, saved_projects,
    state::State,
    templates, tombstones, webhooks,
};

/// One command that is being applied.
struct Restoration<'s> {
    state: &'s mut State,
    replace: bool,
    results: Vec<RestoredRecord>,
}

impl Restoration<'_> {
    /// Restores one record by calling `put`, unless it must be left alone, and adds the result to `results`. `is_same`
    /// is whether the cluster's record with this name equals the backup's, or `None` if the cluster has no such record.
    fn restore_record<T>(
        &mut self,
        kind: &str,
        name: String,
        is_same: Option<bool>,
        put: impl FnOnce(&mut State) -> Result<T, Rejection>,
    ) {
        let exists = is_same.is_some();
        let (result, reason) = if is_same == Some(true) {
            (RestoreResult::Same, String::new())
        } else if let Some(why) = self.state.why_not_restorable(&tombstones::tombstone_key(kind, &name), exists) {
            (RestoreResult::Kept, why.to_owned())
        } else if exists && !self.replace {
            (RestoreResult::Kept, String::new())
        } else {
            // Work on a copy, so that a refused record changes nothing.
            let mut next = self.state.clone();
            match put(&mut next) {
                Ok(_) => {
                    *self.state = next;
                    (if exists { RestoreResult::Replaced } else { RestoreResult::Added }, String::new())
                }
                Err(rejection) => (RestoreResult::Refused, rejection.message()),
            }
        };
        self.results.push(RestoredRecord {
            kind: displayed_kind(kind).to_owned(),
            name,
            result: result.into(),
            reason,
        });
    }

    /// Restores a token, a grant, a role or a signer. The token of this cluster's recovery file always stays, because
    /// the caller may have no other.
    fn restore_access(&mut self, record: AccessRecord) {
        let known = self.state.access.get(record.kind(), &record.name);
        let kind = access::kind_name(record.kind());
        let is_recovery_token =
            self.state.managed.is_some() && record.kind() == AccessKind::Token && record.name == RECOVERY_TOKEN;
        if is_recovery_token && known.is_some_and(|known| known.key != record.key) {
            let reason = "it belongs to another recovery file than this cluster's. If this cluster's file is outdated, \
                          write a new one with `telegraft cluster recovery-file`";
            self.results.push(RestoredRecord {
                kind: kind.to_owned(),
                name: record.name,
                result: RestoreResult::Kept.into(),
                reason: reason.to_owned(),
            });
            return;
        }
        let is_same = known.map(|known| is_recovery_token || *known == record);
        self.restore_record(kind, record.name.clone(), is_same, |state| state.access.restore(record));
    }

    /// Restores one rule, and adds its result. The rule that defines a project is restored together with the project's
    /// `revisions`, if the cluster supports revisions.
    fn restore_rule(&mut self, rule: Rule, revisions: &[RevisionRecord]) {
        let is_same = self.state.rules.get(rule.kind(), &rule.machines, &rule.name).map(|known| *known == rule);
        let kind = rules::kind_name(rule.kind());
        let name = format!("{} of {}", rule.name, rule.machines);
        let project = project_of(&rule).filter(|project| project.name == rule.name && rule.machines == "*");
        if self.state.supports(ClusterFeature::Revisions)
            && let Some(project) = project
        {
            return self.restore_project(kind, name, project, revisions);
        }
        let change =
            ChangeRules { kind: rule.kind, machines: rule.machines.clone(), put: vec![rule], ..ChangeRules::default() };
        let no_fence = None;
        self.restore_record(kind, name, is_same, |state| state.change_rules(change, no_fence));
    }

    /// Restores a project with its revisions, without reopening what the cluster's own version has closed since the
    /// backup.
    fn restore_project(&mut self, kind: &str, name: String, saved: Project, revisions: &[RevisionRecord]) {
        let known = self.state.project(&saved.name);
        let (project, closed) = match &known {
            Some(known) => saved_projects::narrowed_project(saved, known),
            None => (saved, None),
        };
        let revisions = saved_projects::restored_revisions(self.state, &project, revisions);
        let is_same = known.map(|known| {
            // A newer revision that has failed would still count as what the project should become, so a replacement
            // must supersede it even if the served revision is the backup's.
            let is_newest = known.revision == self.state.last_revision(&known.name);
            (is_newest || !self.replace) && saved_projects::is_served(self.state, &project, &known, revisions.first())
        });
        self.restore_record(kind, name, is_same, |state| saved_projects::put(state, &project, revisions));
        if let Some(last) = self
            .results
            .last_mut()
            .filter(|last| matches!(last.result(), RestoreResult::Replaced | RestoreResult::Same))
        {
            last.reason = closed.unwrap_or_default();
        }
    }

    fn restore_default_limits(&mut self, limits: Limits) {
        let known = self.state.default_limits.filter(|known| *known != Limits::default());
        self.restore_record(LIMIT, "of new machines".to_owned(), known.map(|known| known == limits), |state| {
            state.default_limits = Some(limits);
            Ok(())
        });
    }

    /// Restores one key of the stored configuration, unless that would turn access control off.
    fn restore_configuration_key(&mut self, saved: &Setting, is_foreign: bool) {
        let is_same = self.state.configuration.values().get(&saved.name).map(|known| *known == saved.value);
        if saved.name == ACCESS_REQUIRED_KEY && saved.value != "true" && is_same != Some(true) {
            self.results.push(RestoredRecord {
                kind: CONFIGURATION_KEY.to_owned(),
                name: saved.name.clone(),
                result: RestoreResult::Kept.into(),
                reason: "no restore turns access control off".to_owned(),
            });
            return;
        }
        self.restore_record(CONFIGURATION_KEY, saved.name.clone(), is_same, |state| {
            configuration_changes::restore(state, saved, is_foreign)
        });
    }

    /// Restores one webhook, and adds its result. The webhook is created anew, under a new id, and then moved to the
    /// `positions` that its deliveries had in the backup.
    fn restore_webhook(&mut self, webhook: WebhookRecord, positions: Vec<WebhookProgress>) {
        // Compare only the definitions: the cluster's own webhook has delivered more since the backup.
        let defined = |record: &WebhookRecord| WebhookRecord {
            progress: None,
            last_group: 0,
            is_restored: false,
            ..record.clone()
        };
        let is_same = self.state.webhook(&webhook.name).map(|known| defined(known) == defined(&webhook));
        self.restore_record(WEBHOOK, webhook.name.clone(), is_same, |state| {
            if is_same.is_some() {
                webhooks::remove(state, &webhook.name)?;
            }
            webhooks::create(state, WebhookRecord { progress: None, is_restored: true, ..webhook })?;
            let id = state.index;
            webhooks::report(state, positions.into_iter().map(|at| WebhookProgress { id, ..at }).collect());
            Ok(())
        });
    }

    /// Restores a template. Existing machines do not take its limits, because they may have had limits of their own.
    fn restore_template(&mut self, template: TemplateRecord) {
        let defined = |record: &TemplateRecord| TemplateRecord { limits_set_at: None, ..record.clone() };
        let is_same = self.state.templates.get(&template.machines).map(|known| defined(known) == defined(&template));
        let TemplateRecord { machines, module, limits, quota, replicas, .. } = template;
        self.restore_record(TEMPLATE, machines.clone(), is_same, |state| {
            state.templates.remove(&machines);
            let prefix = machines.clone();
            let quota = Some(quota);
            let change = ChangeTemplate { machines, module, limits, quota, replicas, ..ChangeTemplate::default() };
            templates::change(state, change).map(|_| templates::keep_limits(state, &prefix, state.index + 1))
        });
    }
}

/// Whether a restored record lets the cluster reach outside servers, which the original cluster may still be using.
fn enables_outgoing_calls(record: &RestoredRecord) -> bool {
    let names_server = match &*record.kind {
        "destination" | "secret" | WEBHOOK => true,
        CONFIGURATION_KEY => matches!(&*record.name, BACKUP_FOLDER_KEY | "tls.acme.url"),
        _ => false,
    };
    names_server && matches!(record.result(), RestoreResult::Added | RestoreResult::Replaced)
}

/// Applies the command. The reply is a [`RestoredRecords`].
pub(crate) fn restore(state: &mut State, command: RestoreRecords) -> Bytes {
    let RestoreRecords {
        replace,
        access,
        rules,
        default_limits,
        webhook,
        positions,
        template,
        endings,
        is_foreign,
        revisions,
        configuration,
        ..
    } = command;

    let mut restoration = Restoration { state, replace, results: Vec::new() };
    for record in access {
        restoration.restore_access(record);
    }
    for rule in rules {
        restoration.restore_rule(rule, &revisions);
    }
    if let Some(limits) = default_limits {
        restoration.restore_default_limits(limits);
    }
    for saved in &configuration {
        restoration.restore_configuration_key(saved, is_foreign);
    }
    if let Some(webhook) = webhook {
        restoration.restore_webhook(webhook, positions);
    }
    if let Some(template) = template {
        restoration.restore_template(template);
    }
    let records = restoration.results;
    // The backup's tombstones are added last, so that they do not block the backup's own records.
    state.inherit_tombstones(endings);
    state.holds_new_machines |= is_foreign && records.iter().any(enables_outgoing_calls);
    RestoredRecords { records, ..RestoredRecords::default() }.encode_to_vec().into()
}

/// What a command with this reply has changed, for the audit log: the names of a few records, or the numbers of many.
/// `None` if it has changed nothing.
pub(crate) fn detail(reply: &[u8]) -> Option<String> {
    /// Maximum number of records that are named. An audit record has room for no more.
    const NAMED_MAX: usize = 5;
    let mut changed = RestoredRecords::decode(reply).ok()?.records;
    changed.retain(|record| matches!(record.result(), RestoreResult::Added | RestoreResult::Replaced));
    let verb = |record: &RestoredRecord| if record.result() == RestoreResult::Added { "added" } else { "replaced" };
    let parts: Vec<String> = if changed.len() <= NAMED_MAX {
        changed.iter().map(|record| format!("{} {} {}", verb(record), record.kind, record.name)).collect()
    } else {
        let mut counts = BTreeMap::<_, u32>::new();
        changed.iter().for_each(|record| *counts.entry((verb(record), &record.kind)).or_default() += 1);
        counts.iter().map(|((verb, kind), count)| format!("{verb} {kind}: {count}")).collect()
    };
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::MachineRecord;

    use super::*;

    fn token(name: &str, grant: &str, key: u8) -> AccessRecord {
        let name = name.into();
        let grants = vec![grant.into()];
        let [key, old_key] = [key, key + 1].map(|byte| vec![byte; 32].into());
        AccessRecord { kind: AccessKind::Token.into(), name, grants, key, old_key, ..AccessRecord::default() }
    }

    #[test]
    fn a_restored_template_sets_no_limit_of_the_machines_that_exist() {
        let mut state = State { index: 7, ..State::default() };
        state.put_machine(MachineRecord { group: 2, name: "a/1".into(), ..MachineRecord::default() });
        let limits = Some(Limits { rows: 5, ..Limits::default() });
        let template = Some(TemplateRecord { machines: "a/*".into(), limits, ..TemplateRecord::default() });
        restore(&mut state, RestoreRecords { template, ..RestoreRecords::default() });
        let (values, set_at) = state.template_limits("a/1").unwrap();
        // A machine takes the limits that were set at its `limits_after`, or later.
        assert_eq!((values.rows, set_at.rows, state.machines[&2].limits_after), (5, 7, 8));
    }

    #[test]
    fn a_record_is_replaced_only_on_request_and_a_refused_one_changes_nothing() {
        let mut state = State::default();
        let mut results = |access: &[AccessRecord], replace| {
            let command = RestoreRecords { access: access.to_vec(), replace, ..RestoreRecords::default() };
            let reply = RestoredRecords::decode(restore(&mut state, command)).unwrap();
            let keys: Vec<u8> = (0..10).filter(|key| state.access.token(&[*key; 32]).is_some()).collect();
            (reply.records.iter().map(RestoredRecord::result).collect::<Vec<_>>(), keys)
        };
        let ada = token("ada", "read", 1);
        assert_eq!(results(&[ada.clone(), ada], false), (vec![RestoreResult::Added, RestoreResult::Same], vec![1, 2]));
        assert_eq!(results(&[token("ada", "admin", 5)], false), (vec![RestoreResult::Kept], vec![1, 2]));
        let bad = [token("ada", "unknown", 5), token("grace", "read", 2), token("grace", "read", 0)];
        assert_eq!(results(&bad, true), (vec![RestoreResult::Refused; 3], vec![1, 2]));
        assert_eq!(results(&[token("ada", "admin", 5)], true), (vec![RestoreResult::Replaced], vec![5, 6]));
    }
}
