//! `telegraft status`: shows all hosts of the cluster, and whether the cluster is healthy.

mod may_stop;
mod members;
mod memory;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use clap::Args;
use comfy_table::Cell;
use futures::future::join_all;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target, Timeout},
    failure::{Failure, FailureKind, in_one_line},
    modules::info_json,
    older_hosts::is_disk_stalled,
    operation::Operation,
    output::{Output, format_count, number_cell, short_digest},
    secure,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{CallSummary, HostStatus, MachineStatus, Role};
use tonic::Code;

/// Lag, in entries, above which it is highlighted. A smaller lag is normal replication.
const LAG_NOTABLE: u64 = 1_000;

/// Maximum number of other machines with problems that are named, and of those with warnings.
const OTHERS_NAMED: usize = 3;

/// The runbook for every reason for which a machine halts. This command adds it, because some reasons are stored in the
/// machine's state and name no runbook.
const HALTED_RUNBOOK: &str = "docs/operating/repair/halted-machine.md";

/// How long the hosts are asked again while all problems may pass by themselves. For example, a machine that was
/// created a moment ago still lacks voters.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Pause between two such rounds.
const SETTLE_PAUSE: Duration = Duration::from_millis(200);

/// `telegraft status`
#[derive(Args, Debug)]
#[command(after_help = "\
Columns:
  commit    newest log entry that is known to be committed
  applied   newest entry that the host has applied
  lag       committed entries that the host has yet to apply
  verified  newest log entry at which replicas were compared and the host agreed with a majority

Exits with 0 if every host that should serve does, every replica that should vote does, and there is no other problem. A drained \
host may be stopped.")]
pub struct StatusArgs {
    /// Hosts to ask, separated by commas; the others are found through them [default: --host]
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Also compute and compare the digest of each host's data: reads all machines, or only that of --machine
    #[arg(long)]
    digest: bool,
    /// Also show what holds each host's memory
    #[arg(long)]
    memory: bool,
    /// Only check whether any one host, or the host with this id, may stop now; exits with 0 if so
    #[arg(long, value_name = "ID", conflicts_with_all = ["digest", "memory"], value_parser = clap::value_parser!(u64).range(1..))]
    may_stop: Option<Option<u64>>,
}

/// The reply from one address, or why there is none.
#[derive(Debug)]
struct HostReply {
    address: String,
    /// The host's machines are sorted by [`machine_sort_key`], so that they can be searched.
    answer: Result<HostStatus, String>,
}

impl HostReply {
    /// The host's id, and its status of a machine.
    fn machine(&self, name: &str) -> Option<(u64, &MachineStatus)> {
        let status = self.answer.as_ref().ok()?;
        let at = status
            .machines
            .binary_search_by(|machine| machine_sort_key(&machine.machine).cmp(&machine_sort_key(name)))
            .ok()?;
        Some((status.host_id, &status.machines[at]))
    }
}

/// The replies of the hosts that have answered.
fn answers(replies: &[HostReply]) -> Vec<&HostStatus> {
    replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).collect()
}

/// The order of machines: `main` first, then by name.
fn machine_sort_key(name: &str) -> (bool, &str) {
    (name != MAIN_NAME, name)
}

/// Asks the given hosts and their peers, and prints their replies.
pub async fn run(target: &Target, args: &StatusArgs, output: Output) -> Result<(), Failure> {
    if let Some(leaving) = args.may_stop {
        let addresses = if args.hosts.is_empty() { &target.hosts } else { &args.hosts };
        return may_stop::run(target, addresses, leaving, output).await;
    }
    let machine = if target.machine.is_empty() { MAIN_NAME } else { &target.machine };
    let started_at = Instant::now();
    let (mut replies, mut verdict) = loop {
        let replies = ask_all(target, args).await?;
        let verdict = Verdict::from_replies(&replies, machine);
        let may_all_pass = verdict.troubles.len() <= verdict.transient_troubles;
        if verdict.exit.is_none() || !may_all_pass || started_at.elapsed() >= SETTLE_TIME {
            break (replies, verdict);
        }
        tokio::time::sleep(SETTLE_PAUSE).await;
    };
    if args.digest {
        let digest_calls = join_all(replies.iter_mut().map(|one| add_digests(one, target)));
        let failures = Operation::repeatable("computing the digests").wait(digest_calls).await;
        verdict = Verdict::from_replies(&replies, machine);
        for failure in failures.into_iter().filter_map(Result::err) {
            verdict.troubles.push(failure);
            verdict.exit = Some(FailureKind::Refused);
        }
    }
    if output.json {
        output.json(&as_json(&replies, &verdict))?
    } else {
        print(&replies, &verdict, args.digest, output);
        if args.memory {
            memory::print(&answers(&replies), output);
        }
    }
    match verdict.exit {
        None => Ok(()),
        Some(kind) => Err(Failure::silent(kind)),
    }
}

