//! The services of a host that does not belong to a cluster: `telegraft cluster init`, status, and for all other calls
//! the reason why it cannot serve them.

use std::{
    future::ready,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Router, http::StatusCode, routing::get};
use telegraft_proto::v1::{
    BalanceMachines, BalancedMachines, ChangeHost, ChangedHost, GetStatus, Healing, HostList, HostStatus, InitCluster,
    InitializedCluster, ListHosts, TransferLeadership, TransferredLeadership,
    cluster_server::{Cluster, ClusterServer},
};
use telegraft_server_access::{credentials::Authenticator, guard::Guard};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::membership::newcomer::Newcomer;
use telegraft_server_member::{
    calling::identity::{claimed_address, has_host_identity},
    host::live_settings::LiveSettings,
};
use telegraft_server_transport::{
    connections::Ports,
    listen::{self, ConnectionAcceptor},
};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tonic::{Request, Response, Status, metadata::MetadataMap, service::Routes};

use crate::{checks::guard, front::Front, peer::enrollment::is_enrollment, web::Web};

/// The beginning of the paths of the service for other hosts.
const PEER: &str = "/telegraft.internal.v1.Peer/";
/// Time limit for closing connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The servers of a host that waits to become a member.
pub struct WaitingServers {
    /// The servers for clients and monitoring.
    servers: Servers,
    /// The server for other hosts; `None` once it has left the port.
    peers: Option<Servers>,
}

/// Servers that stop together.
struct Servers {
    stop: watch::Sender<()>,
    tasks: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Servers {
    /// Answers the calls under way, then closes all connections: a client that kept one would never reach the servers
    /// that follow.
    async fn stop(self) {
        drop(self.stop);
        let _ = tokio::time::timeout(STOP_TIMEOUT, futures::future::join_all(self.tasks)).await;
    }
}

#[derive(Clone)]
struct Service {
    newcomer: Arc<Newcomer>,
    started: Instant,
    address: String,
}

impl WaitingServers {
    /// Starts serving on the host's ports. `address` is where clients reach the host.
    pub fn start(
        newcomer: Arc<Newcomer>,
        [client, peer, http]: [TcpListener; 3],
        ports: &Ports,
        address: String,
        live: &Arc<LiveSettings>,
        authenticator: Arc<Authenticator>,
    ) -> Self {
        let service = Service { newcomer, started: Instant::now(), address };
        let (stop, stopped) = watch::channel(());
        let (stop_peers, peers_stopped) = watch::channel(());
        let refusing = service.clone();
        let guard = axum::middleware::from_fn_with_state(Guard::without_cluster(authenticator), guard::without_cluster);
        let refuse = move || ready(refusing.refusal());
        let router = Routes::new(ClusterServer::new(service.clone())).into_axum_router().layer(guard);
        let router = router.fallback(refuse);
        let newcomer_for_health = service.newcomer.clone();
        let health = Router::new().route("/livez", get(async || "ok\n")).route(
            "/readyz",
            get(move || {
                let why = format!("not ready: {}\n", newcomer_for_health.wait_reason());
                async move { (StatusCode::SERVICE_UNAVAILABLE, why) }
            }),
        );
        let clients = ConnectionAcceptor::new(client, ports.client.clone(), listen::FIRST_BYTE_LIMIT);
        let monitoring = ConnectionAcceptor::new(http, ports.http.clone(), listen::MONITORING_IDLE_LIMIT);
        let others = ConnectionAcceptor::new(peer, ports.peer.clone(), listen::FIRST_BYTE_LIMIT);
        let refuse = move |request| ready(service.refuse_peer(request));
        let for_peers = Routes::from(Router::new().fallback(refuse)).prepare();
        let tasks = vec![
            spawn_request_task(listen::serve_clients(
                clients,
                Web::new(Front::from_routes(Routes::from(router)), live, None),
                stopped.clone(),
            )),
            spawn_request_task(listen::serve_http(monitoring, health, stopped)),
        ];
        let peer_tasks = vec![spawn_request_task(listen::serve_clients(others, for_peers, peers_stopped))];
        let peers = Some(Servers { stop: stop_peers, tasks: peer_tasks });
        Self { servers: Servers { stop, tasks }, peers }
    }

