//! The directory's own commands on clusters that are too large to run: what each change of the hosts costs in time and
//! in moved replicas and leaders, and what the records cost in memory. An argument is one size, as
//! `HOSTS,MACHINES,ZONES`.

mod leaders;

use std::{
    collections::BTreeMap,
    env, fs,
    process::Command,
    time::{Duration, Instant},
};

use prost::Message as _;
use telegraft_directory::{FEATURE_LEVEL, State, command};
use telegraft_proto::internal::{
    AdmitHost, BalanceReplicas, ChangeRules, CreateMachine, DirectoryState, EndLogins, FoundCluster, HostRecord,
    HostState, Rule, RuleKind, SetHostState, directory_command::Body,
};
use telegraft_raft::{Entry, EntryKind, NodeId};

use self::leaders::Leaders;

const SIZES: [&str; 2] = ["100,100000,3", "100,100000,10"];
/// The most users whose ended logins the directory keeps.
const ENDINGS: u32 = 100_000;

#[derive(Default)]
struct Cluster {
    state: State,
    leaders: Leaders,
    /// Hosts that are down. A replica that is assigned to one is never copied there.
    lost: Vec<NodeId>,
    /// The commands of the present change: their number, their time, and the replicas that they have moved.
    commands: u32,
    time: Duration,
    moved: usize,
}

fn host(id: NodeId, zone: u64) -> HostRecord {
    let [folder_id, client_address, peer_address] = ["folder", "client", "peer"].map(|what| format!("{what}-{id}"));
    HostRecord {
        id,
        zone: zone.to_string(),
        folder_id,
        client_address,
        peer_address,
        level: FEATURE_LEVEL,
        ..HostRecord::default()
    }
}

fn votes(state: &State) -> BTreeMap<NodeId, usize> {
    let mut votes: BTreeMap<_, _> = state.active_hosts().map(|host| (host.id, 0)).collect();
    state.machines.values().flat_map(|machine| &machine.voters).for_each(|id| *votes.entry(*id).or_default() += 1);
    votes
}

fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

impl Cluster {
    fn apply(&mut self, body: Body) {
        let data = command(body).encode_to_vec().into();
        let entry = Entry { term: 1, index: self.state.index + 1, kind: EntryKind::Normal, data };
        let begun = Instant::now();
        self.state.apply(&entry).unwrap().unwrap();
        (self.commands, self.time) = (self.commands + 1, self.time + begun.elapsed());
    }

    /// Applies a command, and returns whether it has moved replicas.
    fn change(&mut self, body: Body) -> bool {
        let before = self.state.machines.clone();
        let moved = self.moved;
        self.apply(body);
        for change in before.diff(&self.state.machines) {
            if let imbl::ordmap::DiffItem::Update { old: (_, old), new: (_, new) } = change {
                self.moved +=
                    new.voters.iter().filter(|id| !old.voters.contains(id) && !self.lost.contains(id)).count();
            }
        }
        self.moved > moved
    }

    /// Admits hosts, and balances until no replica moves.
    fn add(&mut self, count: u64, zone: u64) {
        for _ in 0..count {
            let id = self.state.hosts.len() as u64 + 1;
            self.change(Body::AdmitHost(AdmitHost { host: Some(host(id, zone)) }));
        }
        while self.change(Body::BalanceReplicas(BalanceReplicas {})) {}
    }

    /// Drains or removes the first hosts of a zone, one after the other.
    fn take(&mut self, count: usize, zone: u64, to: HostState) {
        let ids: Vec<_> = self
            .state
            .active_hosts()
            .filter(|host| host.zone == zone.to_string())
            .map(|host| host.id)
            .take(count)
            .collect();
        if to == HostState::Removed {
            self.lost.extend(&ids);
        }
        for host_id in ids {
            self.change(Body::SetHostState(SetHostState { host_id, state: to.into(), ..SetHostState::default() }));
        }
    }