/// Asks the given hosts, then the hosts that these know, and so on until no new host turns up.
async fn ask_all(target: &Target, args: &StatusArgs) -> Result<Vec<HostReply>, Failure> {
    let Target { hosts, timeout, .. } = target;
    let named = if args.hosts.is_empty() { hosts } else { &args.hosts };
    let mut answered_hosts: BTreeMap<u64, String> = BTreeMap::new();
    let mut asked_addresses: BTreeSet<String> = BTreeSet::new();
    let mut replies: Vec<HostReply> = Vec::new();
    let mut waiting: Vec<String> = named.to_vec();
    let mut denial = None;
    while !waiting.is_empty() {
        waiting.retain(|address| asked_addresses.insert(address.clone()));
        for (reply, denied) in join_all(waiting.drain(..).map(|address| ask_host(address, *timeout))).await {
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
async fn ask_host(address: String, timeout: Timeout) -> (HostReply, Option<Failure>) {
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
async fn add_digests(reply: &mut HostReply, target: &Target) -> Result<(), String> {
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

/// The conclusion from all hosts' replies.
#[derive(Debug, Default, PartialEq)]
struct Verdict {
    /// Descriptions of the problems.
    troubles: Vec<String>,
    /// How many of the problems may pass by themselves, such as a member that is still joining.
    transient_troubles: usize,
    /// The cluster's hosts by their addresses, according to the host that knows the cluster best.
    listed: BTreeMap<String, ListedHost>,
    /// The hosts that run, but that this command cannot reach because it calls the cluster by a public name.
    unchecked: BTreeSet<u64>,
    /// Descriptions of what an operator should know, although it is not a problem by itself.
    notes: Vec<String>,
    /// The kind of failure; `None` if there is no problem.
    exit: Option<FailureKind>,
    /// The name of the machine that is shown.
    machine: String,
    /// The machine's leader in the newest term.
    leader: Option<u64>,
    /// The machine's highest known commit index.
    commit: u64,
    /// The hosts that have the machine, or should; empty if none answers for it.
    replicas: BTreeSet<u64>,
}

#[derive(Debug, PartialEq)]
struct ListedHost {
    id: u64,
    is_drained: bool,
}

impl Verdict {
    /// Judges the cluster and `machine` by the hosts' replies. The command fails as unreachable if no host has
    /// answered, and as refused if there is any trouble. Notes do not make it fail.
    fn from_replies(replies: &[HostReply], machine: &str) -> Self {
        let mut verdict = Self::default();
        verdict.check_hosts(replies);
        verdict.check_machine(replies, machine);
        verdict.check_other_machines(replies);
        verdict.note_warnings_of_other_machines(replies);
        verdict.check_test_switches(replies);
        verdict.exit = if replies.iter().all(|one| one.answer.is_err()) {
            Some(FailureKind::Unreachable)
        } else if verdict.troubles.is_empty() {
            None
        } else {
            Some(FailureKind::Refused)
        };
        verdict
    }

    /// Finds the problems of the hosts themselves: those that cannot be reached, wait, or lack a link to another host.
    fn check_hosts(&mut self, replies: &[HostReply]) {
        let members = replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).filter(|status| status.host_id > 0);
        let clusters: BTreeMap<&str, &str> = members.map(|reply| (&*reply.cluster_id, &*reply.cluster)).collect();
        if clusters.len() > 1 {
            let names: Vec<String> = clusters.iter().map(|(id, name)| format!("{name} ({id})")).collect();
            self.troubles.push(format!("these hosts belong to different clusters: {}", names.join(", ")));
        }
        let answers = answers(replies);
        let hosts = members::best_informed(&answers).into_iter().flat_map(|status| &status.hosts);
        self.listed = hosts
            .map(|host| {
                (host.client_address.clone(), ListedHost { id: host.host_id, is_drained: members::is_drained(host) })
            })
            .collect();
        for reply in replies {
            match &reply.answer {
                Err(why) => match self.listed.get(&reply.address) {
                    Some(ListedHost { id, is_drained: true }) => {
                        self.notes.push(format!("host {id} is drained, and does not answer"))
                    }
                    Some(ListedHost { id, .. }) if secure::is_public() && members::is_connected(&answers, *id) => {
                        self.unchecked.insert(*id);
                        // This is still a problem, because only a host itself reports a halted replica, a stalled disk
                        // or its digests.
                        self.troubles.push(format!(
                            "host {id} is connected to the cluster, but cannot be checked from here, at {}: {why}",
                            reply.address
                        ));
                    }
                    _ => self.troubles.push(format!(
                        "{} cannot be reached (docs/operating/repair/host-stops.md): {why}",
                        reply.address
                    )),
                },
                Ok(status) if !status.waiting.is_empty() => {
                    self.troubles.push(format!("{}: {}", reply.address, status.waiting));
                    // Right after `cluster init`, the other hosts still say that there is no cluster.
                    self.transient_troubles += usize::from(!clusters.is_empty());
                }
                Ok(status) => {
                    let alarms = status.alarms.iter().map(|alarm| format!("host {}: {alarm}", status.host_id));
                    self.notes.extend(alarms);
                }
            }
        }
        self.add_transient(members::missing_hosts(&answers));
        self.add_transient(Vec::from_iter(members::failed_link(&answers)));
    }

    /// Names each switch for tests once, with its hosts.
    fn check_test_switches(&mut self, replies: &[HostReply]) {
        let mut hosts: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        for status in answers(replies) {
            for switch in &status.test_switches {
                hosts.entry(switch.as_str()).or_default().insert(status.host_id);
            }
        }
        for (switch, ids) in hosts {
            let noun = if ids.len() == 1 { "host" } else { "hosts" };
            let ids = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            self.notes.push(format!("{switch} is set on {noun} {ids}; it is only for tests and development"));
        }
    }

    fn add_transient(&mut self, troubles: Vec<String>) {
        self.transient_troubles += troubles.len();
        self.troubles.extend(troubles);
    }

    /// Makes `name` the machine that is shown, finds its leader and its replicas, and collects its problems.
    fn check_machine(&mut self, replies: &[HostReply], name: &str) {
        name.clone_into(&mut self.machine);
        let machines: Vec<(u64, &MachineStatus)> = replies.iter().filter_map(|reply| reply.machine(name)).collect();
        if machines.is_empty() {
            if machine_names(replies).next().is_some() {
                self.troubles.push(format!("no host that answers runs a machine {name}: see `telegraft machine list` for the names, and their hosts"));
            }
            return;
        }
        for (id, machine) in &machines {
            self.replicas.extend(machine.peers.iter().map(|peer| peer.host_id).chain([*id]));
        }
        self.commit = machines.iter().map(|(_, machine)| machine.commit_index).max().unwrap_or(0);
        // A leader of an older term does not know yet that it has been replaced.
        let newest_term = machines.iter().map(|(_, machine)| machine.term).max().unwrap_or(0);
        let leads = |machine: &MachineStatus| machine.term == newest_term && machine.role() == Role::Leader;
        self.leader = machines.iter().find(|(_, machine)| leads(machine)).map(|(id, _)| *id);
        if self.leader.is_none() {
            self.find_unreachable_leader(&machines, newest_term);
        }
        self.compare_digests(&machines);
        self.compare_effects(&machines);
        self.add_transient(members::missing_votes(&answers(replies), &machines));
        if let Some(leader) = self.leader {
            self.add_transient(members::without_leader(&answers(replies), &machines, leader));
        }
        if machines.iter().all(|(_, machine)| machine.voters.len() == 2) {
            self.notes.push(format!("{name} has only two voters: it stops if one of them does"));
        }
        let engines: BTreeSet<&str> = machines.iter().map(|(_, machine)| machine.engine.as_str()).collect();
        let processors = processors(&machines);
        if processors.len() > 1 {
            self.notes.push(format!(
                "the hosts of {name} have different processors ({}), whose results could differ. Only the kind that most \
                 voters have runs it: give all hosts the same kind",
                Vec::from_iter(processors).join(", ")
            ));
        } else if engines.len() > 1 {
            let names: Vec<&str> = engines.into_iter().collect();
            self.notes.push(format!("the hosts' engines differ: {}", names.join("; ")));
        }
        // Warnings belong to the machine, so all hosts usually have the same ones. List each one once, with the first
        // host that reports it.
        let mut alarms: BTreeSet<&str> = BTreeSet::new();
        for (id, machine) in &machines {
            let fresh = machine.alarms.iter().filter(|alarm| alarms.insert(alarm));
            self.notes.extend(fresh.map(|alarm| format!("host {id}: {alarm}")));
        }
    }

    /// For a machine of which no answering host leads in the newest `term`: looks for a leader that other hosts are
    /// connected to, and that only this command cannot reach. Without one, records that there is no leader.
    fn find_unreachable_leader(&mut self, machines: &[(u64, &MachineStatus)], term: u64) {
        let followed = |machine: &MachineStatus| {
            let is_connected = machine.peers.iter().any(|peer| peer.host_id == machine.leader_id && peer.connected);
            (machine.term == term && is_connected).then_some(machine.leader_id)
        };
        let mut leaders = machines.iter().filter_map(|(_, machine)| followed(machine));
        self.leader = leaders.find(|leader| machines.iter().all(|(id, _)| id != leader));
        match self.leader {
            Some(id) => self
                .notes
                .push(format!("host {id} leads: other hosts are connected to it, but it does not answer this command")),
            None => self.troubles.push(
                "there is no leader: writes wait for an election, which needs a majority of the hosts; see \
                 docs/operating/repair/no-leader.md"
                    .to_owned(),
            ),
        }
    }

    /// Checks all machines except the one that is shown, and names those with problems in a single sentence.
    fn check_other_machines(&mut self, replies: &[HostReply]) {
        // The one sentence about these machines counts as transient only if all of their problems are.
        let mut may_pass = true;
        let mut others = Vec::new();
        let mut leaderless = Vec::new();
        for name in machine_names(replies).filter(|name| *name != self.machine).collect::<BTreeSet<&str>>() {
            let mut other = Self::default();
            other.check_machine(replies, name);
            may_pass &= other.troubles.len() == other.transient_troubles;
            // A problem that the shown machine has too, such as a stalled disk, is reported already.
            if other.troubles.iter().any(|trouble| !self.troubles.contains(trouble)) {
                others.push(name);
                leaderless.extend(other.leader.is_none().then_some(name));
            }
        }
        let Some(first) = others.first() else { return };
        let named = abbreviate_machines(&others);
        self.troubles.push(format!("other machines have problems: {named}; see `telegraft status --machine {first}`"));
        self.transient_troubles += usize::from(may_pass);
        if !leaderless.is_empty() {
            self.notes.push(format!(
                "these machines have no leader, so their writes wait: {}",
                abbreviate_machines(&leaderless)
            ));
        }
        // One reason for each is enough to act on.
        for name in others.iter().take(OTHERS_NAMED) {
            let replicas = || replies.iter().filter_map(|reply| reply.machine(name));
            let halted = replicas().find(|(_, replica)| !replica.halted.is_empty() && !replica.changes_engine);
            let halted = halted
                .map(|(id, machine)| format!("host {id} has halted {name} ({HALTED_RUNBOOK}): {}", machine.halted));
            let mut own_trouble = replicas()
                .flat_map(|(id, replica)| replica.troubles.iter().map(move |why| format!("host {id}: {why}")));
            let own_trouble = own_trouble
                .find(|trouble| !self.troubles.contains(trouble))
                .map(|trouble| format!("{name}, {trouble}"));
            self.notes.extend(halted.or(own_trouble));
        }
    }

    /// Shows the warnings of the first other machines that have any, such as stuck calls and failing webhooks.
    fn note_warnings_of_other_machines(&mut self, replies: &[HostReply]) {
        let mut warned: BTreeMap<&str, BTreeMap<&str, u64>> = BTreeMap::new();
        for status in answers(replies) {
            for machine in status.machines.iter().filter(|machine| machine.machine != self.machine) {
                for alarm in &machine.alarms {
                    warned.entry(&machine.machine).or_default().entry(alarm).or_insert(status.host_id);
                }
            }
        }
        for (name, alarms) in warned.iter().take(OTHERS_NAMED) {
            self.notes.extend(alarms.iter().map(|(alarm, id)| format!("{name}, host {id}: {alarm}")));
        }
        let further: Vec<&str> = warned.into_keys().skip(OTHERS_NAMED).collect();
        if !further.is_empty() {
            self.notes.push(format!(
                "further machines have warnings: {}; --json has them all",
                abbreviate_machines(&further)
            ));
        }
    }

    /// Compares the digests of the replicas' data, which `--digest` has requested.
    fn compare_digests(&mut self, machines: &[(u64, &MachineStatus)]) {
        let mut digests: BTreeMap<u64, BTreeSet<&str>> = BTreeMap::new();
        for (_, machine) in machines.iter().filter(|(_, machine)| !machine.digest.is_empty()) {
            digests.entry(machine.applied_index).or_default().insert(&machine.digest);
        }
        for (index, _) in digests.iter().filter(|(_, digests)| digests.len() > 1) {
            self.troubles.push(format!(
                "the data differs between hosts at log index {index}; see docs/operating/repair/replicas-differ.md"
            ));
        }
        if digests.len() > 1 {
            let indexes: Vec<String> = digests.keys().map(|index| format_count(*index)).collect();
            self.notes.push(format!(
                "digests at different log indexes (here {}) always differ and are not compared: repeat the command \
                 while there are no writes",
                indexes.join(", ")
            ));
        }
    }

    /// Collects the hosts' problems with the machine, and compares their effect digests.
    fn compare_effects(&mut self, machines: &[(u64, &MachineStatus)]) {
        let mut effects: BTreeMap<u64, BTreeSet<&str>> = BTreeMap::new();
        let notes_before = self.notes.len();
        for (id, machine) in machines {
            if machine.changes_engine {
                // The host's text advises an upgrade, which does not help if the hosts have different processors.
                self.notes.extend((processors(machines).len() < 2).then(|| format!("host {id}: {}", machine.halted)));
            } else if !machine.halted.is_empty() {
                self.troubles.push(format!("host {id} has halted its machine ({HALTED_RUNBOOK}): {}", machine.halted));
            } else if !machine.effect_digest.is_empty() {
                effects.entry(machine.applied_index).or_default().insert(&machine.effect_digest);
            }
            self.troubles.extend(machine.troubles.iter().map(|trouble| format!("host {id}: {trouble}")));
        }
        // Hosts of another version wait during an upgrade. This is a problem only if no other host is left.
        let is_upgrading = machines.iter().any(|(_, machine)| machine.changes_engine);
        if is_upgrading && machines.iter().all(|(_, machine)| !machine.halted.is_empty()) {
            self.notes.truncate(notes_before);
            self.troubles.push(describe_stalled_upgrade(machines));
        }
        for (index, _) in effects.iter().filter(|(_, effects)| effects.len() > 1) {
            self.troubles.push(format!(
                "the effects of the entries up to log index {index} differ between hosts; see \
                 docs/operating/repair/replicas-differ.md"
            ));
        }
    }
}

/// The first of these machines, and the number of the others.
fn abbreviate_machines(names: &[&str]) -> String {
    let named = names[..names.len().min(OTHERS_NAMED)].join(", ");
    match names.len().saturating_sub(OTHERS_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The processors that the hosts' engines name.
fn processors<'a>(machines: &[(u64, &'a MachineStatus)]) -> BTreeSet<&'a str> {
    machines.iter().filter_map(|(_, machine)| processor_from_engine_name(&machine.engine)).collect()
}

/// The processor, which is the third part of an engine's name. Hosts of all releases report it only within that text.
fn processor_from_engine_name(engine: &str) -> Option<&str> {
    engine.split(", ").nth(2)
}

/// What to do about a machine that no host serves during a change of engines.
fn describe_stalled_upgrade(machines: &[(u64, &MachineStatus)]) -> String {
    let name = machines.first().map_or(MAIN_NAME, |(_, machine)| &machine.machine);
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
         this lasts, {advice}; see {HALTED_RUNBOOK}"
    )
}

/// The names of all machines, repeated for each host that runs them.
fn machine_names(replies: &[HostReply]) -> impl Iterator<Item = &str> {
    replies
        .iter()
        .filter_map(|one| one.answer.as_ref().ok())
        .flat_map(|status| &status.machines)
        .map(|one| &*one.machine)
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Unspecified => "?",
    }
}

