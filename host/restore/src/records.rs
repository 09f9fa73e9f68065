//! Fits a cluster's records to the machines of a plan, and decides which are restored before these, and which after
//! them.

use std::collections::BTreeMap;

use telegraft_directory::{ACCESS_REQUIRED_KEY, ADMIN_ROLE, records};
use telegraft_proto::{
    Selector,
    internal::{AccessKind, ClusterRecords, RuleKind, SavedWebhook, Setting},
};

use crate::plan::Plan;

/// The records that are restored before the machines of a plan, and those after them. `None` if it has no records.
pub fn restore_steps(plan: &Plan) -> Option<[ClusterRecords; 2]> {
    let mut saved = plan.records.clone()?;
    fit_webhooks(&mut saved, &plan.machines.iter().map(|one| (one.group, (&*one.name, one.index))).collect());
    Some(split_around_machines(saved))
}

/// The stored keys of access control in a plan, which [`restore_steps`] leaves out. They are restored after everything
/// else, because they may refuse the caller who restores them.
pub fn access_configuration(plan: &Plan) -> ClusterRecords {
    let Some(saved) = &plan.records else { return ClusterRecords::default() };
    ClusterRecords {
        cluster_id: saved.cluster_id.clone(),
        name: saved.name.clone(),
        configuration: saved.configuration.iter().filter(|key| is_access_key(key)).cloned().collect(),
        ..ClusterRecords::default()
    }
}

/// The records that turn access control on. `None` unless a plan's records show that their cluster has had it.
pub fn closing_records(plan: &Plan) -> Option<ClusterRecords> {
    let key = Setting { name: ACCESS_REQUIRED_KEY.to_owned(), value: "true".to_owned() };
    was_closed(plan.records.as_ref()?)
        .then(|| ClusterRecords { configuration: vec![key], ..access_configuration(plan) })
}

/// Whether the cluster that has saved these records had access control.
fn was_closed(saved: &ClusterRecords) -> bool {
    if saved.has_access_control == Some(true) {
        return true;
    }
    if let Some(stored) = saved.configuration.iter().find(|key| key.name == ACCESS_REQUIRED_KEY) {
        return stored.value == "true";
    }
    // Records of 0.6.0 do not show what the hosts' files have set. An admin's token is of use only in a closed cluster,
    // and lets its owner open the restored one.
    let has_admin_token = saved
        .access
        .iter()
        .any(|record| record.kind() == AccessKind::Token && record.grants.iter().any(|grant| grant == ADMIN_ROLE));
    // With managed certificates, access control is on by default.
    saved.client_authority.is_some() || (saved.has_access_control.is_none() && has_admin_token)
}

fn is_access_key(key: &Setting) -> bool {
    key.name.starts_with("access.")
}

/// Splits records into those that machines need from their start, and those that need the machines. Templates are among
/// the latter: a client's write would create an empty machine in the place of one that is still to be restored.
fn split_around_machines(mut saved: ClusterRecords) -> [ClusterRecords; 2] {
    saved.tenures.clear();
    // Only the command line needs this field, and hosts of 0.6.0 refuse it.
    saved.has_access_control = None;
    saved.configuration.retain(|key| !is_access_key(key));
    let last = ClusterRecords {
        endings: saved.endings.extract_if(.., |ending| records::needs_machines(ending)).collect(),
        rules: saved.rules.extract_if(.., |rule| rule.kind() == RuleKind::Project).collect(),
        cluster_id: saved.cluster_id.clone(),
        name: saved.name.clone(),
        webhooks: std::mem::take(&mut saved.webhooks),
        templates: std::mem::take(&mut saved.templates),
        revisions: std::mem::take(&mut saved.revisions),
        modules: std::mem::take(&mut saved.modules),
        ..ClusterRecords::default()
    };
    [saved, last]
}

/// Fits the positions of webhooks to the restored `machines`, which gives the name and the newest index of each by its
/// group. A position beyond that index moves back to it, because the events after it will be other ones than the
/// endpoint has had. Positions in other machines are removed, and so is a webhook that has none left, unless it is for
/// a prefix.
fn fit_webhooks(saved: &mut ClusterRecords, machines: &BTreeMap<u64, (&str, u64)>) {
    saved.webhooks.retain_mut(|webhook| {
        webhook.positions.retain_mut(|at| {
            let Some((name, index)) = machines.get(&at.group) else { return false };
            (*name).clone_into(&mut at.machine);
            (at.index, at.number) = (at.index, at.number).min((*index, u32::MAX));
            true
        });
        !webhook.positions.is_empty() || is_of_prefix(webhook)
    });
}

/// Whether a webhook is for all machines of a prefix.
pub fn is_of_prefix(webhook: &SavedWebhook) -> bool {
    webhook.record.as_ref().is_some_and(|record| !record.machines.is_empty())
}

/// Whether the templates among these records let a write create a machine with this name.
pub fn template_creates(saved: &ClusterRecords, name: &str) -> bool {
    saved.templates.iter().any(|one| one.quota > 0 && name.starts_with(Selector(&one.machines).stem()))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::AccessRecord;

    use super::*;

    #[test]
    fn an_admins_token_counts_as_access_control_only_if_the_records_do_not_say() {
        for (has_access_control, grant, expected) in
            [(None, "admin", true), (None, "read", false), (Some(false), "admin", false), (Some(true), "read", true)]
        {
            let grants = vec![grant.to_owned()];
            let token = AccessRecord { kind: AccessKind::Token.into(), grants, ..AccessRecord::default() };
            let saved = ClusterRecords { has_access_control, access: vec![token], ..ClusterRecords::default() };
            assert_eq!(was_closed(&saved), expected, "{has_access_control:?} {grant}");
        }
    }
}
