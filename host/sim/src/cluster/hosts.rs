//! The hosts of a cluster: their data folders, how they start, join and crash, the addresses that they know of each other, and
//! which of them are connected.

use std::{collections::BTreeSet, sync::Arc};

use prost::Message as _;
use telegraft_directory::{FEATURE_LEVEL, State};
use telegraft_proto::internal::{AdmitHost, FoundCluster, HostRecord, HostState, directory_command::Body};
use telegraft_raft::{
    Index, NodeId,
    defects::{self, Defect},
};

use super::{
    plan::FOLDERS_MAX,
    state::{Answer, Cluster, Folder, Host, Run},
};
use crate::settings::Micros;

/// The id of the host that creates the cluster.
pub(super) const FOUNDER: NodeId = 1;
/// The key of the closed links in the network of each group.
const CLOSED: usize = usize::MAX;
/// Interval at which a host that misses others calls the addresses in its settings.
const SEEK_INTERVAL: Micros = 1_000_000;

impl Host {
    /// Whether it runs and is not paused.
    pub fn is_up(&self, now: Micros) -> bool {
        self.run.as_ref().is_some_and(|run| run.paused_until <= now)
    }

    fn record(&self) -> HostRecord {
        HostRecord {
            id: self.folder.id.unwrap_or(0),
            folder_id: self.folder.number.to_string(),
            client_address: format!("{}:7400", self.address),
            peer_address: self.address.clone(),
            level: FEATURE_LEVEL,
            zone: self.zone.clone(),
            ..HostRecord::default()
        }
    }
}

impl Run {
    /// Records a host's address, unless a newer one is known.
    fn know(&mut self, id: NodeId, address: &str, as_of: Index) {
        if self.roster.get(&id).is_none_or(|(known, since)| known != address && *since <= as_of) {
            self.roster.insert(id, (address.to_owned(), as_of));
        }
    }

    /// Takes the addresses from the records that have changed.
    fn follow(&mut self, state: Arc<State>) {
        let before = std::mem::replace(&mut self.followed, state.clone());
        for host in state.hosts.values().filter(|host| before.hosts.get(&host.id) != Some(host)) {
            if host.state() != HostState::Removed {
                self.know(host.id, &host.peer_address, state.index);
            } else if self.roster.get(&host.id).is_some_and(|(_, since)| *since <= state.index) {
                self.roster.remove(&host.id);
            }
        }
    }
}

impl Cluster {
    pub(super) fn add_first_hosts(&mut self) {
        (0..[3, 3, 3, 4, 4, 5, 5, 2][self.rng.usize(..8)]).for_each(|_| self.add_host());
        self.hosts[0].folder.id = Some(FOUNDER);
    }

    /// Adds a computer whose host is about to start with an empty folder.
    pub(super) fn add_host(&mut self) {
        let Some(folder) = self.new_folder() else { return };
        let (address, zone) = (self.new_address(), format!("zone-{}", self.rng.u8(..3)));
        self.hosts.push(Host { address, zone, folder, run: None, down_until: self.now });
    }

    pub(super) fn new_address(&mut self) -> String {
        self.addresses += 1;
        format!("10.0.0.{}", self.addresses)
    }

    /// An empty data folder; `None` if the cluster has had enough of them.
    fn new_folder(&mut self) -> Option<Folder> {
        self.folders += 1;
        (self.folders <= FOLDERS_MAX).then(|| Folder { number: self.folders, ..Folder::default() })
    }

    /// Gives a host that is down an empty disk. Returns whether it did.
    pub(super) fn wipe(&mut self, host: usize) -> bool {
        let Some(mut folder) = self.new_folder() else { return false };
        let lost = &mut self.hosts[host].folder;
        if defects::active(Defect::LostFolderKeepsItsId) {
            // Class 107: the host takes its id and the others' addresses from its settings.
            (folder.id, folder.first_roster) = (lost.id, lost.first_roster.clone());
        }
        *lost = folder;
        true
    }