/// Prints a table with a row for each host, unreachable ones last, and then the verdict's troubles and notes. `digest`
/// adds a column with the digest of each replica's state.
fn print(replies: &[HostReply], verdict: &Verdict, digest: bool, output: Output) {
    let mut headings =
        vec!["host", "client address", "role", "term", "commit", "applied", "lag", "verified", "module", "state"];
    if digest {
        headings.insert(9, "digest");
    }
    let mut table = output.table(&headings);
    let mut rows: Vec<&HostReply> = replies.iter().collect();
    rows.sort_by_key(|reply| reply.answer.as_ref().map_or(u64::MAX, |status| status.host_id));
    for reply in rows {
        let mut row = host_row(reply, verdict, output);
        if digest {
            let text =
                reply.machine(&verdict.machine).map(|(_, machine)| short_digest(&machine.digest)).unwrap_or_default();
            row.insert(9, Cell::new(text));
        }
        table.add_row(row);
    }
    output.print_table(&table);
    let counts = describe_machine_counts(replies);
    if !verdict.troubles.is_empty() || !verdict.notes.is_empty() || counts.is_some() {
        output.line("");
    }
    for trouble in &verdict.troubles {
        output.line(&format!("! {trouble}"));
    }
    for note in &verdict.notes {
        output.line(&format!("note: {note}"));
    }
    counts.inspect(|counts| output.line(counts));
}

