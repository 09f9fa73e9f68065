//! What operators do with destinations and secrets. A secret's value is encrypted before it reaches a log, and no reply
//! or refusal contains it.

use std::sync::Arc;

use telegraft_config::settings::UrlProtection;
use telegraft_directory::ClusterFeature;
use telegraft_proto::{
    internal::{ChangeRules, Rule, RuleKind, SecretScheme},
    v1::{self, Destination, NewSecret, Secret},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{machines::Machines, requester::Requester};
use telegraft_server_outside::{
    destinations,
    forms::{self, LIST_ITEMS_MAX},
    keys::{KeyFile, Keys, missing_key_message},
    redaction::{SECRET_BYTES_MAX, check_secret},
};

/// Maximum time for which routes accept a secret's former value.
const OVERLAP_DAYS_MAX: u64 = 30;

/// Allows a destination, or replaces its networks.
pub async fn allow(requester: &Requester<'_>, request: Destination) -> Result<Destination, Refusal> {
    let name = destinations::normalize(&request.pattern).map_err(Refusal::bad_call)?;
    let networks = forms::networks(&request.networks)?;
    let rule = Rule { machines: request.machines, name, networks, ..Rule::default() };
    requester.change_rules(put_command(RuleKind::Destination, &rule)).await?;
    Ok(destination_message(&rule))
}

/// Removes a destination. Returns its pattern in the normal form.
pub async fn disallow(requester: &Requester<'_>, machines: String, pattern: &str) -> Result<String, Refusal> {
    let name = destinations::normalize(pattern).map_err(Refusal::bad_call)?;
    requester.change_rules(remove_command(RuleKind::Destination, machines, name.clone())).await.map(|_| name)
}

/// The rules of one kind that a caller sees: all, or those that apply to a machine or to all machines of a prefix.
pub async fn list<T>(
    machines: &Machines,
    requester: &Requester<'_>,
    kind: RuleKind,
    selector: &str,
    to_message: fn(&Rule) -> T,
) -> Result<Vec<T>, Refusal> {
    let directory = machines.directory.current_state(requester.deadline()).await?;
    let selector = if selector.is_empty() { None } else { Some(selector) };
    selector.map(telegraft_directory::check_machines).transpose().map_err(Refusal::bad_call)?;
    Ok(directory.rules_for_operators(kind, selector).into_iter().map(to_message).collect())
}

/// Sets a secret, or replaces it. A replacement that gives no scheme or no destinations keeps the existing ones.
pub async fn set_secret(
    cluster: &Machines,
    keys: &Arc<KeyFile>,
    requester: &Requester<'_>,
    request: NewSecret,
) -> Result<Secret, Refusal> {
    let NewSecret { machines, name, value, destinations, scheme, for_routes, overlap_s } = request;
    check_secret(&value).map_err(Refusal::bad_call)?;
    let mut destinations = forms::secret_destinations(&destinations)?;
    let directory = cluster.directory.current_state(requester.deadline()).await?;
    let secrets = directory.rules_for_operators(RuleKind::Secret, None);
    let existing = secrets.into_iter().find(|candidate| candidate.machines == machines && candidate.name == name);
    // If the new record takes anything from the existing one, the directory must refuse it after a concurrent change.
    let mut replaces = None;
    let to_internal = |v1::SecretScheme { basic, token_url, client_id, parameters }| SecretScheme {
        basic,
        token_url,
        client_id,
        parameters,
    };
    let scheme = scheme.map(to_internal).or_else(|| existing?.scheme.clone());
    if let Some(scheme) = &scheme {
        check_scheme(scheme, &value).map_err(Refusal::bad_call)?;
        requester.require_feature(ClusterFeature::SecretSchemes, "secrets for Basic authentication and OAuth").await?;
    }
    if destinations.is_empty() && (existing.is_some() || !for_routes) {
        let message =
            "a new secret needs at least one destination (--destination), unless it checks signatures (--for-routes)";
        let existing = existing.ok_or_else(|| Refusal::bad_call(message))?;
        destinations = existing.destinations.clone();
        replaces = Some(existing.encrypted.clone());
    }
    let rule = Rule { machines, name, destinations, scheme, set_us: requester.host.clock.now_us(), ..Rule::default() };
    let keys = keys.fresh().await?;
    let mut rule = keys.seal(rule, &value)?;
    if overlap_s > 0 {
        requester.require_feature(ClusterFeature::WebhookSenders, "overlaps of secrets").await?;
        // A machine's first secret of its own follows that of its prefix.
        let covering = directory.rules_for_operators(RuleKind::Secret, Some(&rule.machines));
        let previous = covering.into_iter().rfind(|candidate| candidate.name == rule.name);
        rule = with_overlap(&keys, rule, &value, previous, overlap_s)?;
        replaces = existing.map(|existing| existing.encrypted.clone());
    }
    requester.change_rules(ChangeRules { replaces, ..put_command(RuleKind::Secret, &rule) }).await?;
    Ok(secret_message(&rule))
}

/// Gives a `new` secret, which has this `value`, the value of the secret `before` as its former value, for `overlap_s`.
fn with_overlap(keys: &Keys, new: Rule, value: &str, before: Option<&Rule>, overlap_s: u64) -> Result<Rule, Refusal> {
    if overlap_s > OVERLAP_DAYS_MAX * 24 * 3_600 {
        return Err(Refusal::bad_call(format!("an overlap lasts at most {OVERLAP_DAYS_MAX} days")));
    }
    let before =
        before.ok_or_else(|| Refusal::bad_call("these machines have no such secret yet, so nothing can overlap"))?;
    let present =
        keys.decrypt(before).ok_or_else(|| Refusal::new(Cause::PreconditionFailed, missing_key_message(before)))?;
    let old = if present != value {
        present
    } else if new.set_us < before.old_expires_us
        && let Some(former) = keys.decrypt_former_value(before)
    {
        // The command is repeated, and must not end the overlap that it has begun.
        former
    } else {
        return Err(Refusal::bad_call(
            "the secret already has this value, and any former one has ended: to accept both, first set the former one again",
        ));
    };
    let old_expires_us = new.set_us + overlap_s * 1_000_000;
    keys.with_former_value(Rule { old_expires_us, ..new }, Some(&old))
        .ok_or_else(|| Refusal::defect("the system has no random numbers"))
}

/// Checks a secret's scheme, which is either Basic authentication or a complete OAuth client. The error is for
/// operators.
fn check_scheme(
    SecretScheme { basic, token_url, client_id, parameters }: &SecretScheme,
    value: &str,
) -> Result<(), String> {
    let is_pair = |pair: &String| pair.split_once('=').is_some_and(|(name, _)| !name.is_empty());
    let oauth_bytes = token_url.len() + client_id.len() + parameters.iter().map(String::len).sum::<usize>();
    if *basic {
        if oauth_bytes > 0 {
            return Err("a secret is for Basic authentication or for OAuth, not for both".to_owned());
        }
        if !value.contains(':') {
            return Err("a secret for Basic authentication is USER:PASSWORD, or KEY: if the key is the user".to_owned());
        }
        return Ok(());
    }
    if UrlProtection::from_url(token_url).is_none() {
        return Err("the token URL must be an https URL without a password (http only on loopback)".to_owned());
    }
    if client_id.is_empty() {
        return Err("an OAuth client needs its id".to_owned());
    }
    if !parameters.iter().all(is_pair) {
        return Err("a parameter of the request for a token is NAME=VALUE".to_owned());
    }
    if parameters.len() > LIST_ITEMS_MAX || oauth_bytes > SECRET_BYTES_MAX {
        return Err(format!(
            "an OAuth client has at most {LIST_ITEMS_MAX} parameters, and {SECRET_BYTES_MAX} bytes in all"
        ));
    }
    Ok(())
}

/// Removes a secret.
pub async fn remove_secret(requester: &Requester<'_>, machines: String, name: String) -> Result<(), Refusal> {
    requester.change_rules(remove_command(RuleKind::Secret, machines, name)).await.map(drop)
}

/// Encrypts all secrets with this host's first key. Returns those that had another one.
pub async fn reencrypt(
    machines: &Machines,
    keys: &Arc<KeyFile>,
    requester: &Requester<'_>,
) -> Result<Vec<Secret>, Refusal> {
    let directory = machines.directory.current_state(requester.deadline()).await?;
    let keys = keys.fresh().await?;
    let mut changed = Vec::new();
    let mut secrets = directory.rules_for_operators(RuleKind::Secret, None);
    secrets.retain(|old| Some(&*old.key_id) != keys.first_id());
    for old in secrets {
        let value =
            keys.decrypt(old).ok_or_else(|| Refusal::new(Cause::PreconditionFailed, missing_key_message(old)))?;
        let new = keys.seal(old.clone(), &value)?;
        requester
            .change_rules(ChangeRules { replaces: Some(old.encrypted.clone()), ..put_command(RuleKind::Secret, &new) })
            .await?;
        changed.push(secret_message(&new));
    }
    Ok(changed)
}

/// A destination for clients.
pub fn destination_message(rule: &Rule) -> Destination {
    Destination { machines: rule.machines.clone(), pattern: rule.name.clone(), networks: rule.networks.clone() }
}

/// A secret for clients, without its value.
pub fn secret_message(rule: &Rule) -> Secret {
    let Rule { machines, name, destinations, key_id, set_us, scheme, old_expires_us, .. } = rule.clone();
    let shown = |SecretScheme { basic, token_url, client_id, parameters }| v1::SecretScheme {
        basic,
        token_url,
        client_id,
        parameters,
    };
    Secret { machines, name, destinations, key_id, set_us, scheme: scheme.map(shown), old_expires_us }
}

fn put_command(kind: RuleKind, rule: &Rule) -> ChangeRules {
    ChangeRules {
        kind: kind.into(),
        machines: rule.machines.clone(),
        put: vec![rule.clone()],
        ..ChangeRules::default()
    }
}

fn remove_command(kind: RuleKind, machines: String, name: String) -> ChangeRules {
    ChangeRules { kind: kind.into(), machines, remove: vec![name], ..ChangeRules::default() }
}
