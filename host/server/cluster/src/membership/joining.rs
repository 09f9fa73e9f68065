//! How a host becomes a member: `telegraft cluster init` creates a cluster with it, or the hosts of a cluster admit it.
//! Until then it has no vote and no data, and its status says what to do.
//!
//! Owns the first write to the data folder. `api::waiting` has the services that the host offers meanwhile.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use telegraft_config::settings::{HostAddress, LogKind, Plaintext, Settings};
use telegraft_directory::FEATURE_LEVEL;
use telegraft_ports::anchor;
use telegraft_proto::internal::{HostRecord, JoinReply, JoinRequest};
use telegraft_raft::NodeId;
use telegraft_server_base::process::{periodic, signals::StopSignal};
use telegraft_server_member::{
    calling::identity::timing_settings_text,
    folder::{
        advice::RUNBOOK,
        folder_lock::FolderLock,
        identity::{Id, Identity, Membership},
    },
};
use telegraft_server_transport::connections::Port;
use tokio::task::spawn_blocking;

use super::{
    enrollment::Enrollment,
    join_request::{Candidate, CertificateVerdict},
    newcomer::{CreateRequest, NO_CLUSTER_MESSAGE, Newcomer, Requests},
};

/// Pause between two rounds of requests to all known hosts.
const PAUSE: Duration = Duration::from_millis(250);
/// The first and the longest pause between two enrollments. Each is an entry of the audit log.
const ENROLLMENT_PAUSE_FIRST: Duration = Duration::from_secs(2);
const ENROLLMENT_PAUSE_MAX: Duration = Duration::from_mins(10);
/// Interval at which a host that does not serve yet checks the path of its data folder.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The error with which a host ends if its program must start again, because its data folder has changed or is about
/// to.
#[derive(Debug)]
pub struct Restart;

impl fmt::Display for Restart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this host starts again")
    }
}

impl std::error::Error for Restart {}

/// The addresses at which clients and other hosts reach this host.
///
/// # Errors
///
/// Fails if the host listens on all addresses and the settings name none that others can use.
pub fn own_address(settings: &Settings, id: NodeId) -> anyhow::Result<HostAddress> {
    let listed = settings.hosts.iter().find(|host| host.id == settings.host_id);
    let address = |key: &str, set: &str, listed: Option<&String>, listens: std::net::SocketAddr| {
        if !set.is_empty() {
            return Ok(set.to_owned());
        }
        match listed {
            Some(listed) => Ok(listed.clone()),
            None if listens.ip().is_unspecified() => bail!(
                "this host listens on {listens}, to which others cannot connect: set `{key}_address` to an address that \
                 they can use"
            ),
            None => Ok(listens.to_string()),
        }
    };
    Ok(HostAddress {
        id,
        client: address("client", &settings.client_address, listed.map(|host| &host.client), settings.client_listen)?,
        peer: address("peer", &settings.peer_address, listed.map(|host| &host.peer), settings.peer_listen)?,
    })
}

/// This host's record for the directory.
pub fn own_record(settings: &Settings, address: &HostAddress, folder_id: Id) -> HostRecord {
    HostRecord {
        id: address.id,
        folder_id: folder_id.to_string(),
        client_address: address.client.clone(),
        peer_address: address.peer.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        level: FEATURE_LEVEL,
        zone: settings.zone.clone(),
        ..HostRecord::default()
    }
}

/// The parts of a starting host that [`become_member`] works with.
pub struct JoinContext<'a> {
    /// The host's settings.
    pub settings: &'a Settings,
    /// Publishes why the host waits.
    pub newcomer: &'a Newcomer,
    /// The requests that reach the newcomer, such as `telegraft cluster init`.
    pub requests: &'a mut Requests,
    /// The port for other hosts, whose TLS settings the calls to them use.
    pub peer_port: &'a Arc<Port>,
    /// The lock of the data folder, which may not exist yet.
    pub lock: &'a mut FolderLock,
    /// `None` unless the host has managed certificates.
    pub enrollment: Option<&'a dyn Enrollment>,
    /// Ends the wait.
    pub stop: StopSignal,
}

