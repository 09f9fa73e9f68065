//! What operators do with webhooks: they create, list, update and remove them. No reply contains a secret.

use std::time::Instant;

use telegraft_conditions::{Condition, Subject, kinds::modules::WEBHOOK_HELD};
use telegraft_directory::{ClusterFeature, DIRECTORY_GROUP, State, lag_us, old_secret, progress_in, request_bytes};
use telegraft_machine::{Position, Subscription};
use telegraft_proto::{
    Selector,
    internal::{ChangeWebhook, DropWebhook, MachineRecord, WebhookProgress, WebhookRecord, directory_command::Body},
    v1::{NewWebhook, UpdateWebhook, Webhook, WebhookMachines},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    machines::{Machines, problems::Problems},
    requester::Requester,
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::forms::webhook_urls;

use super::delivery::is_held;
use crate::subscriptions::{MachineEvents, Subscriptions};

/// Maximum number of machines with trouble that the description of a prefix's webhook names.
const TROUBLED_MAX: usize = 10;

/// Creates a webhook.
pub async fn create(
    machines: &Machines,
    subscriptions: &Subscriptions,
    requester: &Requester<'_>,
    request: NewWebhook,
) -> Result<Webhook, Refusal> {
    let NewWebhook { machine, name, url, topics, prefixes, after, secret, request_bytes, omit_oversized } = request;
    if request_bytes > 0 || omit_oversized {
        require_webhook_options(machines, requester).await?;
    }
    let (url, shown_url) = webhook_urls(&url)?;
    let mut record = WebhookRecord {
        name,
        url,
        shown_url,
        topics,
        prefixes,
        secret,
        request_bytes,
        omit_oversized,
        ..WebhookRecord::default()
    };
    if Selector(&machine).is_prefix() {
        if !after.is_empty() {
            return Err(Refusal::bad_call(
                "each machine has its own positions, so a prefix's webhook takes no `after`",
            ));
        }
        requester.require_templates().await?;
        record.group = DIRECTORY_GROUP;
        record.machines = machine;
        record.since_us = requester.host.clock.now_us();
    } else {
        let machine = machines.resolver.resolve_for_calls(&machine).await?;
        let Position { index, number } =
            first_position(&*subscriptions.of_machine(&machine)?, &after, requester.deadline()).await?;
        machine.check_name()?;
        record.group = machine.group.id;
        record.progress = Some(WebhookProgress { index, number, ..Default::default() });
    }
    record.origin = requester.host.origin(record.group);
    requester.change_directory(Body::CreateWebhook(record.clone())).await?;
    Ok(webhook_summary(machines, &record))
}

/// All webhooks by name, or only those of the machine `of_machine`.
pub async fn list(machines: &Machines, requester: &Requester<'_>, of_machine: &str) -> Result<Vec<Webhook>, Refusal> {
    let directory = machines.directory.current_state(requester.deadline()).await?;
    let mut webhooks: Vec<Webhook> = match (of_machine, directory.machine(of_machine)) {
        ("", _) => directory.webhooks.values().map(|record| webhook_summary(machines, record)).collect(),
        (_, None) => Vec::new(),
        (_, Some(machine)) => {
            let for_machine = |record: &WebhookRecord| Webhook {
                held: waits_for_release(machines, machine, record).into(),
                ..webhook_message(requester.host, &directory, record, progress_in(record, machine))
            };
            directory.webhooks_of(machine).map(|record| for_machine(record)).collect()
        }
    };
    webhooks.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(webhooks)
}

/// Changes a webhook's secret or options.
pub async fn update(
    machines: &Machines,
    requester: &Requester<'_>,
    request: UpdateWebhook,
) -> Result<Webhook, Refusal> {
    let UpdateWebhook { name, secret, overlap_seconds, request_bytes, omit_oversized, skip_missed } = request;
    require_webhook_options(machines, requester).await?;
    let old_secret_until_us = match u64::from(overlap_seconds) {
        // Not the current time: a leader whose clock is behind this one would still sign with the old secret.
        0 => 0,
        seconds => requester.host.clock.now_us().saturating_add(seconds * 1_000_000),
    };
    let change =
        ChangeWebhook { name: name.clone(), secret, old_secret_until_us, request_bytes, omit_oversized, skip_missed };
    requester.change_directory(Body::ChangeWebhook(change)).await?;
    Ok(requester
        .host
        .directory
        .current()
        .webhook(&name)
        .map(|record| webhook_summary(machines, record))
        .unwrap_or_default())
}

/// Removes a webhook. Returns what it was.
pub async fn remove(machines: &Machines, requester: &Requester<'_>, name: String) -> Result<Webhook, Refusal> {
    let removed = machines
        .directory
        .current_state(requester.deadline())
        .await?
        .webhook(&name)
        .map(|record| webhook_summary(machines, record));
    requester.change_directory(Body::DropWebhook(DropWebhook { name })).await?;
    Ok(removed.unwrap_or_default())
}

/// Refuses what hosts of an earlier release would halt at.
async fn require_webhook_options(machines: &Machines, requester: &Requester<'_>) -> Result<(), Refusal> {
    if machines.directory.current_state(requester.deadline()).await?.supports(ClusterFeature::WebhookOptions) {
        return Ok(());
    }
    let message = "a webhook can be updated or resumed, and have options for the size of its requests, when all hosts of \
                   the cluster run this version. Until then, remove it and create it again, without such options";
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// A webhook for clients, with a summary of its machines if it is for a prefix.
fn webhook_summary(machines: &Machines, record: &WebhookRecord) -> Webhook {
    let host = &machines.host;
    let directory = host.directory.current();
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let held = number(
        directory.webhook_machines(record).filter(|machine| waits_for_release(machines, machine, record)).count(),
    );
    if record.machines.is_empty() {
        return Webhook { held, ..webhook_message(host, &directory, record, record.progress.as_ref()) };
    }
    let mut troubled: Vec<_> = directory.webhook_progress(record).filter(|(_, one)| !one.failure.is_empty()).collect();
    troubled.sort_by_key(|(_, progress)| !progress.stopped);
    let stopped = troubled.iter().filter(|(_, progress)| progress.stopped).count();
    let machines = WebhookMachines {
        count: number(directory.webhook_machines(record).count()),
        failing: number(troubled.len() - stopped),
        stopped: number(stopped),
        troubled: troubled.iter().take(TROUBLED_MAX).map(|(machine, _)| machine.name.clone()).collect(),
    };
    let lags = directory.webhook_progress(record).map(|(_, progress)| lag_us(progress, host.clock.now_us()));
    let worst = webhook_message(host, &directory, record, troubled.first().map(|(_, progress)| *progress));
    Webhook { position: String::new(), lag_us: lags.max().unwrap_or(0), machines: Some(machines), held, ..worst }
}

/// Reports each webhook that waits for a release. Its events leave the machines' windows meanwhile.
pub(super) fn report_held(machines: &Machines, directory: &State, problems: &mut Problems) {
    let is_waiting = |record: &WebhookRecord| {
        directory.webhook_machines(record).any(|machine| waits_for_release(machines, machine, record))
    };
    for record in directory.webhooks.values().filter(|record| is_waiting(record)) {
        let name = &record.name;
        let message =
            format!("the webhook {name} waits for the release of a held machine: see `telegraft webhook list`");
        problems.add(Condition::new(&WEBHOOK_HELD, Subject::Webhook(name.clone()), message));
    }
}

/// Whether this host's replica of a machine shows that a webhook waits for a release.
fn waits_for_release(machines: &Machines, record: &MachineRecord, webhook: &WebhookRecord) -> bool {
    (record.needs_release || webhook.is_restored)
        && machines.running.by_group(record.group).is_some_and(|machine| is_held(&machines.running, &machine, webhook))
}

/// A webhook with its progress in one machine, and without its secrets.
fn webhook_message(
    host: &HostState,
    directory: &State,
    record: &WebhookRecord,
    progress: Option<&WebhookProgress>,
) -> Webhook {
    let position = progress.map(|&WebhookProgress { index, number, .. }| Position { index, number }.to_string());
    let progress = progress.cloned().unwrap_or_default();
    Webhook {
        name: record.name.clone(),
        machine: directory.webhook_source(record).to_owned(),
        machines: None,
        held: 0,
        url: record.shown_url.clone(),
        topics: record.topics.clone(),
        prefixes: record.prefixes.clone(),
        signed: !record.secret.is_empty(),
        position: position.unwrap_or_default(),
        lag_us: lag_us(&progress, host.clock.now_us()),
        failure: progress.failure,
        stopped: progress.stopped,
        request_bytes: request_bytes(record),
        omit_oversized: record.omit_oversized,
        old_secret_until_us: old_secret(record, host.clock.now_us()).map_or(0, |_| record.old_secret_until_us),
    }
}

/// The position after which a new webhook begins. It is checked like that of a subscription.
async fn first_position(events: &MachineEvents, after: &str, deadline: Instant) -> Result<Position, Refusal> {
    let Some(after) = events.parse_position(after, deadline).await? else {
        return events.newest_position(deadline).await;
    };
    events.subscribe(Subscription::of_topics(Vec::new(), Vec::new(), after), None, deadline).await?;
    Ok(after)
}
