//! The records of the directory, and queries over them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use imbl::{OrdMap, Vector};
use telegraft_ports::Digest;
use telegraft_proto::internal::{
    self, AccessRecord, DirectoryState, HostRecord, HostState, MachineRecord, PrefixUpload, RevisionRecord,
    RolloutRecord, Rule, TemplateRecord, WebhookRecord,
};
use telegraft_raft::{Index, NodeId};

use crate::{
    access::AccessRecords, audit::AuditLog, configuration::StoredConfiguration, features::ClusterFeature,
    logins::EndedLoginSet, rules::Rules, unfinished_restores::UnfinishedRestores,
};

/// The number of the directory's own Raft group.
pub const DIRECTORY_GROUP: u64 = 0;
/// The number of the Raft group of a new cluster's machine `main`. Another machine may take its place later.
pub const MAIN_GROUP: u64 = 1;
/// The name of the machine that every cluster has. In calls, an empty name stands for it.
pub const MAIN_NAME: &str = "main";
/// Maximum number of machines in a cluster. Each host knows all of them.
pub const MACHINES_MAX: usize = 10_000;

/// The records of the directory. Clones share their memory, and what differs between two of them is found in the time
/// that the differences take, however many machines there are.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// Index of the newest applied entry.
    pub index: Index,
    /// The cluster's id, 32 hexadecimal digits. Empty until the cluster is created.
    pub cluster_id: String,
    /// The cluster's name, for people.
    pub name: String,
    /// The feature level that all hosts understand; see [`FEATURE_LEVEL`](crate::FEATURE_LEVEL).
    pub level: u32,
    /// The number of the newest group. Numbers are not reused.
    pub last_group: u64,
    /// All hosts, including removed ones.
    pub hosts: BTreeMap<NodeId, Arc<HostRecord>>,
    /// The machines and the directory itself, by group.
    pub machines: OrdMap<u64, Arc<MachineRecord>>,
    /// The modules that all machines can use, complete or being stored.
    pub modules: OrdMap<Digest, StoredModule>,
    /// The newest uploads for prefixes, the oldest first.
    pub uploads: Vector<PrefixUpload>,
    /// The open rollouts and the newest others, by number.
    pub rollouts: OrdMap<u64, Arc<RolloutRecord>>,
    /// Tokens, the grants of certificates, custom roles, and signers.
    pub(crate) access: AccessRecords,
    /// Destinations, secrets, and the settings of prefixes.
    pub(crate) rules: Rules,
    /// The revisions that are kept, by project and number.
    pub(crate) revisions: OrdMap<(String, u64), Arc<RevisionRecord>>,
    /// The templates, by `PREFIX*`.
    pub templates: OrdMap<String, Arc<TemplateRecord>>,
    /// Who has changed what.
    pub audit: AuditLog,
    /// The webhooks of all machines, by the index of the entry that created or last changed each.
    pub webhooks: OrdMap<u64, Arc<WebhookRecord>>,
    /// The limits of new machines, as far as they have been set: the other fields are 0.
    pub default_limits: Option<internal::Limits>,
    /// The keys of the hosts' configuration that the cluster stores.
    pub configuration: StoredConfiguration,
    /// The cluster's CAs, and the names that may join; `None` unless it has managed certificates.
    pub managed: Option<Arc<internal::ManagedCertificates>>,
    /// Whether the cluster is a copy in which new machines need a release.
    pub holds_new_machines: bool,
    /// The restores of many machines that are not complete.
    pub unfinished_restores: UnfinishedRestores,
    /// Whether the cluster begins no moves by itself.
    pub is_healing_paused: bool,
    /// The active hosts that have been gone for so long that they get no replicas.
    pub lost_hosts: BTreeSet<NodeId>,
    /// The hosts that have returned, or have taken another host's place, and are still to get their share of the
    /// replicas.
    pub owed_hosts: BTreeSet<NodeId>,
    /// Whether it may have any number of machines, as in the benchmark of placement. It is never stored.
    #[doc(hidden)]
    pub is_unlimited: bool,
    /// The tombstones of the records that were removed or replaced, by their keys.
    pub(crate) tombstones: OrdMap<String, Arc<internal::Ending>>,
    /// The logins that have ended.
    pub(crate) logins: EndedLoginSet,
    /// Groups by the name of their machine.
    pub(crate) names: OrdMap<String, u64>,
    /// Number of votes that each host should have.
    pub(crate) votes_by_host: BTreeMap<NodeId, usize>,
}

