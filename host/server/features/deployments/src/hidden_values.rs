//! The values of a revision that the cluster never shows, such as secrets. A revision has only their hashes, which help
//! nobody to guess a value, and no log has a secret in the clear.
//!
//! A hash is `KEY:DIGITS`, with the id of a key of `secrets.key_file`. All hashes of a revision have the same key.
//! Webhooks also work without that file: their hashes then have no key, and no reply has them.

use std::sync::Arc;

use telegraft_directory::State;
use telegraft_ports::Digest;
use telegraft_project::{ObservedCluster, machines_of};
use telegraft_proto::{
    Selector,
    internal::{ChangeRules, Rule, RuleKind},
    v1::{HiddenValue, Revision, hidden_value::Kind},
};
use telegraft_reconciler::ClusterApi;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{calling::refusals, host::state::HostState};
use telegraft_server_outside::keys::{Keys, missing_key_message};
use tokio::task::block_in_place;

/// Stands for the id of a key in a hash that has none.
const NO_KEY: &str = "none";

fn hash_fields(revision: &mut Revision) -> impl Iterator<Item = &mut String> {
    revision.manifest.iter_mut().flat_map(|manifest| &mut manifest.machines).flat_map(|entry| {
        let of_webhooks = entry.webhooks.iter_mut().flat_map(|one| [&mut one.url_hash, &mut one.secret_hash]);
        entry.secrets.iter_mut().map(|one| &mut one.value_hash).chain(of_webhooks)
    })
}

/// A revision for a reply: without the hashes that have no key, against which a client could test guesses.
pub fn for_reply(mut revision: Revision) -> Revision {
    hash_fields(&mut revision).filter(|hash| hash.starts_with(NO_KEY)).for_each(String::clear);
    revision
}

/// Hashes the values of one project with one key.
pub struct Hasher<'p> {
    keys: Arc<Keys>,
    key_id: String,
    project: &'p str,
}

impl<'p> Hasher<'p> {
    /// Takes the key of a revision whose hashes are to be `compared`, or else the first one.
    pub fn new(keys: Arc<Keys>, project: &'p str, compared: Option<&Revision>) -> Self {
        let mut compared = compared.cloned().unwrap_or_default();
        let used = hash_fields(&mut compared).find_map(|hash| Some(hash.split_once(':')?.0.to_owned()));
        Self { key_id: used.unwrap_or_else(|| keys.first_id().unwrap_or(NO_KEY).to_owned()), keys, project }
    }

    /// The hash of a value; empty if this host lacks the key.
    pub fn hash(&self, kind: Kind, value: &[u8]) -> String {
        let text = [format!("{} {} ", self.project, kind.as_str_name()).as_bytes(), value].concat();
        let is_keyless = self.key_id == NO_KEY && kind != Kind::Secret;
        let digest = if is_keyless { Some(Digest::of(&text)) } else { self.keys.hash(&self.key_id, &text) };
        digest.map(|digest| format!("{}:{:.32}", self.key_id, digest.to_string())).unwrap_or_default()
    }

    /// Observes the cluster for a revision, with the hashes of its machines' values.
    pub async fn observe(
        &self,
        api: &ClusterApi,
        host: &HostState,
        revision: &Revision,
    ) -> Result<ObservedCluster, Refusal> {
        let observed = api.observe(self.project, &machines_of(revision)).await;
        Ok(self.add_hashes(observed.map_err(|status| refusals::from_status(&status))?, host, revision))
    }

    /// Completes what was observed for a revision with the hashes of the cluster's hidden values.
    pub fn add_hashes(&self, mut observed: ObservedCluster, host: &HostState, revision: &Revision) -> ObservedCluster {
        let selectors = machines_of(revision);
        let mut add = |kind, machines: &str, name: &str, value: &[u8]| {
            observed.hashes.insert((kind, machines.to_owned(), name.to_owned()), self.hash(kind, value));
        };
        let applies = |machines: &str| selectors.iter().any(|own| Selector(machines).covers(own));
        let state = host.directory.current();
        block_in_place(|| {
            for rule in
                state.rules_for_operators(RuleKind::Secret, None).into_iter().filter(|one| applies(&one.machines))
            {
                if let Some(value) = self.keys.decrypt(rule) {
                    add(Kind::Secret, &rule.machines, &rule.name, value.as_bytes());
                }
            }
            for webhook in state.webhooks.values().filter(|one| applies(state.webhook_source(one))) {
                add(Kind::WebhookUrl, state.webhook_source(webhook), &webhook.name, webhook.url.as_bytes());
                add(Kind::WebhookSecret, state.webhook_source(webhook), &webhook.name, &webhook.secret);
            }
        });
        observed
    }
}

/// A value in the form in which the directory keeps it for the driver, and afterward: a secret is encrypted, a webhook
/// is not.
pub fn seal(keys: &Keys, hidden: &HiddenValue) -> Result<Rule, Refusal> {
    // No request goes to such a destination, so the record cannot pass for a secret's.
    let destinations = vec![hidden.kind().as_str_name().to_owned()];
    let rule = Rule { machines: hidden.machines.clone(), name: hidden.name.clone(), destinations, ..Rule::default() };
    match hidden.kind() {
        Kind::Secret => keys.seal(rule, &hidden.value),
        _ => Ok(Rule { value: hidden.value.clone(), ..rule }),
    }
}

/// Undoes [`seal`].
pub fn unseal(keys: &Keys, rule: &Rule) -> Result<HiddenValue, Refusal> {
    let kind = rule.destinations.first().and_then(|name| Kind::from_str_name(name)).unwrap_or_default();
    let value = if kind == Kind::Secret { decrypt(keys, rule)? } else { rule.value.clone() };
    Ok(HiddenValue { kind: kind.into(), machines: rule.machines.clone(), name: rule.name.clone(), value })
}

