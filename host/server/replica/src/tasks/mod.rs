//! The tasks that a group's node runs as, and the channels between them.
//!
//! ```text
//! peers ──────────▶ ┐                 ┌─▶ log thread    one synced write for all groups ──▶ done
//! reads, writes ──▶ ├─▶ turn ─────────┼─▶ apply         one transaction for all that waits ──▶ done
//! done ───────────▶ ┘   (node.turn)   └─▶ peers' streams (see `messages`)
//! ```
//!
//! Both tasks have a thread only while there is work. Turns run on the I/O threads, which also carry their messages.
//! Machines run on a pool of their own, so that a machine that computes for long delays no group's consensus.
//!
//! | file | owns |
//! |---|---|
//! | `turn` | what a turn does |
//! | `log`, `reader` | the log thread; the log as a node reads it |
//! | `apply`, `observers` | how entries get to the machine; the callbacks that run after each change |
//! | `pool`, `long_entries`, `open` | the machines' threads, and the limit on open machines |

mod apply;
pub mod log;
mod long_entries;
pub mod observers;
pub mod open;
mod pool;
pub mod reader;
mod turn;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    thread,
};

use bytes::Bytes;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_node::Node;
use telegraft_ports::{FaultKind, LogReader, Machine};
use telegraft_server_base::process::faults::{Fault, Faults, spawn_task};
use telegraft_server_member::host::state::HostState;
use tokio::sync::mpsc;

use self::{
    apply::{ApplyParts, apply_loop},
    log::LogThread,
    observers::Observers,
    open::{OpenMachines, OpenSlot},
    pool::{Pool, Task},
    turn::{HostPorts, TurnLoop},
};
use crate::{
    group::{
        inbox::{Bell, NodeHandle, Waiter, completion_channel},
        moves::{MoveBudget, MoveLimiter},
        state::GroupState,
    },
    process::crashes::Work,
    ticks::TickClock,
};

/// Maximum number of threads for quick machines, and for slow ones. More threads would only compete for the cores.
const THREADS_MAX: usize = 4;
/// Minimum number of threads for machines: even on one core, a machine that computes for long must not delay all
/// others.
const THREADS_MIN: usize = 2;

/// The threads and the clock that all groups share.
#[derive(Clone)]
pub struct Pools {
    faults: Faults,
    machines: Pool,
    /// The threads of the directory, which machines that compute for long must not delay.
    directory: Pool,
    clock: TickClock,
    /// The machines whose files are open.
    pub open_machines: OpenMachines,
}

impl Pools {
    /// Starts the threads.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if a thread cannot be started.
    pub fn start(host: &Arc<HostState>, faults: &Faults) -> io::Result<Self> {
        let cores = thread::available_parallelism().map_or(THREADS_MIN, usize::from);
        let threads = cores.clamp(THREADS_MIN, THREADS_MAX);
        Ok(Self {
            faults: faults.clone(),
            machines: Pool::start("apply", threads, faults)?,
            directory: Pool::start("directory", 1, faults)?,
            clock: TickClock::start(host.clone(), faults),
            open_machines: OpenMachines::new(host.ports.open_machines_max),
        })
    }
}

/// The parts of a group that its tasks use.
pub struct TaskParts<S: LogReader> {
    /// The node.
    pub node: Node<S, Waiter>,
    /// Writes the group's log.
    pub log: LogThread,
    /// The machine.
    pub machine: Box<dyn Machine>,
    /// The machine's place among the open ones; `None` if it is closed.
    pub place: Option<OpenSlot>,
    /// Receives the machine's own proposals.
    pub proposals: mpsc::Sender<Bytes>,
    /// The callbacks that run after each change of the machine.
    pub observers: Observers,
    /// The moves of all groups that this host leads.
    pub moves: Arc<MoveLimiter>,
}

/// Runs a machine's task, and records each crash in it against the machine. If the machine's data is damaged, only this
/// machine halts. The directory has no other copy on this host, so its damage stops the host.
async fn supervise_machine_task(
    task: impl Future<Output = Result<(), Fault>>,
    group: Arc<GroupState>,
) -> Result<(), Fault> {
    let mut task = std::pin::pin!(task);
    // The blame belongs to a thread, and the task may get another thread after each await. So it is set for each poll.
    let blamed = std::future::poll_fn(|context| {
        let blame = (group.id != DIRECTORY_GROUP).then(|| group.blame(Work::Apply));
        let polled = task.as_mut().poll(context);
        if let (Some(blame), Poll::Ready(Err(Fault::Machine(fault)))) = (blame, &polled) {
            blame.record_if_defect(fault);
        }
        polled
    });
    match blamed.await {
        Err(Fault::Machine(fault)) if fault.kind == FaultKind::Damaged && group.id != DIRECTORY_GROUP => {
            group.report_damage(&fault);
            Ok(())
        }
        ended => ended,
    }
}

/// The running tasks of one node.
pub struct Tasks {
    stop: Arc<AtomicBool>,
    bell: Bell,
    turn: Task,
    apply: Task,
}

impl Tasks {
    /// Starts the tasks. A fault in any of them stops the host. Must be called within the runtime.
    pub fn start<S: LogReader>(
        parts: TaskParts<S>,
        pools: &Pools,
        host: Arc<HostState>,
        group: Arc<GroupState>,
    ) -> (Self, NodeHandle) {
        let TaskParts { node, log, machine, place, proposals, observers, moves } = parts;
        let stop = Arc::new(AtomicBool::new(false));
        let (handle, inboxes) = NodeHandle::new(group.clone());
        let bell = inboxes.bell.clone();
        let (done, done_inbox) = completion_channel(bell.clone());
        let log = log.for_group(group.clone(), done.clone());
        // The Raft core bounds this queue: it hands out no more than its limit of unapplied bytes.
        let (to_machine, machine_inbox) = mpsc::unbounded_channel();
        let applying = apply_loop(ApplyParts {
            machine,
            receiver: machine_inbox,
            done,
            group: group.clone(),
            proposals,
            observers,
            open_machines: pools.open_machines.clone(),
            slot: place,
        });
        let pool = if group.id == DIRECTORY_GROUP { &pools.directory } else { &pools.machines };
        let apply = pool.run(supervise_machine_task(Box::pin(applying), group.clone()));
        let ports = HostPorts::new(host.clone(), group.id, log, to_machine);
        let turn = TurnLoop {
            node,
            host,
            group,
            inboxes,
            completions: done_inbox,
            ports,
            clock: pools.clock.clone(),
            stop: stop.clone(),
            inputs: Vec::new(),
            published_conf_index: None,
            moves,
            move_budget: MoveBudget::default(),
        };
        pools.clock.wake(&turn.group, &bell);
        let (turn, turns) = Task::supervise("turn", pools.faults.clone(), Box::pin(turn.run()));
        spawn_task("turn", pools.faults.clone(), turns);
        (Self { stop, bell, turn, apply }, handle)
    }

    /// Ends the node's turns, and leaves the machine running. A host that cannot write its log must not prevent the
    /// others from electing a leader.
    pub fn end_turns(&self) {
        self.stop.store(true, Relaxed);
        self.bell.ring();
    }

    /// Ends the turns, lets the machine complete its queued work, and waits for both tasks.
    pub fn stop(self) {
        self.end_turns();
        self.turn.join();
        self.apply.join();
    }
}
