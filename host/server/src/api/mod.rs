//! The services that clients, operators and other hosts call, and how they are assembled. No other module creates gRPC
//! statuses: elsewhere, refusals are typed, and `status` translates them.
//!
//! | module | owns |
//! |---|---|
//! | `web` | Connect and gRPC-Web, as gRPC calls |
//! | `front` | the steps of every call: its record, the bounds, the permission that it needs, the machine that it is for |
//! | `relay` | calls to machines that have no replica on the host that the client is connected to |
//! | `calls` | writes and reads of a machine |
//! | `events` | subscriptions, webhooks and alarms |
//! | `machines` | machines, their limits, history, backups and data |
//! | `modules` | upload, activation, rollback, trials |
//! | `cluster` | status, hosts and leadership; tokens, roles and the audit log; monitoring |
//! | `standard` | gRPC's standard services |
//! | `peer` | calls from other hosts |
//! | `waiting` | the services of a host that does not belong to a cluster yet |
//! | `codec` | messages in bodies, and their compression |
//! | `request`, `record` | code that several services share to read requests and to write replies |
//! | `status` | refusals as gRPC statuses |

mod calls;
mod cluster;
mod codec;
pub mod events;
pub mod front;
mod machines;
mod modules;
mod peer;
mod record;
mod relay;
mod request;
pub mod standard;
mod status;
pub mod waiting;
pub mod web;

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

pub use self::relay::incoming::ForOthers;
use self::{
    calls::by_name::ClientService,
    cluster::{ClusterService, access, access::AccessService, monitor::MonitorService},
    events::{EventsService, alarms, webhooks::WebhooksService},
    front::{Front, guard::Guard},
    machines::MachinesService,
    modules::ModulesService,
    peer::{PeerService, certificate, message_size},
    request::taking_compressed,
    standard::{descriptors, health, reflection::Reflection},
};
use crate::{
    backup::archive::rest::Archiver,
    host::state::HostState,
    machines::Machines,
    membership::hosts::Hosts,
    process::faults::{Faults, spawn_task},
    routing::writes::Writes,
    snapshots::fetch::Fetches,
    transport::{listen::Stopped, peers::roster::Roster},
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
    /// Archives the rest of the machines' logs.
    pub archiver: Archiver,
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
        let machines_service = MachinesService {
            machines: machines.clone(),
            directory: self.directory.clone(),
            archiver: self.archiver.clone(),
        };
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
            taking_compressed!(HealthServer::new(health))
                .max_decoding_message_size(descriptors::HEALTH_MESSAGE_BYTES_MAX),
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
        let limit = axum::middleware::map_request_with_state(self.host.ports.bounds.clone(), message_size::limit);
        let router = Routes::new(server).into_axum_router().layer(limit);
        let (for_others, host) = (self.for_others.clone(), self.host.clone());
        let forwarded = move |request| for_others.clone().answer(host.clone(), request);
        Routes::from(certificate::checked(router.fallback(forwarded), &self.host))
    }
}
