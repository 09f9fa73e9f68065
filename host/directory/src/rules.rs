//! The rules that operators give the machines with a name or a prefix: destinations, secrets and settings. This file
//! decides which of them apply to a machine. A rule belongs to the name, whether or not a machine has that name.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use imbl::OrdMap;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection, settings, truncate_text};
use telegraft_proto::{
    Selector,
    internal::{ChangeRules, Rule, RuleKind},
    v1::Project,
};
use telegraft_raft::Index;
use telegraft_site::credentials::{Credential, MachineSecret, owner};

use crate::{
    audit::AuditEvent,
    roles::{check_machines, covering_patterns},
};

/// Maximum number of settings. All other rules together have the same limit. Each host has the rules in memory, and
/// they are sent in one message.
pub(crate) const RULES_MAX: usize = 25_000;
/// Maximum size of all settings, in bytes. All other rules together have the same limit.
pub(crate) const BYTES_MAX: usize = 4 << 20;
/// Maximum length of a name that a refusal repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 300;

/// All rules. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// By [`rule_key`].
    pub(crate) records: OrdMap<String, Arc<Rule>>,
    /// Index of the newest entry that may have changed what prefixes give a machine; 0 if no prefix has ever had
    /// settings.
    pub settings_version: Index,
    /// The secrets of machines that stand for credentials, by the name of their project. They follow from `records`,
    /// and spare each outgoing call the decoding of all projects.
    reserved_secrets: OrdMap<String, Arc<[MachineSecret]>>,
}

/// The key of a rule, also in the directory's file.
fn rule_key(kind: RuleKind, machines: &str, name: &str) -> String {
    format!("{} {machines} {name}", kind as i32)
}

pub(crate) fn kind_name(kind: RuleKind) -> &'static str {
    match kind {
        RuleKind::Unspecified => "rule",
        RuleKind::Destination => "destination",
        RuleKind::Secret => "secret",
        RuleKind::Setting => "setting",
        RuleKind::Project => "project",
    }
}

fn invalid(message: impl Into<String>) -> Rejection {
    Rejection::module(Code::InvalidArgument, message)
}

impl Rules {
    /// The rules of a snapshot or a file.
    #[must_use]
    pub fn new(records: Vec<Rule>, settings_version: Index) -> Self {
        let mut rules = Self { settings_version, ..Self::default() };
        records.into_iter().for_each(|rule| rules.insert(rule));
        rules
    }

