//! The controller that keeps the directory's record of this host up to date: its addresses, its zone, its release and
//! the name in its certificate. On the host that founds a cluster, it first creates the cluster.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::FutureExt as _;
use telegraft_directory::command;
use telegraft_proto::internal::{AdmitHost, HostRecord, JoinRequest, directory_command::Body};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::calling::{certificate_names, identity::timing_settings_text};

use super::join_request::Candidate;
use crate::machines::DirectoryHandle;

/// Time limit for the directory to record the change.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause before the next attempt. Other hosts may be unable to reach this one until it succeeds.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Writes this host's record to the directory whenever that has another one.
pub struct OwnRecord {
    /// The cluster's directory.
    pub directory: DirectoryHandle,
    /// The record as the host's configuration has it.
    pub record: HostRecord,
    /// The directory's first command. Only the host that creates the cluster has it.
    pub creation: Option<Body>,
}

impl Controller for OwnRecord {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("own_record", Scope::Host)
            .scan_on_change(self.directory.host.directory.subscribe())
            .retry_pause_max(RETRY_PAUSE_MAX)
    }

    fn keys(&self) -> Vec<()> {
        if self.next_command().is_some() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, _key: &(), progress: &Progress) -> anyhow::Result<Next> {
        // The founder would take a withheld directory for one that it has yet to create.
        if self.directory.until_published().now_or_never().is_none() {
            return Ok(Next::Postponed(RETRY_PAUSE_MAX));
        }
        let Some(body) = self.next_command() else { return Ok(Next::AtNextScan) };
        let submitted = self.directory.replica.writes.submit(command(body), Instant::now() + TIMEOUT).await;
        if submitted.is_err() {
            self.announce_through_others(&self.wanted_record(), progress).await;
        }
        submitted.context("the cluster's directory does not have this host's current record yet")?;
        Ok(Next::AtNextScan)
    }
}

impl OwnRecord {
    fn wanted_record(&self) -> HostRecord {
        let host = &self.directory.host;
        let certificate_name = certificate_names::name_to_record(host, &host.directory.current());
        HostRecord { certificate_name, ..self.record.clone() }
    }

    /// The command that the directory needs now; `None` if it is up to date.
    fn next_command(&self) -> Option<Body> {
        let state = self.directory.host.directory.current();
        let Some(known) = state.hosts.get(&self.record.id) else {
            return if state.cluster_id.is_empty() { self.creation.clone() } else { None };
        };
        let wanted = self.wanted_record();
        let differs = HostRecord { state: known.state, ..wanted.clone() } != **known;
        // Only this command raises the cluster's feature level, which must also rise after the last older host was
        // removed.
        let may_raise_level = state.lowest_level() > state.level && state.host(wanted.id).is_some();
        (differs || may_raise_level).then_some(Body::AdmitHost(AdmitHost { host: Some(wanted) }))
    }

    /// Sends this host's record to the other hosts, for the case that the directory's leader cannot reach this host at
    /// its new address.
    async fn announce_through_others(&self, own: &HostRecord, progress: &Progress) {
        let host = &self.directory.host;
        let settings = &host.settings;
        let cluster_id = host.member.cluster_id.to_string();
        let request =
            JoinRequest { host: Some(own.clone()), timing: timing_settings_text(settings), cluster_id, claim: None };
        let peers = host.peers.all();
        if peers.is_empty() {
            // The settings of a recovered host may still name the hosts of its former cluster.
            return;
        }
        let connected = peers.values().filter(|peer| peer.connected()).map(|peer| &peer.address.peer);
        for address in connected.chain(&settings.join).chain(settings.hosts.iter().map(|host| &host.peer)) {
            progress.advance();
            if *address != own.peer_address
                && let Ok(candidate) = Candidate::new(address, &host.ports.peer)
                && candidate.ask(&request).await.is_ok()
            {
                return;
            }
        }
    }
}
