//! How two revisions differ, for people.

use std::collections::BTreeMap;

use telegraft_directory::has_full_manifest;
use telegraft_ports::{limit_names::LIMITS, sizes::format_size};
use telegraft_proto::v1::{
    Deployment, FileStorage, Manifest, Revision, Route, SignInRules, VisitorRules, WantedMachines,
};
use telegraft_site::{files::describe_place, sign_in::issuer_of_ids, visitors};

use crate::{
    identities::removed_providers,
    text::{counted, printable, short_digest},
};

/// What was added, changed and removed, one line each, as far as both revisions know it.
#[must_use]
pub fn differences(was: &Revision, is: &Revision) -> Vec<String> {
    let are_whole = has_full_manifest(was) && has_full_manifest(is);
    let manifests = [was, is].map(|revision| revision.manifest.clone().unwrap_or_default());
    let [was, is] = &if are_whole { manifests } else { manifests.map(recorded_part) };
    let has_hashes = hash_key_of(was) == hash_key_of(is);
    let old = manifest_facts(was, has_hashes);
    let new = manifest_facts(is, has_hashes);
    let changed = new.iter().filter_map(|(what, value)| match old.get(what) {
        None if value.is_empty() => Some(format!("{what} is new")),
        None => Some(format!("{what} is new: {value:.200}")),
        Some(before) => (before != value).then(|| format!("{what} changes from {before:.200} to {value:.200}")),
    });
    let removed = old.keys().filter(|what| !new.contains_key(*what)).map(|what| format!("{what} is removed"));
    let [was, is] = [was, is].map(|manifest| manifest.deployment.clone().unwrap_or_default());
    changed.chain(removed).chain(serving_differences(&was, &is)).collect()
}

/// What an older command line records of a manifest.
fn recorded_part(Manifest { machines, deployment, .. }: Manifest) -> Manifest {
    let bare = |WantedMachines { machines, module, .. }| WantedMachines { machines, module, ..Default::default() };
    Manifest { machines: machines.into_iter().map(bare).collect(), deployment, roles: Vec::new() }
}

/// Flattens a manifest into descriptions and their values, so that two can be compared. Hashes are included if
/// `has_hashes`.
fn manifest_facts(manifest: &Manifest, has_hashes: bool) -> BTreeMap<String, String> {
    let roles =
        manifest.roles.iter().map(|role| (format!("the role {}", role.name), bracketed_list(&role.permissions)));
    let mut all: BTreeMap<_, _> = roles.collect();
    for entry in &manifest.machines {
        all.insert(entry.machines.clone(), String::new());
        all.extend(
            entry_facts(entry, has_hashes)
                .into_iter()
                .map(|(what, value)| (format!("{}: the {what}", entry.machines), value)),
        );
    }
    all
}

pub(crate) fn bracketed_list(all: &[String]) -> String {
    format!("[{}]", printable(&all.join(", ")))
}

/// The id of the key with which a manifest's hashes were made. A hash is `KEY:DIGITS`, and hashes of different keys
/// cannot be compared.
pub(crate) fn hash_key_of(manifest: &Manifest) -> Option<&str> {
    let secrets = manifest.machines.iter().flat_map(|entry| &entry.secrets).map(|one| &one.value_hash);
    let webhooks = manifest.machines.iter().flat_map(|entry| &entry.webhooks).map(|one| &one.url_hash);
    secrets.chain(webhooks).find_map(|hash| Some(hash.split_once(':')?.0))
}

fn short_hash(hash: &str) -> &str {
    short_digest(hash.rsplit(':').next().unwrap_or(hash))
}

/// Describes an entry as pairs of a name and a value, such as `quota` and `100`, by which two revisions are compared.
/// The value is empty where the name says everything, as for a grant. Without `has_hashes`, the hashes of secrets and
/// of webhooks' URLs are left out.
fn entry_facts(entry: &WantedMachines, has_hashes: bool) -> Vec<(String, String)> {
    let mut all =
        Vec::from_iter(entry.module.as_ref().map(|one| ("module".to_owned(), short_digest(&one.digest).to_owned())));
    all.extend(entry.replicas.map(|count| ("number of replicas".to_owned(), count.to_string())));
    all.extend(entry.quota.map(|quota| ("quota".to_owned(), quota.to_string())));
    all.extend(entry.grants.iter().map(|grant| (format!("grant {grant}"), String::new())));
    let networks = |all: &[String]| if all.is_empty() { "public addresses".to_owned() } else { bracketed_list(all) };
    all.extend(entry.destinations.iter().map(|one| (format!("destination {}", one.pattern), networks(&one.networks))));
    all.extend(entry.settings.iter().map(|one| (format!("setting {}", one.name), printable(&one.value))));
    let limits = LIMITS.iter().map(|limit| (limit, (limit.of)(&entry.limits.unwrap_or_default())));
    all.extend(
        limits
            .filter(|(_, value)| *value > 0)
            .map(|(limit, value)| (format!("limit {}", limit.name), limit.format_value(value))),
    );
    let parts = |all: &[(&str, &str)]| {
        let set = all.iter().filter(|(name, value)| !value.is_empty() && (has_hashes || *name != "hash"));
        bracketed_list(&set.map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>())
    };
    for one in &entry.secrets {
        let text = parts(&[
            ("variable", &one.variable),
            ("hash", short_hash(&one.value_hash)),
            ("for", &one.destinations.join(" ")),
        ]);
        all.push((format!("secret {}", one.name), text));
    }
    for one in &entry.webhooks {
        let text = parts(&[
            ("to", &one.url),
            ("hash", short_hash(&one.url_hash)),
            ("topics", &one.topics.join(" ")),
            ("prefixes", &one.prefixes.join(" ")),
            ("signed with", &one.secret_variable),
            ("hash", short_hash(&one.secret_hash)),
        ]);
        all.push((format!("webhook {}", one.name), text));
    }
    all
}