/// The number of machines, and how many each host has and leads. `None` if there is only one machine.
fn describe_machine_counts(replies: &[HostReply]) -> Option<String> {
    let machines = machine_names(replies).collect::<BTreeSet<_>>().len() as u64;
    let of_host = |status: &HostStatus| {
        let led = status.machines.iter().filter(|machine| machine.role() == Role::Leader).count() as u64;
        (
            status.host_id,
            format!(
                "host {} leads {} of {}",
                status.host_id,
                format_count(led),
                format_count(status.machines.len() as u64)
            ),
        )
    };
    let members = replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).filter(|status| status.host_id > 0);
    let hosts: Vec<String> = members.map(of_host).collect::<BTreeMap<_, _>>().into_values().collect();
    (machines > 1).then(|| format!("{} machines: {}", format_count(machines), hosts.join(", ")))
}

/// One host's row, about its replica of the verdict's machine. If the host has not answered or runs no such replica,
/// the replica's cells are empty, and the last cell says why.
fn host_row(reply: &HostReply, verdict: &Verdict, output: Output) -> Vec<Cell> {
    let empty = || Cell::new("");
    let status = match &reply.answer {
        Err(_) => {
            let listed = verdict.listed.get(&reply.address);
            let mut row =
                vec![listed.map_or_else(|| Cell::new("?"), |host| number_cell(host.id)), Cell::new(&reply.address)];
            row.extend((0..7).map(|_| empty()));
            row.push(match listed {
                Some(host) if host.is_drained => Cell::new("drained"),
                Some(host) if verdict.unchecked.contains(&host.id) => Cell::new("not checked"),
                _ => output.bad("unreachable"),
            });
            return row;
        }
        Ok(status) => status,
    };
    let Some((_, machine)) = reply.machine(&verdict.machine) else {
        let mut row = vec![number_cell(status.host_id), Cell::new(&status.client_address)];
        row.extend((0..7).map(|_| empty()));
        row.push(match status.host_id {
            0 => output.bad("not a member"),
            id if verdict.replicas.is_empty() || verdict.replicas.contains(&id) => output.bad("starting"),
            _ => Cell::new("no replica"),
        });
        return row;
    };
    let lag = verdict.commit.saturating_sub(machine.applied_index);
    let role = role_name(machine.role());
    let module = machine.module.as_ref().map_or_else(
        || "none".to_owned(),
        |module| format!("{} {} ({})", module.name, module.version, short_digest(&module.digest)),
    );
    vec![
        number_cell(status.host_id),
        Cell::new(&status.client_address),
        if machine.role() == Role::Leader { output.good(role) } else { Cell::new(role) },
        number_cell(machine.term),
        number_cell(machine.commit_index),
        number_cell(machine.applied_index),
        if lag > LAG_NOTABLE { output.bad(format_count(lag)) } else { number_cell(lag) },
        number_cell(machine.verified_index),
        Cell::new(module),
        if machine.changes_engine {
            Cell::new("waits for upgrade")
        } else if !machine.halted.is_empty() {
            output.bad(if machine.role() == Role::Unspecified { "cannot start" } else { "halted" })
        } else if machine.leader_id == 0 {
            output.bad("no leader")
        } else if !machine.troubles.is_empty() {
            output.bad("see below")
        } else if status.draining {
            Cell::new("draining")
        } else {
            output.good("ok")
        },
    ]
}

