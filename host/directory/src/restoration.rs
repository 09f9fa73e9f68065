//! Restores records from a backup. Each passes the checks of the command that creates such a record, and has a result of its
//! own. Owns that none is overwritten unless the command asks for that, and that none comes back which has
//! [ended](crate::endings).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::Rejection;
use telegraft_proto::{
    internal::{
        ChangeRules, ChangeTemplate, Limits, RestoreRecords, RevisionRecord, Rule, TemplateRecord, WebhookProgress,
        WebhookRecord,
    },
    v1::{Project, RestoredRecord, RestoredRecords, restored_record::Result as Became},
};

use crate::{
    access, endings,
    features::ClusterFeature,
    projects::project_of,
    records::{LIMIT, TEMPLATE, WEBHOOK, shown_kind},
    rules, saved_projects,
    state::State,
    templates, webhooks,
};

/// One command that is being applied.
struct Restoration<'s> {
    state: &'s mut State,
    replace: bool,
    results: Vec<RestoredRecord>,
}

impl Restoration<'_> {
    /// Restores one record. `is_same` is `None` if the cluster has none with its name.
    fn one<T>(
        &mut self,
        (kind, name): (&str, String),
        is_same: Option<bool>,
        put: impl FnOnce(&mut State) -> Result<T, Rejection>,
    ) {
        let ended = self.state.why_ended(&endings::key(kind, &name), is_same.is_some());
        let (result, reason) = match (is_same, ended) {
            (Some(true), _) => (Became::Same, String::new()),
            (_, Some(why)) => (Became::Kept, why.to_owned()),
            (Some(false), _) if !self.replace => (Became::Kept, String::new()),
            _ => {
                let mut next = self.state.clone();
                match put(&mut next) {
                    Ok(_) => {
                        *self.state = next;
                        (if is_same.is_some() { Became::Replaced } else { Became::Added }, String::new())
                    }
                    Err(rejection) => (Became::Refused, rejection.message()),
                }
            }
        };
        self.results.push(RestoredRecord { kind: shown_kind(kind).to_owned(), name, result: result.into(), reason });
    }

    fn rule(&mut self, rule: Rule, revisions: &[RevisionRecord]) {
        let is_same = self.state.rules.get(rule.kind(), &rule.machines, &rule.name).map(|known| *known == rule);
        let named = (rules::kind_name(rule.kind()), format!("{} of {}", rule.name, rule.machines));
        let project = project_of(&rule).filter(|project| project.name == rule.name && rule.machines == "*");
        if let Some(project) = project.filter(|_| self.state.supports(ClusterFeature::Revisions)) {
            return self.project(named, project, revisions);
        }
        let change =
            ChangeRules { kind: rule.kind, machines: rule.machines.clone(), put: vec![rule], ..ChangeRules::default() };
        self.one(named, is_same, |state| state.change_rules(change, None));
    }

    fn project(&mut self, named: (&str, String), saved: Project, revisions: &[RevisionRecord]) {
        let known = self.state.project(&saved.name);
        let (project, closed) = match &known {
            Some(known) => saved_projects::narrowed_project(saved, known),
            None => (saved, None),
        };
        let revisions = saved_projects::restored(self.state, &project, revisions);
        let is_same = known.map(|known| {
            // A later one that has failed would still count as what the project is to become.
            let is_newest = known.revision == self.state.last_revision(&known.name);
            (is_newest || !self.replace) && saved_projects::is_served(self.state, [&project, &known], revisions.first())
        });
        self.one(named, is_same, |state| saved_projects::put(state, &project, revisions));
        if let Some(last) =
            self.results.last_mut().filter(|last| matches!(last.result(), Became::Replaced | Became::Same))
        {
            last.reason = closed.unwrap_or_default();
        }
    }

    fn limits(&mut self, limits: Limits) {
        let known = self.state.default_limits.filter(|known| *known != Limits::default());
        self.one((LIMIT, "of new machines".to_owned()), known.map(|known| known == limits), |state| {
            state.default_limits = Some(limits);
            Ok(())
        });
    }

    fn webhook(&mut self, webhook: WebhookRecord, positions: Vec<WebhookProgress>) {
        // The cluster's own has come further.
        let defined = |record: &WebhookRecord| WebhookRecord {
            progress: None,
            last_group: 0,
            is_restored: false,
            ..record.clone()
        };
        let is_same = self.state.webhook(&webhook.name).map(|known| defined(known) == defined(&webhook));
        self.one((WEBHOOK, webhook.name.clone()), is_same, |state| {
            if is_same.is_some() {
                webhooks::remove(state, &webhook.name)?;
            }
            webhooks::create(state, WebhookRecord { progress: None, is_restored: true, ..webhook })?;
            let id = state.index;
            webhooks::report(state, positions.into_iter().map(|at| WebhookProgress { id, ..at }).collect());
            Ok(())
        });
    }

    /// The machines that exist keep their limits: they may have had their own.
    fn template(&mut self, template: TemplateRecord) {
        let defined = |record: &TemplateRecord| TemplateRecord { limits_set_at: None, ..record.clone() };
        let is_same = self.state.templates.get(&template.machines).map(|known| defined(known) == defined(&template));
        let TemplateRecord { machines, module, limits, quota, replicas, .. } = template;
        self.one((TEMPLATE, machines.clone()), is_same, |state| {
            state.templates.remove(&machines);
            let prefix = machines.clone();
            let quota = Some(quota);
            let change = ChangeTemplate { machines, module, limits, quota, replicas, ..ChangeTemplate::default() };
            templates::change(state, change).map(|_| templates::keep_limits(state, &prefix, state.index + 1))
        });
    }
}

