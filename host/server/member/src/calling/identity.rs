//! Connections between hosts: how they are made, how a host identifies itself, and which hosts are accepted.
//!
//! A host's own statement of its address takes precedence over this host's knowledge. This host may have missed that
//! the other has moved, or even joined, and could never learn of it if it refused the connection.

use std::time::Duration;

use anyhow::Context as _;
use http::HeaderMap;
use telegraft_config::settings::{HostAddress, Settings, format_duration};
use telegraft_directory::{FEATURE_LEVEL, MembershipError};
use telegraft_machine::engine_name;
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::refusal::{Cause, REMOVED_KEY, Refusal};
use telegraft_server_transport::listen::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use tonic::{
    Request,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

use super::dial::Callee;
use crate::{host::state::HostState, peers::heartbeats};

/// Time limit for connecting to a peer. It ends before TCP would repeat a lost first packet, after a second. On a
/// slow link (`slow_links`), this limit and that of probes are longer.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// Interval at which a silent connection is probed while it has a call or a stream. In a large cluster, the longer
/// interval of the heartbeats between strangers is used instead.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for the answer to such a probe, on a fast link.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of the probes on the connection for appends. It can be long, because that connection is also closed when
/// the one for urgent messages fails.
const APPENDS_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Version of the protocol between hosts. Raise it only with a change that older hosts would misunderstand; for
/// additions, raise the feature level.
const PROTOCOL: u64 = 1;

/// Metadata at the head of every call and stream between hosts: the caller's cluster, identity, addresses and engine.
const CLUSTER_KEY: &str = "telegraft-cluster";
const FROM_KEY: &str = "telegraft-from";
const FOLDER_KEY: &str = "telegraft-folder";
const CLIENT_ADDRESS_KEY: &str = "telegraft-client-address";
const PEER_ADDRESS_KEY: &str = "telegraft-peer-address";
const DIRECTORY_KEY: &str = "telegraft-directory";
const TIMING_KEY: &str = "telegraft-timing";
const PROTOCOL_KEY: &str = "telegraft-protocol";
const LEVEL_KEY: &str = "telegraft-level";
const ENGINE_KEY: &str = "telegraft-engine";
/// Metadata of a call by which a process that does not serve yet asks whether its host runs already.
pub const STARTING_KEY: &str = "telegraft-starting";

/// A host that has identified itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's id and addresses.
    pub address: HostAddress,
    /// The newest entry of the directory that the caller has applied.
    pub as_of: Index,
}

/// Flow-control window of the reply to a relayed call, in bytes.
pub const RELAY_WINDOW_BYTES: u32 = 1 << 20;

/// Creates a channel to a peer. It connects when it is first used, and reconnects after a failure.
///
/// # Errors
///
/// Fails if the address is malformed.
pub fn channel(address: &str, callee: Callee) -> anyhow::Result<Channel> {
    let endpoint = endpoint(address, &callee)?;
    Ok(callee.channel(endpoint, CONNECT_TIMEOUT))
}

/// Like [`channel`], for appends.
///
/// # Errors
///
/// Fails if the address is malformed.
pub fn append_channel(address: &str, callee: Callee) -> anyhow::Result<Channel> {
    let endpoint = endpoint(address, &callee)?.http2_keep_alive_interval(APPENDS_KEEP_ALIVE_INTERVAL);
    Ok(callee.channel(endpoint, CONNECT_TIMEOUT))
}

/// Like [`channel`], for the calls that this host relays for its clients.
///
/// The connection's window is the largest that HTTP/2 has, so that a stream whose client does not read stalls no other
/// stream. The bytes that wait in such a stream count toward the memory of its client.
///
/// # Errors
///
/// Fails if the address is malformed.
pub fn relay_channel(address: &str, callee: Callee) -> anyhow::Result<Channel> {
    let endpoint = endpoint(address, &callee)?
        // The other connections always have a stream, or get a call now and then (`round_trips`).
        .keep_alive_while_idle(true)
        .initial_stream_window_size(RELAY_WINDOW_BYTES)
        .initial_connection_window_size(i32::MAX.unsigned_abs());
    Ok(callee.channel(endpoint, CONNECT_TIMEOUT))
}

/// The HTTP/2 settings that all connections to other hosts share.
fn endpoint(address: &str, callee: &Callee) -> anyhow::Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .with_context(|| format!("`{address}` is not a host and a port"))?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL.max(heartbeats::interval_for_strangers(callee.peers)))
        .keep_alive_timeout(callee.slowness.scale(KEEP_ALIVE_TIMEOUT))
        .user_agent(callee.slowness.user_agent())?
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true))
}

/// The refusal for a host that was removed from the cluster.
pub fn removed_host_refusal(id: NodeId) -> Refusal {
    let message = format!("host {id} was removed from the cluster: stop it");
    Refusal::new(Cause::NoMember, message).with_metadata(REMOVED_KEY, id)
}

