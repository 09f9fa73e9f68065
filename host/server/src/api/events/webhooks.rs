//! `telegraft.v1.Webhooks`. `guard` has checked the permissions, which are those of the whole cluster. No reply has a secret.

use std::{sync::Arc, time::Duration};

use reqwest::Url;
use telegraft_directory::{DIRECTORY_GROUP, State, WEBHOOK_OPTIONS_LEVEL, lag_us, old_secret, request_bytes};
use telegraft_machine::{Position, Subscription};
use telegraft_proto::{
    internal::{ChangeWebhook, DropWebhook, WebhookProgress, WebhookRecord, directory_command::Body},
    v1::{ListWebhooks, NewWebhook, RemoveWebhook, UpdateWebhook, Webhook, WebhookList, webhooks_server::Webhooks},
};
use tonic::{Request, Response, Status};

use crate::{
    access::who::Who,
    api::{cluster::access::AccessService, request::timeout},
    machines::{Machine, Machines},
    refusal::{Cause, Refusal},
};

/// The gRPC service `telegraft.v1.Webhooks`.
pub struct WebhooksService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Has the directory make audited changes.
    pub access: AccessService,
}

#[tonic::async_trait]
impl Webhooks for WebhooksService {
    async fn create(&self, request: Request<NewWebhook>) -> Result<Response<Webhook>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let NewWebhook { machine, name, url, topics, prefixes, after, secret, request_bytes, omit_oversized } =
            request.into_inner();
        if request_bytes > 0 || omit_oversized {
            self.check_level(timeout).await?;
        }
        let (url, shown_url) = urls(&url)?;
        let machine = self.machines.named_for_calls(&machine).await?;
        let Position { index, number } = first_position(&machine, &after, timeout).await?;
        machine.check_name()?;
        let (group, progress) = (machine.group.id, Some(WebhookProgress { index, number, ..Default::default() }));
        let origin = self.access.host.origin(group);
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
        self.access.change(&who, Body::CreateWebhook(record.clone()), timeout).await?;
        Ok(Response::new(self.shown(&record)))
    }

    async fn list(&self, request: Request<ListWebhooks>) -> Result<Response<WebhookList>, Status> {
        let directory = self.current(timeout(request.metadata())).await?;
        let mut webhooks: Vec<Webhook> = directory.webhooks.values().map(|record| self.shown(record)).collect();
        webhooks.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(Response::new(WebhookList { webhooks }))
    }

    async fn update(&self, request: Request<UpdateWebhook>) -> Result<Response<Webhook>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let UpdateWebhook { name, secret, overlap_seconds, request_bytes, omit_oversized } = request.into_inner();
        self.check_level(timeout).await?;
        let old_secret_until_us = match u64::from(overlap_seconds) {
            // The clock of the machine's leader may be behind this one.
            0 => 0,
            seconds => self.access.host.clock.now_us().saturating_add(seconds * 1_000_000),
        };
        let change = ChangeWebhook { name: name.clone(), secret, old_secret_until_us, request_bytes, omit_oversized };
        self.access.change(&who, Body::ChangeWebhook(change), timeout).await?;
        let changed = self.access.host.directory.current().webhook(&name).map(|record| self.shown(record));
        Ok(Response::new(changed.unwrap_or_default()))
    }

    async fn remove(&self, request: Request<RemoveWebhook>) -> Result<Response<Webhook>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let name = request.into_inner().name;
        let known = self.current(timeout).await?.webhook(&name).map(|record| self.shown(record));
        self.access.change(&who, Body::DropWebhook(DropWebhook { name }), timeout).await?;
        Ok(Response::new(known.unwrap_or_default()))
    }
}

impl WebhooksService {
    /// The directory, with all changes that any host has acknowledged.
    async fn current(&self, timeout: Option<Duration>) -> Result<Arc<State>, Refusal> {
        let AccessService { host, directory } = &self.access;
        if let Some(replica) = self.machines.replica(DIRECTORY_GROUP) {
            replica.until_current(host, directory.deadline(timeout)).await?;
        }
        Ok(host.directory.current())
    }

    /// Refuses what hosts of an earlier release would halt at.
    async fn check_level(&self, timeout: Option<Duration>) -> Result<(), Refusal> {
        if self.current(timeout).await?.level >= WEBHOOK_OPTIONS_LEVEL {
            return Ok(());
        }
        let message = "a webhook can be updated or resumed, and have options for the size of its requests, when all hosts of \
                       the cluster run this version. Until then, remove it and create it again, without such options";
        Err(Refusal::new(Cause::NotChanged, message))
    }

    fn shown(&self, record: &WebhookRecord) -> Webhook {
        let (host, progress) = (&self.access.host, record.progress.clone().unwrap_or_default());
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
async fn first_position(machine: &Machine, after: &str, timeout: Option<Duration>) -> Result<Position, Refusal> {
    let deadline = machine.writes.deadline(timeout);
    let Some(after) = machine.events.position(after, deadline).await? else {
        return machine.events.newest(deadline).await;
    };
    machine.events.subscribe(Subscription::of_topics(Vec::new(), Vec::new(), after), None, deadline).await?;
    Ok(after)
}
