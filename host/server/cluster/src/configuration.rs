//! Operators' requests about the configuration that the cluster stores: checks a change, has the directory make it, and
//! says which hosts use the values.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use telegraft_directory::{ACCESS_REQUIRED_KEY, BACKUP_FOLDER_KEY, ClusterFeature, StoredConfiguration};
use telegraft_proto::{
    internal::{ChangeConfiguration, HostState as Membership, KeyFingerprints, Setting, directory_command::Body},
    v1::{ChangeClusterConfiguration, ClusterConfiguration, ConfigurationValue, StoredConfigurationKey},
};
use telegraft_raft::NodeId;
use telegraft_server_access::lockout::locks_out;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;

use crate::{machines::DirectoryHandle, requester::Requester};

/// How often a change is tried. An attempt is repeated only if another change has come first.
const ATTEMPTS_MAX: u32 = 32;
/// How long the reply to a change waits for the other hosts. An idle host reports with its next heartbeat.
const SPREAD_WAIT_MAX: Duration = Duration::from_secs(5);
/// Interval at which their reports are looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request to store and remove keys.
pub struct ConfigurationChange<'a> {
    directory: &'a DirectoryHandle,
    requester: &'a Requester<'a>,
    set: BTreeMap<String, String>,
    unset: Vec<String>,
}

impl<'a> ConfigurationChange<'a> {
    /// Reads a request, and checks it against what the cluster stores now.
    pub async fn prepare(
        directory: &'a DirectoryHandle,
        requester: &'a Requester<'a>,
        request: ChangeClusterConfiguration,
    ) -> Result<Self, Refusal> {
        requester.require_feature(ClusterFeature::StoredConfiguration, "settings of the whole cluster").await?;
        let mut set = BTreeMap::new();
        for ConfigurationValue { key, value } in request.set {
            if set.contains_key(&key) {
                return Err(Refusal::bad_call(format!("the key {key:?} is set twice")));
            }
            set.insert(key, value.trim().to_owned());
        }
        let change = Self { directory, requester, set, unset: request.unset };
        change.check(&change.stored().await?).await?;
        Ok(change)
    }

    /// The location for backups that the change names, if any.
    pub fn backup_folder(&self) -> Option<&str> {
        self.set.get(BACKUP_FOLDER_KEY).map(String::as_str).filter(|folder| !folder.is_empty())
    }

    /// Makes the change, and waits a moment until the hosts that are up have applied it.
    pub async fn apply(&self) -> Result<(), Refusal> {
        let set: Vec<Setting> =
            self.set.iter().map(|(name, value)| Setting { name: name.clone(), value: value.clone() }).collect();
        let mut stored = self.stored().await?;
        for attempt in 1..=ATTEMPTS_MAX {
            self.check(&stored).await?;
            let version = stored.version();
            let command = ChangeConfiguration { set: set.clone(), unset: self.unset.clone(), version };
            let Err(refusal) = self.requester.change_directory(Body::ChangeConfiguration(command)).await else { break };
            match self.stored().await {
                Ok(newer) if newer.version() != version && attempt < ATTEMPTS_MAX => stored = newer,
                _ => return Err(refusal),
            }
        }
        self.until_spread().await;
        Ok(())
    }

    /// What the cluster stores, as a majority confirms it.
    async fn stored(&self) -> Result<StoredConfiguration, Refusal> {
        Ok(self.directory.current_state(self.requester.deadline()).await?.configuration.clone())
    }

    /// Refuses a change that breaks a rule, that would open a host that may not be open, or that locks its caller out.
    async fn check(&self, stored: &StoredConfiguration) -> Result<(), Refusal> {
        let host = self.requester.host;
        let own = host.live.own();
        let values = own
            .check_change(stored.values(), &self.set, &self.unset)
            .map_err(|mistakes| Refusal::bad_call(format!("nothing was changed, because {mistakes}")))?;
        if !self.set.keys().chain(&self.unset).any(|key| key.starts_with("access.")) {
            return Ok(());
        }
        let effective = own.with_values(&values);
        if effective.is_held_closed && !host.live.applied().effective.is_held_closed {
            let message = "nothing was changed, because anyone could then read, change and delete all data. If you mean \
                           that, first restart each host with `insecure = true` (docs/operating/open-cluster.md)";
            return Err(Refusal::new(Cause::PreconditionFailed, message));
        }
        let mut after = effective.settings.access.clone();
        // This host may stay open by its own file, while the others follow the cluster.
        after.required |= values.get(ACCESS_REQUIRED_KEY).is_some_and(|value| value == "true");
        let directory = host.confirmations.recent().await?;
        if !locks_out(&self.requester.who, &host.live_settings().access, &after, &directory) {
            return Ok(());
        }
        let message = "nothing was changed, because you would lose the permission `access`, and could not take the change \
                       back. Make it with an admin's token, such as one from `telegraft token create NAME --role admin`";
        Err(Refusal::new(Cause::PreconditionFailed, message))
    }

    /// Waits until only hosts that are down lack this host's version, or until the time is up.
    async fn until_spread(&self) {
        let host = self.requester.host;
        let wait = self.requester.timeout.map_or(SPREAD_WAIT_MAX, |timeout| SPREAD_WAIT_MAX.min(timeout / 2));
        let deadline = Instant::now() + wait;
        let is_up = |id: &NodeId| host.peer(*id).is_some_and(|peer| peer.connected());
        while pending_hosts(host, &host.configuration_reports()).iter().any(is_up) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The stored keys as this host knows them, with the hosts that do not use them.
pub fn describe(host: &HostState) -> ClusterConfiguration {
    let applied = host.live.applied();
    let reports = host.configuration_reports();
    let hosts_where = |key: &str, holds: fn(&KeyFingerprints) -> bool| -> Vec<NodeId> {
        let matching = reports.iter().filter(|(_, keys)| keys.iter().any(|one| one.key == key && holds(one)));
        matching.map(|(id, _)| *id).collect()
    };
    let keys = applied.stored.values().iter().map(|(key, value)| StoredConfigurationKey {
        key: key.clone(),
        value: value.clone(),
        overriding_hosts: hosts_where(key, |one| one.is_overridden),
        failing_hosts: hosts_where(key, |one| one.is_unusable),
    });
    ClusterConfiguration {
        keys: keys.collect(),
        pending_hosts: pending_hosts(host, &reports),
        is_backup_folder_held: applied.stored.is_backup_folder_held(),
    }
}

/// The members without a report on this host's version. There are none if the cluster has never stored a key.
fn pending_hosts(host: &HostState, reports: &BTreeMap<NodeId, Vec<KeyFingerprints>>) -> Vec<NodeId> {
    let state = host.directory.current();
    if state.configuration.version() == 0 {
        return Vec::new();
    }
    let members = state.present_hosts().filter(|member| member.state() != Membership::Invited);
    members.map(|member| member.id).filter(|id| !reports.contains_key(id)).collect()
}