    /// Leaves the peer port to the servers that follow.
    pub async fn leave_peer_port(&mut self) {
        if let Some(peers) = self.peers.take() {
            peers.stop().await;
        }
    }

    /// Answers the calls under way, and stops all servers.
    pub async fn stop(self) {
        self.servers.stop().await;
    }
}

fn still_starting() -> Refusal {
    Refusal::new(Cause::StartingOrStopping, "it is a member and is still starting")
}

impl Service {
    fn refusal(&self) -> Refusal {
        Refusal::new(Cause::NoCluster, self.newcomer.wait_reason())
    }

    /// The refusal of a call on the peer port. No message is read.
    fn refuse_peer(&self, request: axum::extract::Request) -> Refusal {
        match is_enrollment(&request) {
            Ok(false) => {}
            Ok(true) if self.newcomer.member().is_some() => return still_starting(),
            Ok(true) => return Refusal::new(Cause::NoCluster, "it belongs to no cluster yet"),
            Err(refusal) => return refusal,
        }
        let (head, _) = request.into_parts();
        match head.uri.path().strip_prefix(PEER) {
            Some("Raft") => {
                if let Some(address) = claimed_address(&MetadataMap::from_headers(head.headers)) {
                    self.newcomer.record_call_from_member(address);
                }
                self.refusal()
            }
            Some("Join") if self.newcomer.member().is_some() => still_starting(),
            Some("Join") => {
                let message = "it belongs to no cluster yet. If that host was a member before, its data folder is missing: is \
                               the disk mounted? Only if it is new and there is no cluster, create one there with \
                               `telegraft cluster init`";
                Refusal::new(Cause::NoCluster, message)
            }
            None if !has_host_identity(&head.headers) => {
                Refusal::new(Cause::WrongCluster, "this port serves only other hosts")
            }
            // Other hosts also relay their clients' calls to this address if a member has had it.
            _ => self.refusal(),
        }
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn init(&self, request: Request<InitCluster>) -> Result<Response<InitializedCluster>, Status> {
        let member = self.newcomer.create_cluster(request.into_inner().name).await?;
        Ok(Response::new(InitializedCluster {
            cluster_id: member.cluster_id.to_string(),
            name: member.cluster,
            host_id: member.host_id,
        }))
    }

    async fn status(&self, _: Request<GetStatus>) -> Result<Response<HostStatus>, Status> {
        let member = self.newcomer.member();
        Ok(Response::new(HostStatus {
            cluster: member.map(|member| member.cluster.clone()).unwrap_or_default(),
            cluster_id: member.map(|member| member.cluster_id.to_string()).unwrap_or_default(),
            host_id: member.map_or(0, |member| member.host_id),
            client_address: self.address.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            waiting: self.newcomer.wait_reason(),
            ..HostStatus::default()
        }))
    }

    async fn transfer_leader(&self, _: Request<TransferLeadership>) -> Result<Response<TransferredLeadership>, Status> {
        Err(self.refusal().into())
    }

    async fn hosts(&self, _: Request<ListHosts>) -> Result<Response<HostList>, Status> {
        Err(self.refusal().into())
    }

    async fn change_host(&self, _: Request<ChangeHost>) -> Result<Response<ChangedHost>, Status> {
        Err(self.refusal().into())
    }

    async fn set_healing(&self, _: Request<Healing>) -> Result<Response<Healing>, Status> {
        Err(self.refusal().into())
    }

    async fn balance(&self, _: Request<BalanceMachines>) -> Result<Response<BalancedMachines>, Status> {
        Err(self.refusal().into())
    }
}