/// A module of the directory. Its bytes are in [`ModuleFiles`](crate::ModuleFiles).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredModule {
    /// Size of the module, in bytes.
    pub size: u64,
    /// Number of bytes that have been stored.
    pub stored: u64,
    /// Index of the entry with the first bytes.
    pub first: Index,
    /// Index of the entry that retired the module because no machine needed it; 0 if it is in use. A retired module may
    /// be removed at any time, unless it is stored again.
    pub retired: Index,
}

impl StoredModule {
    /// Whether all bytes have been stored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.stored == self.size
    }
}

/// Whether a machine should have a replica on a host.
#[must_use]
pub fn has_replica(machine: &MachineRecord, host: NodeId) -> bool {
    machine.voters.contains(&host) || machine.learners.contains(&host)
}

/// Whether a host may have a vote in a machine, now or soon. A former voter keeps its vote until its move has ended,
/// and the directory is not told when that is. So every host that was ever a voter counts, and all hosts count if that
/// is unknown.
#[must_use]
pub fn may_vote(machine: &MachineRecord, host: NodeId) -> bool {
    machine.voters_ever.is_empty() || machine.voters_ever.contains(&host) || is_on_all_hosts(machine)
}

/// Whether all hosts have a replica of a machine: of the directory, and of `main`.
#[must_use]
pub fn is_on_all_hosts(machine: &MachineRecord) -> bool {
    machine.group == DIRECTORY_GROUP || machine.name == MAIN_NAME
}

impl State {
    /// Whether all hosts of the cluster know the feature, so that it may be used.
    pub fn supports(&self, feature: ClusterFeature) -> bool {
        feature.is_enabled_at(self.level)
    }

    /// Whether a module has been stored completely. Before a machine gets it, see [`State::offers_module`].
    #[must_use]
    pub fn has_module(&self, digest: &Digest) -> bool {
        self.modules.get(digest).is_some_and(StoredModule::is_complete)
    }

    /// Whether a machine can get a module without storing it again.
    #[must_use]
    pub fn offers_module(&self, digest: &Digest) -> bool {
        self.modules.get(digest).is_some_and(|module| module.is_complete() && module.retired == 0)
    }

    /// Finds a host that is a member or invited.
    #[must_use]
    pub fn host(&self, id: NodeId) -> Option<&Arc<HostRecord>> {
        self.hosts.get(&id).filter(|host| host.state() != HostState::Removed)
    }

    /// All hosts that are members or invited.
    pub fn present_hosts(&self) -> impl Iterator<Item = &Arc<HostRecord>> {
        self.hosts.values().filter(|host| host.state() != HostState::Removed)
    }

    /// The hosts that were replaced, and whose votes are missing until a new host joins.
    pub fn vacancies(&self) -> impl Iterator<Item = NodeId> {
        self.hosts.values().filter(|host| host.is_vacant && host.state() == HostState::Removed).map(|host| host.id)
    }

    /// The lowest feature level of a member. An invited host may still come with an older version; then it is refused.
    #[must_use]
    pub fn lowest_level(&self) -> u32 {
        self.present_hosts().filter(|host| host.state() != HostState::Invited).map(|host| host.level).min().unwrap_or(0)
    }

    /// Hosts to which replicas may be assigned.
    pub fn active_hosts(&self) -> impl Iterator<Item = &Arc<HostRecord>> {
        self.hosts.values().filter(|host| host.state() == HostState::Active)
    }

    /// Finds a machine by name. An empty name stands for [`MAIN_NAME`].
    #[must_use]
    pub fn machine(&self, name: &str) -> Option<&Arc<MachineRecord>> {
        let name = if name.is_empty() { MAIN_NAME } else { name };
        self.machines.get(self.names.get(name)?)
    }

