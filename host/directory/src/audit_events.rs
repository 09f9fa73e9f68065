//! What the audit log records about each of the directory's commands. The same log entry makes a change and appends its
//! audit record, so neither exists without the other.

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::internal::{
    AccessKind, AccessRecord, AuditRecord, BeginAction, ChangeCertificates, ChangeWebhook, DirectoryCommand,
    HostRecord, HostState, Limits, RolloutRecord, SetHold, directory_command::Body,
};

use crate::{
    access::kind_name,
    audit::{AUDIT_OUTCOME_DONE, AuditEvent, actor_name},
    configuration_changes, deployments,
    features::ClusterFeature,
    healing, managed_changes, restoration, restore_commands, resumption, rollouts, rotation, rules,
    state::State,
    templates,
};

/// Records a command that has changed the state from `before` to `state`, and was answered with `reply`. The reply to
/// [`BeginAction`] becomes the number of its record.
pub(crate) fn record_command(
    before: &State,
    state: &mut State,
    command: DirectoryCommand,
    time_us: u64,
    reply: &mut Bytes,
) {
    let base_record = AuditRecord { time_us, actor: command.actor, ..AuditRecord::default() };
    match command.body {
        Some(Body::BeginAction(BeginAction { action, target, detail })) => {
            let number = state.audit.append(AuditRecord { action, target, detail, ..base_record });
            *reply = AuditRecord { number, ..AuditRecord::default() }.encode_to_vec().into();
        }
        Some(Body::EndAction(end)) => state.audit.set_outcome(end.number, &end.outcome),
        // An ending without an actor comes from a user or a module. It is not recorded, because they could flood the
        // log.
        Some(Body::EndLogins(_)) if base_record.actor.is_none() => {}
        Some(Body::FollowPlan(plan)) => {
            let events = healing::describe(before, state, plan);
            append_events(state, events, &base_record);
        }
        Some(Body::ChangeConfiguration(_)) => {
            let events = configuration_changes::describe(before, state);
            append_events(state, events, &base_record);
        }
        Some(Body::ChangeCertificates(ChangeCertificates { change: Some(change) })) => {
            let events = managed_changes::describe(before, state, &change, reply);
            append_events(state, events, &base_record);
        }
        Some(body) => {
            if let Some(AuditEvent { action, target, detail }) = describe(before, state, body, reply) {
                let record =
                    AuditRecord { action, target, detail, outcome: AUDIT_OUTCOME_DONE.to_owned(), ..base_record };
                if state.supports(ClusterFeature::Tombstones) {
                    // A command that puts a record, and leaves the number of records unchanged, has overwritten one.
                    let count =
                        |state: &State| state.access.records.len() + state.rules.records.len() + state.webhooks.len();
                    let has_overwritten = count(state) == count(before);
                    state.update_tombstones(&record, |_| has_overwritten);
                    state.add_tombstones_of_dropped_webhooks(before);
                }
                deployments::attribute_new_revisions(before, state, &record);
                state.audit.append(record);
            }
        }
        None => {}
    }
}

/// Appends one record for each event, with the actor and the time of `base_record`.
fn append_events(state: &mut State, events: impl IntoIterator<Item = AuditEvent>, base_record: &AuditRecord) {
    for AuditEvent { action, target, detail } in events {
        let outcome = AUDIT_OUTCOME_DONE.to_owned();
        state.audit.append(AuditRecord { action, target, detail, outcome, ..base_record.clone() });
    }
}

impl State {
    /// Says who has last created, dropped or renamed the machine with this name, if that is among the audit log's
    /// recent records.
    #[must_use]
    pub fn who_changed(&self, name: &str) -> Option<String> {
        // The detail of a rename is "to NAME", or "to NAME, which was dropped".
        let is_new_name = |record: &AuditRecord| record.detail.split([' ', ',']).nth(1) == Some(name);
        let describe_change = |record: &AuditRecord| match (&*record.action, record.target == name) {
            ("machine.create", true) => Some("created it"),
            ("machine.restore", true) => Some("restored it"),
            ("machine.drop", true) => Some("dropped it"),
            ("machine.rename", true) => Some("renamed it"),
            ("machine.rename", false) if is_new_name(record) => Some("given it this name"),
            _ => None,
        };
        let record = self.audit.find_recent(|record| describe_change(record).is_some())?;
        Some(format!("{} has {}", actor_name(record)?, describe_change(record)?))
    }
}

