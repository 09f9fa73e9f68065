//! The services of a host that does not belong to a cluster: `telegraft cluster init`, status, and for all other calls
//! the reason why it cannot serve them.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use axum::{Router, http::StatusCode, routing::get};
use parking_lot::Mutex;
use telegraft_config::settings::Settings;
use telegraft_proto::{
    internal::{
        ConditionReply, ConditionRequest, ForwardReply, ForwardRequest, JoinReply, JoinRequest, MembersReply,
        MembersRequest, NeededModulesReply, NeededModulesRequest, RaftEnd, RaftFrames, ReadReply, ReadRequest,
        ServicesReply, ServicesRequest, SnapshotChunk, SnapshotInfo, SnapshotRequest, StateForRequest, TransferReply,
        TransferRequest,
        peer_server::{Peer, PeerServer},
    },
    v1::{
        BalanceMachines, BalancedMachines, ChangeHost, ChangedHost, GetStatus, HostList, HostStatus, InitCluster,
        InitializedCluster, ListHosts, TransferLeadership, TransferredLeadership,
        cluster_server::{Cluster, ClusterServer},
    },
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
};
use tonic::{Request, Response, Status, Streaming, body::Body, service::Routes};

use super::{
    front::{Front, guard},
    web::Web,
};
use crate::{
    access::credentials::Authenticator,
    host::identity::Membership,
    refusal::{Cause, Refusal},
    transport::{
        connections::Ports,
        listen::{self, Incoming},
        peers::identity::{claimed_address, is_introduced},
    },
};

/// Message of a host that has no data and no cluster to join.
pub const ALONE: &str = "this host belongs to no cluster yet. If it is new, create a cluster with `telegraft cluster init`, or \
                         start it with `--join` and the peer address of a member. If it was a member before, do not run \
                         `init`: its data folder is missing (is the disk mounted?). If the data is lost, run `telegraft cluster replace` \
                         with its old id on another host, and start it with `--join`";

/// How long a host counts as expected after a member has opened a stream to it. Members try twice a second.
const EXPECTED_LASTS: Duration = Duration::from_secs(3);

/// Time after the start within which a member would have done so. A host that knows no others creates no cluster before.
const EXPECTED_WITHIN: Duration = Duration::from_millis(750);

/// Time limit for closing connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to create a cluster.
pub struct CreateRequest {
    /// The cluster's name. Empty: the name in the settings.
    pub name: String,
    /// Receives the host's membership, or the reason why no cluster was created.
    pub answer: oneshot::Sender<Result<Membership, String>>,
}

/// The servers of a host that waits to become a member.
pub struct Waiting {
    /// Publishes why the host waits, and what to do.
    pub why: Arc<watch::Sender<String>>,
    /// Requests to create a cluster.
    pub create_requests: mpsc::Receiver<CreateRequest>,
    /// Says what to do when a cluster has a member at the address of this host, which knows no cluster.
    pub expected: mpsc::Receiver<String>,
    member: Arc<OnceLock<Membership>>,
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
    why: Arc<watch::Sender<String>>,
    member: Arc<OnceLock<Membership>>,
    create_requests: mpsc::Sender<CreateRequest>,
    tell_expected: mpsc::Sender<String>,
    started: Instant,
    address: String,
    /// The earliest time at which a cluster is created.
    creates_from: Instant,
    /// The peer address of the member that has last opened a stream to this host, and when.
    expected_by: Arc<Mutex<Option<(String, Instant)>>>,
}

