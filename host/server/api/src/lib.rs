//! The services that clients, operators and other hosts call, and how they are assembled. A method decodes its request,
//! checks the permission, calls a feature, and encodes the reply. Below this crate, refusals are typed. The base
//! converts them to gRPC statuses, so that `?` does.
//!
//! | module | owns |
//! |---|---|
//! | `web` | Connect, gRPC-Web and the routes of projects, as gRPC calls; the pages of projects |
//! | `front` | the steps of every call, in their order |
//! | `checks` | the bounds, the permission that a call needs, and the machine that it is for |
//! | `relay` | calls to machines that have no replica on the host that the client is connected to |
//! | `calls` | writes and reads of a machine |
//! | `descriptors` | the descriptors of modules' methods, for JSON |
//! | `own_writes` | the writes that a connection's reads must see |
//! | `events` | subscriptions, webhooks and alarms |
//! | `outgoing` | the calls that modules make |
//! | `machines` | machines, their limits, history, backups and data |
//! | `data` | operators' statements that write, and imports of rows |
//! | `rules` | settings of machines, destinations and secrets |
//! | `templates` | the templates of prefixes |
//! | `projects` | the records and revisions of projects, and the uploads of their pages |
//! | `records` | backups of the cluster's records, and their restoration |
//! | `exports` | a machine's data as a file |
//! | `modules` | upload, activation, rollback, trials |
//! | `rollouts` | activations and rollbacks for a prefix |
//! | `cluster` | status, hosts and leadership; tokens, roles and the audit log; the CAs; the stored configuration; monitoring |
//! | `standard` | gRPC's standard services |
//! | `peer` | calls from other hosts |
//! | `waiting` | the services of a host that does not belong to a cluster yet |
//! | `codec` | messages in bodies, their compression, and the metadata of modules' calls |
//! | `services`, `service`, `request` | the parts of the host that services use; code that they share to read requests |

#![deny(unsafe_code)]

mod calls;
mod checks;
mod cluster;
mod codec;
mod data;
mod descriptors;
mod events;
mod exports;
mod front;
mod machines;
mod modules;
mod outgoing;
mod own_writes;
mod peer;
mod projects;
mod records;
mod relay;
mod request;
mod rollouts;
mod rules;
mod service;
mod services;
mod standard;
mod templates;
pub mod waiting;
pub mod web;

use telegraft_proto::{
    health::health_server::HealthServer,
    internal::{enrollment_server::EnrollmentServer, peer_server::PeerServer},
    v1::{
        access_server::AccessServer, alarms_server::AlarmsServer, authorities_server::AuthoritiesServer,
        calls_server::CallsServer, cluster_server::ClusterServer, configuration_server::ConfigurationServer,
        data_server::DataServer, destinations_server::DestinationsServer, events_server::EventsServer,
        exports_server::ExportsServer, machines_server::MachinesServer, modules_server::ModulesServer,
        monitor_server::MonitorServer, projects_server::ProjectsServer, records_server::RecordsServer,
        rollouts_server::RolloutsServer, secrets_server::SecretsServer, settings_server::SettingsServer,
        telegraft_server::TelegraftServer, templates_server::TemplatesServer, webhooks_server::WebhooksServer,
    },
};
use telegraft_server_backups::archive::marks::MarksService;
use telegraft_server_base::process::faults::{Faults, spawn_task};
use telegraft_server_cluster::modules::descriptors::HEALTH_MESSAGE_BYTES_MAX;
use telegraft_server_transport::listen::ShutdownReceiver;
use tonic::service::Routes;

use self::{
    calls::{by_name::ClientService, size_limit::LimitedServer},
    cluster::{access, configuration},
    descriptors::ModuleDescriptors,
    front::Front,
    peer::{certificate, enrollment, message_size},
    request::taking_compressed,
    service::Service,
    standard::{health, reflection::Reflection},
};
pub use self::{front::relayed_calls::RelayedCalls, service::Features, services::Services};

