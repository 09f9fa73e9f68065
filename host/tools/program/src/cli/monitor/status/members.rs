//! Compares which hosts should serve and which replicas should vote with those that do. Hosts of release 021b4586 do
//! not report which should, so nothing is concluded from their replies.

use telegraft_conditions::{
    Subject,
    kinds::{command::MEMBERS_CHANGING, hosts::HOST_UNREACHABLE},
};
use telegraft_proto::v1::{HostInfo, HostState, HostStatus, MachineStatus, Role};

use super::finding::Finding;

/// The reply of the host whose copy of the directory is newest. The id breaks ties, so that the choice does not depend
/// on which host was asked first.
pub fn best_informed<'a>(answers: &[&'a HostStatus]) -> Option<&'a HostStatus> {
    let informed = answers.iter().copied().filter(|status| !status.hosts.is_empty());
    informed.max_by_key(|status| (status.directory_index, status.host_id))
}

/// Whether a host may be stopped: it was drained, and has no votes left.
pub fn is_drained(host: &HostInfo) -> bool {
    host.state() == HostState::Draining && host.votes == 0
}

/// Whether a host has a stream to one of those that have answered.
pub fn is_connected(answers: &[&HostStatus], id: u64) -> bool {
    answers.iter().flat_map(|status| &status.hosts).any(|host| host.host_id == id && host.connected)
}

/// The answering hosts that reach at most half of the hosts, while another one reaches more. What they say of
/// majorities is only true from where they stand.
pub fn cut_off_hosts(answers: &[&HostStatus]) -> Vec<u64> {
    let reaches_most = |status: &HostStatus| {
        let serving = || status.hosts.iter().filter(|host| !is_drained(host));
        serving().filter(|host| host.connected).count() > serving().count() / 2
    };
    if !answers.iter().any(|status| reaches_most(status)) {
        return Vec::new();
    }
    answers.iter().filter(|status| !reaches_most(status)).map(|status| status.host_id).collect()
}

/// Finds the hosts that should be members with their votes, and are not.
pub fn missing_hosts(answers: &[&HostStatus]) -> Vec<Finding> {
    let finding = |subject, message| Finding::new(&MEMBERS_CHANGING, subject, message).transient();
    let Some(best) = best_informed(answers) else { return Vec::new() };
    let of_host = |host: &HostInfo| {
        let id = host.host_id;
        let address = &host.client_address;
        let answering = answers.iter().find(|status| status.client_address == *address).map(|status| status.host_id);
        let has_answered = answers.iter().any(|status| status.host_id == id);
        let message = match (host.state(), answering) {
            (HostState::Invited, _) => {
                Some(format!("host {id} has not joined yet: start it, or run `telegraft cluster remove {id}`"))
            }
            (HostState::Joining, _) => Some(format!(
                "host {id} is still joining: stop no other host until it has; see docs/operating/hosts.md"
            )),
            _ if has_answered || is_drained(host) => None,
            _ if address.is_empty() => Some(format!("host {id} has not reported its address yet: start it")),
            (_, Some(other @ 1..)) => Some(format!("host {other} answers at {address}, in the place of host {id}")),
            // The host cannot be reached, or says why it waits. Both are reported elsewhere.
            _ => None,
        };
        Some(finding(Subject::Peer(id), message?))
    };
    let vacancies = best.vacancies.iter().map(|id| {
        let message = format!(
            "host {id} was replaced, and no new host has joined since: start one with an empty data folder and --join (with \
             managed certificates, `telegraft cluster invite` prints its token). If it joined \
             before, or to stay with fewer hosts, run `telegraft cluster remove {id}`; see docs/operating/repair/lost-host.md"
        );
        finding(Subject::Peer(*id), message)
    });
    let mut applicants: Vec<&String> = answers.iter().flat_map(|status| &status.applicants).collect();
    applicants.retain(|address| answers.iter().all(|status| status.client_address != **address));
    applicants.sort_unstable();
    applicants.dedup();
    let applicants = applicants
        .into_iter()
        .map(|address| format!("a host at {address} waits to join: `telegraft status --host {address}` says why"))
        .map(|message| finding(Subject::Cluster, message));
    best.hosts.iter().filter_map(of_host).chain(vacancies).chain(applicants).collect()
}

