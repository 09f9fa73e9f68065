//! What operators do with webhooks: they create, list, update and remove them. Owns that no reply has a secret.

use std::time::Instant;

use reqwest::Url;
use telegraft_directory::{WEBHOOK_OPTIONS_LEVEL, lag_us, old_secret, request_bytes};
use telegraft_machine::{Position, Subscription};
use telegraft_proto::{
    internal::{ChangeWebhook, DropWebhook, WebhookProgress, WebhookRecord, directory_command::Body},
    v1::{NewWebhook, UpdateWebhook, Webhook},
};

use crate::{
    access::requester::Requester,
    host::state::HostState,
    machines::{Machine, Machines},
    refusal::{Cause, Refusal},
};

/// Creates a webhook.
pub async fn create(machines: &Machines, by: &Requester<'_>, asked: NewWebhook) -> Result<Webhook, Refusal> {
    let NewWebhook { machine, name, url, topics, prefixes, after, secret, request_bytes, omit_oversized } = asked;
    if request_bytes > 0 || omit_oversized {
        check_level(machines, by).await?;
    }
    let (url, shown_url) = urls(&url)?;
    let machine = machines.named_for_calls(&machine).await?;
    let Position { index, number } = first_position(&machine, &after, by.deadline()).await?;
    machine.check_name()?;
    let (group, progress) = (machine.group.id, Some(WebhookProgress { index, number, ..Default::default() }));
    let origin = by.host.origin(group);
    let record = WebhookRecord {
        name,
        group,
        url,
        shown_url,
        topics,
        prefixes,
        secret,
        progress,
        origin,
        request_bytes,
        omit_oversized,
        ..WebhookRecord::default()
    };
    by.change_directory(Body::CreateWebhook(record.clone())).await?;
    Ok(shown(by.host, &record))
}

/// All webhooks, by name.
pub async fn list(machines: &Machines, by: &Requester<'_>) -> Result<Vec<Webhook>, Refusal> {
    let directory = machines.current_directory(by.deadline()).await?;
    let mut webhooks: Vec<Webhook> = directory.webhooks.values().map(|record| shown(by.host, record)).collect();
    webhooks.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(webhooks)
}

/// Changes a webhook's secret or options.
pub async fn update(machines: &Machines, by: &Requester<'_>, asked: UpdateWebhook) -> Result<Webhook, Refusal> {
    let UpdateWebhook { name, secret, overlap_seconds, request_bytes, omit_oversized } = asked;
    check_level(machines, by).await?;
    let old_secret_until_us = match u64::from(overlap_seconds) {
        // The clock of the machine's leader may be behind this one.
        0 => 0,
        seconds => by.host.clock.now_us().saturating_add(seconds * 1_000_000),
    };
    let change = ChangeWebhook { name: name.clone(), secret, old_secret_until_us, request_bytes, omit_oversized };
    by.change_directory(Body::ChangeWebhook(change)).await?;
    Ok(by.host.directory.current().webhook(&name).map(|record| shown(by.host, record)).unwrap_or_default())
}

/// Removes a webhook. Returns what it was.
pub async fn remove(machines: &Machines, by: &Requester<'_>, name: String) -> Result<Webhook, Refusal> {
    let known = machines.current_directory(by.deadline()).await?.webhook(&name).map(|record| shown(by.host, record));
    by.change_directory(Body::DropWebhook(DropWebhook { name })).await?;
    Ok(known.unwrap_or_default())
}

/// Refuses what hosts of an earlier release would halt at.
async fn check_level(machines: &Machines, by: &Requester<'_>) -> Result<(), Refusal> {
    if machines.current_directory(by.deadline()).await?.level >= WEBHOOK_OPTIONS_LEVEL {
        return Ok(());
    }
    let message = "a webhook can be updated or resumed, and have options for the size of its requests, when all hosts of \
                   the cluster run this version. Until then, remove it and create it again, without such options";
    Err(Refusal::new(Cause::NotChanged, message))
}

/// A webhook for clients, without its secrets.
fn shown(host: &HostState, record: &WebhookRecord) -> Webhook {
    let progress = record.progress.clone().unwrap_or_default();
    Webhook {
        name: record.name.clone(),
        machine: host.machine_name(record.group),
        url: record.shown_url.clone(),
        topics: record.topics.clone(),
        prefixes: record.prefixes.clone(),
        signed: !record.secret.is_empty(),
        position: Position { index: progress.index, number: progress.number }.to_string(),
        lag_us: lag_us(&progress, host.clock.now_us()),
        failure: progress.failure,
        stopped: progress.stopped,
        request_bytes: request_bytes(record),
        omit_oversized: record.omit_oversized,
        old_secret_until_us: old_secret(record, host.clock.now_us()).map_or(0, |_| record.old_secret_until_us),
    }
}

/// A URL in its normal form, and the same without the parts that may be secret.
///
/// # Errors
///
/// Refuses a text that is not an HTTP URL.
pub fn urls(text: &str) -> Result<(String, String), Refusal> {
    let refusal = || Refusal::bad_call("a webhook's URL looks like https://HOST/PATH or http://HOST:PORT/PATH");
    let url = Url::parse(text).map_err(|error| refusal().caused_by(error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(refusal());
    }
    Ok((url.to_string(), format!("{}{}", url.origin().ascii_serialization(), url.path())))
}

/// The position after which a new webhook begins. It is checked like that of a subscription.
async fn first_position(machine: &Machine, after: &str, deadline: Instant) -> Result<Position, Refusal> {
    let Some(after) = machine.events.position(after, deadline).await? else {
        return machine.events.newest(deadline).await;
    };
    machine.events.subscribe(Subscription::of_topics(Vec::new(), Vec::new(), after), None, deadline).await?;
    Ok(after)
}
