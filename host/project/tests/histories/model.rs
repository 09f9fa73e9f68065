//! What a deployment must leave behind, by the rules of docs/modules/projects.md. Knows no steps, and none of the
//! product's code.

use crate::{
    author::{Values, words},
    facts::{BROKEN, DEFAULT_LIMIT, Facts, PREFIX, State, split_hidden_value, split_key},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Deployment,
    Rollback,
    Return,
}

#[derive(Clone)]
pub struct Revision {
    pub kind: Kind,
    pub is_live: bool,
    /// The place of the revision to which it goes back.
    pub origin: Option<usize>,
    /// With `MACHINES entry` for each table of `machines`.
    pub wanted: Facts,
    pub is_done: bool,
}

impl Revision {
    /// Its modules, routes and page.
    pub fn code(&self) -> Facts {
        self.wanted.clone().into_iter().filter(|(key, _)| matches!(split_key(key).1, "module" | "serves")).collect()
    }

    fn has(&self, machines: &str) -> bool {
        self.wanted.contains_key(&format!("{machines} entry"))
    }
}

/// What a file asks for.
pub fn wanted(values: &Values) -> Facts {
    let text = |path: &str| values.get(path).map(|value| words(value).join(",")).unwrap_or_default();
    let mut facts = Facts::new();
    for (path, value) in values {
        let split = Vec::from_iter(path.split('.'));
        let all = words(value);
        let beside = |key: &str| text(&format!("{}.{key}", path.rsplit_once('.').unwrap().0));
        let mut put = |key: String, value: String| drop(facts.insert(key, value));
        if let ["machines", of, ..] = split[..] {
            put(format!("{of} entry"), String::new());
        }
        match split[..] {
            ["machines", of, key @ ("module" | "replicas" | "quota")] => put(format!("{of} {key}"), text(path)),
            ["machines", of, "calls"] => all.iter().for_each(|one| put(format!("{of} grant write@{one}"), "".into())),
            ["machines", of, "grants"] => all.iter().for_each(|one| put(format!("{of} grant {one}"), "".into())),
            ["machines", of, "destinations"] => {
                for one in all.chunk_by(|_, next| !next.starts_with("https:")) {
                    put(format!("{of} destination {}", one[0]), one[1..].join(","));
                }
            }
            ["machines", of, "settings", name] => put(format!("{of} setting {name}"), text(path)),
            ["machines", of, "limits", name] => put(format!("{of} limit {name}"), text(path)),
            ["machines", of, "secrets", name, "variable" | "destinations" | "dev"] => {
                put(format!("{of} secret {name}"), ["variable", "destinations"].map(beside).join("|"));
            }
            ["machines", of, "webhooks", name, "secret_variable" | "url" | "topics" | "prefixes"] => {
                put(
                    format!("{of} webhook {name}"),
                    ["secret_variable", "url", "topics", "prefixes"].map(beside).join("|"),
                );
            }
            ["roles", name] => put(format!("- role {name}"), text(path)),
            ["routes" | "domains", ..] if ["false", "[]"].contains(value) => {}
            ["sign_in", "providers", name, "secret_variable"] => {
                put(format!("shop secret sign-in-{name}"), format!("{}|https://a", text(path)));
                put(format!("- serves {path}"), "shop".into());
            }
            ["sign_in", "groups", _, "provider"] if *value == "''" => {}
            ["visitors", ..] => put(format!("- serves {path}"), text(path)),
            ["sign_in", ..] => {
                put(format!("- serves {path}"), text(path));
                for (key, usual) in
                    [("domains", "shop.localhost"), ("sign_in.claims", "email,name"), ("sign_in.days", "30")]
                {
                    facts.entry(format!("- serves {key}")).or_insert(usual.into());
                }
            }
            ["page", "check" | "vite"] | ["files", "folder"] => {}
            ["files", ..] => {
                put(format!("- serves {path}"), text(path));
                for (key, usual) in USUAL_WITH_FILES {
                    facts.entry(format!("- serves {key}")).or_insert(usual.into());
                }
            }
            ["routes" | "page" | "domains", ..] => {
                put(format!("- serves {path}"), text(path));
                facts.entry("- serves domains".into()).or_insert("shop.localhost".into());
            }
            ["name" | "hosts" | "profile" | "clients" | "dev", ..] => {}
            _ => panic!("the model does not know what {path} does"),
        }
    }
    facts
}