    /// Fills the directory with endings of logins, and prints what they add to a snapshot.
    fn end_logins(&mut self) {
        let encode = |state: &State| {
            let begun = Instant::now();
            let bytes = DirectoryState::from(state).encode_to_vec().len();
            format!("{:.1} MiB in {:.1?}", bytes as f64 / f64::from(1 << 20), begun.elapsed())
        };
        let project = telegraft_proto::v1::Project { name: "app".into(), ..Default::default() }.encode_to_vec().into();
        let kind = RuleKind::Project.into();
        let put = vec![Rule { name: "app".into(), project, ..Rule::default() }];
        self.apply(Body::ChangeRules(ChangeRules { kind, machines: "*".into(), put, ..ChangeRules::default() }));
        let before = encode(&self.state);
        let begun = Instant::now();
        for user in 0..ENDINGS {
            let principal = format!("sign-in/{user:032x}");
            self.apply(Body::EndLogins(EndLogins { project: "app".into(), principal, ..EndLogins::default() }));
        }
        let each = begun.elapsed() / ENDINGS;
        let after = encode(&self.state);
        println!("\n{ENDINGS} endings of logins: {each:.0?} for each, a snapshot of {after} instead of {before}");
    }

    /// Prints a row. The fewest moves that lead to the same numbers of votes are those that some hosts have gained.
    fn measure(&mut self, what: &str, change: impl FnOnce(&mut Self)) {
        let before = votes(&self.state);
        (self.commands, self.time, self.moved) = Default::default();
        change(self);
        let after = votes(&self.state);
        let least: usize =
            after.iter().map(|(id, votes)| votes.saturating_sub(before.get(id).copied().unwrap_or(0))).sum();
        let fewest = after.values().min().unwrap();
        let most = after.values().max().unwrap();
        let Self { commands, time, moved, .. } = *self;
        let leaders = self.leaders.balance(&self.state, None);
        println!(
            "| {what} | {commands} | {:.1?} | {moved} | {:.2} | {fewest} to {most} | {leaders} |",
            time / commands,
            moved as f64 / least as f64
        );
    }
}

fn run(hosts: u64, machines: u64, zones: u64) {
    let mut cluster = Cluster::default();
    let resident = resident_kib();
    cluster.state.is_unlimited = true;
    let cluster_id = "1".repeat(32);
    let name = "large".to_owned();
    cluster.apply(Body::FoundCluster(FoundCluster { cluster_id, name, hosts: vec![host(1, 1)], founder: 1 }));
    (2..=hosts).for_each(|id| cluster.apply(Body::AdmitHost(AdmitHost { host: Some(host(id, id % zones)) })));
    let begun = Instant::now();
    for number in 0..machines {
        cluster.apply(Body::CreateMachine(CreateMachine {
            name: format!("customer/{number}"),
            ..CreateMachine::default()
        }));
    }
    let each = begun.elapsed().div_f64(machines as f64);
    let memory = resident_kib().saturating_sub(resident) >> 10;
    let snapshot = DirectoryState::from(&cluster.state).encoded_len() as f64 / f64::from(1 << 20);
    println!(
        "\n{hosts} hosts in {zones} zones, {machines} machines: {each:.0?} for a creation, {memory} MiB more memory, a snapshot of {snapshot:.1} MiB"
    );
    println!(
        "| change | commands | time of each | moved replicas | ratio to the least | replicas of a host | {} |\n|{}",
        leaders::HEADINGS,
        "---|".repeat(11)
    );
    println!("| create the machines | | | | | | {} |", cluster.leaders.balance(&cluster.state, None));
    println!("| restart a host | | | | | | {} |", cluster.leaders.balance(&cluster.state, Some(1)));
    cluster.measure("add a host", |cluster| cluster.add(1, 0));
    cluster.measure("drain a host", |cluster| cluster.take(1, 0, HostState::Draining));
    cluster.measure("lose a host", |cluster| cluster.take(1, 1, HostState::Removed));
    cluster.measure("add a zone", |cluster| cluster.add(hosts / zones, zones));
    cluster.measure("drain a zone", |cluster| cluster.take(usize::MAX, 2, HostState::Draining));
    cluster.measure("lose a zone", |cluster| cluster.take(usize::MAX, 0, HostState::Removed));
    cluster.end_logins();
}

fn main() {
    let asked: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let Some(size) = asked.first() else {
        // Each in a process of its own, so that it reuses no memory.
        return SIZES
            .iter()
            .for_each(|size| assert!(Command::new(env::current_exe().unwrap()).arg(size).status().unwrap().success()));
    };
    match size.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>().as_deref() {
        Ok(&[hosts, machines, zones]) if zones >= 3 && hosts >= 2 * zones && machines > 0 => {
            run(hosts, machines, zones)
        }
        _ => panic!("a size is HOSTS,MACHINES,ZONES, with at least three zones of two hosts, not {size}"),
    }
}