/// The verdict and all hosts' replies for `--json`. A replica's lag is measured against the highest commit index that
/// any host reports for its machine.
fn as_json(replies: &[HostReply], verdict: &Verdict) -> Value {
    let mut commits: BTreeMap<&str, u64> = BTreeMap::new();
    for machine in replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).flat_map(|status| &status.machines) {
        let commit = commits.entry(&machine.machine).or_default();
        *commit = machine.commit_index.max(*commit);
    }
    let machine_json = |machine: &MachineStatus| machine_json(machine, commits[&*machine.machine]);
    let hosts: Vec<Value> = replies
        .iter()
        .map(|reply| match &reply.answer {
            Err(why) => json!({ "address": reply.address, "reachable": false, "error": why }),
            Ok(status) => json!({
                "address": reply.address, "reachable": true, "cluster": status.cluster, "host_id": status.host_id,
                "client_address": status.client_address, "version": status.version, "uptime_ms": status.uptime_ms,
                "disk_free_bytes": status.disk_free_bytes, "alarms": status.alarms, "draining": status.draining,
                "memory": status.memory.as_ref().map(memory::to_json), "test_switches": status.test_switches,
                "machines": status.machines.iter().map(machine_json).collect::<Vec<_>>(),
            }),
        })
        .collect();
    json!({
        "ok": verdict.exit.is_none(), "leader": verdict.leader, "troubles": verdict.troubles, "notes": verdict.notes,
        "hosts": hosts,
    })
}

