//! The operations on a cluster with managed certificates, and what must hold there after any episode: each rotation has
//! ended, each removal has caused one, and each member presents current certificates of the newest CAs.

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_config::managed::{CredentialsFolder, HostCredentials, ManagedAuthority};
use telegraft_tests::handshake::Handshake;
use tokio::time::{sleep, timeout};
use x509_parser::{parse_x509_certificate, pem::parse_x509_pem};

use super::{
    conditions::conditions,
    episode::Episode,
    hosts::{Hosts, SKEW, address, data},
    operations::Operations,
    operator::{Operator, objects},
    wires::listening,
};

/// The time within which the rotations must end in a healthy cluster.
const ROTATION_TIME_MAX: Duration = Duration::from_secs(120);
/// Time limit of one handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(3);
/// A host is removed only from a cluster with so many.
const HOSTS_FOR_REMOVAL: usize = 5;
/// The hosts up to this number stay, because some clients know only them.
const LAST_LASTING_HOST: u8 = 3;

/// A command that rotates CAs.
#[derive(Clone, Copy)]
struct Rotation {
    line: &'static str,
    /// The CAs that it replaces, by their keys in the output of `cluster hosts`.
    cas: &'static [&'static str],
}

const OF_CLIENT_CA: Rotation = Rotation { line: "cluster rotate-ca --clients", cas: &["client"] };
const OF_PEER_CA: Rotation = Rotation { line: "cluster rotate-ca --peers", cas: &["peer"] };
const OF_BOTH_CAS: Rotation = Rotation { line: "cluster rotate-ca", cas: &["client", "peer"] };
const ROTATIONS: [Rotation; 3] = [OF_CLIENT_CA, OF_PEER_CA, OF_BOTH_CAS];

/// What a world knows of its managed certificates.
#[derive(Default)]
pub struct Managed {
    /// The output of `cluster hosts` at the last check, when no rotation was under way.
    checked_list: RefCell<Value>,
}

/// The generation of a CA in the output of `cluster hosts`.
fn generation(list: &Value, ca: &str) -> u64 {
    list["authorities"][ca]["generation"].as_u64().unwrap_or_default()
}

/// The credentials with which a host would start.
fn stored_credentials(host: u8) -> Result<HostCredentials> {
    CredentialsFolder::new(&data(host).join("credentials"))
        .read()?
        .with_context(|| format!("host {host} has no credentials"))
}

/// Fails unless a port presents a certificate that this CA has signed, and that is valid now.
async fn check_port(port: &str, authority: &ManagedAuthority) -> Result<()> {
    let handshake = timeout(HANDSHAKE_TIME_MAX, Handshake::with(port, "localhost", "h2")).await??;
    let (_, presented) = parse_x509_certificate(&handshake.certificate)?;
    let (_, ca_block) = parse_x509_pem(authority.ca().as_bytes())?;
    let ca = ca_block.parse_x509()?;
    ensure!(presented.verify_signature(Some(ca.public_key())).is_ok(), "its certificate is from another CA");
    ensure!(presented.validity().is_valid(), "its certificate has the validity {:?}", presented.validity());
    Ok(())
}

/// Fails unless a member has stored the CAs in the output of `cluster hosts`, and uses them.
async fn check_member(host: u8, list: &Value) -> Result<()> {
    let stored = stored_credentials(host)?;
    ensure!(!stored.peer_authority.has_earlier_cas(), "host {host} still trusts an earlier peer CA");
    for (ca, authority, port) in
        [("client", &stored.client_authority, address(host)), ("peer", &stored.peer_authority, listening(host))]
    {
        let pin = authority.pin().to_string();
        ensure!(list["authorities"][ca]["pin"] == pin, "host {host} has stored another {ca} CA");
        check_port(&port, authority).await.with_context(|| format!("the {ca} port of host {host}"))?;
    }
    Ok(())
}

/// Begins any rotation, and kills its command if that takes long. Nobody learns whether it has taken effect.
async fn begin_rotation(episode: &Episode<'_>) -> Result<()> {
    let Episode { stage, operator, cast, .. } = episode;
    let time = Duration::from_millis(stage.pick(&[50, 300, 1_500]));
    operator.interrupt(cast.terminal, stage.pick(&ROTATIONS).line, time).await.map(drop)
}

/// Waits until all certificates that were signed so far have expired, by any host's clock.
async fn until_expired(hosts: &Hosts) -> Result<()> {
    sleep(hosts.certificate_lifetime.context("the cluster has no managed certificates")? + SKEW).await;
    Ok(())
}

/// Adds a host during the fault, with a new invitation if that can be made. A rotation may meet its enrollment.
pub async fn invite_host(episode: &Episode<'_>) -> Result<()> {
    let Episode { stage, hosts, operator, cast, .. } = episode;
    let add_host = async {
        if operator.invite(cast.terminal).await.is_err() {
            stage.note("the new host gets the earlier join token");
        }
        let host = hosts.add().await?;
        hosts.bring_back(host)?;
        if stage.one_in(2) { begin_rotation(episode).await } else { Ok(()) }
    };
    episode.during_fault(add_host).await?
}

/// Kills all hosts during the fault, perhaps within a rotation, and starts them when their certificates have expired.
pub async fn outlive_certificates(episode: &Episode<'_>) -> Result<()> {
    let Episode { hosts, faults, .. } = episode;
    episode.with_fault(begin_rotation(episode)).await??;
    for host in hosts.members() {
        hosts.kill(host)?;
    }
    until_expired(hosts).await?;
    faults.end()
}

