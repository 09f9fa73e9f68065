//! The state of a cluster: its groups, its hosts, and the calls and commands that are in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fastrand::Rng;
use telegraft_directory::State;
use telegraft_node::Promised;
use telegraft_ports::Outcome;
use telegraft_proto::internal::directory_command::Body;
use telegraft_raft::{ConfState, Index, NodeId, Term};

use super::directory::DirectoryDisk;
use crate::{
    counts::Counts,
    network::Network,
    plan::Planned,
    process::Answers,
    settings::{Micros, Settings},
    trace::Trace,
    world::World,
};

/// A running cluster.
pub struct Cluster {
    pub(super) settings: Settings,
    pub(super) now: Micros,
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    /// The faults that are yet to come, with their numbers, the next one last.
    pub(super) plan: Vec<(usize, Planned)>,
    /// The faults of the network that have begun, by their ends and numbers.
    pub(super) ending: Vec<(Micros, usize)>,
    /// The links between hosts. Each group has a network of its own, with the same conditions and the same closed links.
    pub(super) network: Network,
    /// The world of each group that there ever was.
    pub(super) groups: BTreeMap<u64, World>,
    pub(super) hosts: Vec<Host>,
    /// Each host's copy of the directory, by its id.
    pub(super) copies: BTreeMap<NodeId, DirectoryDisk>,
    /// The directory after all committed entries, which no host may know yet.
    pub(super) committed: State,
    /// The data folder that each id was first used with.
    pub(super) folder_of: BTreeMap<NodeId, u64>,
    /// Number of data folders and of addresses so far.
    pub(super) folders: u64,
    pub(super) addresses: u64,
    pub(super) calls: Calls,
    pub(super) orders: Vec<Order>,
    pub(super) phase: Phase,
    pub(super) faults: u64,
    pub(super) counts: Counts,
}

/// The addresses that a host knows of the others, each with the directory's index as of which it holds.
pub(super) type Roster = BTreeMap<NodeId, (String, Index)>;

/// A computer that runs a host.
pub(super) struct Host {
    pub address: String,
    pub zone: String,
    pub folder: Folder,
    /// `None` while the host is down.
    pub run: Option<Run>,
    pub down_until: Micros,
}

/// A host's data folder. The logs and the machines are those of its id in the worlds of the groups.
#[derive(Default)]
pub(super) struct Folder {
    pub number: u64,
    /// The host's id; `None` until it knows that it was admitted.
    pub id: Option<NodeId>,
    /// The other hosts when it joined.
    pub first_roster: Roster,
    /// The groups of which it has data.
    pub replicas: BTreeSet<u64>,
    /// The promises of the replicas that it has given up, by group.
    pub given_up: BTreeMap<u64, Promised>,
}

/// What a host has only while it runs.
#[derive(Default)]
pub(super) struct Run {
    pub paused_until: Micros,
    pub roster: Roster,
    /// The state of the directory that `roster` has followed.
    pub followed: Arc<State>,
    /// The hosts to which it has a stream.
    pub streams: BTreeSet<NodeId>,
    /// Its request to be admitted or recorded, and the host that submits it.
    pub admission: Option<(Call, NodeId)>,
    pub tasks: BTreeMap<u64, Task>,
}

/// What a host is doing for a group.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    /// It leads, and makes sure that its copy of the directory is current before the next step.
    Confirm(Call),
    /// It asks another host whether the group still counts on its replica: first while that runs, then once more.
    Leave(Call),
    /// Nothing, until this time.
    Pause(Micros),
}

/// A call that was made.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub number: u64,
    pub deadline: Micros,
}

/// How a call has ended.
#[derive(Debug)]
pub(super) enum Answer {
    /// The write was applied.
    Applied(Outcome),
    /// The read was confirmed. The node that was asked had these members then.
    Current(ConfState),
    /// It was refused, or its time has passed.
    Failed,
}

/// All calls of a cluster's hosts.
#[derive(Default)]
pub(super) struct Calls {
    pub made: u64,
    /// Receives the responses of nodes.
    pub answers: Answers,
    /// The group and the node of each call that has no response yet.
    pub asked: BTreeMap<u64, (u64, NodeId)>,
    /// The answers, with the times at which they arrive.
    pub answered: BTreeMap<u64, (Micros, Answer)>,
}

/// A command that an operator repeats until it is done, or until the directory refuses it.
#[derive(Clone, Debug)]
pub(super) struct Order {
    pub command: Command,
    pub next_try: Micros,
    /// The write to the directory that is in progress, and whether it completes the command.
    pub call: Option<(Call, bool)>,
}

#[derive(Clone, Debug)]
pub(super) enum Command {
    Drain(NodeId),
    Remove(NodeId),
    Replace(NodeId),
    /// One that needs no checks before the directory's own.
    Plain(Box<Body>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Faults,
    /// The cluster recovers. It has been converged since this time, if at all.
    Healing(Option<Micros>),
    /// Until this time, the groups must keep these terms.
    Quiet(Micros, BTreeMap<u64, Term>),
    Ended,
}