    /// Whether these are a clone of the `other` rules, and so certainly the same.
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.records.ptr_eq(&other.records)
    }

    /// Finds the rule with a name that was made for exactly these machines.
    #[must_use]
    pub fn get(&self, kind: RuleKind, machines: &str, name: &str) -> Option<&Rule> {
        self.records.get(&rule_key(kind, machines, name)).map(Arc::as_ref)
    }

    /// Finds the rule with a name that a machine has: its own, or else that of the longest prefix.
    #[must_use]
    pub fn nearest(&self, kind: RuleKind, machine: &str, name: &str) -> Option<&Rule> {
        covering_patterns(machine).rev().find_map(|machines| self.get(kind, &machines, name))
    }

    /// Finds the secret that has a project's credential. `covers_server` says whether a secret's destination covers the
    /// credential's server. Without that check, a deployment could send a secret of the machines anywhere.
    #[must_use]
    pub fn credential(
        &self,
        project: &str,
        credential: &Credential,
        covers_server: impl Fn(&str) -> bool,
    ) -> Option<&Rule> {
        if let Some(own) = self.get(RuleKind::Secret, &owner(project), &credential.name) {
            return Some(own);
        }
        let MachineSecret { name, machines } = credential.machine_secret.as_ref()?;
        let mut secrets = machines.iter().filter_map(|machines| self.nearest(RuleKind::Secret, machines, name));
        secrets.find(|secret| secret.destinations.iter().any(|pattern| covers_server(pattern)))
    }

    /// Whether a secret of machines stands for a credential of their project, so that no module may use it.
    #[must_use]
    pub fn is_reserved_for_hosts(&self, secret: &Rule) -> bool {
        let mut reserved = self.reserved_secrets.values().flat_map(|secrets| secrets.iter());
        reserved.any(|one| one.covers(&secret.machines, &secret.name))
    }

    /// The rules of one kind, by machines and name.
    pub fn list(&self, kind: RuleKind) -> impl Iterator<Item = &Rule> {
        self.beginning_with(format!("{} ", kind as i32))
    }

    /// The rules that apply to a machine, or to all machines of a prefix; those of shorter prefixes first.
    pub fn covering(&self, kind: RuleKind, machines: &str) -> impl Iterator<Item = &Rule> {
        covering_patterns(machines).flat_map(move |machines| self.beginning_with(rule_key(kind, &machines, "")))
    }

    /// The settings that prefixes give a machine, or all machines of a prefix, by name. The longest prefix wins.
    #[must_use]
    pub fn settings(&self, machines: &str) -> Vec<&Rule> {
        let mut by_name = BTreeMap::new();
        by_name.extend(self.covering(RuleKind::Setting, machines).map(|rule| (&rule.name, rule)));
        by_name.into_values().collect()
    }

    fn beginning_with(&self, start: String) -> impl Iterator<Item = &Rule> {
        self.records.range(start.clone()..).take_while(move |(id, _)| id.starts_with(&start)).map(|(_, rule)| &**rule)
    }

    pub(crate) fn insert(&mut self, rule: Rule) {
        // Copy the bytes: decoded ones share their memory with the whole batch of entries, and would keep it alive.
        let [encrypted, old_encrypted, project] =
            [&rule.encrypted, &rule.old_encrypted, &rule.project].map(|bytes| Bytes::copy_from_slice(bytes));
        let rule = Rule { encrypted, old_encrypted, project, ..rule };
        if rule.kind() == RuleKind::Project {
            self.reserve_secrets_of(&rule);
        }
        self.records.insert(rule_key(rule.kind(), &rule.machines, &rule.name), Arc::new(rule));
    }

    fn reserve_secrets_of(&mut self, project_rule: &Rule) {
        let project = Project::decode(project_rule.project.clone()).unwrap_or_default();
        let secrets = Credential::of_project(&project).into_iter().filter_map(|credential| credential.machine_secret);
        self.reserved_secrets.insert(project_rule.name.clone(), secrets.collect());
    }

    /// Notes that the entry at `index` gives a machine another name, and with it other settings.
    pub(crate) fn note_rename(&mut self, index: Index) {
        if self.settings_version > 0 {
            self.settings_version = index;
        }
    }

    /// Applies the command of the entry at `index`, completely or not at all.
    pub(crate) fn change(&mut self, index: Index, change: ChangeRules) -> Outcome {
        let kind = change.kind();
        let ChangeRules { machines, put, remove, replaces, .. } = change;
        check_machines(&machines).map_err(invalid)?;
        let mut next = self.clone();
        for name in &remove {
            if next.records.remove(&rule_key(kind, &machines, name)).is_none() && kind != RuleKind::Setting {
                let kind = kind_name(kind);
                let name = truncate_text(name, NAME_BYTES_SHOWN_MAX);
                let message =
                    format!("there is no {kind} {name:?} for exactly {machines}: see `telegraft {kind} list`");
                return Err(Rejection::module(Code::NotFound, message));
            }
            if kind == RuleKind::Project {
                next.reserved_secrets.remove(name);
            }
        }
        for rule in put {
            match kind {
                RuleKind::Unspecified => Err("`kind` is missing or unknown".to_owned()),
                RuleKind::Destination => Ok(()),
                RuleKind::Secret | RuleKind::Project => settings::check_name(&rule.name),
                RuleKind::Setting => settings::check(&rule.name, &rule.value),
            }
            .map_err(invalid)?;
            // `replaces` makes this a compare-and-swap on a secret's encrypted value.
            if replaces.is_some()
                && replaces.as_ref() != self.get(kind, &machines, &rule.name).map(|old| &old.encrypted)
            {
                let message = format!("the secret {} was changed meanwhile: look at it, and try again", rule.name);
                return Err(Rejection::module(Code::Aborted, message));
            }
            next.insert(Rule { kind: kind.into(), machines: machines.clone(), ..rule });
        }
        if kind == RuleKind::Setting {
            next.check_settings(&machines)?;
            next.settings_version = index;
        }
        next.check_capacity(kind == RuleKind::Setting)?;
        *self = next;
        Ok(Bytes::new())
    }

    /// Checks the total number and size of the settings, or of the other rules. The two have separate limits, because
    /// whoever administers a prefix can add settings, and must not be able to keep an admin from replacing a secret.
    fn check_capacity(&self, of_settings: bool) -> Result<(), Rejection> {
        let counted = self.records.values().filter(|rule| (rule.kind() == RuleKind::Setting) == of_settings);
        let (count, bytes) = counted.fold((0, 0), |(count, bytes), rule| (count + 1, bytes + rule.encoded_len()));
        if count <= RULES_MAX && bytes <= BYTES_MAX {
            return Ok(());
        }
        let what = if of_settings { "settings of prefixes" } else { "destinations and secrets" };
        let message = format!(
            "a cluster has at most {RULES_MAX} {what}, of {} MiB in all: remove some, or give them to one prefix that many \
             machines share",
            BYTES_MAX >> 20
        );
        Err(Rejection::module(Code::ResourceExhausted, message))
    }

    /// Checks that no machine gets too many settings after a change of those of `machines`.
    fn check_settings(&self, machines: &str) -> Result<(), Rejection> {
        let prefix =
            Selector(machines).prefix().ok_or_else(|| invalid("the settings of one machine are in its own log"))?;
        let longer = self.beginning_with(format!("{} {prefix}", RuleKind::Setting as i32));
        let mut affected: Vec<&str> = longer.map(|rule| &*rule.machines).chain([machines]).collect();
        affected.dedup();
        let fits = |machines| {
            settings::fit_limits(self.settings(machines).into_iter().map(|rule| (&*rule.name, &*rule.value)))
        };
        match affected.into_iter().find(|machines| !fits(machines)) {
            Some(machines) => Err(Rejection::module(
                Code::ResourceExhausted,
                format!("{machines} would get too many settings: {}", settings::too_many_message()),
            )),
            None => Ok(()),
        }
    }
}

