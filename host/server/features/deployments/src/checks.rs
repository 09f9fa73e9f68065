//! Finds what would refuse a step of a plan, before the first one is made. The directory's own rules decide about names
//! and room: the steps are tried on a copy of its state.

use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_ports::truncate_text;
use telegraft_project::{Change, Plan, Step};
use telegraft_proto::{
    Selector,
    internal::{
        AccessKind, AccessRecord, ChangeRules, ChangeTemplate, CreateMachine, DropWebhook, Rule, RuleKind,
        WebhookRecord, directory_command::Body,
    },
    v1::{AccessEntry, DeployProject, Destination, HiddenValue, NewSecret, NewWebhook, Setting, hidden_value::Kind},
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_outside::{destinations, forms, keys::Keys, redaction::check_secret};

use crate::hidden_values::rebind_command;

/// Maximum size of the request for a webhook that the API takes, in bytes.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a name that an obstacle repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 128;

/// Brings the destinations and URLs of a request into the forms that the cluster lists. Otherwise no plan would ever be
/// empty. Fails with an obstacle.
pub fn normalize(request: &mut DeployProject) -> Result<(), String> {
    let about = |what: &str, name: &str, why: Refusal| {
        format!("{what} {}: {}", truncate_text(name, NAME_BYTES_SHOWN_MAX), why.full_message())
    };
    for entry in request.manifest.iter_mut().flat_map(|manifest| &mut manifest.machines) {
        for item in &mut entry.destinations {
            item.pattern = destinations::normalize(&item.pattern)?;
            item.networks =
                forms::networks(&item.networks).map_err(|why| about("the destination", &item.pattern, why))?;
        }
        for item in &mut entry.secrets {
            item.destinations =
                forms::secret_destinations(&item.destinations).map_err(|why| about("the secret", &item.name, why))?;
        }
        for item in &mut entry.webhooks {
            item.url = forms::webhook_urls(&item.url).map_err(|why| about("the webhook", &item.name, why))?.0;
        }
    }
    for item in request.values.iter_mut().filter(|item| item.kind() == Kind::WebhookUrl) {
        let (whole, shown) = forms::webhook_urls(&item.value).map_err(|why| about("the webhook", &item.name, why))?;
        let mut wanted =
            request.manifest.iter().flat_map(|manifest| &manifest.machines).flat_map(|entry| &entry.webhooks);
        if wanted.any(|webhook| webhook.name == item.name && webhook.url != shown) {
            return Err(about(
                "the webhook",
                &item.name,
                Refusal::bad_call("its whole URL leads elsewhere than its `url`"),
            ));
        }
        item.value = whole;
    }
    Ok(())
}

/// Adds an obstacle for each step that the directory would refuse. `given` are the hidden values of the request.
/// `state` is a copy of the directory, and gets the steps.
pub fn rehearse(plan: &mut Plan, state: &mut State, keys: &Keys, given: &[HiddenValue]) {
    plan.obstacles.extend(state.conflict_of(&plan.record).filter(|why| !plan.obstacles.contains(why)));
    for step @ Step { target, text, change, .. } in &plan.steps {
        // This also covers a machine that exists, such as the empty `main`, which a continued restore would then keep.
        if let Err(awaited) = state.unfinished_restores.check_not_awaited(target) {
            if !plan.obstacles.contains(&awaited.message()) {
                plan.obstacles.push(awaited.message());
            }
            continue;
        }
        let tried = directory_command_for(step, state, keys, given)
            .and_then(|body| body.map_or(Ok(()), |body| state.try_command(body).map_err(Refusal::rejected)));
        let Err(why) = tried.map_err(|refusal| refusal.full_message()) else { continue };
        plan.obstacles.push(match change {
            Change::Secret(NewSecret { name, .. }) | Change::SecretDestinations(name, _) => {
                format!("the secret {name} of {target}: {why}")
            }
            _ => format!("{target}: cannot {text}: {why}"),
        });
    }
}

/// The directory's command for a step, with only the fields that decide whether it is refused. `None` for a step that
/// is not rehearsed.
fn directory_command_for(
    step: &Step,
    state: &State,
    keys: &Keys,
    given: &[HiddenValue],
) -> Result<Option<Body>, Refusal> {
    let rules = |kind: RuleKind, put, remove| {
        Body::ChangeRules(ChangeRules { kind: kind.into(), machines: step.target.clone(), put, remove, replaces: None })
    };
    let machines = step.target.clone();
    Ok(Some(match step.change.clone() {
        Change::Role(AccessEntry { name, permissions, .. }) => Body::PutAccess(AccessRecord {
            kind: AccessKind::Role.into(),
            name,
            permissions,
            ..AccessRecord::default()
        }),
        Change::Grants { add: grants, .. } if !grants.is_empty() => Body::PutAccess(AccessRecord {
            kind: AccessKind::Machine.into(),
            name: machines,
            grants,
            ..AccessRecord::default()
        }),
        Change::Secret(NewSecret { name, value, destinations, .. }) => {
            check_secret(&value).map_err(Refusal::bad_call)?;
            let rule = keys.seal(Rule { machines, name, destinations, ..Rule::default() }, &value)?;
            rules(RuleKind::Secret, vec![rule], Vec::new())
        }
        Change::SecretDestinations(name, to) => {
            Body::ChangeRules(rebind_command(state, keys, &machines, &name, to, given)?)
        }
        Change::Allow(Destination { pattern: name, networks, .. }) => {
            rules(RuleKind::Destination, vec![Rule { machines, name, networks, ..Rule::default() }], Vec::new())
        }
        Change::Settings(set, unset) if Selector(&machines).is_prefix() => {
            let put = set.into_iter().map(|Setting { name, value, .. }| Rule { name, value, ..Rule::default() });
            rules(RuleKind::Setting, put.collect(), unset)
        }
        Change::Template(set) => Body::ChangeTemplate(ChangeTemplate {
            machines,
            quota: set.quota,
            replicas: set.replicas,
            ..ChangeTemplate::default()
        }),
        // A first write may have created it since the plan was made.
        Change::Create(new) if state.machine(&new.name).is_none() => {
            Body::CreateMachine(CreateMachine { name: new.name, replicas: new.replicas, ..CreateMachine::default() })
        }
        Change::Webhook(new) if new.encoded_len() > REQUEST_BYTES_MAX => {
            return Err(Refusal::bad_call(format!(
                "its URL and its topics have at most {} KiB",
                REQUEST_BYTES_MAX >> 10
            )));
        }
        Change::Webhook(NewWebhook { name, secret, .. }) => {
            let (group, machines) =
                state.machine(&step.target).map_or((DIRECTORY_GROUP, machines), |own| (own.group, String::new()));
            Body::CreateWebhook(WebhookRecord { name, secret, group, machines, ..WebhookRecord::default() })
        }
        Change::RemoveWebhook(name) => Body::DropWebhook(DropWebhook { name }),
        _ => return Ok(None),
    }))
}
