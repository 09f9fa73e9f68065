//! `telegraft.v1.Events`, `Alarms` and `Webhooks`. `subscriptions` and `delivery` have the streams of events, and
//! `live` those of live reads.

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

use self::subscriptions::{MessageForm, respond};
use crate::{
    checks::admission::release_message_buffer,
    request::{page_size, parts},
    service::Service,
};

#[tonic::async_trait]
impl Events for Service {
    type WatchStream = tokio_stream::Empty<Result<Event, Status>>;

    async fn watch(&self, mut request: Request<WatchEvents>) -> Result<Response<Self::WatchStream>, Status> {
        let connection_class = release_message_buffer(&mut request, |watch| &mut watch.request)?;
        let (who, timeout, request) = parts(request);
        let deadline = timeout.and_then(|time| Instant::now().checked_add(time));
        // Plain topics bypass the module's own checks.
        let permission = if request.method.is_empty() { Permission::Sql } else { Permission::Read };
        let caller = who.authorize_call(&self.host, permission, &request.machine)?;
        let subscriber =
            watch::begin(&self.machines, &self.features.subscriptions, request, caller, timeout, connection_class)
                .await?;
        Ok(respond::<()>(subscriber, MessageForm::Events, deadline).map(|()| tokio_stream::empty()))
    }

    type LiveStream = tokio_stream::Empty<Result<LiveResults, Status>>;

    async fn live(&self, request: Request<LiveReads>) -> Result<Response<Self::LiveStream>, Status> {
        let (who, timeout, request) = parts(request);
        let deadline = timeout.and_then(|time| Instant::now().checked_add(time));
        let methods: Vec<&str> = request.reads.iter().map(|read| read.method.as_str()).collect();
        let caller = who.authorize_methods(&self.host, Permission::Read, &request.machine, methods)?;
        let index = request.min_index;
        let stream = LiveStream::begin(&self.machines, &self.features.subscriptions, request, caller, timeout).await?;
        Ok(live::respond(stream, index, deadline).map(|()| tokio_stream::empty()))
    }

    async fn settings(&self, request: Request<GetEventSettings>) -> Result<Response<EventSettings>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Inspect, &request.machine)?;
        let machine = self.machines.resolver.resolve_for_calls(&request.machine).await?;
        Ok(Response::new(settings::read(&machine, Consistency::Local, 0, requester.deadline()).await?))
    }

    async fn configure(&self, request: Request<ConfigureEvents>) -> Result<Response<EventSettings>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Machines, &request.machine)?;
        let machine = self.machines.resolver.resolve_for_calls(&request.machine).await?;
        Ok(Response::new(settings::configure(&machine, &requester, request).await?))
    }
}

#[tonic::async_trait]
impl Alarms for Service {
    async fn list(&self, request: Request<ListAlarms>) -> Result<Response<AlarmList>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Inspect, &request.machine).await?;
        let limit = page_size(request.limit, alarms::PAGE_SIZE_DEFAULT, alarms::PAGE_SIZE_MAX)?;
        Ok(Response::new(alarms::list(&machine, &requester, request, limit).await?))
    }

    async fn change(&self, request: Request<ChangeAlarm>) -> Result<Response<ChangedAlarm>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(alarms::change(&machine, &requester, request).await?))
    }
}

/// `checks::guard` has checked the permissions, which are those of the whole cluster.
#[tonic::async_trait]
impl Webhooks for Service {
    async fn create(&self, request: Request<NewWebhook>) -> Result<Response<Webhook>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(webhooks::create(&self.machines, &self.features.subscriptions, &requester, request).await?))
    }

    async fn list(&self, request: Request<ListWebhooks>) -> Result<Response<WebhookList>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(WebhookList {
            webhooks: webhooks::list(&self.machines, &requester, &request.of_machine).await?,
        }))
    }

    async fn update(&self, request: Request<UpdateWebhook>) -> Result<Response<Webhook>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(webhooks::update(&self.machines, &requester, request).await?))
    }

    async fn remove(&self, request: Request<RemoveWebhook>) -> Result<Response<Webhook>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(webhooks::remove(&self.machines, &requester, request.name).await?))
    }
}