/// Keeps a host down through a rotation of the peer CA, and until its certificates have expired. The cluster must wait
/// for it, and say so.
pub async fn miss_rotation(episode: &Episode<'_>) -> Result<()> {
    let Episode { stage, hosts, operator, cast, .. } = episode;
    let trusts_earlier_ca = async || {
        let list = operator.run("cluster hosts").await?;
        ensure!(list["authorities"]["peer"]["trusts_earlier_cas"] == true, "{}", list["authorities"]);
        anyhow::Ok(())
    };
    // The command would wait for the host.
    let line = stage.pick(&[OF_PEER_CA, OF_BOTH_CAS]).line;
    let rotate = async || operator.interrupt(cast.terminal, line, Duration::from_secs(3)).await;
    hosts.take_out(cast.subject)?;
    episode.during_fault(rotate()).await??;
    let has_begun = async || {
        rotate().await?;
        trusts_earlier_ca().await
    };
    stage.until("a rotation does not begin while a host is down", has_begun).await?;

    until_expired(hosts).await?;
    stage.until("the cluster has retired a CA that a host needs", async || trusts_earlier_ca().await).await?;
    let is_reported = async || {
        let status = operator.attempt(cast.terminal, "status").await?.document;
        let is_waiting = conditions(&status).any(|condition| condition["kind"] == "ca_rotation_waiting");
        ensure!(is_waiting, "{}", status["conditions"]);
        Ok(())
    };
    stage.until("a rotation that waits has no condition", is_reported).await?;
    hosts.bring_back(cast.subject)
}

impl Managed {
    /// Rotates one CA or both during the fault, and repeats the command afterward if it has failed.
    pub async fn rotate(&self, episode: &Episode<'_>) -> Result<()> {
        let Episode { stage, operator, cast, .. } = episode;
        let rotation = stage.pick(&ROTATIONS);
        let time = Duration::from_millis(stage.pick(&[300, 2_000, 8_000]));
        let ran = episode.during_fault(operator.interrupt(cast.terminal, rotation.line, time)).await??;
        let result = if ran.is_done { ran.document } else { operator.insist(rotation.line).await? };
        for ca in rotation.cas {
            let before = generation(&self.checked_list.borrow(), ca);
            ensure!(generation(&result, ca) > before, "a rotation has left the {ca} CA of generation {before}");
        }
        Ok(())
    }

    /// Removes a host during the fault, and lets it run again with its disk and a valid join token. It must stay out, and
    /// must not get the next peer CA. Adds a host instead if there are few.
    pub async fn expel_host(&self, episode: &Episode<'_>, operations: &Operations) -> Result<()> {
        let Episode { stage, hosts, operator, cast, .. } = episode;
        let mut candidates = hosts.members();
        if candidates.len() < HOSTS_FOR_REMOVAL {
            return invite_host(episode).await;
        }
        candidates.retain(|host| *host > LAST_LASTING_HOST && *host != cast.terminal);
        let host = stage.pick(&candidates);
        let id = operator.ids().await?[&host];
        let line = format!("cluster remove {id}");
        hosts.allow_to_end(host);
        episode.during_fault(operator.attempt(cast.terminal, &line)).await??;
        operations.retire(host, id, "remove").await?;

        hosts.run(host)?;
        hosts.allow_to_end(host);
        self.check(operator, hosts).await?;
        stage.pause(2_000..5_000).await;
        let listed = stage.until("the hosts cannot be listed", async || operator.listed().await).await?;
        ensure!(!listed.contains_key(&address(host)), "the removed host {host} is a member again");
        let newest_generation = generation(&self.checked_list.borrow(), "peer");
        let its_generation = stored_credentials(host)?.peer_authority.generation();
        ensure!(its_generation < newest_generation, "the removed host {host} has got the new peer CA");
        hosts.kill(host)
    }

    /// Waits until no rotation is due or under way, and all members use the newest CAs. Then renews the invitation,
    /// because a join token outlasts only a few rotations.
    pub async fn check(&self, operator: &Operator, hosts: &Hosts) -> Result<()> {
        let before = self.checked_list.borrow().clone();
        let has_settled = async || {
            let list = operator.run("cluster hosts").await?;
            let authorities = &list["authorities"];
            for ca in OF_BOTH_CAS.cas.iter().copied() {
                let is_used_by_all = objects(&authorities[ca]["pending_hosts"]).next().is_none();
                ensure!(is_used_by_all && authorities[ca]["trusts_earlier_cas"] == false, "{authorities}");
            }
            let is_listed = |old: &Value| objects(&list["hosts"]).any(|host| host["host_id"] == old["host_id"]);
            let has_new_peer_ca = generation(&list, "peer") > generation(&before, "peer");
            ensure!(
                has_new_peer_ca || objects(&before["hosts"]).all(is_listed),
                "a removal has not rotated the peer CA"
            );
            for host in hosts.members() {
                check_member(host, &list).await?;
            }
            Ok(list)
        };
        let stage = &operator.stage;
        let list = stage.within(ROTATION_TIME_MAX, "the hosts do not use the newest CAs", has_settled).await?;
        self.checked_list.replace(list);
        stage.until("no host can be invited", async || operator.invite(stage.pick(&hosts.members())).await).await
    }
}
