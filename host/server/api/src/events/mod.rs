//! `telegraft.v1.Events`, `Alarms` and `Webhooks`. `subscriptions` and `delivery` have the streams of events, and `live`
//! those of live reads.

pub mod delivery;
mod live;
pub mod subscriptions;

use std::time::Instant;

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    AlarmList, ChangeAlarm, ChangedAlarm, ConfigureEvents, Consistency, Event, EventSettings, GetEventSettings,
    ListAlarms, ListWebhooks, LiveReads, LiveResults, NewWebhook, RemoveWebhook, UpdateWebhook, WatchEvents, Webhook,
    WebhookList, alarms_server::Alarms, events_server::Events, webhooks_server::Webhooks,
};
use telegraft_server_events::{
    alarms::requests as alarms,
    subscriptions::{live::LiveStream, settings, watch},
    webhooks::requests as webhooks,
};
use tonic::{Request, Response, Status};

use self::subscriptions::{Form, respond};
use crate::{
    checks::admission::arrived,
    request::{page_size, parts},
    service::Service,
};

#[tonic::async_trait]
impl Events for Service {
    type WatchStream = tokio_stream::Empty<Result<Event, Status>>;

    async fn watch(&self, mut request: Request<WatchEvents>) -> Result<Response<Self::WatchStream>, Status> {
        let weight = arrived(&mut request, |watch| &mut watch.request)?;
        let (who, timeout, asked) = parts(request);
        let end = timeout.and_then(|time| Instant::now().checked_add(time));
        // Plain topics bypass the module's own checks.
        let permission = if asked.method.is_empty() { Permission::Sql } else { Permission::Read };
        let caller = who.calling(&self.host, permission, &asked.machine)?;
        let subscriber =
            watch::begin((&self.machines, &self.features.subscriptions), asked, caller, timeout, weight).await?;
        Ok(respond::<()>(subscriber, Form::Events, end).map(|()| tokio_stream::empty()))
    }

    type LiveStream = tokio_stream::Empty<Result<LiveResults, Status>>;

    async fn live(&self, request: Request<LiveReads>) -> Result<Response<Self::LiveStream>, Status> {
        let (who, timeout, asked) = parts(request);
        let end = timeout.and_then(|time| Instant::now().checked_add(time));
        let caller = who.calling(&self.host, Permission::Read, &asked.machine)?;
        let index = asked.min_index;
        let stream = LiveStream::begin((&self.machines, &self.features.subscriptions), asked, caller, timeout).await?;
        Ok(live::respond(stream, index, end).map(|()| tokio_stream::empty()))
    }

    async fn settings(&self, request: Request<GetEventSettings>) -> Result<Response<EventSettings>, Status> {
        let (by, asked) = self.open(request);
        by.permit(Permission::Inspect, &asked.machine)?;
        let machine = self.machines.named_for_calls(&asked.machine).await?;
        Ok(Response::new(settings::read(&machine, Consistency::Local, 0, by.deadline()).await?))
    }

    async fn configure(&self, request: Request<ConfigureEvents>) -> Result<Response<EventSettings>, Status> {
        let (by, asked) = self.open(request);
        by.permit(Permission::Machines, &asked.machine)?;
        let machine = self.machines.named_for_calls(&asked.machine).await?;
        Ok(Response::new(settings::configure(&machine, &by, asked).await?))
    }
}

#[tonic::async_trait]
impl Alarms for Service {
    async fn list(&self, request: Request<ListAlarms>) -> Result<Response<AlarmList>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Inspect, &asked.machine).await?;
        let limit = page_size(asked.limit, alarms::PAGE, alarms::PAGE_MAX)?;
        Ok(Response::new(alarms::list(&machine, &by, asked, limit).await?))
    }

    async fn change(&self, request: Request<ChangeAlarm>) -> Result<Response<ChangedAlarm>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Machines, &asked.machine).await?;
        Ok(Response::new(alarms::change(&machine, &by, asked).await?))
    }
}

/// `checks::guard` has checked the permissions, which are those of the whole cluster.
#[tonic::async_trait]
impl Webhooks for Service {
    async fn create(&self, request: Request<NewWebhook>) -> Result<Response<Webhook>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(webhooks::create(&self.machines, &self.features.subscriptions, &by, asked).await?))
    }

    async fn list(&self, request: Request<ListWebhooks>) -> Result<Response<WebhookList>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(WebhookList { webhooks: webhooks::list(&self.machines, &by, &asked.of_machine).await? }))
    }

    async fn update(&self, request: Request<UpdateWebhook>) -> Result<Response<Webhook>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(webhooks::update(&self.machines, &by, asked).await?))
    }

    async fn remove(&self, request: Request<RemoveWebhook>) -> Result<Response<Webhook>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(webhooks::remove(&self.machines, &by, asked.name).await?))
    }
}