/// Waits until this host is a member of a cluster and its membership is on disk, and returns its identity. Returns
/// `None` if the host is told to stop first. `known` is the identity that the data folder has so far, if any.
///
/// # Errors
///
/// Fails if an address in the settings cannot be used, if the data folder cannot be written, if it is missing on a
/// host that may have been a member, or if an enrollment fails for good.
pub async fn become_member(context: JoinContext<'_>, known: Option<Identity>) -> anyhow::Result<Option<Identity>> {
    let JoinContext { settings, newcomer, requests, peer_port, lock, enrollment, mut stop } = context;
    let address = own_address(settings, settings.host_id)?;
    let listed = settings.hosts.iter().filter(|host| host.id != settings.host_id).map(|host| &host.peer);
    let mut unadmitted = known.unwrap_or_else(Identity::new);
    let token_addresses = enrollment.map(Enrollment::token_addresses).unwrap_or_default();
    let has_token = !token_addresses.is_empty();
    if has_token {
        // A host that replaces itself has noted the present members, and those in its old token may all be gone.
        if !enrollment.is_some_and(Enrollment::is_token_from_own_cluster) {
            unadmitted.join.clear();
        }
        // The token's addresses are stored, because it may be gone at the next start.
        unadmitted.join.retain(|address| !token_addresses.contains(address));
        unadmitted.join.extend(token_addresses);
    }
    let mut others: Vec<&String> = settings.join.iter().chain(listed).collect();
    others.extend(unadmitted.join.iter().filter(|other| !others.contains(other)).collect::<Vec<_>>());
    let candidates = others.into_iter().map(|other| Candidate::new(other, peer_port));
    let mut candidates = candidates.collect::<Result<Vec<Candidate>, _>>()?;
    if !lock.has_folder() && settings.join.is_empty() && !has_token && !candidates.is_empty() {
        bail!(
            "the data folder {} does not exist. If this host was a member: is the disk mounted, and is `data_dir` right? If the \
             host is new, or its data is lost, create the folder, and start the host again; see \
             docs/operating/repair/host-stops.md",
            settings.data_dir.display()
        );
    }
    let host = Some(own_record(settings, &address, unadmitted.folder_id));
    let request = JoinRequest { host, timing: timing_settings_text(settings), ..JoinRequest::default() };
    let authenticates_callers = peer_port.tls().is_some_and(|tls| tls.settings.plaintext == Plaintext::Refuse);
    let creates_at_once = enrollment.is_some_and(Enrollment::creates_at_once);
    if creates_at_once {
        newcomer.set_wait_reason("this host is creating its cluster".to_owned());
    } else if candidates.is_empty() {
        tracing::warn!("{NO_CLUSTER_MESSAGE}");
    } else {
        // Write the folder's id first: the cluster may admit this folder without this host learning of it.
        lock.create()?;
        save_identity(settings, &unadmitted)?;
        newcomer.set_wait_reason("this host is not a member yet: it is asking the others".to_owned());
    }
    // Ends with the membership, and with the channel for the answer if `telegraft cluster init` has created the
    // cluster.
    let (member, answer) = loop {
        if creates_at_once {
            break (first_membership(settings, String::new()), None);
        }
        let CreateRequest { name, answer } = tokio::select! {
            () = stop.wait() => return Ok(None),
            () = newcomer.report_waiting(Duration::ZERO) => continue,
            reply = join(&request, &candidates, enrollment, newcomer) => {
                break (membership_from_reply(settings, reply?)?, None);
            }
            () = until_folder_replaced() => return Err(Restart.into()),
            () = until_used(lock) => return Err(Restart.into()),
            Some(why) = requests.expected.recv() => {
                ensure!(lock.has_folder(), "the data folder {} does not exist: {why}", settings.data_dir.display());
                // The configuration of a cluster's first host names no others. So it asks the member that has called
                // it, if TLS has proven that caller to be a host.
                if let Some(caller) = newcomer.caller()
                    && authenticates_callers
                    && candidates.is_empty()
                {
                    candidates.push(Candidate::new(&caller, peer_port)?);
                    unadmitted.join.push(caller);
                    check_unused(lock)?;
                    save_identity(settings, &unadmitted)?;
                }
                continue;
            }
            Some(create) = requests.create.recv() => create,
        };
        if let Some(why) = reason_not_to_create(&request, &settings.join, &candidates, enrollment).await {
            // The caller may be gone.
            drop(answer.send(Err(why)));
            continue;
        }
        lock.create()?;
        check_unused(lock)?;
        let recovered_name = enrollment.map(Enrollment::prepare_creation).transpose()?.unwrap_or_default();
        break (first_membership(settings, if name.is_empty() { recovered_name } else { name }), Some(answer));
    };
    let identity = Identity { member: Some(member.clone()), join: Vec::new(), ..unadmitted };
    lock.create()?;
    check_unused(lock)?;
    save_identity(settings, &identity)?;
    tracing::info!(host = member.host_id, cluster = member.cluster, id = %member.cluster_id, "this host is a member");
    if let Some(answer) = answer {
        // The caller may be gone; the cluster exists.
        let _ = answer.send(Ok(member));
    }
    Ok(Some(identity))
}

/// Fails if a member's data has appeared at the data folder's path: it was copied there, or its disk was mounted late.
fn check_unused(lock: &FolderLock) -> Result<(), Restart> {
    match Identity::read(&anchor::name_of(lock.path())) {
        Ok(Some(Identity { member: Some(_), .. })) => Err(Restart),
        _ => Ok(()),
    }
}

