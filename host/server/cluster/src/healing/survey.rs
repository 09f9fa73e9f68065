//! Asks all hosts what the planner must know: their disk space, whom they miss, and the groups that they lead or cannot start.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::planner::{Room, Survey};
use telegraft_proto::internal::{LedGroup, SurveyReply, SurveyRequest};
use telegraft_raft::NodeId;
use telegraft_server_base::disk::space::Level;
use telegraft_server_member::calling::client::Call;

use crate::machines::Machines;

/// This host's answer. It comes from memory.
pub fn answer(machines: &Machines) -> SurveyReply {
    let host = &machines.shared().host;
    let beyond = |level| host.space.beyond(level, &host.settings.disk);
    let groups = machines.replicas().into_iter().map(|replica| replica.group.clone());
    let led = groups.filter(|group| group.leads() && !group.is_cut_off(host) && group.status.now().unsound().is_none());
    let groups = led.map(|group| {
        let members = group.members();
        let voters: BTreeSet<NodeId> = members.voters.into_iter().chain(members.voters_outgoing).collect();
        let bytes = machines.of_group(group.id).map_or(0, |machine| machine.reader.data_bytes());
        LedGroup {
            group: group.id,
            term: group.leadership().term,
            voters: voters.into_iter().collect(),
            bytes,
            leader: host.id(),
        }
    });
    SurveyReply {
        room_bytes: beyond(Level::Low),
        usable_bytes: beyond(Level::Full),
        missed: host.peer_ids().into_iter().filter(|id| host.is_missed(*id)).collect(),
        groups: groups.collect(),
        unstarted: host.unstarted.groups(),
    }
}

/// Asks the hosts that are up. Also returns whom each of them misses.
pub async fn take(machines: &Machines) -> (Survey, BTreeMap<NodeId, Vec<NodeId>>) {
    let host = &machines.shared().host;
    let ask = |id| async move { Some((id, Call::to(host, id).survey(SurveyRequest {}).await.ok()?)) };
    let asked = host.peer_ids().into_iter().filter(|id| !host.is_missed(*id)).map(ask);
    let replies = futures::future::join_all(asked).await;
    let own = (!host.delays.is_stalled()).then(|| (host.id(), answer(machines)));
    let (mut survey, mut misses) = (Survey::default(), BTreeMap::new());
    for (id, reply) in replies.into_iter().flatten().chain(own) {
        survey.hosts.insert(id, Room { before_warning: reply.room_bytes, usable: reply.usable_bytes });
        misses.insert(id, reply.missed);
        survey.unstarted.insert(id, reply.unstarted.into_iter().collect());
        for led in reply.groups {
            if survey.groups.get(&led.group).is_none_or(|known| known.term < led.term) {
                survey.groups.insert(led.group, led);
            }
        }
    }
    // A host may be unable to read from its log that it votes. And without a leader, no move waits for it.
    survey.unstarted.retain(|id, groups| {
        groups.retain(|group| survey.groups.get(group).is_some_and(|led| !led.voters.contains(id)));
        !groups.is_empty()
    });
    (survey, misses)
}
