//! This host's replica of one Raft group, which belongs to the directory or to a module's machine. Owns the group's
//! state, its tasks, and the threads that all groups share. Knows nothing of what runs on top of it. This file starts
//! and stops a replica.
//!
//! | module | owns |
//! |---|---|
//! | `group` | what the rest of the host sees of a group, and the queues into its node |
//! | `start`, `given_up` | how a node is prepared; the promises of replicas that have left this host |
//! | `tasks`, `ticks` | a node's turns, the log thread and the machine's task; their clock |
//! | `routing` | the way of a write and of a read |
//! | `messages` | the streams of Raft messages between hosts |
//! | `snapshots` | how a follower fetches one |
//! | `members`, `transfer` | the steps by which a group's members follow the directory; transfers of leadership |
//! | `blocked_leaders` | a leader whose entries do not reach the others |
//! | `integrity`, `machine_time` | whether the replica is intact, and agrees with the others; a machine whose time is ahead |
//! | `process` | threads, and which machine has crashed this process |
//! | `records` | what is recorded of entries and guests, for operators |

#![deny(unsafe_code)]

mod blocked_leaders;
pub mod given_up;
pub mod group;
pub mod integrity;
pub mod machine_time;
pub mod members;
pub mod messages;
pub mod process;
pub mod records;
pub mod routing;
pub mod snapshots;
pub mod start;
pub mod tasks;
mod ticks;
pub mod transfer;

use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;
use telegraft_directory::{DIRECTORY_GROUP, first_leader};
use telegraft_node::{Node, StartContext};
use telegraft_ports::{LogReader, Machine};
use telegraft_proto::internal::Resumption;
use telegraft_raft::{Config, Index, NodeId, Raft};
use telegraft_server_base::{
    process::{
        faults::{Faults, spawn_task},
        thread_safe::thread_safe,
    },
    refusal::Refusal,
};
use telegraft_server_controllers::Controllers;
use telegraft_server_member::host::state::HostState;
use tokio::{sync::mpsc, task::AbortHandle};

use self::{
    given_up::RemovedReplica,
    group::{
        damage::DamageTracker,
        groups::Groups,
        inbox::{NodeHandle, Waiter},
        moves::MoveLimiter,
        state::GroupState,
    },
    integrity::{
        checkpoints, damaged_log,
        forks::{self, ForkDetector},
        log_checks::{LogCheck, LogChecks},
    },
    messages::announcements::AddressAnnouncer,
    process::crashes::Crashes,
    routing::{forward::Forwarder, halts, reads::until_linearizable, writes::WriteRouter},
    tasks::{Pools, TaskParts, Tasks, log::LogThread, observers::Observers, open::OpenMachines, reader::GroupReader},
    transfer::LeadershipTransfers,
};

/// The parts that all groups of this host share. Cheap to clone.
#[derive(Clone)]
pub struct ReplicaServices {
    /// This host.
    pub host: Arc<HostState>,
    /// Routes peers' messages to the groups.
    pub groups: Groups,
    /// Writes the logs of all groups.
    pub log: LogThread,
    /// The threads that run the nodes and the machines.
    pub pools: Pools,
    /// Forwards writes to their leaders.
    pub forward: Forwarder,
    /// Receives faults that stop the host.
    pub faults: Faults,
    /// The crashes of this host's earlier processes.
    pub crashes: Arc<Crashes>,
    /// The damage that was found in this host's data.
    pub damage: Arc<DamageTracker>,
    /// The groups that this host leads, and in which a new voter is catching up.
    pub moves: Arc<MoveLimiter>,
    /// The logs that wait to be read in the background.
    pub log_checks: Arc<LogChecks>,
}

impl ReplicaServices {
    /// Starts the controllers that serve all replicas.
    pub fn start_controllers(&self, controllers: &Controllers) {
        controllers.start(self.pools.open_machines.clone());
        controllers.start_shared(self.log_checks.clone());
        controllers.start(AddressAnnouncer::new(self.host.clone()));
    }
}

/// What a replica starts from, apart from its log and its machine.
pub struct ReplicaSetup<'a> {
    /// The number of its group.
    pub group_id: u64,
    /// The voters with which the group was created.
    pub first_voters: &'a [NodeId],
    /// The promises of an earlier replica of the group on this host.
    pub given_up: Option<RemovedReplica>,
    /// An operator's orders to resume the machine after crashes.
    pub resumption: Option<Resumption>,
}

