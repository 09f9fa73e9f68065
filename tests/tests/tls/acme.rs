//! Certificates that the cluster orders from Pebble, the test CA of Let's Encrypt. It and its DNS server run on
//! loopback.

use std::{
    env,
    fs::{self, File},
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Child, Command},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use telegraft_tests::{
    handshake::Handshake,
    polling::{PATIENCE, until},
    ports::PortBlock,
    process,
};

use super::site::{Site, failed, text};

const DOMAIN: &str = "shop.test";

/// One of Pebble's programs, which ends when it is dropped.
struct Program(Child);

impl Program {
    fn start(site: &Site, name: &str, arguments: &[&str]) -> Result<Self> {
        let mut folders: Vec<_> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
        folders.push(Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("pebble/usr/bin"));
        let folder = folders.iter().find(|folder| folder.join("pebble-challtestsrv").is_file());
        let mut command = Command::new(folder.context("there is no pebble: run `make setup-pebble`")?.join(name));
        let log = File::create(site.cluster.folder()?.join(format!("{name}.log")))?;
        command.args(arguments).stdout(log.try_clone()?).stderr(log);
        // So the first order has a challenge, and a renewal has none.
        command.env("PEBBLE_AUTHZREUSE", "100").env("PEBBLE_VA_NOSLEEP", "1");
        Ok(Self(process::spawn(command)?))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts a CA that finds every name at host 3, and whose certificates last for seconds.
fn pebble(site: &Site, address: SocketAddr, ports: &PortBlock) -> Result<[Program; 2]> {
    let dns = ports.addresses(2).client.to_string();
    let management = ports.addresses(2).http.to_string();
    let file = site.cluster.folder()?.join("pebble.json");
    let port = site.cluster.host(3)?.addresses().client.port();
    let settings = json!({ "pebble": {
        "listenAddress": address, "tlsPort": port, "httpPort": port, "certificateValidityPeriod": 9,
        "certificate": site.of_host(4).join("server.pem"), "privateKey": site.of_host(4).join("server.key"),
    }});
    fs::write(&file, settings.to_string())?;
    let only_dns =
        ["-dns01", &dns, "-management", &management, "-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="];
    Ok([
        Program::start(site, "pebble-challtestsrv", &only_dns)?,
        Program::start(site, "pebble", &["-strict", "-config", text(&file), "-dnsserver", &dns])?,
    ])
}

/// Waits until all hosts present the same certificate of Pebble, other than `old`.
async fn shared(site: &Site, old: Option<&Handshake>) -> Result<Handshake> {
    until("one certificate on all hosts", 2 * PATIENCE, async || {
        let at = async |id| Handshake::with(site.cluster.host(id)?.addresses().client, DOMAIN, "h2").await;
        let first = at(1).await?;
        ensure!(first.has(b"Pebble") && first.has(DOMAIN.as_bytes()) && Some(&first) != old, "it is not new");
        ensure!(at(2).await? == first && at(3).await? == first, "the hosts differ");
        Ok(first)
    })
    .await
}

/// Starts the hosts that are not running, and creates a cluster that orders at once. It is not healthy before that has
/// succeeded.
async fn create_without_certificate(site: &mut Site) -> Result<()> {
    for id in site.cluster.ids() {
        let host = site.cluster.host_mut(id)?;
        if !host.is_running() {
            host.start()?;
        }
    }
    for id in site.cluster.ids() {
        site.wait_for_status(id, "belongs to no cluster yet").await?;
    }
    site.ask(1, &["cluster", "init"]).await?.json()?;
    until("three voters", PATIENCE, async || {
        let hosts = site.hosts().await?;
        ensure!(hosts.iter().filter(|host| host["votes"].as_u64() >= Some(2)).count() == 3, "{hosts:?}");
        Ok(())
    })
    .await?;
    site.ask(1, &["machine", "create", "shop"]).await?.json().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_cannot_reach_the_ca_is_named_and_another_one_orders_after_the_pause() -> Result<()> {
    let mut site = Site::prepare(3).await?;
    let ports = PortBlock::reserve()?;
    let ca = ports.addresses(1).client;
    let key_file = site.cluster.folder()?.join("secrets.key");
    fs::write(&key_file, "ab".repeat(32))?;
    // A short stall must not cost host 1 its leadership.
    let keys = format!(
        "[tls.acme]\nurl = 'https://{ca}/dir'\ndomains = ['{DOMAIN}']\nretry_time = '15s'\n\
         [secrets]\nkey_file = {key_file:?}\n[raft]\nelection_min = '2s'\nelection_max = '4s'"
    );
    (1..=3).try_for_each(|id| site.configure(id, id, &keys))?;
    let _programs = pebble(&site, ca, &ports)?;
    // Host 1, which founds the cluster and so leads the directory, does not trust the CA.
    site.cluster.host_mut(1)?.start()?;
    process::set_variable("SSL_CERT_FILE", text(&site.client_ca()));
    create_without_certificate(&mut site).await?;

    site.wait_for_status(2, "an order has failed on host 1").await?;
    site.wait_for_status(2, "host 1 cannot order a certificate").await?;
    shared(&site, None).await?;
    // Neither the runtime's retries nor the move of the duty have caused an attempt within the pause.
    let attempts = site.cluster.host(1)?.output()?.matches("ordering a certificate").count();
    ensure!(attempts == 1, "host 1 has made {attempts} attempts");
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_orders_and_renews_one_certificate_and_reports_a_failing_ca() -> Result<()> {
    let mut site = Site::prepare(3).await?;
    let ports = PortBlock::reserve()?;
    let ca = ports.addresses(1).client;
    let key_file = site.cluster.folder()?.join("secrets.key");
    let [old_key, new_key] = ["ab", "cd"].map(|digits| digits.repeat(32));
    fs::write(&key_file, &old_key)?;
    // A CA has no client certificate.
    let keys = format!(
        "require_client_cert = true\n[tls.acme]\nurl = 'https://{ca}/dir'\ndomains = ['{DOMAIN}']\nretry_time = '2s'\n\
         [secrets]\nkey_file = {key_file:?}"
    );
    (1..=3).try_for_each(|id| site.configure(id, id, &keys))?;
    process::set_variable("SSL_CERT_FILE", text(&site.client_ca()));

    let hanging = TcpListener::bind(ca)?;
    create_without_certificate(&mut site).await?;
    site.wait_for_status(1, "is missing: an order has failed").await?;
    ensure!(site.ask(1, &["status"]).await?.json().is_err(), "a missing certificate does not fail `status`");
    failed(&site.ask(1, &["machine", "create", "_acme"]).await?, 1, &["begins with a letter or a digit"])?;
    drop(hanging);

    let programs = pebble(&site, ca, &ports)?;
    // The pause has grown meanwhile. Without the secret, there is none.
    site.ask(1, &["secret", "remove", DOMAIN, "--machine", "_acme"]).await?.json()?;
    let first = shared(&site, None).await?;
    ensure!(shared(&site, Some(&first)).await?.asks, "the public name needs no client certificate");

    drop(programs);
    site.wait_for_status(1, "an order has failed").await?;
    until("the metric", PATIENCE, async || {
        ensure!(site.https(2, "/metrics").await?.contains("\ntelegraft_tls_certificates_due 1\n"));
        Ok(())
    })
    .await?;

    fs::write(&key_file, format!("{new_key}\n{old_key}"))?;
    until("a new key", PATIENCE, async || site.ask(1, &["secret", "reencrypt"]).await?.json()).await?;
    fs::write(&key_file, new_key)?;
    site.restart(3)?;
    shared(&site, None).await?;
    let mut grep = Command::new("grep");
    grep.args(["-rq", "PRIVATE KEY"]).args([site.cluster.host(1)?.data_dir(), site.cluster.host(1)?.log_file()]);
    ensure!(!grep.status()?.success(), "a key is not encrypted");
    site.cluster.passed()
}