/// Waits until [`check_unused`] fails.
async fn until_used(lock: &FolderLock) {
    while check_unused(lock).is_ok() {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Refuses a data folder that belongs to another host than the one in the settings.
///
/// # Errors
///
/// Fails if the ids or the clusters' names differ.
pub fn check_folder(settings: &Settings, member: &Membership) -> anyhow::Result<()> {
    // A host that replaced another one has a new id, while the settings still have the old one. The cluster may have
    // been created with another name than the one in the settings.
    let is_its_host = [0, member.host_id, member.listed_id].contains(&settings.host_id);
    if is_its_host && [&member.cluster, &member.listed_cluster].contains(&&settings.cluster) {
        return Ok(());
    }
    let configured = if settings.host_id == 0 { String::new() } else { format!("host {} of ", settings.host_id) };
    bail!(
        "the data folder {} belongs to host {} of cluster `{}`, but the settings are those of {configured}cluster `{}`: mount \
         this host's own disk, or correct `data_dir` or the configuration; see {RUNBOOK}. Nothing was changed",
        settings.data_dir.display(),
        member.host_id,
        member.cluster,
        settings.cluster
    )
}

/// Waits until another folder has taken the place of the data folder. A host that does not serve yet then starts again.
pub async fn until_folder_replaced() {
    let is_replaced = || anchor::first_displaced().is_some_and(|folder| folder.opened_as().exists());
    while !spawn_blocking(is_replaced).await.unwrap_or(false) {
        periodic::wait(FOLDER_CHECK_INTERVAL).await;
    }
}

/// Writes the file `identity`, unless the host keeps its log in memory.
pub fn save_identity(settings: &Settings, identity: &Identity) -> anyhow::Result<()> {
    match settings.log {
        LogKind::Rocksdb => identity.write(&anchor::resolve(&settings.data_dir)),
        LogKind::Memory => Ok(()),
    }
}

/// The membership of the host that creates a cluster. An empty `name` stands for the one in the settings.
fn first_membership(settings: &Settings, name: String) -> Membership {
    let host_id = settings.host_id.max(1);
    Membership {
        cluster_id: Id::random(),
        cluster: if name.is_empty() { settings.cluster.clone() } else { name },
        host_id,
        listed_id: settings.host_id,
        listed_cluster: settings.cluster.clone(),
        founder: host_id,
        hosts: Vec::new(),
        as_of: 0,
        certificate_names: BTreeMap::new(),
    }
}

/// Why this host must not create a cluster; `None` if it may. It must not if one of the `candidates` may already be a
/// member of one.
///
/// A host whose setting `join` is not empty creates a cluster only if that list also has the host itself, and so names
/// the first hosts of a new cluster, and if all of them answer.
async fn reason_not_to_create(
    request: &JoinRequest,
    join: &[String],
    candidates: &[Candidate],
    enrollment: Option<&dyn Enrollment>,
) -> Option<String> {
    if !join.is_empty() && !request.host.as_ref().is_some_and(|own| join.contains(&own.peer_address)) {
        return Some(format!(
            "this host was started to join {}, so it creates no cluster. If there is none yet, create it with a host that has no \
             `join`, or whose `join` also lists its own peer address",
            join.join(" or ")
        ));
    }
    // Hosts that wait with one recovery file have different peer CAs, so they cannot ask each other to join.
    if let Some(enrollment) = enrollment {
        return enrollment.reason_not_to_create(&addresses_of(candidates), !join.is_empty()).await;
    }
    let answers = candidates.iter().map(async |candidate| match candidate.ask(request).await {
        Ok(reply) => Some(format!(
            "{} is a member of the cluster {}, which this host is now joining",
            candidate.address, reply.cluster
        )),
        Err(failure) => failure.is_member.unwrap_or(!join.is_empty()).then(|| {
            format!(
                "a cluster may already exist; a second one would not have its data. {}: {}",
                candidate.address, failure.why
            )
        }),
    });
    futures::future::join_all(answers).await.into_iter().flatten().next()
}

fn addresses_of(candidates: &[Candidate]) -> Vec<String> {
    candidates.iter().map(|candidate| candidate.address.clone()).collect()
}

/// Whether the answers of one round show that this host's credentials are outdated, as after a rotation of the peer CA
/// or an operator's removal. A single address may have gone to another cluster.
fn must_enroll_again(verdicts: &[CertificateVerdict]) -> bool {
    verdicts.contains(&CertificateVerdict::NotEnrolled)
        || (verdicts.contains(&CertificateVerdict::OtherCa) && !verdicts.contains(&CertificateVerdict::Accepted))
}

/// Asks one host after another, in rounds, until one admits this host. A host with managed certificates first enrolls,
/// and does so again if its credentials are outdated.
async fn join(
    request: &JoinRequest,
    candidates: &[Candidate],
    enrollment: Option<&dyn Enrollment>,
    newcomer: &Newcomer,
) -> anyhow::Result<JoinReply> {
    if candidates.is_empty() {
        return std::future::pending().await;
    }
    let mut needs_credentials = enrollment.is_some_and(|enrollment| !enrollment.is_enrolled());
    let mut enrollment_pause = ENROLLMENT_PAUSE_FIRST;
    let mut next_enrollment_at = Instant::now();
    loop {
        if let Some(enrollment) = enrollment
            && needs_credentials
            && enrollment.can_enroll()
            && next_enrollment_at <= Instant::now()
        {
            enrollment.enroll(&addresses_of(candidates), newcomer).await?;
            next_enrollment_at = Instant::now() + enrollment_pause;
            enrollment_pause = ENROLLMENT_PAUSE_MAX.min(enrollment_pause * 2);
        }
        let mut answers = Vec::new();
        let mut verdicts = Vec::new();
        for candidate in candidates {
            // An open connection would keep the certificate with which it began.
            let answer = if enrollment.is_some() {
                candidate.reconnected()?.ask(request).await
            } else {
                candidate.ask(request).await
            };
            let failure = match answer {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            answers.push(format!("{}: {}", candidate.address, failure.why));
            verdicts.push(failure.certificate);
        }
        needs_credentials = must_enroll_again(&verdicts);
        if needs_credentials && enrollment.is_some_and(|enrollment| !enrollment.can_enroll()) {
            let advice = "its credentials are outdated: start it with a token from `telegraft cluster invite`";
            answers.push(advice.to_owned());
        }
        let message = format!(
            "this host is not a member yet; {}; if it replaces a lost host, see docs/operating/repair/lost-host.md",
            answers.join("; ")
        );
        if newcomer.set_wait_reason(message.clone()) {
            tracing::warn!("{message}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Builds this host's membership from the cluster's reply to its request to join. The `listed_` fields record what the
/// host's own settings say, which may differ from what the cluster has assigned.
fn membership_from_reply(settings: &Settings, reply: JoinReply) -> anyhow::Result<Membership> {
    let address = |host: HostRecord| HostAddress { id: host.id, client: host.client_address, peer: host.peer_address };
    let host = reply.host.context("the cluster's answer does not say who this host is")?;
    let named = reply.hosts.iter().filter(|host| !host.certificate_name.is_empty());
    Ok(Membership {
        certificate_names: named.map(|host| (host.id, host.certificate_name.clone())).collect(),
        cluster_id: reply.cluster_id.parse().context("the cluster's id")?,
        cluster: reply.cluster,
        host_id: host.id,
        listed_id: settings.host_id,
        listed_cluster: settings.cluster.clone(),
        founder: reply.founder,
        hosts: reply.hosts.into_iter().map(address).collect(),
        as_of: reply.as_of,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_address_is_one_that_others_can_use() {
        let mut settings = Settings::default();
        assert_eq!(own_address(&settings, 3).unwrap().client, "127.0.0.1:7400");
        settings.client_listen = "0.0.0.0:7400".parse().unwrap();
        let error = own_address(&settings, 3).unwrap_err().to_string();
        assert!(error.contains("0.0.0.0:7400") && error.contains("`client_address`"), "{error}");
        settings.hosts = vec![HostAddress { id: 2, client: "two:1".into(), peer: "two:2".into() }];
        settings.host_id = 2;
        assert_eq!(own_address(&settings, 2).unwrap(), settings.hosts[0]);
        settings.client_address = "public:1".into();
        assert_eq!(own_address(&settings, 2).unwrap().client, "public:1");
    }

    #[test]
    fn a_host_enrolls_again_only_if_its_own_cluster_refuses_its_credentials() {
        use CertificateVerdict::{Accepted, NotEnrolled, OtherCa, Unknown};
        assert!(must_enroll_again(&[Accepted, NotEnrolled]) && must_enroll_again(&[OtherCa, Unknown]));
        assert!(!must_enroll_again(&[OtherCa, Accepted]) && !must_enroll_again(&[Unknown]));
    }

    #[test]
    fn a_folder_goes_with_the_settings_that_it_was_made_with() {
        let mut settings = Settings { host_id: 2, cluster: "prod".to_owned(), ..Settings::default() };
        let member = Membership { host_id: 4, ..first_membership(&settings, "named".to_owned()) };
        assert!(check_folder(&settings, &member).is_ok(), "it took the place of host 2");
        for (host_id, cluster, is_right) in
            [(4, "named", true), (0, "prod", true), (3, "prod", false), (2, "other", false)]
        {
            (settings.host_id, settings.cluster) = (host_id, cluster.to_owned());
            assert_eq!(check_folder(&settings, &member).is_ok(), is_right, "{host_id} {cluster}");
        }
    }
}
