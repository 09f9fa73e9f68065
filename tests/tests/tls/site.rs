//! A cluster with a folder of certificates, which the tests use through the command line and through rustls.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, telegraft},
    polling::{PATIENCE, until},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::{CryptoProvider, ring},
        pki_types::{CertificateDer, pem::PemObject as _},
    },
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// The beginning of the part of a host's settings that the tests change.
const TLS_TABLE: &str = "\n[tls]\n";

/// Runs `telegraft certs` on a folder.
pub async fn certs(folder: &Path, arguments: &[&str]) -> Result<Ran> {
    telegraft(&[&["certs"], arguments, &["--json", "--folder", text(folder)]].concat()).await
}

#[expect(deprecated, reason = "the hosts use this provider too")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_default()
}

/// Checks that a command has failed with this exit code, and has said all of `parts`.
pub fn failed(ran: &Ran, code: i32, parts: &[&str]) -> Result<()> {
    let says = |part: &&str| ran.stdout.contains(part) || ran.stderr.contains(part);
    ensure!(ran.code == code && parts.iter().all(says), "not {code} with {parts:?}: {ran:?}");
    Ok(())
}

pub struct Site {
    pub cluster: Cluster,
    /// The folder with the certificates of `host-1` to `host-4`, and of the client `alice`.
    pub certs: PathBuf,
}

impl Site {
    /// Prepares hosts with TLS on all ports, and starts none.
    pub async fn prepare(hosts: u64) -> Result<Self> {
        let site = Self::beside(Cluster::prepare(Plan { hosts, ..Plan::default() }).await?).await?;
        (1..=hosts).try_for_each(|id| site.configure(id, id, ""))?;
        Ok(site)
    }

    /// Creates the certificates for a cluster.
    pub async fn beside(cluster: Cluster) -> Result<Self> {
        let site = Self { certs: cluster.folder()?.join("certs"), cluster };
        let hosts: Vec<String> = (1..=4).map(|id| format!("--for-host=host-{id}=127.0.0.1")).collect();
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        certs(&site.certs, &[&["create", "--for-client", "alice"], &hosts[..]].concat()).await?.json()?;
        Ok(site)
    }

    /// Starts hosts with TLS, and creates their cluster.
    pub async fn start(hosts: u64) -> Result<Self> {
        let mut site = Self::prepare(hosts).await?;
        site.create().await?;
        Ok(site)
    }

    /// Starts the hosts that are not running, and creates the cluster.
    pub async fn create(&mut self) -> Result<()> {
        for id in self.cluster.ids() {
            let host = self.cluster.host_mut(id)?;
            if !host.is_running() {
                host.start()?;
            }
        }
        for id in self.cluster.ids() {
            self.wait_for_status(id, "belongs to no cluster yet").await?;
        }
        self.ask(1, &["cluster", "init"]).await?.json()?;
        self.wait_until_healthy().await
    }

    /// Gives host `id` the certificates of `host-{of}` and further keys of `[tls]`, from its next start on.
    pub fn configure(&self, id: u64, of: u64, keys: &str) -> Result<()> {
        let config = self.cluster.host(id)?.config();
        let settings = fs::read_to_string(&config)?;
        let others = settings.split(TLS_TABLE).next().unwrap_or_default();
        Ok(fs::write(config, format!("{others}{TLS_TABLE}folder = {:?}\n{keys}\n", self.of_host(of)))?)
    }

    pub fn restart(&mut self, id: u64) -> Result<()> {
        let host = self.cluster.host_mut(id)?;
        host.terminate(PATIENCE)?;
        host.start()
    }

    pub fn of_host(&self, id: u64) -> PathBuf {
        self.certs.join(format!("hosts/host-{id}"))
    }

    pub fn client_ca(&self) -> PathBuf {
        self.certs.join("client-ca.pem")
    }

