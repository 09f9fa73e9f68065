//! The rules of a manifest that need no cluster. Any client of the API can send a manifest, so hosts check it again.
//! The planner relies on these rules: with a name that is listed twice, for example, a plan might never become empty.

use std::collections::BTreeSet;

use prost::Message as _;
use telegraft_directory::{
    BUILT_IN_ROLES, Grant, Permission, REVISION_BYTES_MAX, check_machines, machine_name_mistake,
};
use telegraft_ports::{Digest, Limits, limit_names::LIMITS, settings, truncate_text};
use telegraft_proto::{
    Selector, internal,
    v1::{Deployment, Manifest, WantedMachines, WantedRole},
};
use telegraft_site::{check_domain, files, page_headers::Headers, route};

use crate::file::{check_sign_in, visible_url};

fn ensure(holds: bool, why: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.into()) }
}

fn ensure_unique<'n>(what: &str, mut names: impl Iterator<Item = &'n String>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    let twice = names.find(|name| !seen.insert(*name));
    twice.map_or(Ok(()), |name| {
        Err(format!("the {what} {:?} is there twice", truncate_text(name, settings::NAME_BYTES_MAX)))
    })
}

/// Checks a manifest.
///
/// # Errors
///
/// Says which rule it breaks.
pub fn check_manifest(manifest: &Manifest) -> Result<(), String> {
    let too_large = format!(
        "a project has at most {} KiB: shorten its page's `values`, its `allow` lists or its settings, or give many machines one prefix",
        REVISION_BYTES_MAX >> 10
    );
    ensure(manifest.encoded_len() <= REVISION_BYTES_MAX, too_large)?;
    let Manifest { machines: all, roles, deployment } = manifest;
    ensure_unique("name", all.iter().map(|entry| &entry.machines))?;
    ensure_unique("role", roles.iter().map(|role| &role.name))?;
    ensure_unique("webhook", all.iter().flat_map(|entry| &entry.webhooks).map(|webhook| &webhook.name))?;
    for entry in all {
        let name = &entry.machines;
        check_machines(name)?;
        let modules = all.iter().filter(|other| other.module.is_some() && Selector(&other.machines).covers(name));
        ensure(modules.count() == 1, format!("{name} needs exactly one module: its own, or that of a prefix"))?;
        check_entry(entry).map_err(|why| format!("{name}: {why}"))?;
    }
    roles.iter().try_for_each(check_role)?;
    check_deployment(deployment.as_ref().ok_or("the manifest needs `deployment`")?, all)
}

/// Checks a manifest's entry for one machine or prefix, without regard to the other entries or the cluster. The error
/// describes the first mistake. A limit of 0 is one that the entry does not set.
fn check_entry(entry: &WantedMachines) -> Result<(), String> {
    let is_prefix = Selector(&entry.machines).is_prefix();
    ensure(is_prefix || machine_name_mistake(&entry.machines).is_none(), "that cannot be the name of a machine")?;
    ensure(is_prefix || entry.quota.is_none(), "`quota` is for a prefix, whose machines writes create")?;
    ensure(matches!(entry.replicas, None | Some(1 | 3 | 5)), "a machine has 1, 3 or 5 replicas")?;
    ensure(
        entry.module.as_ref().is_none_or(|one| is_digest(&one.digest)),
        "`digest` must be a SHA-256 in hexadecimal",
    )?;
    ensure_unique("setting", entry.settings.iter().map(|one| &one.name))?;
    ensure_unique("secret", entry.secrets.iter().map(|one| &one.name))?;
    for one in &entry.destinations {
        let differs = entry.destinations.iter().any(|other| other.pattern == one.pattern && other != one);
        ensure(!differs, "a destination is there twice, with different networks")?;
    }
    entry.settings.iter().try_for_each(|one| settings::check(&one.name, &one.value))?;
    entry.secrets.iter().try_for_each(|one| settings::check_name(&one.name))?;
    entry.grants.iter().try_for_each(|grant| Grant::parse(grant).map(drop))?;
    let is_bare = |url: &str| visible_url(url).trim_end_matches('/') == url.trim_end_matches('/');
    let rule = "a webhook's `url` looks like https://HOST/PATH; one with a password or a query belongs into `values`";
    ensure(entry.webhooks.iter().all(|one| is_bare(&one.url)), rule)?;
    let [min, max] = [Limits::MIN, Limits::MAX].map(|bound| internal::Limits::from(bound).named());
    for ((name, min_value), (_, max_value)) in min.into_iter().zip(max) {
        let limit = LIMITS.iter().find(|limit| limit.name == name).zip(entry.limits);
        let requested = limit.map_or(0, |(limit, all)| (limit.of)(&all));
        ensure(requested <= max_value, format!("{name} can be at most {max_value}, but {requested} was requested"))?;
        ensure(
            requested == 0 || requested >= min_value,
            format!("{name} must be at least {min_value}, but {requested} was requested"),
        )?;
    }
    Ok(())
}

fn is_digest(text: &str) -> bool {
    text.parse::<Digest>().is_ok_and(|digest| digest.to_string() == text)
}

fn check_role(WantedRole { name, permissions }: &WantedRole) -> Result<(), String> {
    let is_custom = Grant::parse(name).is_ok_and(|grant| grant.machines.is_none())
        && BUILT_IN_ROLES.iter().all(|(built_in, _)| built_in != name);
    ensure(is_custom, "a role needs a name in lowercase that no built-in role has")?;
    let known = Permission::LISTED.map(Permission::name);
    let rule = format!("the role {name} can have only the permissions {}", known.join(", "));
    ensure(permissions.len() <= known.len() && permissions.iter().all(|one| known.contains(&one.as_str())), rule)
}

/// Checks what a manifest wants hosts to serve, and that its modules, sign-in, files and routes agree with `all` its
/// entries of machines. The error describes the first mistake.
fn check_deployment(deployment: &Deployment, all: &[WantedMachines]) -> Result<(), String> {
    let Deployment { domains, routes, page, values, modules, headers, .. } = deployment;
    Headers::new(headers).map_err(|(_, why)| why)?;
    domains.iter().try_for_each(|domain| check_domain(domain))?;
    ensure(page.is_empty() || is_digest(page), "`page` must be a SHA-256 in hexadecimal")?;
    ensure(values.is_empty() || serde_json::from_str::<serde_json::Value>(values).is_ok(), "`values` must be JSON")?;
    let wanted = all.iter().filter_map(|entry| Some((&entry.machines, &entry.module.as_ref()?.digest)));
    let is_same = wanted.eq(modules.iter().map(|module| (&module.machines, &module.digest)));
    ensure(is_same, "`deployment.modules` must list the modules of `machines`, in their order")?;
    let names: Vec<String> = all.iter().map(|entry| entry.machines.clone()).collect();
    deployment.sign_in.iter().try_for_each(|rules| check_sign_in(rules, &names))?;
    deployment.visitors.iter().try_for_each(|rules| telegraft_site::visitors::check(rules, &names))?;
    deployment.files.iter().try_for_each(|storage| files::check(storage, &names))?;
    route::parse_routes(routes, &names).map(drop).map_err(|(place, why)| format!("route {}: {why}", place + 1))
}