impl<'a> ReplicaSetup<'a> {
    /// The setup of the directory's replica, which has no earlier promises and no orders to resume.
    pub fn for_directory(first_voters: &'a [NodeId]) -> Self {
        Self { group_id: DIRECTORY_GROUP, first_voters, given_up: None, resumption: None }
    }
}

/// The replica of a group on this host.
pub struct Replica {
    /// The group's state.
    pub group: Arc<GroupState>,
    /// Sends inputs to the group's node.
    pub node: NodeHandle,
    /// Submits writes to the group.
    pub writes: WriteRouter,
    /// Transfers the group's leadership.
    pub transfers: LeadershipTransfers,
    /// Compares the group's log with those of the other hosts.
    pub forks: ForkDetector,
    /// The callbacks that run after each change of the machine.
    pub observers: Observers,
    /// Where the log of an earlier replica on this host ended. This one is not up to date before that.
    behind_until: Index,
    log_reader: Arc<dyn telegraft_raft::Storage + Send + Sync>,
    /// The newest check of the log.
    log_check: Mutex<Option<Arc<LogCheck>>>,
    running: Mutex<Option<Tasks>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

thread_safe!(
    Replica: group, node, writes, transfers, forks, observers, behind_until, log_reader, log_check, running, tasks
);

impl Replica {
    /// Starts a replica with the log `reader` and an open machine. Must be called within the runtime.
    ///
    /// # Errors
    ///
    /// Fails if log and machine do not belong together, or if the system lacks a resource.
    pub fn start<S: LogReader>(
        shared: &ReplicaServices,
        setup: ReplicaSetup<'_>,
        reader: S,
        mut machine: Box<dyn Machine>,
    ) -> anyhow::Result<Self> {
        let ReplicaSetup { group_id: id, first_voters, given_up, resumption } = setup;
        let ReplicaServices { host, groups, log, pools, forward, faults, damage, moves, .. } = shared;
        let applied = machine.applied_index();
        let group = GroupState::with_resumption(id, applied, resumption.unwrap_or_default(), damage.clone());
        let promised = given_up.map(RemovedReplica::promised);
        let beginning =
            StartContext { first_voters, applied, restored_from: machine.restored_from(), promises: promised };
        start::prepare_log(&reader, beginning.clone(), &mut |write| log.write_and_wait(&group, write))?;
        if let Some(why) = forks::recorded_fork(&host.settings.data_dir, id)? {
            group.status.halt_forked(why);
        }
        damaged_log::check_if_recorded(host, &group, &reader);
        group.status.observe(machine.as_ref());
        group.positions.first.set(reader.first_index());

        // Reading the log does not disturb the turns or the log thread: a reader sees only what has been written.
        let log_reader = Arc::new(reader.clone());
        let is_new = reader.last_index() == 0 && reader.initial_state()?.0.term == 0;
        let node = new_node(host, &group, reader, beginning, is_new)?;
        // Controllers may read this before the node's first turn. They compare only committed entries with backups.
        group.positions.commit.set(node.raft().commit_index());
        let (proposals, proposed) = mpsc::channel(checkpoints::PROPOSALS_MAX);
        let place = match id {
            DIRECTORY_GROUP => Some(OpenMachines::unlimited_slot(&group)),
            _ => pools.open_machines.try_acquire(&group),
        };
        // Too many machines are open. This one opens its files again when it has work.
        if place.is_none() {
            machine.close()?;
        }
        let observers = Observers::default();
        let parts = TaskParts {
            node,
            log: log.clone(),
            machine,
            place,
            proposals,
            observers: observers.clone(),
            moves: moves.clone(),
        };
        let (running, node) = Tasks::start(parts, pools, host.clone(), group.clone());
        groups.add(id, node.clone());

        let writes = WriteRouter::new(host.clone(), group.clone(), node.clone(), forward.clone());
        let transfers = LeadershipTransfers::new(host.clone(), group.clone(), node.clone());
        let forks = ForkDetector::new(host.clone(), group.clone(), log_reader.clone());
        let proposals = checkpoints::submit_proposals(host.clone(), writes.clone(), proposed);
        let follow =
            members::follow_directory(host.clone(), group.clone(), node.clone(), groups.clone(), moves.clone());
        // Each group has these tasks, which almost always wait. They box their rare work, so that their futures are
        // small.
        let tasks = vec![
            spawn_task("proposals", faults.clone(), proposals),
            spawn_task("members", faults.clone(), follow),
            spawn_task("unfit", faults.clone(), transfers.clone().transfer_while_unfit()),
            spawn_task("halts", faults.clone(), halts::announce_halts(host.clone(), group.clone())),
            spawn_task("forks", faults.clone(), forks.clone().examine_in_doubt()),
        ];
        let behind_until = given_up.map_or(0, |old| old.log_index);
        let running = Mutex::new(Some(running));
        let tasks = Mutex::new(tasks);
        let replica = Self {
            group,
            node,
            writes,
            transfers,
            forks,
            observers,
            behind_until,
            log_reader,
            log_check: Mutex::default(),
            running,
            tasks,
        };
        if id != DIRECTORY_GROUP && !is_new {
            replica.check_log(shared);
        }
        Ok(replica)
    }

