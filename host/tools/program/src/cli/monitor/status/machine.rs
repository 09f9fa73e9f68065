//! Finds the conditions of one machine by comparing its replicas: their leader, their votes, their digests and their
//! engines.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_cli_base::output::format_count;
use telegraft_conditions::{
    Kind,
    kinds::{
        command::{
            DIGESTS_DIFFER, DIGESTS_NOT_COMPARED, ENGINES_DIFFER, LEADER_UNASKED, PROCESSORS_DIFFER, TWO_VOTERS,
            UPGRADE_STALLED, VOTERS_CHANGING,
        },
        replicas::{NO_LEADER, REPLICA_AWAITS_UPGRADE},
    },
};
use telegraft_proto::v1::{MachineStatus, Role};

use super::{
    finding::{self, Finding},
    members,
    replies::{HostReply, answers},
};

/// What the replies say of one machine.
#[derive(Debug, Default, PartialEq)]
pub struct MachineView {
    /// Its name.
    pub name: String,
    /// Its leader in the newest term.
    pub leader: Option<u64>,
    /// Its highest known commit index.
    pub commit: u64,
    /// The hosts that have the machine, or should; empty if none answers for it.
    pub replicas: BTreeSet<u64>,
}

/// Checks the machine `name`. Returns the findings with those that the hosts have `reported` of it.
pub fn check(replies: &[HostReply], name: &str, mut reported: Vec<Finding>) -> (MachineView, Vec<Finding>) {
    let mut view = MachineView { name: name.to_owned(), ..MachineView::default() };
    let replicas: Vec<(u64, &MachineStatus)> = replies.iter().filter_map(|reply| reply.machine(name)).collect();
    if replicas.is_empty() {
        return (view, reported);
    }
    for (id, replica) in &replicas {
        view.replicas.extend(replica.peers.iter().map(|peer| peer.host_id).chain([*id]));
        view.commit = view.commit.max(replica.commit_index);
    }
    let mut comparison = Comparison { name, replicas: &replicas, findings: Vec::new() };
    view.leader = comparison.find_leader();
    comparison.compare_digests();
    comparison.compare_effects();
    comparison.check_upgrade();
    comparison.check_votes(replies, view.leader);
    comparison.compare_engines();

    // A host that waits advises an upgrade, which is wrong or incomplete in these two cases.
    let has_better_advice =
        comparison.findings.iter().any(|one| one.has_kind(&PROCESSORS_DIFFER) || one.has_kind(&UPGRADE_STALLED));
    for finding in reported.iter_mut().filter(|finding| finding.has_kind(&REPLICA_AWAITS_UPGRADE)) {
        finding.is_redundant = has_better_advice;
    }
    (view, finding::merge(comparison.findings, reported))
}

/// The comparison of one machine's replicas.
struct Comparison<'a> {
    name: &'a str,
    /// The machine's status on each host that has answered for it, with the host's id.
    replicas: &'a [(u64, &'a MachineStatus)],
    findings: Vec<Finding>,
}