/// The place of the revision to which a rollback returns. A history has the oldest revision first.
pub fn rollback_target(history: &[Revision]) -> Option<usize> {
    let newest = history.last()?;
    let done = history.iter().rposition(|one| one.is_done)?;
    let code = history[done].code();
    if newest.kind == Kind::Rollback && !newest.is_done {
        return newest.origin;
    }
    if history[done + 1..].iter().any(|failed| failed.code() != code) {
        return Some(done);
    }
    let other = history.iter().rposition(|one| one.is_done && one.code() != code)?;
    history[other + 1..].iter().all(|one| !one.is_done || one.kind != Kind::Rollback).then_some(other)
}

/// What a rollback to `target` asks for. Files stay where the last finished revision has them.
pub fn wanted_by_rollback(target: &Revision, history: &[Revision]) -> Facts {
    const BUCKET: &str = "- serves files.bucket";
    let mut wanted = target.code();
    let present = &history.iter().rfind(|one| one.is_done).unwrap().wanted;
    if wanted.contains_key(BUCKET) && present.contains_key(BUCKET) {
        for name in ["bucket", "endpoint", "region", "secret", "secret_variable"] {
            let key = format!("- serves files.{name}");
            wanted.remove(&key);
            wanted.extend(present.get(&key).map(|value| (key, value.clone())));
        }
    }
    wanted
}

/// A revision that is submitted to a cluster.
pub struct Attempt<'a> {
    pub new: &'a Revision,
    pub history: &'a [Revision],
    pub before: &'a State,
}