/// The timing settings that must be equal on all hosts, as text. A leader's lease depends on how long the others wait
/// before they elect another leader.
pub fn timing_settings_text(settings: &Settings) -> String {
    let raft = &settings.raft;
    match raft.lease() {
        None => "raft.read=read-index".to_owned(),
        Some(_) => {
            let election = format_duration(raft.election_min);
            let tick = format_duration(raft.tick);
            format!("raft.read=lease raft.election_min={election} raft.tick={tick}")
        }
    }
}

/// A request to another host's services for clients, with this host's identity.
pub fn request_with_identity<T>(host: &HostState, message: T, timeout: Option<Duration>) -> Request<T> {
    let mut request = Request::new(message);
    add_identity(request.metadata_mut(), host);
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    request
}

/// Whether the caller claims to be a host.
pub fn has_host_identity(headers: &HeaderMap) -> bool {
    headers.contains_key(FROM_KEY)
}

/// The host that the caller claims to be, as [`identify`] reads it.
pub fn claimed_id(headers: &HeaderMap) -> Option<NodeId> {
    headers.get(FROM_KEY)?.to_str().ok()?.parse().ok()
}

/// The peer address that the caller claims to have.
pub fn claimed_address(metadata: &MetadataMap) -> Option<&str> {
    metadata.get(PEER_ADDRESS_KEY)?.to_str().ok()
}

/// Adds this host's identity to the metadata of a call.
pub fn add_identity(metadata: &mut MetadataMap, host: &HostState) {
    let texts = [
        (CLUSTER_KEY, host.member.cluster_id.to_string()),
        (FOLDER_KEY, host.folder_id.to_string()),
        (CLIENT_ADDRESS_KEY, host.address.client.clone()),
        (PEER_ADDRESS_KEY, host.address.peer.clone()),
        (TIMING_KEY, timing_settings_text(&host.settings)),
        (ENGINE_KEY, engine_name().to_owned()),
    ];
    for (key, text) in texts {
        if let Ok(text) = text.parse() {
            metadata.insert(key, text);
        }
    }
    metadata.insert(FROM_KEY, host.id().into());
    metadata.insert(PROTOCOL_KEY, PROTOCOL.into());
    metadata.insert(LEVEL_KEY, FEATURE_LEVEL.into());
    metadata.insert(DIRECTORY_KEY, host.directory.current().index.into());
}

/// The name of the caller's engine. Empty if the caller's version does not say it.
pub fn engine(metadata: &MetadataMap) -> &str {
    metadata.get(ENGINE_KEY).and_then(|name| name.to_str().ok()).unwrap_or_default()
}

/// Identifies the host that opened a call or a stream.
///
/// # Errors
///
/// Refuses a host of another cluster, one that was removed from this one, one whose version does not fit, and one whose
/// timing settings differ.
pub fn identify(metadata: &MetadataMap, host: &HostState) -> Result<Caller, Refusal> {
    let refuse = |message: String| {
        // Log with a limited rate: a refused host repeats its call.
        if host.ports.peer.may_log() {
            tracing::warn!("a call from another host was refused: {message}");
        }
        Refusal::new(Cause::WrongCluster, message)
    };
    let text = |key| {
        let text = metadata.get(key).and_then(|value| value.to_str().ok());
        text.ok_or_else(|| refuse(format!("a call between hosts must carry the metadata `{key}`")))
    };
    let number = |key| text(key)?.parse().map_err(|_| refuse(format!("the metadata `{key}` must be a number")));
    let membership = &host.member;
    // A process that is about to start asks whether its host runs already. It is always refused. Only if it has a copy
    // of this host's data folder does the refusal name this host as the original.
    if metadata.contains_key(STARTING_KEY) {
        let is_copy =
            text(FOLDER_KEY)? == host.folder_id.to_string() && text(CLUSTER_KEY)? == membership.cluster_id.to_string();
        return Err(if is_copy {
            host.outsiders.refuse_duplicate(host.id(), text(PEER_ADDRESS_KEY)?, &host.address.peer)
        } else {
            Refusal::new(Cause::NoMember, "this is another host than the caller")
        });
    }
    let caller_cluster_id = text(CLUSTER_KEY)?;
    if caller_cluster_id != membership.cluster_id.to_string() {
        let message = format!(
            "this is host {} of cluster `{}` ({}), but the caller belongs to another cluster ({caller_cluster_id}): is an address wrong?",
            membership.host_id, membership.cluster, membership.cluster_id
        );
        return Err(refuse(message));
    }
    let id: NodeId = number(FROM_KEY)?;
    if id == 0 || id == host.id() {
        return Err(refuse(format!("the caller claims to be host {id}, which is this host")));
    }
    host.directory.current().check_caller(id, text(FOLDER_KEY)?).map_err(|why| match why {
        MembershipError::Removed => removed_host_refusal(id),
        MembershipError::OtherFolder => {
            let message = format!("another process runs as host {id}, with another data folder: stop one of the two");
            Refusal::new(Cause::NoMember, message)
        }
    })?;
    check_version(metadata, id, host.directory.current().level)?;
    let timing_theirs = text(TIMING_KEY)?;
    let timing_ours = timing_settings_text(&host.settings);
    if timing_theirs != timing_ours {
        let message = format!(
            "hosts of one cluster must have the same timing, or leases are not safe: host {id} has {timing_theirs}, host {} \
             has {timing_ours}",
            membership.host_id
        );
        return Err(Refusal::new(Cause::NoMember, message));
    }
    let client = text(CLIENT_ADDRESS_KEY)?.to_owned();
    let peer = text(PEER_ADDRESS_KEY)?.to_owned();
    Ok(Caller { address: HostAddress { id, client, peer }, as_of: number(DIRECTORY_KEY)? })
}