/// Who may sign in, and what they get.
fn describe_sign_in(rules: Option<&SignInRules>) -> Vec<String> {
    let Some(SignInRules { providers, grants, claims, days, groups }) = rules else {
        return vec!["sign-in ENDS".to_owned()];
    };
    let life = counted(u64::from(*days), "day");
    let mut lines =
        vec![format!("a login gets {} for {life}, with the claims {}", bracketed_list(grants), bracketed_list(claims))];
    for one in providers {
        let who = if one.allow.iter().any(|all| all == "*") { "ANYONE".to_owned() } else { bracketed_list(&one.allow) };
        lines.push(format!("{who} may sign in with {} ({})", one.name, one.issuer));
        if !one.former_issuer.is_empty() {
            lines.push(format!("the users of {} keep their ids from {}", one.name, one.former_issuer));
        }
    }
    for group in groups {
        let members = bracketed_list(&[group.addresses.as_slice(), group.claims.as_slice()].concat());
        let provider = if group.provider.is_empty() { String::new() } else { format!(" of {}", group.provider) };
        let grants = bracketed_list(&group.grants);
        lines.push(printable(&format!("the group {} gets {grants}: {members}{provider}", group.name)));
    }
    lines
}

/// What visitors may call.
fn describe_visitors(rules: Option<&VisitorRules>) -> Vec<String> {
    let Some(rules) = rules.filter(|rules| !rules.open.is_empty()) else {
        return vec!["visitors may call no method".to_owned()];
    };
    let entries = rules.open.iter();
    let mut lines: Vec<String> =
        entries.map(|one| format!("ANYONE may call {} in {}", bracketed_list(&one.methods), one.machines)).collect();
    lines.push(format!(
        "an address may make {} a minute",
        counted(u64::from(visitors::calls_per_minute(rules)), "call")
    ));
    lines
}

/// The former clusters that `is` lists and `was` does not. The files that only they need will be removed.
pub(crate) fn newly_former(was: Option<&FileStorage>, is: &FileStorage) -> Vec<String> {
    is.former_clusters.iter().filter(|id| was.is_none_or(|was| !was.former_clusters.contains(id))).cloned().collect()
}

/// Where uploads go, and what becomes of earlier ones.
fn describe_file_storage(was: Option<&FileStorage>, is: Option<&FileStorage>) -> Vec<String> {
    let Some(is) = is else { return vec!["uploads and links END, and the stored files stay".to_owned()] };
    let place = describe_place(is);
    let [size, quota] = [is.size_max, is.quota].map(|bytes| {
        if bytes >= 1024 && bytes.is_multiple_of(1024) { format_size(bytes) } else { counted(bytes, "byte") }
    });
    let mut lines = vec![format!("files of up to {size} go to {place}, with a quota of {quota}")];
    let old = was.map(describe_place).filter(|old| *old != place);
    lines.extend(old.map(|old| format!("the files in {old} are NOT MOVED: copy them")));
    if let Some(was) = was {
        let closed = was.allow.iter().filter(|old| is.allow.iter().all(|new| new.machines != old.machines));
        lines.extend(closed.map(|old| format!("{} no longer allows uploads to {}", old.method, old.machines)));
        let opened = is.allow.iter().filter(|new| !was.allow.contains(new));
        lines.extend(opened.map(|new| format!("{} allows uploads to {}", new.method, new.machines)));
        if is.keep_deleted_ms < was.keep_deleted_ms {
            lines.push("`keep_deleted` is shorter: files that only old backups need will be REMOVED sooner".to_owned());
        }
    }
    let ended = newly_former(was, is).into_iter();
    lines.extend(ended.map(|id| format!("files that only the cluster {id} needs will be REMOVED")));
    lines
}