impl Attempt<'_> {
    /// The last file that was deployed, and those that have failed since.
    fn files(&self) -> Vec<&Revision> {
        let mut all = Vec::from_iter(self.history.iter().filter(|one| one.kind != Kind::Rollback));
        all.split_off(all.iter().rposition(|one| one.is_done).unwrap_or(0))
    }

    /// Whether it deploys a file, and all of [`Self::files`] have had the same for a key.
    fn is_unchanged(&self, key: &str, is_same: impl Fn(&str) -> bool) -> bool {
        let files = self.files();
        self.new.kind == Kind::Deployment
            && files.first().is_some_and(|one| one.is_done)
            && files.iter().all(|one| one.wanted.get(key).is_some_and(|was| is_same(was.as_str())))
    }

    /// Whether an operator's removal stays, or a change of a role, a destination or a secret's destinations.
    fn spares_rule(&self, key: &str, wanted: &str) -> bool {
        let (machines, kind, _) = split_key(key);
        let is_unchanged = self.is_unchanged(key, |was| was == wanted);
        match (kind, self.before.get(key)) {
            ("secret", Some(has)) => {
                let form = split_hidden_value(wanted).1;
                !form.is_empty()
                    && split_hidden_value(has).1 != form
                    && self.is_unchanged(key, |was| split_hidden_value(was).1 == form)
            }
            ("role" | "grant" | "destination" | "secret", has) => is_unchanged && has != Some(wanted),
            // A machine that was dropped gets them again.
            ("setting" | "webhook", None) => is_unchanged && self.before.get(&format!("{machines} module")).is_some(),
            _ => false,
        }
    }

    /// The keys for which the revision must be refused, each with the value that an operator can set to remove the
    /// obstacle.
    pub fn obstacles(&self) -> Vec<(String, Option<String>)> {
        let files = self.files();
        let has_values = self.new.kind == Kind::Deployment;
        let mut obstacles = Vec::new();
        for (key, wanted) in &self.new.wanted {
            let (machines, kind, _) = split_key(key);
            if kind == "module" {
                let mut all = self.before.covered(machines);
                if all.is_empty() && self.new.kind == Kind::Rollback {
                    obstacles.push((format!("{machines} replicas"), Some("3".to_owned())));
                }
                all.push(machines.to_owned());
                all.retain(|name| !self.before.accepts(name, wanted, self.new.kind != Kind::Deployment));
                obstacles.extend(all.iter().map(|name| (format!("{name} module"), Some(wanted.clone()))));
            }
            if self.new.kind == Kind::Rollback
                && let Some(provider) = key.strip_suffix(".allow")
            {
                let is_allowed = issuer_of_ids(&self.before.facts, provider)
                    == issuer_of_ids(&self.new.wanted, provider)
                    && self.before.get(key).is_some_and(|has| has == "*" || has == wanted.as_str());
                // No operator can remove this obstacle.
                obstacles.extend((!is_allowed).then(|| (key.clone(), Some(BROKEN.to_owned()))));
            }
            if self.new.kind == Kind::Rollback && self.before.get(key).is_some_and(|has| gives_more(key, has, wanted)) {
                obstacles.push((key.clone(), Some(BROKEN.to_owned())));
            }
            if self.new.kind == Kind::Rollback
                && key == "- serves sign_in.groups.staff.grants"
                && widens_group(&self.before.facts, &self.new.wanted)
            {
                obstacles.push((key.clone(), Some(BROKEN.to_owned())));
            }
            if key.ends_with("files.former_clusters")
                && self.new.kind == Kind::Rollback
                && self.before.get(key) != Some(wanted.as_str())
            {
                obstacles.push((key.clone(), Some(BROKEN.to_owned())));
            }
            if !matches!(kind, "secret" | "webhook") {
                continue;
            }
            let (value, form) = split_hidden_value(wanted);
            let deployed = files.first().filter(|one| one.is_done).and_then(|one| one.wanted.get(key));
            let is_edited =
                has_values && !value.is_empty() && deployed.is_some_and(|was| split_hidden_value(was).0 != value);
            let had_form =
                files.iter().filter_map(|one| one.wanted.get(key)).any(|was| !split_hidden_value(was).1.is_empty());
            let remedy = match (kind, self.before.get(key).map(split_hidden_value)) {
                (_, None) if self.spares_rule(key, wanted) => continue,
                ("secret", None) if value.is_empty() || !has_values => Some(format!("manual|{form}")),
                ("secret", Some((_, has))) if form.is_empty() && !has.is_empty() && had_form => None,
                ("webhook", None) if !has_values && (!value.is_empty() || form.contains(['?', '@'])) => {
                    Some(wanted.clone())
                }
                ("webhook", Some((secret, has))) if has != form || secret.is_empty() != value.is_empty() => None,
                (_, Some((has, _))) if is_edited && has != value => None,
                _ => continue,
            };
            obstacles.push((key.clone(), remedy));
        }
        obstacles
    }

    /// The state after its success, and the keys that it spares. After a failure, a cluster cannot always know who has
    /// set a value. So an operator's may then stay or go, and `after` says which.
    pub fn outcome(&self, after: &State) -> (Facts, Vec<String>) {
        let files = self.files();
        let mut state = self.before.clone();
        let mut spared = Vec::new();
        state.facts.retain(|key, _| split_key(key).1 != "serves");
        let mut keys = std::collections::BTreeSet::from_iter(self.new.wanted.keys());
        keys.extend(files.iter().flat_map(|one| one.wanted.keys()).filter(|key| self.new.has(split_key(key).0)));
        for machines in self.new.wanted.keys().filter_map(|key| key.strip_suffix(" entry")) {
            if !state.exists(machines) {
                state.create(machines, "3", false);
            }
        }
        // In this order, the prefix comes before its machines.
        for key in keys {
            let (machines, kind, _) = split_key(key);
            let Some(wanted) = self.new.wanted.get(key) else {
                undo(&mut state, key);
                continue;
            };
            if self.spares_rule(key, wanted) {
                spared.push(key.clone());
                continue;
            }
            let may_spare = matches!(kind, "setting" | "limit" | "quota" | "replicas")
                && self.is_unchanged(key, |was| was == wanted.as_str());
            let mut names =
                if matches!(kind, "module" | "replicas") { state.covered(machines) } else { vec![machines.to_owned()] };
            names.retain(|name| kind != "entry" && (kind == "module" || name == machines || !self.new.has(name)));
            for name in names {
                let key = key.replacen(machines, &name, 1);
                // A machine whose own entry has left the file stays as it is.
                let has_left = name != machines && self.history.iter().any(|one| one.has(&name));
                let may_stay = may_spare && (has_left || state.by_operator.contains(&key));
                match state.get(&key) {
                    Some(has) if has == wanted || kind == "webhook" => {}
                    Some(has) if may_stay && (files.len() == 1 || after.get(&key) == Some(has)) => spared.push(key),
                    Some(_) if kind == "secret" && split_hidden_value(wanted).1.is_empty() => {}
                    Some(has) if kind == "secret" => {
                        let kept = format!("{}|{}", split_hidden_value(has).0, split_hidden_value(wanted).1);
                        state.put(&key, Some(&kept), false);
                    }
                    _ => state.put(&key, Some(wanted), false),
                }
            }
        }
        (state.facts, spared)
    }
}

