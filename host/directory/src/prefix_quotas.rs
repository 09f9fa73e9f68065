//! Keeps one prefix from using up the cluster's capacity for settings, destinations and secrets, templates, and open
//! rollouts.
//!
//! A prefix may grow only if it leaves as much free as it already uses, up to a reserve. For a tenant, who administers
//! only that prefix, the reserve is half of the capacity. So of 1,000 templates, a first tenant can get 500, and a
//! second one 250. For whoever administers the whole cluster, the reserve is a sixteenth, and the prefix is the first
//! part of the name.

use prost::Message as _;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::{
    Selector,
    internal::{RuleKind, directory_command::Body},
};

use crate::{features::ClusterFeature, rollouts, rules, state::State, templates};

/// A name up to and including its first `/`; the whole name if it has none.
#[must_use]
pub fn first_prefix(name: &str) -> &str {
    name.split_inclusive('/').next().unwrap_or_default()
}

/// The machines whose quota a command counts against; `None` if it counts against none. A rollback does not, because it
/// must always be possible.
#[must_use]
pub fn machines_charged_by(body: &Body) -> Option<&str> {
    match body {
        Body::ChangeRules(change) => Some(&change.machines),
        Body::ChangeTemplate(change) => Some(&change.machines),
        Body::StartRollout(rollout) if rollout.back.is_none() => Some(&rollout.machines),
        _ => None,
    }
}

/// One of the directory's limited resources, and how it is used.
struct Resource<'s> {
    /// What it holds, for messages.
    name: &'static str,
    /// Its limit, as a number of records or in bytes.
    capacity: usize,
    /// The machines of each record, and how much of the capacity the record uses.
    records: Vec<(&'s str, usize)>,
}

impl Resource<'_> {
    /// How much the records with this prefix use. An empty prefix gives the total.
    fn used_by(&self, prefix: &str) -> usize {
        self.records.iter().filter(|(machines, _)| machines.starts_with(prefix)).map(|(_, size)| size).sum()
    }
}

/// The resources that a command may use more of.
fn resources<'s>(state: &'s State, body: &Body) -> Vec<Resource<'s>> {
    match body {
        Body::ChangeRules(change) => {
            let of_settings = change.kind() == RuleKind::Setting;
            let all = state.rules.records.values().filter(|rule| (rule.kind() == RuleKind::Setting) == of_settings);
            let sizes: Vec<_> = all.map(|rule| (&*rule.machines, rule.encoded_len())).collect();
            let name = if of_settings { "settings" } else { "destinations and secrets" };
            let counts = sizes.iter().map(|(machines, _)| (*machines, 1)).collect();
            vec![
                Resource { name, capacity: rules::RULES_MAX, records: counts },
                Resource { name, capacity: rules::BYTES_MAX, records: sizes },
            ]
        }
        Body::ChangeTemplate(_) => {
            let records = state.templates.keys().map(|machines| (&**machines, 1)).collect();
            vec![Resource { name: "templates", capacity: templates::TEMPLATES_MAX, records }]
        }
        _ => {
            let open = state.rollouts.values().filter(|rollout| rollout.is_open());
            let records = open.map(|rollout| (&*rollout.machines, 1)).collect();
            vec![Resource { name: "open rollouts", capacity: rollouts::OPEN_MAX, records }]
        }
    }
}

/// Refuses a command that has changed the state from `before` to `after`, if its prefix has thereby exceeded its quota.
/// `tenant` is the prefix that the caller administers, or empty for an administrator of the whole cluster.
pub(crate) fn check(before: &State, after: &State, body: &Body, tenant: &str) -> Result<(), Rejection> {
    if !before.supports(ClusterFeature::PrefixQuotas) {
        return Ok(());
    }
    let Some(machines) = machines_charged_by(body) else { return Ok(()) };
    let (prefix, reserve_divisor) =
        if tenant.is_empty() { (Selector(first_prefix(machines)).stem(), 16) } else { (tenant, 2) };
    for (old, new) in resources(before, body).into_iter().zip(resources(after, body)) {
        let used_before = old.used_by(prefix);
        let has_grown = new.used_by(prefix) > used_before;
        let free = new.capacity.saturating_sub(new.used_by(""));
        let reserve = used_before.min(new.capacity / reserve_divisor);
        if !prefix.is_empty() && has_grown && free < reserve {
            let message = format!(
                "{prefix}* has its share of the cluster's {}, and the rest is kept for others: remove some first",
                new.name
            );
            return Err(Rejection::module(Code::ResourceExhausted, message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::ChangeTemplate;

    use super::*;

    /// Sets templates of a prefix until one is refused. Returns their number.
    fn fill(state: &mut State, prefix: &str, tenant: &str) -> usize {
        let is_set = |number: &usize| {
            let change = ChangeTemplate { machines: format!("{prefix}{number}/*"), ..ChangeTemplate::default() };
            let mut after = state.clone();
            let is_set = templates::change(&mut after, change.clone()).is_ok()
                && check(state, &after, &Body::ChangeTemplate(change), tenant).is_ok();
            *state = if is_set { after } else { state.clone() };
            is_set
        };
        (0..).take_while(is_set).count()
    }

    #[test]
    fn a_prefix_leaves_room_for_others() {
        let new = |level| State { level, ..State::default() };
        let mut state = new(ClusterFeature::PrefixQuotas.level());
        assert_eq!(["a/", "b/", "c/"].map(|prefix| fill(&mut state, prefix, prefix)), [500, 250, 125]);
        assert_eq!(fill(&mut state, "a/more/", "a/"), 0);
        assert_eq!(fill(&mut new(ClusterFeature::PrefixQuotas.level()), "a/", ""), 938);
        assert_eq!(fill(&mut new(ClusterFeature::PrefixQuotas.level() - 1), "a/", ""), templates::TEMPLATES_MAX);
    }
}