/// Describes a change for the audit log, without the value of any secret or setting. Tombstones are parsed from these
/// texts.
pub(crate) fn describe(before: &Rules, change: &ChangeRules) -> AuditEvent {
    let kind = change.kind();
    let machines = &change.machines;
    let is_same_value = |new: &Rule| before.get(kind, machines, &new.name).is_some_and(|old| old.set_us == new.set_us);
    let verb = match (kind, change.put.first()) {
        (RuleKind::Setting, _) => "change",
        (_, None) => "remove",
        (RuleKind::Destination, _) => "allow",
        (RuleKind::Secret, Some(new)) if is_same_value(new) => "reencrypt",
        _ => "set",
    };
    let put = change.put.iter().map(|rule| match (&rule.networks[..], &rule.destinations[..]) {
        ([], []) => rule.name.clone(),
        ([], destinations) => format!("{} for {}", rule.name, destinations.join(" ")),
        (networks, _) => format!("{} in {}", rule.name, networks.join(" ")),
    });
    let unset = if kind == RuleKind::Setting { "unset " } else { "" };
    let detail: Vec<String> = put.chain(change.remove.iter().map(|name| format!("{unset}{name}"))).collect();
    AuditEvent::new(format!("{}.{verb}", kind_name(kind)), machines.clone(), detail.join(", "))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{Deployment, FileStorage};

    use super::*;

    fn put(kind: RuleKind, machines: &str, names: &[&str], value: &str) -> ChangeRules {
        let rule = |name: &&str| Rule { name: (*name).into(), value: value.into(), ..Rule::default() };
        let put = names.iter().map(rule).collect();
        ChangeRules { kind: kind.into(), machines: machines.into(), put, ..ChangeRules::default() }
    }

    #[test]
    fn the_longest_prefix_wins_and_a_name_is_no_prefix() {
        let mut rules = Rules::default();
        for machines in ["a/*", "*", "a/1*", "b*"] {
            rules.change(1, put(RuleKind::Setting, machines, &["x"], machines)).unwrap();
            rules.change(2, put(RuleKind::Secret, machines.replace("1*", "1").as_str(), &["x"], "")).unwrap();
        }
        let settings = ["a", "a/", "a/1", "a/12", "a/*", "*"].map(|machine| &*rules.settings(machine)[0].value);
        assert_eq!(settings, ["*", "a/*", "a/1*", "a/1*", "a/*", "*"]);
        let secrets =
            ["a/1", "a/12", "c"].map(|machine| &*rules.nearest(RuleKind::Secret, machine, "x").unwrap().machines);
        assert_eq!((secrets, rules.settings_version), (["a/1", "a/*", "*"], 1));
    }

    #[test]
    fn a_secret_of_machines_stands_for_a_credential_only_at_its_server_and_only_for_hosts() {
        let [bucket, endpoint, name] = ["s3://files", "https://a.test", "key"].map(str::to_owned);
        let files = Some(FileStorage { bucket, endpoint, secret: name.clone(), ..FileStorage::default() });
        let current = Some(Deployment { files, ..Deployment::default() });
        let project = Project { name: "shop".into(), machines: vec!["a/*".into()], current, ..Project::default() };
        let credential = Credential::of_project(&project).remove(0);
        let destinations = vec!["https://a.test".to_owned()];
        let kind = RuleKind::Secret.into();
        let secret = Rule { kind, machines: "a/*".into(), name, destinations, ..Rule::default() };
        let record = Rule {
            kind: RuleKind::Project.into(),
            machines: "*".into(),
            name: "shop".into(),
            project: project.encode_to_vec().into(),
            ..Rule::default()
        };
        let mut rules = Rules::new(vec![secret.clone(), record], 0);
        assert_eq!(rules.credential("shop", &credential, |pattern| pattern == "https://a.test"), Some(&secret));
        assert_eq!(rules.credential("shop", &credential, |pattern| pattern == "https://b.test"), None);
        assert!(rules.is_reserved_for_hosts(&secret));
        assert!(!rules.is_reserved_for_hosts(&Rule { machines: "b".into(), ..secret.clone() }));

        let own = Rule { kind, machines: owner("shop"), name: credential.name.clone(), ..Rule::default() };
        rules.insert(own.clone());
        assert_eq!(rules.credential("shop", &credential, |_| true), Some(&own));
        assert_eq!(rules.nearest(RuleKind::Secret, "a/1", &own.name), None);

        rules.change(1, ChangeRules { remove: vec!["shop".into()], ..put(RuleKind::Project, "*", &[], "") }).unwrap();
        assert!(!rules.is_reserved_for_hosts(&secret));
    }

    #[test]
    fn settings_that_fill_their_room_leave_that_of_secrets() {
        let mut rules = Rules::default();
        let large = "v".repeat(settings::VALUE_BYTES_MAX);
        let mut fill = |kind| {
            let change = |number| put(kind, &format!("a/{number}/*"), &["1", "2", "3", "4"], &large);
            (0..).take_while(|number| rules.change(1, change(*number)).is_ok()).count()
        };
        assert_eq!([RuleKind::Setting, RuleKind::Secret].map(&mut fill), [BYTES_MAX / (4 * large.len()) - 1; 2]);
    }

    #[test]
    fn a_refused_change_changes_nothing() {
        let mut rules = Rules::default();
        let large = "v".repeat(settings::VALUE_BYTES_MAX);
        rules.change(1, put(RuleKind::Setting, "a/b/*", &["1", "2", "3", "4", "5", "6"], &large)).unwrap();
        rules.change(2, put(RuleKind::Secret, "a", &["key"], "")).unwrap();
        let before = rules.clone();
        for (change, code) in [
            (put(RuleKind::Setting, "a/*", &["7", "8"], &large), Code::ResourceExhausted),
            (put(RuleKind::Setting, "a/*", &["good", "not good"], ""), Code::InvalidArgument),
            (put(RuleKind::Setting, "a", &["x"], ""), Code::InvalidArgument),
            (put(RuleKind::Secret, "a*b", &["x"], ""), Code::InvalidArgument),
            (ChangeRules { replaces: Some("old".into()), ..put(RuleKind::Secret, "a", &["key"], "") }, Code::Aborted),
            (ChangeRules { remove: vec!["key".into()], ..put(RuleKind::Secret, "a*", &[], "") }, Code::NotFound),
        ] {
            assert_eq!(rules.change(3, change).unwrap_err().code(), code);
            assert_eq!(rules, before);
        }
    }
}