impl Services {
    /// The services for the client port. Also starts the tasks that update the health service and drive revisions.
    pub fn for_clients(&self, faults: &Faults, stopped: ShutdownReceiver) -> Front {
        let (reporter, health) = health::Reporter::new(self.machines.clone(), stopped.clone());
        spawn_task("health", faults.clone(), reporter.run());
        let machines = &self.machines;
        let service = Service {
            host: self.host.clone(),
            machines: machines.clone(),
            directory: self.directory.clone(),
            hosts: self.hosts.clone(),
            compiler: self.compiler.clone(),
            features: self.features.clone(),
            has_test_users: self.guard.has_test_users(),
        };
        let calls = ClientService {
            machines: machines.clone(),
            subscriptions: self.features.subscriptions.clone(),
            descriptors: ModuleDescriptors::default(),
            stopped: stopped.clone(),
        };
        let access = taking_compressed!(AccessServer::new(service.clone()));
        let webhooks = taking_compressed!(WebhooksServer::new(service.clone()));
        let templates = taking_compressed!(TemplatesServer::new(service.clone()));
        let destinations = taking_compressed!(DestinationsServer::new(service.clone()));
        let secrets = taking_compressed!(SecretsServer::new(service.clone()));
        let stored_keys = taking_compressed!(ConfigurationServer::new(service.clone()));
        let authorities = taking_compressed!(AuthoritiesServer::new(service.clone()));
        let calls = taking_compressed!(TelegraftServer::new(calls)).max_encoding_message_size(usize::MAX);
        let own = Routes::new(LimitedServer { server: calls, live: self.host.live.clone() })
            .add_service(taking_compressed!(AlarmsServer::new(service.clone())))
            .add_service(taking_compressed!(CallsServer::new(service.clone())))
            .add_service(taking_compressed!(ModulesServer::new(service.clone())))
            .add_service(taking_compressed!(RolloutsServer::new(service.clone())))
            .add_service(taking_compressed!(MachinesServer::new(service.clone())))
            .add_service(taking_compressed!(ProjectsServer::new(service.clone())))
            .add_service(taking_compressed!(RecordsServer::new(service.clone())))
            .add_service(taking_compressed!(ExportsServer::new(service.clone())))
            .add_service(taking_compressed!(EventsServer::new(service.clone())))
            .add_service(taking_compressed!(SettingsServer::new(service.clone())))
            .add_service(templates.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(taking_compressed!(DataServer::new(service.clone())))
            .add_service(destinations.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(secrets.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(stored_keys.max_decoding_message_size(configuration::REQUEST_BYTES_MAX))
            .add_service(authorities.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(taking_compressed!(ClusterServer::new(service.clone())))
            .add_service(taking_compressed!(MonitorServer::new(service)))
            .add_service(access.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(
                taking_compressed!(HealthServer::new(health)).max_decoding_message_size(HEALTH_MESSAGE_BYTES_MAX),
            )
            .add_service(webhooks.max_decoding_message_size(access::REQUEST_BYTES_MAX))
            .add_service(Reflection::<false>::new(machines.clone()))
            .add_service(Reflection::<true>::new(machines.clone()));
        let front =
            Front::new(own, self.guard.clone(), machines.clone(), self.features.subscriptions.clone(), stopped.clone());
        self.features.deployments.clone().serve(
            machines.clone(),
            projects::own_api(&self.host, front.clone()),
            stopped,
        );
        self.relayed_calls.open(front.clone());
        front
    }

    /// Routes for the peer port.
    pub fn for_peers(&self) -> Routes {
        let server =
            PeerServer::new(self.clone()).max_encoding_message_size(usize::MAX).max_decoding_message_size(usize::MAX);
        let limit = axum::middleware::map_request_with_state(self.host.ports.bounds.clone(), message_size::limit);
        let marks = MarksService::server(self.features.backups.clone(), self.host.clone());
        let enrollments = EnrollmentServer::new(self.clone()).max_decoding_message_size(enrollment::REQUEST_BYTES_MAX);
        let router = Routes::new(server).add_service(marks).add_service(enrollments).into_axum_router().layer(limit);
        let for_others = self.relayed_calls.clone();
        let host = self.host.clone();
        let forwarded = move |request| for_others.clone().answer(host.clone(), request);
        Routes::from(certificate::with_certificate_check(router.fallback(forwarded), &self.host))
    }
}