fn issuer_of_ids<'f>(facts: &'f Facts, provider: &str) -> Option<&'f String> {
    facts.get(&format!("{provider}.former_issuer")).or_else(|| facts.get(&format!("{provider}.issuer")))
}

/// Whether logins gain by a key's change.
fn gives_more(key: &str, has: &str, wanted: &str) -> bool {
    match key {
        "- serves sign_in.grants" => has.starts_with("read@") && wanted.starts_with("write@"),
        "- serves sign_in.days" => has.parse::<u32>().unwrap() < wanted.parse::<u32>().unwrap(),
        _ => false,
    }
}

/// Whether the group of the `wanted` facts gives a present login more.
fn widens_group(present: &Facts, wanted: &Facts) -> bool {
    let values =
        |name: &str| [present, wanted].map(|facts| facts.get(&format!("- serves sign_in.groups.staff.{name}")));
    let [had_grants, grants] = values("grants");
    let [had_addresses, addresses] = values("addresses");
    let [had_claim, claim] = values("claims.teams");
    let [had_provider, provider] = values("provider");
    let is_known = (had_grants == grants || had_grants.is_some_and(|had| had.starts_with("write@")))
        && had_addresses == addresses
        && (claim.is_none() || had_claim == claim)
        && (had_provider.is_none() || had_provider == provider);
    present.contains_key("- serves sign_in.grants") && !is_known
}

/// What becomes of a key that has left the file.
fn undo(state: &mut State, key: &str) {
    match split_key(key) {
        (_, "setting" | "grant" | "destination" | "webhook", _) => state.put(key, None, false),
        (_, "quota", _) => state.put(key, Some("0"), false),
        (PREFIX, "limit", _) if state.get(key).is_none() => {}
        (PREFIX, "limit", _) => {
            state.put(key, Some(DEFAULT_LIMIT), false);
            state.put(key, None, false);
        }
        (machine, "limit", name) => state.put(key, Some(&state.initial(machine, name)), false),
        _ => {}
    }
}

const USUAL_WITH_FILES: [(&str, &str); 6] = [
    ("domains", "shop.localhost"),
    ("files.region", "us-east-1"),
    ("files.size_max", "104857600"),
    ("files.quota", "10737418240"),
    ("files.keep_deleted", "7d"),
    ("files.attach_within", "1d"),
];
