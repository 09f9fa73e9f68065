//! Tests of a peer port with managed certificates, over real connections.

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{StreamExt as _, TryFutureExt as _, stream::BoxStream};
use telegraft_config::{
    managed::{
        AuthorityRole, HostCertificates, HostCredentials, ManagedAuthority,
        enrollment::{self, EnrollmentError},
    },
    settings::Settings,
    tls::{dial, stream::Stream},
};
use telegraft_server_controllers::Controllers;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tonic::transport::server::Connected as _;

use super::{ConnectionAcceptor, SilenceLimit, enrollment::connections_max, incoming::Connection};
use crate::connections::Ports;

const DAY: Duration = Duration::from_hours(24);
const TIMEOUT: Duration = Duration::from_secs(60);

fn create_credentials() -> HostCredentials {
    let now = SystemTime::now();
    HostCredentials::create(ManagedAuthority::create(AuthorityRole::Client, now).unwrap(), now).unwrap()
}

fn issue(credentials: &HostCredentials) -> Arc<HostCertificates> {
    Arc::new(HostCertificates::issue(credentials, &[], DAY, SystemTime::now()).unwrap())
}

/// Both ends of a connection.
struct Link {
    caller: Stream,
    callee: Connection,
}

impl Link {
    /// Whether the port still passes on what the caller sends.
    async fn is_open(&mut self) -> bool {
        self.caller.write_all(&[0; 64]).await.unwrap();
        self.caller.flush().await.unwrap();
        self.callee.read_exact(&mut [0; 32]).await.is_ok()
    }
}

struct Host {
    ports: Ports,
    address: String,
    connections: BoxStream<'static, io::Result<Connection>>,
    _controllers: Controllers,
}

impl Host {
    async fn start(certificates: &Arc<HostCertificates>) -> Self {
        let settings = Settings::default();
        let controllers = Controllers::new(mpsc::unbounded_channel().0);
        let ports = Ports::new(&settings).with_managed_tls(&settings, &controllers, certificates).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let acceptor = ConnectionAcceptor::new(listener, ports.peer.clone(), SilenceLimit::AtFirst(TIMEOUT));
        Self { ports, address, connections: acceptor.into_stream().boxed(), _controllers: controllers }
    }

    /// Accepts connections until `dialing` has ended.
    async fn accept<E>(&mut self, dialing: impl Future<Output = Result<Stream, E>>) -> Result<Link, E> {
        let mut dialing = Box::pin(dialing);
        let mut callee = tokio::select! {
            ended = &mut dialing => return Err(ended.err().expect("a dialer waits for the first byte")),
            connection = self.connections.next() => connection.unwrap().unwrap(),
        };
        callee.write_all(b"x").await.unwrap();
        callee.flush().await.unwrap();
        Ok(Link { caller: dialing.await?, callee })
    }

    async fn accept_member(&mut self, member: &Self) -> Link {
        let config = member.ports.peer.tls().unwrap().current().dialer.clone().unwrap();
        let address = self.address.clone();
        let socket = TcpStream::connect(&address).await.unwrap();
        self.accept(dial::handshake(socket, &address, config, TIMEOUT).map_ok(|(stream, _)| stream)).await.unwrap()
    }

    async fn accept_enrollment(&mut self, credentials: &HostCredentials) -> Result<Link, EnrollmentError> {
        let address = self.address.clone();
        self.accept(enrollment::open_stream(&address, credentials.client_authority.pin(), TIMEOUT)).await
    }
}

#[tokio::test]
async fn only_the_retirement_of_its_ca_closes_a_connection() {
    let mut credentials = create_credentials();
    let mut host = Host::start(&issue(&credentials)).await;
    let member = Host::start(&issue(&credentials)).await;
    let mut old_link = host.accept_member(&member).await;
    assert!(!old_link.callee.connect_info().is_enrollment());

    host.ports.replace_managed_certificates(&issue(&credentials)).unwrap();
    assert!(old_link.is_open().await);

    credentials.peer_authority = credentials.peer_authority.rotate(SystemTime::now()).unwrap();
    host.ports.replace_managed_certificates(&issue(&credentials)).unwrap();
    member.ports.replace_managed_certificates(&issue(&credentials)).unwrap();
    let mut new_link = host.accept_member(&member).await;
    assert!(old_link.is_open().await);

    credentials.peer_authority = credentials.peer_authority.without_earlier_cas();
    host.ports.replace_managed_certificates(&issue(&credentials)).unwrap();
    assert!(new_link.is_open().await);
    assert!(!old_link.is_open().await);
}

#[tokio::test]
async fn a_provisional_host_answers_enrollments_once_it_has_its_credentials() {
    let credentials = create_credentials();
    let mut host = Host::start(&Arc::new(HostCertificates::provisional(SystemTime::now()).unwrap())).await;
    assert!(matches!(host.accept_enrollment(&credentials).await, Err(EnrollmentError::Handshake(_))));

    host.ports.replace_managed_certificates(&issue(&credentials)).unwrap();
    assert_eq!(host.ports.peer.tls().unwrap().current().own.name.as_deref(), Some(credentials.name.as_str()));
    let link = host.accept_enrollment(&credentials).await.unwrap();
    let remote = link.callee.connect_info();
    assert!(remote.is_enrollment() && remote.is_on_peer_port() && remote.host_certificate_name().is_none());
}

#[tokio::test]
async fn enrollments_replace_each_other_and_may_send_little() {
    let credentials = create_credentials();
    let mut host = Host::start(&issue(&credentials)).await;
    let member = Host::start(&issue(&credentials)).await;
    let mut member_link = host.accept_member(&member).await;
    let mut links = Vec::new();
    for _ in 0..=connections_max(&host.ports.peer) {
        links.push(host.accept_enrollment(&credentials).await.unwrap());
    }
    let error = links[0].callee.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    assert!(links[1].is_open().await);
    assert!(member_link.is_open().await);

    let Link { mut caller, mut callee } = links.pop().unwrap();
    let send = async {
        caller.write_all(&vec![0; 20 << 10]).await?;
        caller.flush().await
    };
    let mut received = Vec::new();
    let (sent, read) = tokio::join!(send, callee.read_to_end(&mut received));
    sent.unwrap();
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
}

#[tokio::test]
async fn an_expired_managed_certificate_is_not_to_be_replaced_by_hand() {
    let credentials = create_credentials();
    let host = Host::start(&issue(&credentials)).await;
    assert!(host.ports.all().iter().all(|port| port.tls().unwrap().conditions().is_empty()));

    let expired = HostCertificates::issue(&credentials, &[], DAY, SystemTime::now() - DAY * 2).unwrap();
    host.ports.replace_managed_certificates(&Arc::new(expired)).unwrap();
    for port in host.ports.all() {
        let warnings = port.tls().unwrap().expiry_warnings();
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].message.contains("managed") && !warnings[0].message.contains("certs renew"));
    }
}