impl Waiting {
    /// Starts serving on the host's ports. `address` is where clients reach the host.
    pub fn start(
        client: TcpListener,
        peer: TcpListener,
        http: TcpListener,
        ports: &Ports,
        address: String,
        settings: &Settings,
        authenticator: Arc<Authenticator>,
    ) -> Self {
        let why = Arc::new(watch::Sender::new(ALONE.to_owned()));
        let (create_requests, asked) = mpsc::channel(1);
        let (tell_expected, expected) = mpsc::channel(1);
        let member = Arc::<OnceLock<Membership>>::default();
        let (started, expected_by) = (Instant::now(), Arc::default());
        let knows_hosts = !settings.hosts.is_empty() || !settings.join.is_empty();
        let creates_from = if knows_hosts { started } else { started + EXPECTED_WITHIN };
        let service = Service {
            why: why.clone(),
            member: member.clone(),
            create_requests,
            tell_expected,
            started,
            address,
            creates_from,
            expected_by,
        };
        let (stop, stopped) = watch::channel(());
        let (stop_peers, peers_stopped) = watch::channel(());
        let refusing = service.clone();
        let guard = axum::middleware::from_fn_with_state(authenticator, guard::without_cluster);
        let refuse = |is_peer_port: bool| {
            let service = refusing.clone();
            tower::service_fn(move |request: axum::extract::Request| {
                let refusal = match is_peer_port && !is_introduced(request.headers()) {
                    true => Refusal::new(Cause::WrongCluster, "this port serves only other hosts"),
                    false => service.refusal(),
                };
                std::future::ready(Ok::<_, Infallible>(Status::from(refusal).into_http::<Body>()))
            })
        };
        let router = Routes::new(ClusterServer::new(service.clone())).into_axum_router().layer(guard);
        let router = router.fallback_service(refuse(false));
        let told = service.clone();
        let health = Router::new().route("/livez", get(async || "ok\n")).route(
            "/readyz",
            get(move || {
                let why = format!("not ready: {}\n", told.why());
                async move { (StatusCode::SERVICE_UNAVAILABLE, why) }
            }),
        );
        let clients = Incoming::new(client, ports.client.clone(), listen::FIRST_BYTE);
        let monitoring = Incoming::new(http, ports.http.clone(), listen::BETWEEN_REQUESTS);
        let others = Incoming::new(peer, ports.peer.clone(), listen::FIRST_BYTE);
        // Other hosts relay their clients' calls to this address if a member has had it.
        let for_peers = Routes::new(PeerServer::new(service)).into_axum_router().fallback_service(refuse(true));
        let for_peers = Routes::from(for_peers).prepare();
        let tasks = vec![
            tokio::spawn(listen::serve_clients(
                clients,
                Web::new(Front::of(Routes::from(router)), settings, None),
                stopped.clone(),
            )),
            tokio::spawn(listen::serve_http(monitoring, health, stopped)),
        ];
        let peer_tasks = vec![tokio::spawn(listen::serve_clients(others, for_peers, peers_stopped))];
        let peers = Some(Servers { stop: stop_peers, tasks: peer_tasks });
        Self { why, create_requests: asked, expected, member, servers: Servers { stop, tasks }, peers }
    }

