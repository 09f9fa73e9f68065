//! Keeps one prefix from using up the cluster's room for settings, destinations and secrets, templates, and open rollouts.
//!
//! A prefix may grow only if it leaves as much free as it has, up to a reserve. For a tenant, who administers only that prefix, the
//! reserve is half of the room. For whoever administers the whole cluster it is a sixteenth, and the prefix is the first part of
//! the name.

use prost::Message as _;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::{
    Selector,
    internal::{RuleKind, directory_command::Body},
};

use crate::{features::ClusterFeature, rollouts, rules, state::State, templates};

/// A name up to its first `/`, with that; the whole name if it has none.
#[must_use]
pub fn first_prefix(name: &str) -> &str {
    name.split_inclusive('/').next().unwrap_or_default()
}

/// The machines for which a command takes room; `None` if it takes none. A rollback must always be possible.
#[must_use]
pub fn takes_room(body: &Body) -> Option<&str> {
    match body {
        Body::ChangeRules(change) => Some(&change.machines),
        Body::ChangeTemplate(change) => Some(&change.machines),
        Body::StartRollout(rollout) if rollout.back.is_none() => Some(&rollout.machines),
        _ => None,
    }
}

/// What a room has, its size, and how much of it each record takes, with its machines.
type Room<'s> = (&'static str, usize, Vec<(&'s str, usize)>);

/// The rooms that a command may take from.
fn rooms<'s>(state: &'s State, body: &Body) -> Vec<Room<'s>> {
    match body {
        Body::ChangeRules(change) => {
            let of_settings = change.kind() == RuleKind::Setting;
            let all = state.rules.records.values().filter(|rule| (rule.kind() == RuleKind::Setting) == of_settings);
            let sizes: Vec<_> = all.map(|rule| (&*rule.machines, rule.encoded_len())).collect();
            let what = if of_settings { "settings" } else { "destinations and secrets" };
            let counts = sizes.iter().map(|(machines, _)| (*machines, 1)).collect();
            vec![(what, rules::RULES_MAX, counts), (what, rules::BYTES_MAX, sizes)]
        }
        Body::ChangeTemplate(_) => {
            vec![(
                "templates",
                templates::TEMPLATES_MAX,
                state.templates.keys().map(|machines| (&**machines, 1)).collect(),
            )]
        }
        _ => {
            let open = state.rollouts.values().filter(|rollout| rollout.is_open());
            vec![("open rollouts", rollouts::OPEN_MAX, open.map(|rollout| (&*rollout.machines, 1)).collect())]
        }
    }
}

/// Checks a command that has changed the state. `tenant` is the prefix of its caller, or empty.
pub(crate) fn check(before: &State, after: &State, body: &Body, tenant: &str) -> Result<(), Rejection> {
    let Some(machines) = takes_room(body).filter(|_| before.supports(ClusterFeature::PrefixQuotas)) else {
        return Ok(());
    };
    let (prefix, parts) = if tenant.is_empty() { (Selector(first_prefix(machines)).stem(), 16) } else { (tenant, 2) };
    let sum = |records: &[(&str, usize)], prefix: &str| -> usize {
        records.iter().filter(|(machines, _)| machines.starts_with(prefix)).map(|(_, size)| size).sum()
    };
    for ((_, _, before), (what, room, after)) in rooms(before, body).into_iter().zip(rooms(after, body)) {
        let had = sum(&before, prefix);
        if !prefix.is_empty()
            && sum(&after, prefix) > had
            && room.saturating_sub(sum(&after, "")) < had.min(room / parts)
        {
            let message = format!(
                "{prefix}* has its share of the cluster's {what}, and the rest is kept for others: remove some first"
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