    /// Machines whose names begin with `prefix` and come after `after`, in the order of their names. If `after` is
    /// `None`, all machines with the prefix.
    pub fn machines_with_prefix<'s>(
        &'s self,
        prefix: &'s str,
        after: Option<&'s str>,
    ) -> impl Iterator<Item = &'s Arc<MachineRecord>> {
        let begin = after.map_or(Bound::Included(prefix), |after| Bound::Excluded(after.max(prefix)));
        let names =
            self.names.range::<_, str>((begin, Bound::Unbounded)).take_while(move |(n, _)| n.starts_with(prefix));
        names.filter_map(|(_, group)| self.machines.get(group))
    }

    /// Names of machines that are most similar to `name`, for the message about an unknown machine.
    #[must_use]
    pub fn similar_names(&self, name: &str, most: usize) -> Vec<&str> {
        let mut near: Vec<(usize, &str)> =
            self.names.keys().map(|known| (edit_distance(known, name), &**known)).collect();
        near.sort_unstable();
        near.into_iter()
            .take_while(|(distance, _)| *distance <= name.len() / 2 + 1)
            .take(most)
            .map(|(_, n)| n)
            .collect()
    }

    /// Raises the feature level to `level`, unless it is already that high. Features that derive their first records
    /// from the existing state do so here, once.
    pub(crate) fn raise_level(&mut self, level: u32) {
        if !self.supports(ClusterFeature::Tombstones) && ClusterFeature::Tombstones.is_enabled_at(level) {
            self.derive_tombstones_from_audit_log();
        }
        if !self.supports(ClusterFeature::Revisions) && ClusterFeature::Revisions.is_enabled_at(level) {
            self.record_projects();
        }
        self.level = self.level.max(level);
    }

    pub(crate) fn put_host(&mut self, host: HostRecord) {
        if host.state() != HostState::Active {
            self.lost_hosts.remove(&host.id);
            self.owed_hosts.remove(&host.id);
        }
        self.hosts.insert(host.id, Arc::new(host));
    }

    /// Adds or replaces a machine's record, and updates the indexes of names and votes.
    pub(crate) fn put_machine(&mut self, mut machine: MachineRecord) {
        self.remove_record(machine.group);
        for voter in &machine.voters {
            *self.votes_by_host.entry(*voter).or_default() += 1;
            // An empty list means that the history is unknown, so it must stay empty.
            if !machine.voters_ever.is_empty() && !machine.voters_ever.contains(voter) {
                machine.voters_ever.push(*voter);
            }
        }
        if machine.group != DIRECTORY_GROUP {
            self.names.insert(machine.name.clone(), machine.group);
        }
        self.machines.insert(machine.group, Arc::new(machine));
    }

    pub(crate) fn drop_machine(&mut self, group: u64) {
        self.remove_record(group);
        self.drop_webhooks(|webhook| webhook.group == group);
    }

    fn remove_record(&mut self, group: u64) {
        let Some(old) = self.machines.remove(&group) else { return };
        self.names.remove(&old.name);
        for voter in &old.voters {
            if *self.votes_by_host.entry(*voter).and_modify(|votes| *votes -= 1).or_default() == 0 {
                self.votes_by_host.remove(voter);
            }
        }
    }
}

impl From<DirectoryState> for State {
    fn from(from: DirectoryState) -> Self {
        let DirectoryState {
            cluster_id,
            name,
            level,
            last_group,
            hosts,
            machines,
            modules,
            uploads,
            rollouts,
            access,
            audit,
            webhooks,
            default_limits,
            rules,
            settings_version,
            templates,
            holds_new_machines,
            endings,
            is_healing_paused,
            lost_hosts,
            owed_hosts,
            revisions,
            ended_logins,
            unfinished_restores,
            awaited_machines,
            configuration,
            managed,
        } = from;
        let mut state =
            Self { cluster_id, name, level, last_group, default_limits, holds_new_machines, ..Self::default() };
        state.unfinished_restores = UnfinishedRestores::new(unfinished_restores, awaited_machines);
        state.configuration = configuration.unwrap_or_default().into();
        state.managed = managed.map(Arc::new);
        state.is_healing_paused = is_healing_paused;
        state.lost_hosts = BTreeSet::from_iter(lost_hosts);
        state.owed_hosts = BTreeSet::from_iter(owed_hosts);
        state.tombstones = endings.into_iter().map(|ending| (ending.record.clone(), Arc::new(ending))).collect();
        hosts.into_iter().for_each(|host| state.put_host(host));
        machines.into_iter().for_each(|machine| state.put_machine(machine));
        state.modules = modules.iter().filter_map(stored_module).collect();
        state.uploads = uploads.into();
        state.rollouts = rollouts.into_iter().map(|rollout| (rollout.number, Arc::new(rollout))).collect();
        state.access = access.into_iter().collect();
        state.rules = Rules::new(rules, settings_version);
        state.templates = templates.into_iter().map(|one| (one.machines.clone(), Arc::new(one))).collect();
        revisions.into_iter().for_each(|revision| state.put_revision(revision));
        ended_logins.into_iter().for_each(|ended| state.logins.put(ended));
        state.audit = audit.into_iter().collect();
        webhooks.into_iter().for_each(|webhook| state.put_webhook(webhook));
        state
    }
}