/// Describes a successful command for the audit log. Returns `None` if the command has changed nothing, or is routine
/// maintenance by the hosts.
fn describe(before: &State, after: &State, body: Body, reply: &Bytes) -> Option<AuditEvent> {
    let (action, target, detail) = match body {
        Body::FoundCluster(found) => ("cluster.create", found.name, String::new()),
        Body::AdmitHost(_) => {
            new_member(before, reply).map(|host| ("host.join", host.id.to_string(), host.peer_address))?
        }
        Body::SetHostState(_) if before.hosts == after.hosts && before.lost_hosts == after.lost_hosts => return None,
        Body::SetHostState(set) => (host_action(set.state()), set.host_id.to_string(), set.reason),
        Body::PauseHealing(_) => (healing::pause_action(before, after)?, after.name.clone(), String::new()),
        // The reply is empty if no replica moves.
        Body::BalanceReplicas(_) if reply.is_empty() => return None,
        Body::BalanceReplicas(_) => ("cluster.balance", after.name.clone(), String::new()),
        Body::SetDefaultLimits(set) => ("cluster.limits", after.name.clone(), limits_detail(&set)),
        // A first write that found its machine already there has created nothing.
        Body::CreateMachine(create) if create.by_write && before.machine(&create.name).is_some() => return None,
        Body::CreateMachine(create) if create.by_write => ("machine.create", create.name, "by a write".to_owned()),
        Body::CreateMachine(create) if create.founder == 0 => ("machine.create", create.name, String::new()),
        Body::CreateMachine(create) => ("machine.restore", create.name, String::new()),
        Body::DropMachine(dropped) => ("machine.drop", dropped.name, String::new()),
        Body::RenameMachine(rename) => {
            let replaced = if before.machine(&rename.to).is_some() { ", which was dropped" } else { "" };
            ("machine.rename", rename.name, format!("to {}{replaced}", rename.to))
        }
        Body::ResumeMachine(order) => {
            ("machine.resume", after.machines.get(&order.group)?.name.clone(), resumption::detail(&order))
        }
        Body::PutAccess(record) => {
            return Some(AuditEvent::new(access_action(&record), record.name.clone(), access_detail(&record)));
        }
        Body::RotateToken(new) => {
            ("token.rotate", new.name.clone(), rotation::detail(after.access.get(AccessKind::Token, &new.name)?))
        }
        Body::RemoveAccess(remove) => {
            let verb = if remove.kind() == AccessKind::Token { "revoke" } else { "remove" };
            return Some(AuditEvent::new(format!("{}.{verb}", kind_name(remove.kind())), remove.name, String::new()));
        }
        Body::EndLogins(end) => ("logins.end", end.project, end.principal),
        Body::ChangeRules(change) => return Some(rules::describe(&before.rules, &change)),
        Body::ChangeTemplate(change) => {
            let detail = templates::detail(&change, limits_detail(&change.limits.unwrap_or_default()));
            ("template.set", change.machines, detail)
        }
        Body::DropTemplate(dropped) => ("template.drop", dropped.machines, String::new()),
        Body::CreateWebhook(webhook) => {
            let machine = after.webhook_source(&webhook).to_owned();
            ("webhook.create", webhook.name, format!("from {machine} to {}", webhook.shown_url))
        }
        Body::RestoreRecords(records) => ("records.restore", records.source, restoration::detail(reply)?),
        Body::BeginRestore(_) => return restore_commands::describe_beginning(after),
        Body::EndRestore(end) => return restore_commands::describe_end(end, reply),
        Body::SetHold(set) => (hold_action(before, set)?, after.name.clone(), String::new()),
        Body::ChangeWebhook(change) => ("webhook.update", change.name.clone(), webhook_detail(&change)),
        Body::DropWebhook(dropped) => ("webhook.remove", dropped.name, String::new()),
        Body::SubmitRevision(_) | Body::ReportRevision(_) => return deployments::describe(before, after),
        Body::StartRollout(_) => {
            return rollouts::describe(before, after, RolloutRecord::decode(reply.clone()).ok()?.number);
        }
        Body::ChangeRollout(change) => return rollouts::describe(before, after, change.number),
        Body::ReportRollout(report) => return rollouts::describe(before, after, report.number),
        Body::StoreModule(_)
        | Body::FollowPlan(_)
        | Body::ChangeConfiguration(_)
        | Body::ChangeCertificates(_)
        | Body::NoteUpload(_)
        | Body::RemoveModule(_)
        | Body::ReportWebhooks(_)
        | Body::ReportVoters(_)
        | Body::BeginSealing(_)
        | Body::EndSealing(_)
        | Body::BeginAction(_)
        | Body::EndAction(_) => return None,
    };
    Some(AuditEvent::new(action, target, detail))
}

/// The host that was admitted with this reply, unless it was a member before.
fn new_member(before: &State, reply: &Bytes) -> Option<HostRecord> {
    let is_new = |host: &HostRecord| before.hosts.get(&host.id).is_none_or(|known| known.state() == HostState::Invited);
    HostRecord::decode(reply.clone()).ok().filter(is_new)
}

/// The action of a [`SetHold`] in the audit log; `None` if the command has had no effect.
fn hold_action(before: &State, set: SetHold) -> Option<&'static str> {
    let has_effect = before.holds_new_machines != set.holds_new_machines || set.holds_all;
    has_effect.then_some(if set.holds_new_machines { "cluster.hold" } else { "cluster.release" })
}

fn host_action(to: HostState) -> &'static str {
    match to {
        HostState::Draining => "host.drain",
        HostState::Removed => "host.remove",
        _ => "host.resume",
    }
}

/// The limits that are set, for the audit log.
#[must_use]
pub fn limits_detail(limits: &Limits) -> String {
    let named = limits.named().into_iter().filter(|(_, value)| *value > 0);
    named.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(", ")
}

fn webhook_detail(change: &ChangeWebhook) -> String {
    let changes = [
        (!change.secret.is_empty()).then(|| "secret".to_owned()),
        (change.request_bytes > 0).then(|| format!("request_bytes={}", change.request_bytes)),
        change.omit_oversized.map(|omits| format!("omit_oversized={omits}")),
        change.skip_missed.then(|| "skip_missed".to_owned()),
    ];
    changes.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn access_action(record: &AccessRecord) -> String {
    let verb = if record.kind() == AccessKind::Token { "create" } else { "set" };
    format!("{}.{verb}", kind_name(record.kind()))
}

fn access_detail(record: &AccessRecord) -> String {
    match record.kind() {
        AccessKind::Role => record.permissions.join(", "),
        AccessKind::Signer => record.key.iter().map(|byte| format!("{byte:02x}")).collect(),
        _ => record.grants.join(", "),
    }
}