    /// Runs the command line against a host, with nothing but these arguments.
    pub async fn bare(&self, id: u64, arguments: &[&str]) -> Result<Ran> {
        let address = self.cluster.host(id)?.addresses().client.to_string();
        telegraft(&[&["--host", &address, "--timeout", "20s"], arguments].concat()).await
    }

    /// Runs the command line with the certificate `{stem}.pem` and its key.
    pub async fn ask_as(&self, stem: &Path, id: u64, arguments: &[&str]) -> Result<Ran> {
        let ca = self.client_ca();
        let cert = stem.with_extension("pem");
        let key = stem.with_extension("key");
        self.bare(id, &[&["--json", "--ca", text(&ca), "--cert", text(&cert), "--key", text(&key)], arguments].concat())
            .await
    }

    /// Runs the command line as `alice`, with JSON.
    pub async fn ask(&self, id: u64, arguments: &[&str]) -> Result<Ran> {
        self.ask_as(&self.certs.join("clients/alice/client"), id, arguments).await
    }

    /// Waits until `telegraft status` says something.
    pub async fn wait_for_status(&self, id: u64, part: &str) -> Result<()> {
        until(part, PATIENCE, async || {
            let status = self.ask(id, &["status"]).await?;
            ensure!(status.stdout.contains(part), "{status:?}");
            Ok(())
        })
        .await
    }

    /// Waits until all hosts are connected and vote, and `telegraft status` finds no problem.
    pub async fn wait_until_healthy(&self) -> Result<()> {
        until("a healthy cluster", PATIENCE, async || {
            let hosts = self.hosts().await?;
            let is_ready = |host: &Value| host["connected"] == true && host["votes"].as_u64() >= Some(2);
            ensure!(hosts.len() == self.cluster.ids().len() && hosts.iter().all(is_ready), "{hosts:?}");
            self.ask(1, &["status"]).await?.json().map(drop)
        })
        .await
    }

    /// The members, as host 1 lists them.
    pub async fn hosts(&self) -> Result<Vec<Value>> {
        let listed = self.ask(1, &["cluster", "hosts"]).await?.json()?;
        listed["hosts"].as_array().cloned().context("no hosts")
    }

    /// Connects with TLS and without a certificate, and offers one protocol.
    pub async fn connect(&self, address: SocketAddr, protocol: &str) -> Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.client_ca())?)?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        let socket = TcpStream::connect(address).await?;
        Ok(TlsConnector::from(Arc::new(config)).connect(address.ip().into(), socket).await?)
    }

    /// Gets a page from a host's HTTP port, with its head.
    pub async fn https(&self, id: u64, path: &str) -> Result<String> {
        let mut stream = self.connect(self.cluster.host(id)?.addresses().http, "http/1.1").await?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: host\r\nConnection: close\r\n\r\n").as_bytes()).await?;
        let mut page = String::new();
        tokio::time::timeout(PATIENCE, stream.read_to_string(&mut page)).await??;
        Ok(page)
    }

    /// The value of `telegraft_tls_{name}` for a port.
    pub async fn metric(&self, id: u64, name: &str, port: &str) -> Result<u64> {
        let page = self.https(id, "/metrics").await?;
        let series = format!("telegraft_tls_{name}{{port=\"{port}\"}} ");
        Ok(page
            .lines()
            .find_map(|line| line.strip_prefix(&series))
            .with_context(|| format!("no {series}in {page}"))?
            .parse()?)
    }
}

/// A gRPC connection with tonic's own TLS, which presents the certificate `{stem}.pem`, if any.
pub fn channel(address: SocketAddr, ca: &Path, stem: Option<&Path>) -> Result<Channel> {
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(fs::read(ca)?));
    if let Some(stem) = stem {
        let cert = fs::read(stem.with_extension("pem"))?;
        let key = fs::read(stem.with_extension("key"))?;
        tls = tls.identity(Identity::from_pem(cert, key));
    }
    Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?.timeout(PATIENCE).connect_lazy())
}
