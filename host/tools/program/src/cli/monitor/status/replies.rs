//! Finds all hosts of the cluster, and asks each for its status.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use telegraft_cli_base::{
    connect::{Connection, Target, Timeout},
    failure::{Failure, in_one_line},
    older_hosts::is_disk_stalled,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{HostStatus, MachineStatus};
use tonic::Code;

/// The reply from one address, or why there is none.
#[derive(Debug)]
pub struct HostReply {
    /// The address that was asked.
    pub address: String,
    /// The host's machines are sorted by [`machine_sort_key`], so that they can be searched.
    pub answer: Result<HostStatus, String>,
}

impl HostReply {
    /// The host's id, and its status of a machine.
    pub fn machine(&self, name: &str) -> Option<(u64, &MachineStatus)> {
        let status = self.answer.as_ref().ok()?;
        let at = status
            .machines
            .binary_search_by(|machine| machine_sort_key(&machine.machine).cmp(&machine_sort_key(name)))
            .ok()?;
        Some((status.host_id, &status.machines[at]))
    }
}

/// The replies of the hosts that have answered.
pub fn answers(replies: &[HostReply]) -> Vec<&HostStatus> {
    replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).collect()
}

/// The order of machines: `main` first, then by name.
fn machine_sort_key(name: &str) -> (bool, &str) {
    (name != MAIN_NAME, name)
}

/// The names of all machines, repeated for each host that runs them.
pub fn machine_names(replies: &[HostReply]) -> impl Iterator<Item = &str> {
    replies
        .iter()
        .filter_map(|one| one.answer.as_ref().ok())
        .flat_map(|status| &status.machines)
        .map(|one| &*one.machine)
}

/// Asks the given hosts, then the hosts that these know, and so on until no new host turns up.
pub async fn ask_all(named: &[String], timeout: Timeout) -> Result<Vec<HostReply>, Failure> {
    let mut answered_hosts: BTreeMap<u64, String> = BTreeMap::new();
    let mut asked_addresses: BTreeSet<String> = BTreeSet::new();
    let mut replies: Vec<HostReply> = Vec::new();
    let mut waiting: Vec<String> = named.to_vec();
    let mut denial = None;
    while !waiting.is_empty() {
        waiting.retain(|address| asked_addresses.insert(address.clone()));
        for (reply, denied) in join_all(waiting.drain(..).map(|address| ask_host(address, timeout))).await {
            denial = denial.or(denied);
            if let Ok(status) = &reply.answer {
                // A host that is known by two addresses, such as an alias and the one it listens on, appears once in
                // the table.
                // Hosts that do not belong to a cluster yet all have the id 0.
                if status.host_id > 0 && answered_hosts.insert(status.host_id, reply.address.clone()).is_some() {
                    continue;
                }
                asked_addresses.insert(status.client_address.clone());
            }
            replies.push(reply);
        }
        for status in answers(&replies) {
            let listed = status.hosts.iter().map(|host| (host.host_id, &host.client_address));
            let peers = status.machines.iter().flat_map(|machine| &machine.peers);
            // A host that was removed from the cluster has no address, but may still be a member of a group.
            let others = listed.chain(peers.map(|peer| (peer.host_id, &peer.client_address)));
            for (id, address) in others.filter(|(_, address)| !address.is_empty()).collect::<BTreeMap<_, _>>() {
                if !answered_hosts.contains_key(&id) && !asked_addresses.contains(address) {
                    waiting.push(address.clone());
                }
            }
        }
    }
    // If no host has answered and one has refused the credentials, that must not look like an outage.
    if let Some(denial) = denial
        && replies.iter().all(|reply| reply.answer.is_err())
    {
        return Err(denial);
    }
    Ok(replies)
}

/// Asks one host. Also returns its refusal if the caller's credentials do not suffice.
pub async fn ask_host(address: String, timeout: Timeout) -> (HostReply, Option<Failure>) {
    let answer = match Connection::to(&address, timeout).await {
        Err(why) => return (HostReply { address, answer: Err(why) }, None),
        Ok(connection) => connection.status(false).await.map(with_sorted_machines),
    };
    let denied =
        answer.as_ref().err().filter(|status| matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied));
    let denied = denied.map(|status| Failure::from_read_status("the status was refused", status));
    (HostReply { address, answer: answer.map_err(|status| in_one_line(&status)) }, denied)
}

/// Asks a host that has answered again, for digests. That takes as long as its data needs, unless the host vanishes.
pub async fn add_digests(reply: &mut HostReply, target: &Target) -> Result<(), String> {
    let Ok(status) = &mut reply.answer else { return Ok(()) };
    if is_disk_stalled(status) {
        return Err(format!("host {} was not asked for its digests: the disk has stalled", status.host_id));
    }
    let id = status.host_id;
    let answer = Connection::reconnecting(&reply.address, target)?.status(true).await;
    *status = with_sorted_machines(
        answer.map_err(|why| format!("host {id} has not computed its digests: {}", in_one_line(&why)))?,
    );
    Ok(())
}

fn with_sorted_machines(mut status: HostStatus) -> HostStatus {
    status.machines.sort_by(|one, other| machine_sort_key(&one.machine).cmp(&machine_sort_key(&other.machine)));
    status
}
