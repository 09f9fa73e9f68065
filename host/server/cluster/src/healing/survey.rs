//! Asks all hosts what the planner must know: their health and disk space, whom they miss, the groups that they lead,
//! and the replicas that fail.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_directory::planner::{FreeSpace, MissedHosts, Survey};
use telegraft_proto::internal::{
    HostHealth, LedGroup, ReplicaFailure, SurveyReply, SurveyRequest,
    replica_failure::{Cause, Stage},
};
use telegraft_raft::NodeId;
use telegraft_server_base::disk::space::Level;
use telegraft_server_member::{
    calling::client::Call,
    host::{condition, state::HostState},
};
use telegraft_server_replica::group::damage::DamageTracker;

use super::health;
use crate::machines::{Machines, RunningMachines};

/// This host's answer to a survey. It comes from memory, so a stalled disk does not delay it.
pub fn answer(machines: &Machines) -> SurveyReply {
    Surveyor::new(machines).answer()
}

/// Takes surveys, and answers them.
pub(super) struct Surveyor {
    host: Arc<HostState>,
    damage: Arc<DamageTracker>,
    running: Arc<RunningMachines>,
}

impl Surveyor {
    pub fn new(machines: &Machines) -> Self {
        Self { host: machines.host.clone(), damage: machines.shared.damage.clone(), running: machines.running.clone() }
    }

    fn answer(&self) -> SurveyReply {
        let host = &self.host;
        let headroom = |level| host.space.headroom_bytes(level, &host.settings.disk);
        let groups = self.running.replicas().into_iter().map(|replica| replica.group.clone());
        let led = groups
            .filter(|group| group.leads() && !group.is_cut_off(host) && group.status.current().unsound().is_none());
        let groups = led.map(|group| {
            let members = group.members();
            let voters: BTreeSet<NodeId> = members.voters.into_iter().chain(members.voters_outgoing).collect();
            let bytes = self.running.by_group(group.id).map_or(0, |machine| machine.reader.data_bytes());
            LedGroup {
                group: group.id,
                term: group.leadership().term,
                voters: voters.into_iter().collect(),
                bytes,
                leader: host.id(),
            }
        });
        let failures = host.findings.failures();
        let unstarted = failures.iter().filter(|failure| failure.cause() == Cause::CannotStart);
        SurveyReply {
            room_bytes: headroom(Level::Low),
            usable_bytes: headroom(Level::Full),
            missed: host.peer_ids().into_iter().filter(|id| host.is_down_or_stalled(*id)).collect(),
            groups: groups.collect(),
            unstarted: unstarted.map(|failure| failure.group).collect(),
            failures,
            long_missed: host.findings.long_absent_hosts(),
            health: health::own_health(host, &self.damage, &self.running).into(),
        }
    }

    /// Takes a survey: asks all hosts that are neither down nor stalled, including this one. Those that do not answer
    /// are left out.
    pub async fn take(&self) -> Survey {
        let host = &self.host;
        let ask = |id| async move { Some((id, Call::to(host, id).survey(SurveyRequest {}).await.ok()?)) };
        let calls = host.peer_ids().into_iter().filter(|id| !host.is_down_or_stalled(*id)).map(ask);
        let replies = futures::future::join_all(calls).await;
        let own = (!host.delays.is_stalled()).then(|| (host.id(), self.answer()));
        let mut survey = Survey::default();
        for (id, reply) in replies.into_iter().flatten().chain(own) {
            add_reply(&mut survey, id, reply);
            // A host below feature level 13 tells of its disk, links and clock only in its condition.
            if host.peer(id).is_some_and(|peer| !condition::is_fit_to_lead(host, &peer)) {
                survey.health.insert(id, HostHealth::Unfit);
            }
        }
        survey
    }
}

/// Merges the reply of the host `id` into a survey. If two hosts claim to lead a group, the one with the higher term
/// counts.
fn add_reply(survey: &mut Survey, id: NodeId, reply: SurveyReply) {
    survey.hosts.insert(id, FreeSpace { before_warning: reply.room_bytes, usable: reply.usable_bytes });
    survey.health.insert(id, reply.health());
    survey.missed.insert(id, MissedHosts { now: reply.missed, for_long: reply.long_missed });
    if reply.failures.is_empty() {
        // Only a host below feature level 13 has `unstarted` groups without their failures.
        let cause = Cause::CannotStart.into();
        for group in reply.unstarted {
            survey.add_failure(ReplicaFailure { group, host: id, cause, stage: Stage::Recent.into() });
        }
    }
    reply.failures.into_iter().for_each(|failure| survey.add_failure(failure));
    for led in reply.groups {
        if survey.groups.get(&led.group).is_none_or(|known| known.term < led.term) {
            survey.groups.insert(led.group, led);
        }
    }
}
