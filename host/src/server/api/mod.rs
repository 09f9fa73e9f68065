//! The services that clients, operators and other hosts call, and how they are assembled. No other module creates gRPC
//! statuses: elsewhere, refusals are typed, and `status` translates them.
//!
//! | file | owns |
//! |---|---|
//! | `front` | the steps of every call, in their order |
//! | `admission` | the bounds that a call meets first: metadata, memory, transfer times, repeated refusals, the size of peers' messages |
//! | `client`, `telegraft`, `stream`, `native` | calls to a machine: their checks; by method name and bytes, in a stream, and through its module's own service |
//! | `modules`, `upload`, `trial_report` | modules: upload, activation, rollback, trials |
//! | `machines`, `replacing`, `backup`, `select`, `cluster` | machines, their limits, history, backups and data; status, hosts and leadership |
//! | `guard`, `access`, `audit` | the permission that each method needs; tokens, roles and signers; actions in the audit log |
//! | `events`, `subscriptions`, `lasting` | subscriptions: their service and settings; their messages; their end with the caller's credentials, and those from other hosts |
//! | `webhooks` | creates, lists and removes webhooks |
//! | `alarms` | the alarms that modules have set |
//! | `health`, `reflection` | gRPC's standard services |
//! | `web` | Connect and gRPC-Web, as gRPC calls |
//! | `frames`, `unary`, `compression`, `aside` | messages in bodies, their compression, and the threads for work on large ones |
//! | `monitor`, `entries`, `observed` | guests' lines, activity and debug bundles; log entries for people; the request id, metrics and span of each call |
//! | `own` | descriptors of the services that every host has |
//! | `peer`, `peer_certificate`, `forwarded`, `snapshot` | calls from other hosts |
//! | `naming` | which machine a call is for |
//! | `relay`, `relayed`, `for_others` | calls to machines that have no replica on this host; their replies; such calls from other hosts |
//! | `request`, `record` | code that several services share to read requests and to write replies |
//! | `limits`, `template` | limits as clients see them; what a new machine begins with |
//! | `status` | refusals as gRPC statuses |
//! | `waiting` | the services of a host that does not belong to a cluster yet |

mod access;
mod admission;
mod alarms;
mod aside;
mod audit;
mod backup;
mod client;
mod cluster;
mod compression;
mod entries;
mod events;
mod for_others;
mod forwarded;
mod frames;
mod front;
pub mod guard;
mod health;
mod lasting;
mod limits;
mod machines;
mod modules;
mod monitor;
mod naming;
mod native;
mod observed;
pub mod own;
mod peer;
mod peer_certificate;
mod record;
mod reflection;
mod relay;
mod relayed;
mod replacing;
mod request;
mod select;
mod snapshot;
mod status;
mod stream;
mod subscriptions;
mod telegraft;
mod template;
mod trial_report;
mod unary;
mod upload;
pub mod waiting;
pub mod web;
pub mod webhooks;

use std::sync::Arc;

use telegraft_proto::{
    internal::peer_server::PeerServer,
    v1::{
        access_server::AccessServer, alarms_server::AlarmsServer, cluster_server::ClusterServer,
        events_server::EventsServer, machines_server::MachinesServer, modules_server::ModulesServer,
        monitor_server::MonitorServer, telegraft_server::TelegraftServer, webhooks_server::WebhooksServer,
    },
};
use telegraft_wasm::Compiler;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

pub use self::for_others::ForOthers;
use self::{
    access::AccessService, cluster::ClusterService, events::EventsService, front::Front, guard::Guard,
    machines::MachinesService, modules::ModulesService, monitor::MonitorService, peer::PeerService,
    reflection::Reflection, request::taking_compressed, telegraft::ClientService, webhooks::WebhooksService,
};
use super::{
    calls::writes::Writes,
    listen::Stopped,
    machines::Machines,
    operations::hosts::Hosts,
    peers::{fetch::Fetches, roster::Roster},
    state::{
        faults::{Faults, spawn_task},
        host::HostState,
    },
};