impl From<&State> for DirectoryState {
    fn from(state: &State) -> Self {
        Self {
            cluster_id: state.cluster_id.clone(),
            name: state.name.clone(),
            level: state.level,
            last_group: state.last_group,
            default_limits: state.default_limits,
            hosts: state.hosts.values().map(|host| HostRecord::clone(host)).collect(),
            machines: state.machines.values().map(|machine| MachineRecord::clone(machine)).collect(),
            modules: state.modules.iter().map(|(digest, module)| module_record(digest, module)).collect(),
            uploads: state.uploads.iter().cloned().collect(),
            rollouts: state.rollouts.values().map(|rollout| RolloutRecord::clone(rollout)).collect(),
            access: state.access.records.values().map(|record| AccessRecord::clone(record)).collect(),
            rules: state.rules.records.values().map(|rule| Rule::clone(rule)).collect(),
            settings_version: state.rules.settings_version,
            holds_new_machines: state.holds_new_machines,
            is_healing_paused: state.is_healing_paused,
            lost_hosts: state.lost_hosts.iter().copied().collect(),
            owed_hosts: state.owed_hosts.iter().copied().collect(),
            endings: state.tombstones.values().map(|ending| internal::Ending::clone(ending)).collect(),
            templates: state.templates.values().map(|template| TemplateRecord::clone(template)).collect(),
            revisions: state.revisions.values().map(|revision| RevisionRecord::clone(revision)).collect(),
            ended_logins: state.logins.records.values().map(|ended| internal::EndedLogins::clone(ended)).collect(),
            unfinished_restores: state.unfinished_restores.all().cloned().collect(),
            awaited_machines: state.unfinished_restores.awaited_machines().cloned().collect(),
            configuration: state.configuration.to_record(),
            managed: state.managed.as_deref().cloned(),
            audit: state.audit.after(0).cloned().collect(),
            webhooks: state.webhooks.values().map(|webhook| WebhookRecord::clone(webhook)).collect(),
        }
    }
}

fn stored_module(record: &internal::StoredModule) -> Option<(Digest, StoredModule)> {
    let internal::StoredModule { ref digest, size, stored, first, retired } = *record;
    Some((Digest::try_from(&**digest).ok()?, StoredModule { size, stored, first, retired }))
}

fn module_record(digest: &Digest, module: &StoredModule) -> internal::StoredModule {
    let StoredModule { size, stored, first, retired } = *module;
    internal::StoredModule { digest: digest.0.to_vec().into(), size, stored, first, retired }
}

/// The Levenshtein distance between two names, in bytes.
fn edit_distance(from: &str, to: &str) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, from) in from.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, to) in to.bytes().enumerate() {
            let changed = diagonal + usize::from(from != to);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(group: u64, name: &str) -> MachineRecord {
        MachineRecord { group, name: name.to_owned(), ..MachineRecord::default() }
    }

    #[test]
    fn machines_are_found_by_name_also_after_a_new_one() {
        let mut state = State::default();
        state.put_machine(machine(DIRECTORY_GROUP, ""));
        state.put_machine(machine(MAIN_GROUP, MAIN_NAME));
        state.put_machine(machine(2, "orders"));
        let group = |state: &State, name| state.machine(name).map(|machine| machine.group);
        assert_eq!((group(&state, ""), group(&state, "orders")), (Some(MAIN_GROUP), Some(2)));
        state.put_machine(machine(2, "invoices"));
        assert_eq!((group(&state, "orders"), group(&state, "invoices")), (None, Some(2)));
        assert_eq!(State::from(DirectoryState::from(&state)), state);
        state.drop_machine(2);
        assert_eq!(group(&state, "invoices"), None);
    }

    #[test]
    fn machines_are_listed_by_name_page_by_page() {
        let mut state = State::default();
        (1..).zip(["main", "a/2", "a/1", "a/3", "b"]).for_each(|(group, name)| state.put_machine(machine(group, name)));
        let list =
            |prefix, after| state.machines_with_prefix(prefix, after).map(|machine| &*machine.name).collect::<Vec<_>>();
        assert_eq!(list("", None), ["a/1", "a/2", "a/3", "b", "main"]);
        assert_eq!(list("a/", None), ["a/1", "a/2", "a/3"]);
        assert_eq!(list("a/", Some("a/1")), ["a/2", "a/3"]);
        assert!(list("a/", Some("b")).is_empty());
    }

    #[test]
    fn a_mistyped_name_finds_those_like_it() {
        let mut state = State::default();
        (1..)
            .zip(["main", "orders", "order-items", "x"])
            .for_each(|(group, name)| state.put_machine(machine(group, name)));
        assert_eq!(state.similar_names("oders", 3), ["orders"]);
        assert!(state.similar_names("something else entirely", 3).is_empty());
        assert!(state.similar_names("", 3).len() <= 1);
        assert_eq!(
            [edit_distance("", "abc"), edit_distance("abc", "abc"), edit_distance("kitten", "sitting")],
            [3, 0, 3]
        );
    }
}