impl Comparison<'_> {
    fn add(&mut self, kind: &'static Kind, message: impl Into<String>) {
        self.findings.push(Finding::in_machine(kind, self.name, message));
    }

    /// Finds the leader of the newest term, or records that there is none.
    fn find_leader(&mut self) -> Option<u64> {
        // A leader of an older term does not know yet that it has been replaced.
        let term = self.replicas.iter().map(|(_, replica)| replica.term).max().unwrap_or(0);
        let leads = |replica: &MachineStatus| replica.term == term && replica.role() == Role::Leader;
        if let Some((id, _)) = self.replicas.iter().find(|(_, replica)| leads(replica)) {
            return Some(*id);
        }
        // There may be a leader that other hosts are connected to, and that only this command cannot reach.
        let followed = |replica: &MachineStatus| {
            let is_connected = replica.peers.iter().any(|peer| peer.host_id == replica.leader_id && peer.connected);
            (replica.term == term && is_connected).then_some(replica.leader_id)
        };
        let mut leaders = self.replicas.iter().filter_map(|(_, replica)| followed(replica));
        let leader = leaders.find(|leader| self.replicas.iter().all(|(id, _)| id != leader));
        match leader {
            Some(id) => self.add(
                &LEADER_UNASKED,
                format!("host {id} leads: other hosts are connected to it, but it does not answer this command"),
            ),
            None => self.add(
                &NO_LEADER,
                "there is no leader: writes wait for an election, which needs a majority of the hosts; see \
                 docs/operating/repair/no-leader.md",
            ),
        }
        leader
    }

    /// Compares the digests of the replicas' data, which `--digest` has requested.
    fn compare_digests(&mut self) {
        let mut digests: BTreeMap<u64, BTreeSet<&str>> = BTreeMap::new();
        for (_, replica) in self.replicas.iter().filter(|(_, replica)| !replica.digest.is_empty()) {
            digests.entry(replica.applied_index).or_default().insert(&replica.digest);
        }
        for (index, _) in digests.iter().filter(|(_, digests)| digests.len() > 1) {
            let message =
                format!("the data differs between hosts at log index {index}; see {}", DIGESTS_DIFFER.runbook);
            self.add(&DIGESTS_DIFFER, message);
        }
        if digests.len() > 1 {
            let indexes: Vec<String> = digests.keys().map(|index| format_count(*index)).collect();
            let message = format!(
                "digests at different log indexes (here {}) always differ and are not compared: repeat the command \
                 while there are no writes",
                indexes.join(", ")
            );
            self.add(&DIGESTS_NOT_COMPARED, message);
        }
    }

    /// Compares the effect digests of the replicas that run.
    fn compare_effects(&mut self) {
        let mut effects: BTreeMap<u64, BTreeSet<&str>> = BTreeMap::new();
        for (_, replica) in self.replicas {
            if replica.halted.is_empty() && !replica.effect_digest.is_empty() {
                effects.entry(replica.applied_index).or_default().insert(&replica.effect_digest);
            }
        }
        for (index, _) in effects.iter().filter(|(_, effects)| effects.len() > 1) {
            let message = format!(
                "the effects of the entries up to log index {index} differ between hosts; see {}",
                DIGESTS_DIFFER.runbook
            );
            self.add(&DIGESTS_DIFFER, message);
        }
    }

    /// Hosts of another version wait during an upgrade. This is a problem only if no other host is left.
    fn check_upgrade(&mut self) {
        let is_upgrading = self.replicas.iter().any(|(_, replica)| replica.changes_engine);
        if is_upgrading && self.replicas.iter().all(|(_, replica)| !replica.halted.is_empty()) {
            self.add(&UPGRADE_STALLED, describe_stalled_upgrade(self.name, self.replicas));
        }
    }

    /// Checks that the replicas that should vote do, and that they know the `leader`.
    fn check_votes(&mut self, replies: &[HostReply], leader: Option<u64>) {
        let name = self.name;
        let answers = answers(replies);
        for message in members::missing_votes(&answers, self.replicas) {
            self.findings.push(Finding::in_machine(&VOTERS_CHANGING, name, message).transient());
        }
        for message in leader.into_iter().flat_map(|leader| members::without_leader(&answers, self.replicas, leader)) {
            self.findings.push(Finding::in_machine(&NO_LEADER, name, message).transient());
        }
        if self.replicas.iter().all(|(_, replica)| replica.voters.len() == 2) {
            self.add(&TWO_VOTERS, format!("{name} has only two voters: it stops if one of them does"));
        }
    }

    fn compare_engines(&mut self) {
        let engines: BTreeSet<&str> = self.replicas.iter().map(|(_, replica)| replica.engine.as_str()).collect();
        let processors: BTreeSet<&str> = engines.iter().copied().filter_map(processor_from_engine_name).collect();
        if processors.len() > 1 {
            let message = format!(
                "the hosts of {} have different processors ({}), whose results could differ. Only the kind that most \
                 voters have runs it: give all hosts the same kind",
                self.name,
                Vec::from_iter(processors).join(", ")
            );
            self.add(&PROCESSORS_DIFFER, message);
        } else if engines.len() > 1 {
            self.add(&ENGINES_DIFFER, format!("the hosts' engines differ: {}", Vec::from_iter(engines).join("; ")));
        }
    }
}

/// The processor, which is the third part of an engine's name. Hosts of all releases report it only within that text.
fn processor_from_engine_name(engine: &str) -> Option<&str> {
    engine.split(", ").nth(2)
}

/// What to do about a machine that no host serves during a change of engines.
fn describe_stalled_upgrade(name: &str, machines: &[(u64, &MachineStatus)]) -> String {
    // The replica that has applied most decides. One that is behind may not have applied the report that shows a
    // difference, or the report that settles it.
    let waiting = machines.iter().filter(|(_, machine)| machine.changes_engine);
    let furthest = waiting.max_by_key(|(_, machine)| (machine.applied_index, machine.unsettled));
    if furthest.is_some_and(|(_, machine)| machine.unsettled) {
        return "no host serves the machine: its replicas differ, and no digest has a majority, so it does not move to \
                another engine. Start the hosts that are down, with the old version. If all hosts are upgraded, choose \
                the right data: see step 3 of docs/operating/repair/replicas-differ.md"
            .to_owned();
    }
    let engines: BTreeSet<&str> = machines.iter().map(|(_, machine)| &*machine.engine).collect();
    let advice = match engines.len() {
        1 => format!(
            "start the hosts that are down. If all run this version, none has applied the end of the log: `telegraft machine \
             resume {name} --new-engine` has one of them do that. These writes could get other results than their clients \
             were told"
        ),
        _ => "upgrade the remaining hosts".to_owned(),
    };
    format!(
        "no host serves the machine: its hosts are moving to another engine, which takes seconds, or longer for much data. If \
         this lasts, {advice}; see {}",
        UPGRADE_STALLED.runbook
    )
}