fn decrypt(keys: &Keys, rule: &Rule) -> Result<String, Refusal> {
    keys.decrypt(rule).ok_or_else(|| Refusal::new(Cause::PreconditionFailed, missing_key_message(rule)))
}

/// Whether a value is that of a secret.
pub fn is_of_secret(value: &HiddenValue, machines: &str, name: &str) -> bool {
    value.kind() == Kind::Secret && value.machines == machines && value.name == name
}

/// The command that gives a secret other destinations, unless an operator replaces the secret first. Adding a
/// destination needs the secret's value among the `given` ones. Otherwise a deployment could send a secret to an author
/// who does not know it.
pub fn rebind_command(
    state: &State,
    keys: &Keys,
    machines: &str,
    name: &str,
    destinations: Vec<String>,
    given: &[HiddenValue],
) -> Result<ChangeRules, Refusal> {
    let secrets = state.rules_for_operators(RuleKind::Secret, None);
    let old = secrets.into_iter().find(|one| one.machines == machines && one.name == name);
    let old = old.ok_or_else(|| Refusal::new(Cause::NoSuchTarget, "the secret has just been removed"))?;
    let value = decrypt(keys, old)?;
    // Digests, so that the time of the comparison says nothing about the value.
    let offered = given.iter().find(|one| is_of_secret(one, machines, name));
    let knows_value = offered.is_some_and(|one| Digest::of(one.value.as_bytes()) == Digest::of(value.as_bytes()));
    if !knows_value && destinations.iter().any(|new| !old.destinations.contains(new)) {
        let flags: String = destinations.iter().flat_map(|one| [" --destination '", one.as_str(), "'"]).collect();
        let message = format!(
            "it has other destinations, and a new one needs its present value: put that into its variable, or run \
             `telegraft secret set {name} --machine '{machines}'{flags} --file FILE`"
        );
        return Err(Refusal::new(Cause::PreconditionFailed, message));
    }
    Ok(ChangeRules {
        kind: RuleKind::Secret.into(),
        machines: machines.to_owned(),
        put: vec![keys.seal(Rule { destinations, ..old.clone() }, &value)?],
        remove: Vec::new(),
        replaces: Some(old.encrypted.clone()),
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telegraft_proto::{
        internal::directory_command::Body,
        v1::{Manifest, WantedMachines, WantedWebhook},
    };

    use super::*;

    fn keys(bytes: &[&str]) -> Arc<Keys> {
        Arc::new(Keys::parse(&bytes.iter().map(|byte| byte.repeat(32) + "\n").collect::<String>()).unwrap())
    }

    fn secret(value: &str) -> HiddenValue {
        HiddenValue { kind: Kind::Secret.into(), machines: "shop".into(), name: "pay".into(), value: value.into() }
    }

    #[test]
    fn a_hash_outlasts_a_new_key_and_is_shown_only_if_it_has_one() {
        let hash = |keys, compared: Option<&Revision>| Hasher::new(keys, "shop", compared).hash(Kind::WebhookUrl, b"u");
        let with = |url_hash| {
            let webhooks = vec![WantedWebhook { url_hash, ..WantedWebhook::default() }];
            let machines = vec![WantedMachines { webhooks, ..WantedMachines::default() }];
            Revision { manifest: Some(Manifest { machines, ..Manifest::default() }), ..Revision::default() }
        };
        let keyed = with(hash(keys(&["0a"]), None));
        let keyless = with(hash(Arc::default(), None));
        assert_eq!(with(hash(keys(&["0b", "0a"]), Some(&keyed))), keyed);
        assert_eq!(hash(keys(&["0b"]), Some(&keyed)), "");
        assert_eq!(for_reply(keyed.clone()), keyed);
        assert_ne!(keyless, with(String::new()));
        assert_eq!(for_reply(keyless), with(String::new()));
    }

    #[test]
    fn a_secret_reaches_the_driver_only_encrypted() {
        let sealed = seal(&keys(&["0a"]), &secret("the value")).unwrap();
        assert!(!String::from_utf8_lossy(&sealed.encode_to_vec()).contains("the value"));
        assert_eq!(unseal(&keys(&["0a"]), &sealed), Ok(secret("the value")));
        assert!(unseal(&keys(&["0b"]), &sealed).is_err() && seal(&Keys::default(), &secret("the value")).is_err());
    }

    #[test]
    fn only_who_knows_a_secret_gives_it_a_further_destination() {
        let keys = keys(&["0a"]);
        let mut state = State::default();
        state.cluster_id = "c".into();
        let destinations = vec!["https://a".to_owned(), "https://b".to_owned()];
        let rule = Rule { machines: "shop".into(), name: "pay".into(), destinations, ..Rule::default() };
        let put = vec![keys.seal(rule, "the value").unwrap()];
        let set = ChangeRules { kind: RuleKind::Secret.into(), machines: "shop".into(), put, ..ChangeRules::default() };
        state.try_command(Body::ChangeRules(set)).unwrap();
        let kept = |to: &str, given: &str| {
            let change = rebind_command(&state, &keys, "shop", "pay", vec![to.to_owned()], &[secret(given)]).ok()?;
            keys.decrypt(&change.put[0])
        };
        assert_eq!(kept("https://a", "a guess").as_deref(), Some("the value"));
        assert_eq!(kept("https://c", "the value").as_deref(), Some("the value"));
        assert_eq!(kept("https://c", "a guess"), None);
    }
}