/// One replica for `--json`. `commit` is the machine's highest commit index on any host, from which the lag follows.
fn machine_json(machine: &MachineStatus, commit: u64) -> Value {
    let peers: Vec<Value> = machine
        .peers
        .iter()
        .map(|peer| {
            json!({
                "host_id": peer.host_id, "client_address": peer.client_address, "peer_address": peer.peer_address,
                "connected": peer.connected, "match_index": peer.match_index,
            })
        })
        .collect();
    let calls = machine.calls.map(|CallSummary { pending, oldest_us, handling, parked, held, alarms_held }| {
        let oldest_us = (pending > 0).then_some(oldest_us);
        json!({
            "pending": pending, "oldest_us": oldest_us, "handling": handling, "parked": parked, "held": held,
            "alarms_held": alarms_held,
        })
    });
    json!({
        "machine": machine.machine, "role": role_name(machine.role()), "leader_id": machine.leader_id,
        "leader_address": machine.leader_address, "term": machine.term, "last_index": machine.last_index,
        "commit_index": machine.commit_index, "applied_index": machine.applied_index,
        "lag": commit.saturating_sub(machine.applied_index),
        "module": machine.module.as_ref().map(info_json), "digest": machine.digest, "peers": peers,
        "halted": (!machine.halted.is_empty()).then_some(&machine.halted),
        "changes_engine": machine.changes_engine, "effect_digest": machine.effect_digest,
        "verified_index": machine.verified_index, "engine": machine.engine, "alarms": machine.alarms,
        "troubles": machine.troubles, "voters": machine.voters, "wanted_voters": machine.wanted_voters, "calls": calls,
        "cannot_lead_yet": machine.cannot_lead_yet,
    })
}

#[cfg(test)]
mod tests;