    /// Whether this host, whose id is `own_id`, is a voter of the group, and so has nearly all entries. A replica that
    /// has returned to this host counts only once it has caught up with the earlier one.
    pub fn is_voter(&self, own_id: NodeId) -> bool {
        self.group.applied_index() >= self.behind_until && self.group.members().voters.contains(&own_id)
    }

    /// Waits until this host knows everything that was committed in the group before this call, including changes of
    /// members.
    ///
    /// # Errors
    ///
    /// Fails if no majority confirms this before the deadline.
    pub async fn until_current(&self, host: &HostState, deadline: Instant) -> Result<(), Refusal> {
        // A change of members is published in the turn that hands its entry to the machine. The read is answered in a
        // later turn, when the machine has applied that entry.
        until_linearizable(host, &self.group, &self.node, deadline).await
    }

    /// Has all entries of the log read in the background, and the replica quarantined if one is damaged.
    pub fn check_log(&self, shared: &ReplicaServices) {
        *self.log_check.lock() = Some(shared.log_checks.request(self.group.clone(), self.log_reader.clone()));
    }

    /// Registers a task that is aborted when the group stops.
    pub fn add_task(&self, task: AbortHandle) {
        self.tasks.lock().push(task);
    }

    /// Ends the node's turns; see [`Tasks::end_turns`].
    pub fn end_turns(&self) {
        if let Some(running) = &*self.running.lock() {
            running.end_turns();
        }
    }

    /// Ends the group's tasks, and waits for the node's.
    pub fn stop(&self) {
        self.tasks.lock().iter().for_each(AbortHandle::abort);
        self.log_check.lock().take();
        let running = self.running.lock().take();
        if let Some(running) = running {
            running.stop();
            self.group.status.note_stop();
        }
    }
}

/// Creates the node of a group whose log is prepared.
fn new_node<S: LogReader>(
    host: &HostState,
    group: &Arc<GroupState>,
    reader: S,
    StartContext { first_voters, applied, promises: promised, .. }: StartContext<'_>,
    is_new: bool,
) -> anyhow::Result<Node<GroupReader<S>, Waiter>> {
    let conf_index = reader.conf_index();
    let config = Config {
        given_up: promised.unwrap_or_default().last_entry,
        // A machine without data gets the entries before the log's beginning with another host's state.
        ..start::raft_config(&host.settings, host.id(), applied.max(reader.first_index().saturating_sub(1)))
    };
    let mut raft = Raft::new(config, GroupReader::new(reader, group.clone()))?;
    // In a new group, one host campaigns at once, so that nobody waits for a timeout. The host differs between groups.
    if is_new && first_leader(first_voters, group.id) == Some(host.id()) {
        raft.campaign();
    }
    let mut node = Node::new(raft, conf_index, start::node_config(&host.settings));
    // Writes that are further apart would each find the group quiescent anyway.
    node.set_lone_write_pause(host.settings.raft.tick * ticks::quiesce_after_ticks(&host.settings.raft));
    Ok(node)
}
