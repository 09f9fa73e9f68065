//! The controller that tells the other hosts which CAs this one uses. The cluster retires the earlier peer CAs when all
//! members have announced the current one.
//!
//! A host announces a peer CA only when it has stored it, and has *introduced* itself: it has opened one connection with
//! its new certificate to each host that is up. That host then keeps this one's older connections open after the
//! retirement, because they have proven the same key.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use anyhow::Context as _;
use futures::future::join_all;
use parking_lot::Mutex;
use telegraft_config::managed::CaPin;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_raft::NodeId;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{
    calling::{client::Call, dial::Callee, identity::channel},
    host::state::HostState,
    peers::peer::PeerState,
};

use crate::credentials::OwnCredentials;

/// Interval at which the credentials and the other hosts are looked at.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of an introduction on a fast link.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Introduces this host after a rotation, and announces its CAs.
pub(crate) struct Announcer {
    host: Arc<HostState>,
    own: Arc<OwnCredentials>,
    /// The peer CA when the host started. All of its connections are from this CA or a later one.
    first_pin: Option<CaPin>,
    introductions: Mutex<Introductions>,
}

/// The hosts that have seen this host's certificate from one peer CA.
#[derive(Default)]
struct Introductions {
    pin: Option<CaPin>,
    hosts: BTreeSet<NodeId>,
}

fn peer_pin(own: &OwnCredentials) -> Option<CaPin> {
    own.current().map(|credentials| credentials.peer_authority.pin())
}

impl Announcer {
    pub(crate) fn new(host: Arc<HostState>, own: Arc<OwnCredentials>) -> Self {
        Self { first_pin: peer_pin(&own), host, own, introductions: Mutex::default() }
    }

    /// The hosts that are up, and may have a connection of this one that rests on a CA before `pin`.
    fn strangers(&self, pin: Option<CaPin>) -> Vec<Arc<PeerState>> {
        if pin == self.first_pin {
            return Vec::new();
        }
        let mut introductions = self.introductions.lock();
        if introductions.pin != pin {
            *introductions = Introductions { pin, hosts: BTreeSet::new() };
        }
        let peers = self.host.peers.all();
        peers
            .values()
            .filter(|peer| peer.connected() && !introductions.hosts.contains(&peer.address.id))
            .cloned()
            .collect()
    }

    /// Makes one call on a new connection.
    async fn introduce_to(&self, peer: &PeerState) -> anyhow::Result<()> {
        let id = peer.address.id;
        let callee = Callee::member(&self.host, id).with_slowness(peer.slowness);
        let call = Call::over_channel(&self.host, channel(&peer.address.peer, callee)?);
        let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
        let answer = call.with_timeout(peer.slowness.scale(TIMEOUT)).condition(request).await;
        answer.with_context(|| format!("host {id} has not seen this host's new certificate"))?;
        self.introductions.lock().hosts.insert(id);
        Ok(())
    }
}

impl Controller for Announcer {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("ca_announcement", Scope::Host).scan_every(INTERVAL).retry_pause_max(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(stored) = self.own.stored() else { return Ok(Next::AtNextScan) };
        let announced = &self.host.authorities;
        announced.client_generation.store(stored.client_authority.generation(), Relaxed);
        if self.own.name_from_file().is_some() {
            return Ok(Next::AtNextScan);
        }
        let pin = peer_pin(&self.own);
        let strangers = self.strangers(pin);
        let calls: Vec<_> = strangers.iter().map(|peer| self.introduce_to(peer)).collect();
        for introduction in join_all(calls).await {
            introduction?;
        }
        if pin == Some(stored.peer_authority.pin()) {
            announced.peer_generation.store(stored.peer_authority.generation(), Relaxed);
        }
        Ok(Next::AtNextScan)
    }
}