    /// The computer whose folder belongs to the host with this id.
    pub(super) fn host_of(&self, id: NodeId) -> Option<usize> {
        self.hosts.iter().position(|host| host.folder.id == Some(id))
    }

    /// Whether each host has the names of all others in its settings, and so finds them at any address.
    pub(super) fn has_names(&self) -> bool {
        self.settings.seed.is_multiple_of(2)
    }

    pub(super) fn start_hosts(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| host.run.is_none() && host.down_until <= self.now) {
            host.run = Some(Run { roster: host.folder.first_roster.clone(), ..Run::default() });
            self.trace.line(self.now, || format!("host {:?} STARTS at {}", host.folder.id, host.address));
        }
    }

    /// Ends a host's process, with all its replicas.
    pub(super) fn take_down(&mut self, host: usize, until: Micros, has_lost_power: bool) {
        let host = &mut self.hosts[host];
        (host.run, host.down_until) = (None, host.down_until.max(until));
        let Some(id) = host.folder.id else { return };
        for process in self.groups.values_mut().filter_map(|world| world.processes.get_mut(&id)) {
            process.stop();
            process.paused_until = 0;
            if has_lost_power {
                process.disk.lose_power(&mut self.rng);
                process.machine_disk.lose_power(&mut self.rng);
            }
        }
        self.note(format_args!("host {id} is DOWN"));
    }

    pub(super) fn pause(&mut self, host: usize, until: Micros) {
        let Host { run: Some(run), folder: Folder { id: Some(id), .. }, .. } = &mut self.hosts[host] else { return };
        run.paused_until = run.paused_until.max(until);
        for process in self.groups.values_mut().filter_map(|world| world.processes.get_mut(id)) {
            process.paused_until = run.paused_until;
        }
    }

    /// Whether host `from` has a stream to host `to`.
    pub(super) fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        let run = self.host_of(from).and_then(|host| self.hosts[host].run.as_ref());
        run.is_some_and(|run| run.streams.contains(&to))
    }

    /// Whether a host would know the current address of each member after a restart.
    pub(super) fn knows_all(&self, host: &Host) -> bool {
        let Some(state) = host.folder.id.and_then(|id| self.copies.get(&id)).map(|copy| copy.state()) else {
            return false;
        };
        let knows = |member: &Arc<HostRecord>| {
            state.hosts.get(&member.id).is_some_and(|it| it.peer_address == member.peer_address)
        };
        self.committed.present().all(knows)
    }

    /// Opens and closes the streams between hosts, and tells all groups.
    pub(super) fn connect(&mut self) {
        let members = self.hosts.iter().enumerate().filter(|(_, host)| host.run.is_some());
        let members: Vec<(usize, NodeId)> = members.filter_map(|(at, host)| Some((at, host.folder.id?))).collect();
        for (at, id) in &members {
            self.hosts[*at].run.iter_mut().for_each(|run| run.follow(self.copies[id].state()));
        }
        for caller in &members {
            let reached = members.iter().filter(|callee| *callee != caller && self.dial(*caller, **callee));
            let streams = reached.map(|(_, id)| *id).collect();
            self.hosts[caller.0].run.iter_mut().for_each(|run| run.streams.clone_from(&streams));
        }
        let runs = |id: NodeId| members.iter().any(|(_, member)| *member == id);
        // What a host has sent before it crashed may still arrive.
        let is_closed = |(from, to): &(NodeId, NodeId)| match runs(*from) && runs(*to) {
            true => !self.is_open(*from, *to),
            false => !self.network.carries(*from, *to),
        };
        let pairs = self.settings.ids().flat_map(|from| self.settings.ids().map(move |to| (from, to)));
        let closed: BTreeSet<_> = pairs.filter(|pair| pair.0 != pair.1 && is_closed(pair)).collect();
        let up: BTreeSet<_> = members.iter().filter(|(at, _)| self.hosts[*at].is_up(self.now)).map(|it| it.1).collect();
        for world in self.groups.values_mut() {
            world.network.cut(CLOSED, closed.clone());
            world.hosted.iter_mut().for_each(|hosted| hosted.up.clone_from(&up));
        }
    }

    /// Lets a host call another one, which learns its address if it accepts it. Returns whether the caller has a stream.
    fn dial(&mut self, (caller, from): (usize, NodeId), (callee, to): (usize, NodeId)) -> bool {
        let known = self.hosts[caller].run.as_ref().and_then(|run| run.roster.get(&to));
        let has_address = known.is_some_and(|(address, _)| *address == self.hosts[callee].address);
        let seeks = self.has_names() && self.now.is_multiple_of(SEEK_INTERVAL);
        let (HostRecord { folder_id, peer_address, .. }, state) =
            (self.hosts[caller].record(), self.copies[&to].state());
        if !(has_address || seeks) || !self.network.carries(from, to) || state.check_caller(from, &folder_id).is_err() {
            return false;
        }
        let as_of = state.index.max(self.copies[&from].state().index);
        self.hosts[callee].run.iter_mut().for_each(|run| run.know(from, &peer_address, as_of));
        has_address
    }

    /// Lets a host create the cluster, ask to join it, or have its new address recorded.
    pub(super) fn tend_membership(&mut self, host: usize) {
        if let Some((call, via)) = self.hosts[host].run.as_ref().and_then(|run| run.admission) {
            let Some(answer) = self.answer(call) else { return };
            self.hosts[host].run.iter_mut().for_each(|run| run.admission = None);
            if let (Answer::Applied(Ok(reply)), None) = (answer, self.hosts[host].folder.id) {
                self.admitted(host, HostRecord::decode(reply).unwrap_or_default().id, via);
            }
            return;
        }
        let record = self.hosts[host].record();
        let state = self.copies.get(&record.id).map(|copy| copy.state());
        let has_moved =
            |state: &State| state.hosts.get(&record.id).is_some_and(|it| it.peer_address != record.peer_address);
        let (via, body) = match state {
            Some(state) if record.id == FOUNDER && state.cluster_id.is_empty() => {
                let (cluster_id, name) = ("simulated".to_owned(), "simulated".to_owned());
                (FOUNDER, Body::FoundCluster(FoundCluster { cluster_id, name, hosts: vec![record], founder: FOUNDER }))
            }
            Some(state) if has_moved(&state) => {
                // It may not know the leader's address either, and then asks others.
                let via = self.any_member().filter(|other| self.is_open(record.id, *other)).unwrap_or(record.id);
                (via, Body::AdmitHost(AdmitHost { host: Some(record) }))
            }
            None if self.rng.u8(..5) == 0 => match self.any_member() {
                Some(via) => (via, Body::AdmitHost(AdmitHost { host: Some(record) })),
                None => return,
            },
            _ => return,
        };
        let call = self.submit(via, body);
        self.hosts[host].run.iter_mut().for_each(|run| run.admission = Some((call, via)));
    }

    /// Makes a host a member, with what host `via` knows of the others.
    fn admitted(&mut self, host: usize, id: NodeId, via: NodeId) {
        let state = self.copies[&via].state();
        let roster = state.present().map(|host| (host.id, (host.peer_address.clone(), state.index)));
        let Host { folder, run, .. } = &mut self.hosts[host];
        (folder.id, folder.first_roster) = (Some(id), roster.collect());
        *run = Some(Run { roster: folder.first_roster.clone(), ..Run::default() });
        self.note(format_args!("host {id} is a member"));
    }

    /// One of the hosts that are up and have an id. It may have been removed.
    pub(super) fn any_member(&mut self) -> Option<NodeId> {
        let up = self.hosts.iter().filter(|host| host.is_up(self.now)).filter_map(|host| host.folder.id);
        self.rng.choice(up.collect::<Vec<_>>())
    }
}
