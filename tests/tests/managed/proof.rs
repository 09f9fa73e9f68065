//! Five hosts with certificates of seconds serve through renewals, kills and a rotation of both CAs. Then all of them
//! are lost, and the cluster comes back from its recovery file and its backups.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use telegraft_client::{Client, Options};
use telegraft_tests::{handshake::Handshake, polling::until};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};
use tonic::transport::{Certificate, ClientTlsConfig};

use super::{
    fleet::{Fleet, LONG, SHORT_CERTIFICATES},
    load::{Load, ensure_all_stored},
};
use crate::tls::site::text;

const HOSTS: u64 = 5;
const SECRET: &str = "the-key-for-payments";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hosts_serve_through_a_renewal_and_a_rotation_and_are_restored() -> Result<()> {
    prove(2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hosts_serve_through_many_renewals_and_a_rotation_and_are_restored() -> Result<()> {
    prove(10).await
}

/// In each of the `rounds`, all hosts renew their certificates, and some are killed.
async fn prove(rounds: u64) -> Result<()> {
    let mut fleet = Fleet::start_cluster(HOSTS, SHORT_CERTIFICATES).await?;
    let options = set_up_application(&fleet).await?;
    let client = connect(&fleet, &options)?;
    let load = Load::start(&client);
    let disturbance = disturb(&mut fleet, &load, rounds).await;
    // A failed call comes first, because it also ends the disturbance.
    let acknowledged = load.finish().await?;
    disturbance?;
    ensure_all_stored(&client, &acknowledged).await?;
    println!("{} writes through {} observed renewals, and no failed call", acknowledged.len(), rounds * HOSTS);

    let server = TcpListener::bind("127.0.0.1:0").await?;
    set_secret(&fleet, &server).await?;
    until_saved(&fleet).await?;
    fleet.until_done(1, "cluster profile rotated.toml").await?;
    lose_and_restore(&mut fleet).await?;

    // The application still has the first CA and its token, and the profile has only the rotated CA.
    ensure_all_stored(&connect(&fleet, &options)?, &acknowledged).await?;
    ensure!(fleet.run_as("rotated.toml", 3, "whoami --json").await?.json()?["principal"] == "admin");
    ensure_secret_is_sent(&fleet, &server).await?;
    fleet.cluster.passed()
}

/// Gives the cluster its modules and its backups, and returns the credentials of an application.
async fn set_up_application(fleet: &Fleet) -> Result<Options> {
    fleet.install_kv().await?;
    fs::write(fleet.file("teller.wasm"), telegraft_modules::TELLER)?;
    fleet.ask(1, "machine create teller --module teller.wasm --replicas 1").await?;
    let backups = fleet.file("backups");
    fs::create_dir(&backups)?;
    fleet.until_done(1, &format!("cluster config backups.folder={} backups.log_interval=1s", text(&backups))).await?;
    let created = fleet.ask(1, "token create shop --role write --role read").await?;
    let token = created["token"].as_str().context("no token")?;
    fs::write(fleet.file("shop.token"), token)?;
    for number in 1..=HOSTS {
        fleet.until_done(number, "whoami --token-file shop.token").await?;
    }
    let ca = Certificate::from_pem(fs::read(fleet.file("admin/ca.pem"))?);
    let tls = ClientTlsConfig::new().ca_certificate(ca);
    Ok(Options { token: Some(token.to_owned()), tls: Some(tls), timeout: LONG, ..Options::default() })
}

fn connect(fleet: &Fleet, options: &Options) -> Result<Client> {
    let addresses: Vec<String> = (1..=HOSTS).map(|number| fleet.client_address(number)).collect::<Result<_>>()?;
    Ok(Client::new(addresses, options.clone())?)
}

/// Lets the hosts renew, kills one or two, and starts them again, as a supervisor does. In the first round of the second
/// half, both CAs are rotated while these hosts are down.
async fn disturb(fleet: &mut Fleet, load: &Load, rounds: u64) -> Result<()> {
    let number_at = |position: u64| position % HOSTS + 1;
    for round in 0..rounds {
        until_all_have_renewed(fleet).await?;
        let victims: Vec<u64> = (0..=round % 2).map(|offset| number_at(round + offset)).collect();
        let survivor = number_at(round + 2);
        for victim in &victims {
            fleet.cluster.kill(*victim)?;
        }
        load.until_further_writes().await?;
        let mut rotation = None;
        if round == rounds / 2 {
            let command = fleet.spawn(survivor, "cluster rotate-ca")?;
            until("the new CAs", LONG, async || {
                ensure!(fleet.generation(survivor, "client").await? == 2);
                ensure!(fleet.generation(survivor, "peer").await? == 2);
                Ok(())
            })
            .await?;
            load.until_further_writes().await?;
            rotation = Some(command);
        }
        for victim in victims {
            fleet.start(victim, &[])?;
        }
        if let Some(rotation) = rotation {
            rotation.finish().await?;
        }
        fleet.until_healthy(survivor, HOSTS).await?;
        load.until_further_writes().await?;
    }
    fleet.until_only_peer_ca(1, 2).await
}

/// Waits until each host presents another certificate than now, without a restart.
async fn until_all_have_renewed(fleet: &Fleet) -> Result<()> {
    let presented_by = async |number: u64| {
        let address = fleet.cluster.host(number)?.addresses().client;
        anyhow::Ok(Handshake::with(address, "localhost", "h2").await?.certificate)
    };
    let mut certificates = Vec::new();
    for number in 1..=HOSTS {
        certificates.push(until("a handshake", LONG, async || presented_by(number).await).await?);
    }
    for (number, earlier) in (1..).zip(certificates) {
        until("a renewal", LONG, async || {
            ensure!(presented_by(number).await? != earlier, "host {number} has the same certificate");
            ensure!(fleet.metric(number, "telegraft_tls_renewals_total").await? > 0);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Gives the machine `teller` a secret for a server.
async fn set_secret(fleet: &Fleet, server: &TcpListener) -> Result<()> {
    let url = format!("http://{}", server.local_addr()?);
    fs::write(fleet.file("pay.key"), SECRET)?;
    fleet.until_done(1, &format!("destination allow {url} --machine teller")).await?;
    fleet.until_done(1, &format!("secret set pay --file pay.key --destination {url} --machine teller")).await?;
    Ok(fs::remove_file(fleet.file("pay.key"))?)
}

/// Waits until the backups have all writes and the secret, which is the newest record.
async fn until_saved(fleet: &Fleet) -> Result<()> {
    let live = fleet.until_done(1, "sql --machine * --consistency linearizable SELECT(1)").await?;
    let live = live["machines"].as_array().context("no machines")?;
    until("the backups", LONG, async || {
        let listed = fleet.run("backup list backups --json").await?.json()?;
        let cluster = &listed["clusters"][0];
        let saved = cluster["machines"].as_array().context("no machines")?;
        ensure!(cluster["records"]["secret"] == 1 && saved.len() == live.len(), "{listed}");
        for (saved, live) in saved.iter().zip(live) {
            let end = saved["ranges"].as_array().and_then(|ranges| ranges.last()?["to"]["index"].as_u64());
            ensure!(end.is_some() && end >= live["index"].as_u64(), "{saved} {live}");
        }
        Ok(())
    })
    .await
}

/// Destroys all hosts and the admin's folder, and restores the cluster on three hosts. The recovery file is the one from
/// before the rotation.
async fn lose_and_restore(fleet: &mut Fleet) -> Result<()> {
    for number in 1..=HOSTS {
        fleet.lose_disk(number)?;
    }
    let recovery_file = fleet.file("recovery.toml");
    fs::rename(fleet.file("admin/recovery.toml"), &recovery_file)?;
    fs::remove_dir_all(fleet.file("admin"))?;

    fleet.configure("")?;
    fleet.start(1, &["--recovery-file", text(&recovery_file)])?;
    fleet.until_logged(1, "belongs to no cluster yet").await?;
    let restored = fleet.run_as("recovery.toml", 1, "cluster init --from backups").await?;
    let names_next_steps = restored.stdout.contains("cluster profile") && restored.stdout.contains("cluster invite");
    ensure!(restored.code == 0 && names_next_steps, "{restored:?}");
    fleet.run_as("recovery.toml", 1, "cluster profile restored.toml --json").await?.json()?;
    fleet.profile = "restored.toml";
    fleet.until_done(1, "machine calls release --machine * --yes").await?;
    fleet.grow_to(3).await
}

/// Has `teller` call the server, which must get the decrypted secret.
async fn ensure_secret_is_sent(fleet: &Fleet, server: &TcpListener) -> Result<()> {
    let url = format!("http://{}", server.local_addr()?);
    let request = json!({ "url": url, "headers": [{ "name": "authorization", "value": "key=", "secret": "pay" }] });
    fleet.until_done(1, &format!("call teller.v1.Teller/Request {request} --machine teller")).await?;
    let (stream, _) = tokio::time::timeout(LONG, server.accept()).await??;
    let mut lines = BufReader::new(stream).lines();
    let mut head = Vec::new();
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        head.push(line);
    }
    lines.get_mut().write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await?;
    ensure!(head.contains(&format!("authorization: key={SECRET}")), "{head:?}");
    Ok(())
}