    /// Reports that the host is a member and is starting. It accepts no more requests to create a cluster.
    pub fn is_member(&mut self, member: &Membership) {
        let _ = self.member.set(member.clone());
        self.why.send_replace("this host is a member of its cluster and is starting: try again soon".to_owned());
        self.create_requests.close();
        while self.create_requests.try_recv().is_ok() {}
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

impl Service {
    fn refusal(&self) -> Refusal {
        Refusal::new(Cause::NoCluster, self.why())
    }

    /// Why this host waits, and what to do.
    fn why(&self) -> String {
        self.expected().unwrap_or_else(|| self.why.borrow().clone())
    }

    /// What to do if this host asks no others, although a cluster has a member at its address. Only they know that it was one.
    fn expected(&self) -> Option<String> {
        let expected_by = self.expected_by.lock();
        let (address, at) = expected_by.as_ref()?;
        (at.elapsed() < EXPECTED_LASTS && *self.why.borrow() == ALONE).then(|| {
            format!(
                "the cluster of the host at {address} has a member at this host's address, but this host does not have that \
                 member's data folder. Is the disk mounted, and is `data_dir` right? If the data is lost, run `telegraft cluster \
                 replace` with the member's id on another host, and start this one with `--join {address}`. If that cluster \
                 was given up, stop its remaining hosts before you create another one"
            )
        })
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn init(&self, request: Request<InitCluster>) -> Result<Response<InitializedCluster>, Status> {
        tokio::time::sleep_until(self.creates_from.into()).await;
        if let Some(why) = self.expected() {
            return Err(Refusal::new(Cause::NotChanged, why).into());
        }
        let (answer, created) = oneshot::channel();
        let create = CreateRequest { name: request.into_inner().name, answer };
        let stopping = || Refusal::new(Cause::Stopping, "this host is joining a cluster, or stopping");
        self.create_requests.send(create).await.map_err(|_| stopping())?;
        let created = created.await.map_err(|_| stopping())?;
        let member = created.map_err(|why| Refusal::new(Cause::NotChanged, why))?;
        Ok(Response::new(InitializedCluster {
            cluster_id: member.cluster_id.to_string(),
            name: member.cluster,
            host_id: member.host_id,
        }))
    }

    async fn status(&self, _: Request<GetStatus>) -> Result<Response<HostStatus>, Status> {
        let member = self.member.get();
        Ok(Response::new(HostStatus {
            cluster: member.map(|member| member.cluster.clone()).unwrap_or_default(),
            cluster_id: member.map(|member| member.cluster_id.to_string()).unwrap_or_default(),
            host_id: member.map_or(0, |member| member.host_id),
            client_address: self.address.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            waiting: self.why(),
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

    async fn balance(&self, _: Request<BalanceMachines>) -> Result<Response<BalancedMachines>, Status> {
        Err(self.refusal().into())
    }
}

#[tonic::async_trait]
impl Peer for Service {
    async fn raft(&self, request: Request<Streaming<RaftFrames>>) -> Result<Response<RaftEnd>, Status> {
        if let Some(address) = claimed_address(request.metadata()) {
            let by = (address.to_owned(), Instant::now());
            let before = self.expected_by.lock().replace(by);
            if let Some(why) = self.expected().filter(|_| before.is_none()) {
                tracing::error!("{why}");
                // There is room for this one message.
                let _ = self.tell_expected.try_send(why);
            }
        }
        Err(self.refusal().into())
    }

    type ForwardStream = tokio_stream::Empty<Result<ForwardReply, Status>>;

    async fn forward(&self, _: Request<Streaming<ForwardRequest>>) -> Result<Response<Self::ForwardStream>, Status> {
        Err(self.refusal().into())
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        Err(self.refusal().into())
    }

    async fn condition(&self, _: Request<ConditionRequest>) -> Result<Response<ConditionReply>, Status> {
        Err(self.refusal().into())
    }

    type SnapshotStream = tokio_stream::Empty<Result<SnapshotChunk, Status>>;

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(self.refusal().into())
    }

    async fn members(&self, _: Request<MembersRequest>) -> Result<Response<MembersReply>, Status> {
        Err(self.refusal().into())
    }

    async fn state_for(&self, _: Request<StateForRequest>) -> Result<Response<SnapshotInfo>, Status> {
        Err(self.refusal().into())
    }

    async fn read(&self, _: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        Err(self.refusal().into())
    }

    async fn needed_modules(&self, _: Request<NeededModulesRequest>) -> Result<Response<NeededModulesReply>, Status> {
        Err(self.refusal().into())
    }

    async fn services(&self, _: Request<ServicesRequest>) -> Result<Response<ServicesReply>, Status> {
        Err(self.refusal().into())
    }

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        if self.member.get().is_some() {
            return Err(Refusal::new(Cause::Stopping, "it is a member and is still starting").into());
        }
        let message = "it belongs to no cluster yet. If that host was a member before, its data folder is missing: is the disk \
                       mounted? Only if it is new and there is no cluster, create one there with `telegraft cluster init`";
        Err(Refusal::new(Cause::NoCluster, message).into())
    }
}