/// How the page, the domains and the routes change.
pub(crate) fn serving_differences(was: &Deployment, is: &Deployment) -> Vec<String> {
    let mut lines = Vec::new();
    if (&was.page, &was.fallback, &was.values) != (&is.page, &is.fallback, &is.values) {
        lines.push(if is.page.is_empty() {
            "no page".to_owned()
        } else {
            format!("the page {}", short_digest(&is.page))
        });
    }
    for new in is.headers.iter().filter(|new| !was.headers.contains(new)) {
        lines.push(printable(&format!("{} gets the header {}: {:.200}", new.files, new.name, new.value)));
    }
    for old in
        was.headers.iter().filter(|old| !is.headers.iter().any(|new| new.files == old.files && new.name == old.name))
    {
        lines.push(printable(&format!("{} loses the header {}", old.files, old.name)));
    }
    if was.sign_in != is.sign_in {
        lines.extend(describe_sign_in(is.sign_in.as_ref()));
    }
    for old in removed_providers(was, is) {
        lines.push(format!("the provider {} is REMOVED, whose users have ids from {}", old.name, issuer_of_ids(old)));
    }
    if was.visitors != is.visitors {
        lines.extend(describe_visitors(is.visitors.as_ref()));
    }
    if was.files != is.files {
        lines.extend(describe_file_storage(was.files.as_ref(), is.files.as_ref()));
    }
    if was.domains != is.domains && !is.domains.is_empty() {
        lines.push(format!("under {}", is.domains.join(", ")));
    }
    lines.extend(was.domains.iter().filter(|old| !is.domains.contains(old)).map(|old| format!("{old} ENDS")));
    for Route { http_method, path, method, machine, signature, public, .. } in
        is.routes.iter().filter(|new| !was.routes.contains(new))
    {
        let access = if signature.is_some() {
            "signed"
        } else if *public {
            "PUBLIC"
        } else if is.sign_in.is_some() {
            "needs a sign-in or a token"
        } else {
            "needs a token"
        };
        lines.push(format!("{http_method} {path} ({access}) runs {method} in {machine}"));
    }
    let is_kept =
        |old: &Route| is.routes.iter().any(|new| (&new.http_method, &new.path) == (&old.http_method, &old.path));
    lines.extend(
        was.routes.iter().filter(|old| !is_kept(old)).map(|old| format!("{} {} ends", old.http_method, old.path)),
    );
    lines
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{SignInProvider, UploadMethod, revision::Kind};

    use super::*;

    #[test]
    fn a_plan_says_when_uploads_end_and_when_files_go_sooner() {
        let allow = vec![UploadMethod { machines: "main".into(), method: "a.A/B".into() }];
        let more = FileStorage { allow, keep_deleted_ms: 2, ..FileStorage::default() };
        let less = FileStorage::default();
        assert_eq!(describe_file_storage(Some(&less), Some(&more))[1..], ["a.A/B allows uploads to main"]);
        let lines = describe_file_storage(Some(&more), Some(&less));
        assert!(lines[1].contains("no longer allows") && lines[2].contains("REMOVED sooner"), "{lines:?}");
    }

    #[test]
    fn the_sizes_of_files_have_a_unit() {
        let storage = FileStorage { size_max: 10, quota: 1 << 20, folder: "up".into(), ..FileStorage::default() };
        assert_eq!(
            describe_file_storage(None, Some(&storage)),
            ["files of up to 10 bytes go to the folder up, with a quota of 1MiB"]
        );
    }

    #[test]
    fn a_login_may_last_one_day() {
        assert!(describe_sign_in(Some(&SignInRules { days: 1, ..SignInRules::default() }))[0].contains("for 1 day,"));
    }

    #[test]
    fn what_an_older_command_line_does_not_record_is_neither_new_nor_removed() {
        let revision = |kind: Kind, quota| {
            let machines = vec![WantedMachines { machines: "team/*".into(), quota, ..WantedMachines::default() }];
            Revision {
                kind: kind.into(),
                manifest: Some(Manifest { machines, ..Manifest::default() }),
                ..Revision::default()
            }
        };
        let whole = revision(Kind::Deployment, Some(10));
        let recorded = revision(Kind::Recorded, None);
        assert_eq!(differences(&whole, &revision(Kind::Deployment, None)), ["team/*: the quota is removed"]);
        assert!(differences(&whole, &recorded).is_empty() && differences(&recorded, &whole).is_empty());
    }

    #[test]
    fn a_plan_names_a_provider_that_is_removed_but_not_one_that_is_renamed() {
        let with_provider = |name: &str| {
            let provider = SignInProvider { name: name.into(), issuer: "a".into(), ..SignInProvider::default() };
            let rules = SignInRules { providers: vec![provider], ..SignInRules::default() };
            Deployment { sign_in: Some(rules), ..Deployment::default() }
        };
        let without_providers = Deployment { sign_in: Some(SignInRules::default()), ..Deployment::default() };
        let plan = |wanted: &Deployment| serving_differences(&with_provider("work"), wanted).concat();
        assert!(plan(&without_providers).contains("the provider work is REMOVED, whose users have ids from a"));
        assert!(!plan(&with_provider("staff")).contains("REMOVED"));
    }

    #[test]
    fn a_sign_in_can_stand_for_the_token_of_a_route() {
        let closed = Deployment { routes: vec![Route::default()], ..Deployment::default() };
        let for_users = Deployment { sign_in: Some(SignInRules::default()), ..closed.clone() };
        let plan = |wanted: &Deployment| serving_differences(&Deployment::default(), wanted).concat();
        assert!(plan(&closed).contains("(needs a token)"));
        assert!(plan(&for_users).contains("(needs a sign-in or a token)"));
    }
}