/// The parts of the host that the services use.
pub struct Services {
    /// This host.
    pub host: Arc<HostState>,
    /// Checks the calls of clients.
    pub guard: Guard,
    /// The other hosts.
    pub roster: Roster,
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Adds, drains and removes hosts.
    pub hosts: Hosts,
    /// Submits writes to the directory.
    pub directory: Writes,
    /// Checks and compiles modules.
    pub compiler: Compiler,
    /// Answers the calls that other hosts forward.
    pub for_others: ForOthers,
    /// Fetches snapshots from other hosts.
    pub fetches: Fetches,
}

impl Services {
    /// The services for the client port. Also starts the task that updates the health service.
    pub fn for_clients(&self, faults: &Faults, stopped: Stopped) -> Front {
        let (reporter, health) = health::Reporter::new(self.machines.clone(), stopped.clone());
        spawn_task("health", faults.clone(), reporter.run());
        let machines = &self.machines;
        let modules = ModulesService {
            machines: machines.clone(),
            directory: self.directory.clone(),
            compiler: self.compiler.clone(),
        };
        let alarms = alarms::AlarmsService { machines: machines.clone(), directory: self.directory.clone() };
        let cluster = ClusterService { host: self.host.clone(), machines: machines.clone(), hosts: self.hosts.clone() };
        let monitor = MonitorService { machines: machines.clone(), cluster: cluster.clone() };
        let machines_service = MachinesService { machines: machines.clone(), directory: self.directory.clone() };
        let access = AccessService { host: self.host.clone(), directory: self.directory.clone() };
        let events = EventsService { machines: machines.clone(), directory: self.directory.clone() };
        let calls = ClientService { machines: machines.clone(), stopped: stopped.clone() };
        let webhooks = WebhooksServer::new(WebhooksService { machines: machines.clone(), access: access.clone() });
        let own = Routes::new(
            taking_compressed!(TelegraftServer::new(calls))
                .max_decoding_message_size(request::message_bytes_max(&self.host.settings))
                .max_encoding_message_size(usize::MAX),
        )
        .add_service(taking_compressed!(AlarmsServer::new(alarms)))
        .add_service(taking_compressed!(ModulesServer::new(modules)))
        .add_service(taking_compressed!(MachinesServer::new(machines_service)))
        .add_service(taking_compressed!(EventsServer::new(events)))
        .add_service(taking_compressed!(ClusterServer::new(cluster)))
        .add_service(taking_compressed!(MonitorServer::new(monitor)))
        .add_service(taking_compressed!(AccessServer::new(access)).max_decoding_message_size(access::REQUEST_BYTES_MAX))
        .add_service(
            taking_compressed!(HealthServer::new(health)).max_decoding_message_size(own::HEALTH_MESSAGE_BYTES_MAX),
        )
        .add_service(taking_compressed!(webhooks).max_decoding_message_size(access::REQUEST_BYTES_MAX))
        .add_service(Reflection::<false>::new(machines.clone()))
        .add_service(Reflection::<true>::new(machines.clone()));
        let front = Front::new(own, self.guard.clone(), machines.clone(), stopped);
        self.for_others.open(front.clone());
        front
    }

    /// Routes for the peer port.
    pub fn for_peers(&self) -> Routes {
        let service = PeerService {
            host: self.host.clone(),
            roster: self.roster.clone(),
            machines: self.machines.clone(),
            hosts: self.hosts.clone(),
            compiler: self.compiler.clone(),
            fetches: self.fetches.clone(),
        };
        let server =
            PeerServer::new(service).max_encoding_message_size(usize::MAX).max_decoding_message_size(usize::MAX);
        let limit = axum::middleware::map_request_with_state(self.host.ports.bounds.clone(), admission::peers::limit);
        let router = Routes::new(server).into_axum_router().layer(limit);
        let (for_others, host) = (self.for_others.clone(), self.host.clone());
        let forwarded = move |request| for_others.clone().answer(host.clone(), request);
        Routes::from(peer_certificate::checked(router.fallback(forwarded), &self.host))
    }
}
