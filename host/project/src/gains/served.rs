//! What a deployment lets visitors and signed-in users do that another one does not.

use telegraft_directory::{BUILT_IN_ROLES, Grant};
use telegraft_proto::{
    Selector,
    v1::{Deployment, SignInRules, UserGroup},
};
use telegraft_site::{
    closing::newly_public_routes,
    groups::{Candidate, is_member},
    sign_in::{allows, issuer_of_ids},
    visitors::open_methods,
};

use crate::differences::bracketed_list;

/// Describes each thing that callers may do under `wanted`, but not under `present`.
pub(super) fn gains(present: &Deployment, wanted: &Deployment) -> Vec<String> {
    let mut gains = Vec::new();
    for domain in wanted.domains.iter().filter(|domain| !present.domains.contains(domain)) {
        gains.push(format!("serve the domain {domain} again"));
    }
    for entry in wanted.visitors.iter().flat_map(|rules| &rules.open) {
        let open_now = present.visitors.as_ref().map(|rules| open_methods(rules, &entry.machines)).unwrap_or_default();
        for method in entry.methods.iter().filter(|method| !open_now.contains(method)) {
            gains.push(format!("let anyone call {method} in {}", entry.machines));
        }
    }
    for route in newly_public_routes(&present.routes, &wanted.routes) {
        gains.push(format!("open the route {route} to further callers"));
    }
    gains.extend(newly_allowed(present, wanted).map(|who| format!("let {who:.500} sign in again")));
    if let (Some(present_rules), Some(wanted_rules)) = (&present.sign_in, &wanted.sign_in) {
        gains.extend(newly_granted(present_rules, wanted_rules).map(|what| format!("give logins {what:.500}")));
    }
    for upload in wanted.files.iter().flat_map(|storage| &storage.allow) {
        let mut allowed_now = present.files.iter().flat_map(|storage| &storage.allow);
        if !allowed_now.any(|old| Selector(&old.machines).covers(&upload.machines)) {
            gains.push(format!("allow uploads to {}", upload.machines));
        }
    }
    gains
}

/// Who may sign in under the deployment `is`, but not under `was`; `None` if nobody.
fn newly_allowed(was: &Deployment, is: &Deployment) -> Option<String> {
    let known = was.sign_in.as_ref().map(|rules| rules.providers.as_slice()).unwrap_or_default();
    let mut found = Vec::new();
    for new in &is.sign_in.as_ref()?.providers {
        // A pattern also matches the narrower ones.
        let is_known = |who: &str| known.iter().any(|old| issuer_of_ids(old) == issuer_of_ids(new) && allows(old, who));
        found.extend(new.allow.iter().filter(|who| !is_known(who)).map(|who| format!("{who} of {}", new.name)));
    }
    (!found.is_empty()).then(|| bracketed_list(&found))
}

/// What logins get under the rules `is`, but not under `was`; `None` if nothing.
fn newly_granted(was: &SignInRules, is: &SignInRules) -> Option<String> {
    let is_known = |new: &str| was.grants.iter().any(|old| grant_includes(Grant::split(old), Grant::split(new)));
    let grants: Vec<String> = is.grants.iter().filter(|new| !is_known(new)).cloned().collect();
    let mut found = Vec::from_iter((!grants.is_empty()).then(|| format!("the grants {}", bracketed_list(&grants))));
    for group in &is.groups {
        if !group.grants.iter().all(|grant| is_granted_to_members(&was.groups, group, grant)) {
            found.push(format!("the grants of the group {}", group.name));
        }
    }
    found.extend((is.days > was.days).then(|| format!("{} days instead of {}", is.days, was.days)));
    (!found.is_empty()).then(|| found.join(" and "))
}

/// Whether one of the groups `was` has given each member of `group` this grant already.
fn is_granted_to_members(was: &[UserGroup], group: &UserGroup, grant: &str) -> bool {
    let has_grant =
        |old: &&UserGroup| old.grants.iter().any(|one| grant_includes(Grant::split(one), Grant::split(grant)));
    let was_member = |user: Candidate<'_>| was.iter().filter(has_grant).any(|old| is_member(old, user));
    let nobody = Candidate { provider: Some(&group.provider), email: "", claims: &[] };
    // A pattern also matches the narrower ones.
    group.addresses.iter().all(|email| was_member(Candidate { email, ..nobody }))
        && group.claims.chunks(1).all(|claims| was_member(Candidate { claims, ..nobody }))
}

/// Whether a grant gives all that another one does. A custom role may change, so it compares only with itself.
fn grant_includes(wide: Grant<'_>, narrow: Grant<'_>) -> bool {
    let of = |role: &str| BUILT_IN_ROLES.iter().find(|(name, _)| *name == role).map(|(_, permissions)| *permissions);
    let has_role = wide.role == narrow.role
        || of(wide.role).zip(of(narrow.role)).is_some_and(|(all, some)| some.iter().all(|one| all.contains(one)));
    has_role && wide.covers(narrow.machines.unwrap_or("*"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wider_grants_and_more_days_give_logins_more() {
        let rules = |grant: &str, days| SignInRules { grants: vec![grant.to_owned()], days, ..SignInRules::default() };
        let present = rules("write@team/a*", 7);
        for (grant, days) in [("write@team/a*", 7), ("read@team/a*", 1), ("write@team/ab", 7)] {
            assert_eq!(newly_granted(&present, &rules(grant, days)), None, "{grant}");
        }
        for grant in ["admin@team/a*", "read@team/*", "custom@team/ab"] {
            assert_eq!(newly_granted(&present, &rules(grant, 7)), Some(format!("the grants [{grant}]")));
        }
        let both = newly_granted(&present, &rules("read@front", 8));
        assert_eq!(both.as_deref(), Some("the grants [read@front] and 8 days instead of 7"));
    }

    #[test]
    fn a_further_member_of_a_group_gets_more() {
        let rules = |address: &str| {
            let group = UserGroup {
                name: "staff".to_owned(),
                grants: vec!["staff@a".to_owned()],
                addresses: vec![address.to_owned()],
                ..UserGroup::default()
            };
            SignInRules { groups: vec![group], ..SignInRules::default() }
        };
        assert_eq!(newly_granted(&rules("*@a.test"), &rules("ada@a.test")), None);
        for present in [rules("ada@a.test"), SignInRules::default()] {
            assert_eq!(newly_granted(&present, &rules("*@a.test")).as_deref(), Some("the grants of the group staff"));
        }
    }
}