/// Whether a record was restored with which a new machine would reach the servers of its cluster, which may still run.
fn lets_send(record: &RestoredRecord) -> bool {
    matches!(record.result(), Became::Added | Became::Replaced)
        && matches!(&*record.kind, "destination" | "secret" | WEBHOOK)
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
        ..
    } = command;

    let mut restoration = Restoration { state, replace, results: Vec::new() };
    for record in access {
        let is_same = restoration.state.access.get(record.kind(), &record.name).map(|known| *known == record);
        restoration.one((access::kind_name(record.kind()), record.name.clone()), is_same, |state| {
            state.access.restore(record)
        });
    }
    rules.into_iter().for_each(|rule| restoration.rule(rule, &revisions));
    default_limits.into_iter().for_each(|limits| restoration.limits(limits));
    if let Some(webhook) = webhook {
        restoration.webhook(webhook, positions);
    }
    template.into_iter().for_each(|template| restoration.template(template));
    let records = restoration.results;
    state.inherit_endings(endings);
    state.holds_new_machines |= is_foreign && records.iter().any(lets_send);
    RestoredRecords { records, ..RestoredRecords::default() }.encode_to_vec().into()
}

/// What a command with this reply has changed, for the audit log: the names of a few records, or the numbers of many. `None`
/// if it has changed nothing.
pub(crate) fn detail(reply: &[u8]) -> Option<String> {
    /// Maximum number of records that are named. An audit record has room for no more.
    const NAMED_MAX: usize = 5;
    let mut changed = RestoredRecords::decode(reply).ok()?.records;
    changed.retain(|record| matches!(record.result(), Became::Added | Became::Replaced));
    let verb = |record: &RestoredRecord| if record.result() == Became::Added { "added" } else { "replaced" };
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
    use telegraft_proto::internal::{AccessKind, AccessRecord, MachineRecord};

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
        assert_eq!(results(&[ada.clone(), ada], false), (vec![Became::Added, Became::Same], vec![1, 2]));
        assert_eq!(results(&[token("ada", "admin", 5)], false), (vec![Became::Kept], vec![1, 2]));
        let bad = [token("ada", "unknown", 5), token("grace", "read", 2), token("grace", "read", 0)];
        assert_eq!(results(&bad, true), (vec![Became::Refused; 3], vec![1, 2]));
        assert_eq!(results(&[token("ada", "admin", 5)], true), (vec![Became::Replaced], vec![5, 6]));
    }
}