/// Refuses the host `id` if it has another version of the protocol, or does not understand the cluster's feature
/// `level`.
///
/// Versions before feature level 9 send neither number, and are accepted. They have the first protocol, and stop by
/// themselves when the cluster uses something that they lack.
fn check_version(metadata: &MetadataMap, id: NodeId, level: u32) -> Result<(), Refusal> {
    let number = |key| metadata.get(key).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let message = match (number(PROTOCOL_KEY).unwrap_or(1), number(LEVEL_KEY)) {
        (PROTOCOL, Some(theirs)) if theirs < u64::from(level) => {
            format!("host {id} supports feature level {theirs}, but this cluster uses level {level}: upgrade host {id}")
        }
        (PROTOCOL, _) => return Ok(()),
        (theirs, _) => format!(
            "host {id} has version {theirs} of the protocol between hosts, and this host has version {PROTOCOL}: run the same \
             version of Telegraft on both"
        ),
    };
    Err(Refusal::new(Cause::NoMember, message))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use telegraft_config::settings::ReadKind;
    use telegraft_directory::State;
    use telegraft_proto::internal::{DirectoryState, HostRecord, HostState as Standing};

    use super::*;

    fn directory(standing: Standing, folder_id: String) -> Arc<State> {
        let host = HostRecord { id: 2, state: standing.into(), folder_id, ..HostRecord::default() };
        Arc::new(DirectoryState { hosts: vec![host], ..DirectoryState::default() }.into())
    }

    #[tokio::test]
    async fn a_host_is_known_by_its_cluster_and_its_folder() {
        let host = HostState::standalone_for_tests(Settings::default());
        let mut request = request_with_identity(&host, (), None);
        let own = identify(request.metadata(), &host).unwrap_err();
        assert_eq!(own.cause, Cause::WrongCluster, "it has called itself");
        request.metadata_mut().insert(FROM_KEY, 2.into());
        let caller = Caller { address: HostAddress { id: 2, ..host.address.clone() }, as_of: 0 };
        let asked = |host: &HostState| identify(request.metadata(), host);
        assert_eq!(asked(&host), Ok(caller.clone()), "unknown, and of this cluster");
        host.directory.replace(directory(Standing::Active, host.folder_id.to_string()));
        assert_eq!(asked(&host), Ok(caller));
        for (standing, folder) in [(Standing::Removed, host.folder_id.to_string()), (Standing::Active, "other".into())]
        {
            host.directory.replace(directory(standing, folder));
            assert_eq!(asked(&host).unwrap_err().cause, Cause::NoMember);
        }
        let other = HostState::standalone_for_tests(Settings::default());
        assert_eq!(asked(&other).unwrap_err().cause, Cause::WrongCluster, "of another cluster with the same name");
        assert_eq!(identify(&MetadataMap::new(), &other).unwrap_err().cause, Cause::WrongCluster);
    }

    #[tokio::test]
    async fn refused_calls_do_not_fill_the_log() {
        let host = HostState::standalone_for_tests(Settings::default());
        identify(&MetadataMap::new(), &host).unwrap_err();
        assert!(!host.ports.peer.may_log(), "the next one comes too soon");
    }

    #[test]
    fn a_host_with_another_protocol_or_too_few_features_is_refused() {
        let check = |protocol: u64, level: u32| {
            let mut metadata = MetadataMap::new();
            metadata.insert(PROTOCOL_KEY, protocol.into());
            metadata.insert(LEVEL_KEY, level.into());
            check_version(&metadata, 2, 9).map_err(|refusal| refusal.message)
        };
        assert_eq!((check(PROTOCOL, 9), check(PROTOCOL, 10)), (Ok(()), Ok(())));
        assert!(check(PROTOCOL, 8).unwrap_err().contains("upgrade host 2"));
        assert!(check(PROTOCOL + 1, 9).unwrap_err().contains("of the protocol between hosts"));
        assert!(check_version(&MetadataMap::new(), 2, 8).is_ok());
    }

    #[test]
    fn timing_matters_only_for_leases() {
        let mut settings = Settings::default();
        let before = timing_settings_text(&settings);
        settings.raft.election_min *= 2;
        assert_eq!(timing_settings_text(&settings), before);
        settings.raft.read = ReadKind::Lease;
        assert_eq!(timing_settings_text(&settings), "raft.read=lease raft.election_min=300ms raft.tick=10ms");
    }
}