/// Finds the first link that has failed between hosts that both answer. The next leader may need it, even if none
/// does now.
pub fn failed_link(answers: &[&HostStatus]) -> Option<Finding> {
    let serves = |host: &&HostInfo| {
        // `waiting` says why a host belongs to no cluster yet, so it is empty once the host has joined.
        let has_joined = |status: &HostStatus| status.waiting.is_empty();
        !is_drained(host) && answers.iter().any(|status| status.host_id == host.host_id && has_joined(status))
    };
    let serving: Vec<u64> = best_informed(answers)?.hosts.iter().filter(serves).map(|host| host.host_id).collect();
    let failed = answers.iter().filter(|status| serving.contains(&status.host_id)).flat_map(|status| {
        let silent = status.hosts.iter().filter(|host| !host.connected && serving.contains(&host.host_id));
        silent.map(|host| (host.host_id, status.host_id))
    });
    let (from, to) = failed.min()?;
    let message = format!(
        "host {from} does not reach host {to}, although both run: check the network between their peer addresses; see docs/operating/repair/no-leader.md"
    );
    Some(Finding::new(&HOST_UNREACHABLE, Subject::Peer(from), message).transient())
}

/// Describes the hosts that should vote for a machine and do not, and those that vote and should not. `replicas` has
/// the machine's status on each host of `answers` that runs it, with the host's id.
pub fn missing_votes(answers: &[&HostStatus], replicas: &[(u64, &MachineStatus)]) -> Vec<String> {
    let informed = replicas.iter().filter(|(_, replica)| !replica.wanted_voters.is_empty());
    let best = informed.max_by_key(|(id, one)| (one.term, one.role() == Role::Leader, one.commit_index, *id));
    let Some((best_id, best)) = best else { return Vec::new() };
    let name = &best.machine;
    let of_wanted = |id: &u64| {
        let replica = replicas.iter().find(|(host, _)| host == id).map(|(_, replica)| replica);
        // A replica that waits for an upgrade may not have applied its promotion, so its role does not count.
        let is_learner = replica.is_some_and(|replica| replica.role() == Role::Learner && !replica.changes_engine);
        if !best.voters.contains(id) || is_learner {
            return Some(format!(
                "host {id} does not vote for {name} yet: stop no other host until it has the data; see docs/operating/hosts.md"
            ));
        }
        // A host that does not answer, or that waits, is a problem by itself.
        answers.iter().find(|status| status.host_id == *id && status.waiting.is_empty())?;
        if replica.is_none() {
            return Some(format!("host {id} has not started its replica of {name} yet"));
        }
        // A replica that has halted is reported elsewhere.
        if replica.is_some_and(|replica| replica.cannot_lead_yet && replica.halted.is_empty()) {
            return Some(format!(
                "host {id} cannot lead {name} yet, because it is still compiling the module or applying the log: stop no other \
                 host until it can; see docs/operating/hosts.md"
            ));
        }
        let is_cut_off =
            best.role() == Role::Leader && best.peers.iter().any(|peer| peer.host_id == *id && !peer.connected);
        is_cut_off.then(|| {
            format!("host {id} is not connected to host {best_id}, which leads; see docs/operating/repair/no-leader.md")
        })
    };
    let leaving = best.voters.iter().filter(|id| !best.wanted_voters.contains(id));
    let leaving =
        leaving.map(|id| format!("host {id} has yet to give up its vote for {name}; see docs/operating/hosts.md"));
    best.wanted_voters.iter().filter_map(of_wanted).chain(leaving).collect()
}

/// Describes the replicas that know no leader, although the host `leader` leads. They serve no write and no
/// linearizable read.
pub fn without_leader(answers: &[&HostStatus], replicas: &[(u64, &MachineStatus)], leader: u64) -> Vec<String> {
    let hosts = best_informed(answers).map_or(&[][..], |status| &status.hosts);
    let of_replica = |(id, replica): &(u64, &MachineStatus)| {
        let host = hosts.iter().find(|host| host.host_id == *id && !is_drained(host))?;
        // A replica that was removed from its group waits only for its end.
        let (_, leading) = replicas.iter().find(|(other, _)| *other == leader)?;
        let is_member = leading.peers.iter().any(|peer| peer.host_id == *id);
        // A replica that has halted is reported elsewhere, and may have left its group.
        let is_running = replica.halted.is_empty() && replica.role() != Role::Unspecified;
        if !is_member || !is_running || replica.leader_id != 0 {
            return None;
        }
        Some(format!(
            "host {id} does not hear from host {leader}, which leads: check that the other hosts can reach its peer address, \
             {}; see docs/operating/repair/no-leader.md",
            host.peer_address
        ))
    };
    replicas.iter().filter_map(of_replica).collect()
}
