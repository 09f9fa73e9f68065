//! The path of a read. It first finds the index that it must see, which depends on its consistency, and then runs in
//! one of two places:
//!
//! - A *short read* that needs entries of the machine's open transaction is offered to the machine's task, which runs
//!   it between two batches of entries. That saves a commit.
//! - Any other read, and a short read that the task declines, waits until those entries are committed, and runs on a
//!   small pool of threads.
//!
//! A read whose caller is gone is canceled, whether it waits for a thread or runs: its deadline has
//! passed, it has run for `machine.query_time_max`, or its future was dropped, which happens when
//! the client cancels the call, when its connection ends, and when the machine halts.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_config::settings::{Settings, format_duration};
use telegraft_machine::{MachineReader, Read};
use telegraft_node::ReadOutcome;
use telegraft_ports::{Cancellation, FaultKind, MachineFault, Outcome, PendingReads, Queries as _, chain};
use telegraft_proto::{
    internal::{Caller, ReadRequest},
    v1::Consistency,
};
use telegraft_raft::Index;
use telegraft_retry::Backoff;
use telegraft_server_base::{
    admission::bounds::Bound,
    process::{faults::Faults, priority, work_queue::Queue},
    refusal::{Cause, Refusal},
};
use telegraft_server_member::host::state::HostState;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::timeout_at,
};

use super::remote_reads;
use crate::{
    group::{
        inbox::{EnqueueError, NodeAnswer, NodeHandle},
        state::{GroupState, Leadership, REFRESH_TIMEOUT},
    },
    process::threads::spawn,
    records::outcomes,
};

/// Maximum number of reads that wait for a thread. Further reads are refused as overload.
const QUEUE_MAX: usize = 4_096;
/// Pauses before the node is asked again after it knew no leader. A change of leadership ends one early.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(40));

/// How long a linearizable read waits for replicas that differ to be settled.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a thread does for a read: returns the index of the state that it has read, and the answer, or `None` if the
/// read was canceled. A fault is a failure of this host.
pub type Query<T> = Box<dyn FnOnce(&Cancellation) -> Result<Option<(Index, T)>, MachineFault> + Send>;

/// A read, as the threads see it.
type ReadClosure = Box<dyn FnOnce() + Send>;

/// What a read's caller shares with the threads.
struct PendingRead<T> {
    /// The read and its slot in the queue. `None` once a thread has taken it, or its caller is gone. So an abandoned
    /// read frees its request and its slot at once, although its closure stays in the queue.
    waiting: Mutex<Option<(ReadJob<T>, OwnedSemaphorePermit)>>,
    cancellation: Cancellation,
    /// When a thread began with the read.
    started_at: OnceLock<Instant>,
}

/// Cancels a read when its caller is dropped.
struct CancelOnDrop<T>(Arc<PendingRead<T>>);

impl<T> Drop for CancelOnDrop<T> {
    fn drop(&mut self) {
        self.0.cancellation.cancel();
        self.0.waiting.lock().take();
    }
}

struct ReadJob<T> {
    /// The read's name in this host's log.
    name: String,
    query: Query<T>,
    /// Receives the machine's answer, or the fault that prevented the read.
    answer: oneshot::Sender<Result<(Index, T), MachineFault>>,
}

impl<T> ReadJob<T> {
    /// Runs the read, and sends the answer unless the read was canceled. If this host lacks resources such as memory or
    /// files, only this read fails. Returns the fault only if the machine's data is damaged.
    fn run(self, group: &GroupState, cancellation: &Cancellation) -> Option<MachineFault> {
        let answer = group.run_read(|| (self.query)(cancellation)).transpose()?.map_err(explain_inconsistency);
        // A replica that is stopping may have removed its files, so a failure is expected then, and is not logged.
        let answer = answer.inspect_err(|fault| {
            if !group.folder.is_closed() {
                tracing::error!(name = self.name, fault = %chain(fault), "a read failed on this host");
            }
        });
        let damage = answer.as_ref().err().filter(|fault| fault.kind == FaultKind::Damaged).cloned();
        let _ = self.answer.send(answer);
        damage
    }
}

/// Replaces the words of an inconsistency, which advise a rebuild. It is not known yet whether one would help.
fn explain_inconsistency(fault: MachineFault) -> MachineFault {
    if !fault.is_inconsistency {
        return fault;
    }
    let message = "SQLite has called the database malformed, although its pages have their checksums. This host now checks \
                   the indexes and the pages, and repairs them; see docs/operating/repair/indexes.md";
    MachineFault::new(message).into_inconsistency()
}

/// The threads that answer the reads of all machines. They live as long as the process.
#[derive(Clone)]
pub struct ReadThreads {
    jobs: Arc<Queue<ReadClosure>>,
    /// The free places for reads that wait for a thread.
    queue_slots: Arc<Semaphore>,
}

impl ReadThreads {
    /// Starts the threads.
    pub fn start(host: &HostState, faults: &Faults) -> std::io::Result<Self> {
        let jobs = Arc::<Queue<ReadClosure>>::default();
        for number in 0..host.settings.machine.query_threads.max(1) {
            let jobs = jobs.clone();
            spawn(format!("read-{number}"), faults.clone(), move || {
                priority::use_batch_scheduling();
                loop {
                    jobs.pop()();
                }
            })?;
        }
        Ok(Self { jobs, queue_slots: Arc::new(Semaphore::new(QUEUE_MAX)) })
    }
}

/// The state that a read must see.
#[derive(Clone, Copy)]
struct ReadTarget {
    index: Index,
    /// How long the read waits for it.
    wait_until: Instant,
    /// Whether the read continues with an older state after that.
    may_be_stale: bool,
}

impl ReadTarget {
    /// Waits until the target's index is committed in the machine's database, so that the read threads see it. If the
    /// time runs out, a read that may be stale continues, and any other is refused.
    async fn until_visible(self, group: &GroupState) -> Result<(), Refusal> {
        if group.until_visible(self.index, self.wait_until).await || self.may_be_stale {
            return Ok(());
        }
        let applied = group.applied_index();
        let index = self.index;
        let message = format!(
            "this host has applied up to index {applied}, and did not reach {index} before the deadline: ask another host"
        );
        Err(Refusal::new(Cause::NotCaughtUp, message))
    }
}

/// A call of a module's read method, with the consistency that it asks for.
pub struct ModuleRead {
    /// The method's full name.
    pub method: String,
    /// The encoded request.
    pub payload: Bytes,
    /// Who makes the call.
    pub caller: Option<Caller>,
    /// The epoch of the name by which the machine was found. It is used only if another host answers the read.
    pub epoch: u64,
    /// How current the state must be.
    pub consistency: Consistency,
    /// The index that the read must see. [`Consistency::Local`] ignores it, because released clients set both.
    pub min_index: Index,
}

/// Answers the reads of one machine. Cheap to clone.
#[derive(Clone)]
pub struct ReadRouter {
    host: Arc<HostState>,
    group: Arc<GroupState>,
    node: NodeHandle,
    machine: MachineReader,
    threads: ReadThreads,
}

impl ReadRouter {
    /// Creates the router for the reads of `machine`.
    pub fn new(
        host: Arc<HostState>,
        group: Arc<GroupState>,
        node: NodeHandle,
        machine: MachineReader,
        threads: ReadThreads,
    ) -> Self {
        Self { host, group, node, machine, threads }
    }

    /// Runs one read with the given consistency. Returns the log index at which it was read, and the answer. A host
    /// whose machine has halted refuses all reads, and so does a host that most others refuse. While the machine waits
    /// for a change of the engine, or this host's disk has stalled, another host answers.
    pub async fn read(&self, request: ModuleRead, deadline: Instant) -> Result<(Index, Bytes), Refusal> {
        let ModuleRead { method, payload, caller, epoch, consistency, min_index } = request;
        if self.group.status.waits_for().is_some() || remote_reads::has_stalled_behind_leader(&self.host, &self.group) {
            let consistency = consistency.into();
            let remote_request = ReadRequest {
                group: self.group.id,
                method,
                payload,
                consistency,
                min_index,
                timeout_ms: 0,
                caller,
                epoch,
            };
            return Box::pin(remote_reads::read(&self.host, &self.group, remote_request, deadline)).await;
        }
        let machine = self.machine.clone();
        let read = Arc::new(Read { method, payload, caller });
        let answer = async {
            let target = self.find_target(consistency, min_index, deadline).await?;
            let may_be_short = machine.may_be_short(&read);
            let needs_uncommitted_entries = || target.index > self.group.applied_index();
            if may_be_short
                && needs_uncommitted_entries()
                && let Ok(Some(answer)) =
                    timeout_at(target.wait_until.into(), self.try_short_read(&read, target.index)).await
            {
                return Ok(answer);
            }
            // `until_visible` also makes the machine commit its next batch at once, in expectation of the next read.
            // Reads that may be short do not need that, so they call it only if they must.
            if !may_be_short || needs_uncommitted_entries() {
                target.until_visible(&self.group).await?;
            }
            let name = read.method.clone();
            let read = read.clone();
            let query =
                move |canceled: &_| machine.query_until(&read.method, &read.payload, read.caller.as_ref(), canceled);
            self.run_on_read_thread(name, Box::new(query), deadline).await
        };
        let (index, outcome) = self.while_serving(pin!(answer)).await?;
        let record_failure = |rejection: &_| outcomes::read_failed(self.group.id, index, &read.method, rejection);
        outcome.inspect_err(record_failure).map(|reply| (index, reply)).map_err(Refusal::rejected)
    }

    /// Like [`Self::read`], for a read that is not a call of the module. `name` is for this host's log.
    pub async fn run<T: Send + 'static>(
        &self,
        name: String,
        query: Query<T>,
        consistency: Consistency,
        min_index: Index,
        deadline: Instant,
    ) -> Result<(Index, T), Refusal> {
        let answer = async {
            self.find_target(consistency, min_index, deadline).await?.until_visible(&self.group).await?;
            self.run_on_read_thread(name, query, deadline).await
        };
        self.while_serving(pin!(answer)).await
    }

    /// Waits for an answer, unless this host is shut out or the machine halts.
    async fn while_serving<T>(&self, answer: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        self.check_member()?;
        tokio::select! {
            biased;
            why = self.group.status.until_halted() => {
                Err(Refusal::halted(&why).with_leader(&self.host.client_address(self.group.leader())))
            }
            answer = answer => answer,
        }
    }

    /// Refuses reads on a host that most others refuse.
    pub fn check_member(&self) -> Result<(), Refusal> {
        let Some(why) = self.host.peers.shut_out_message() else { return Ok(()) };
        let message = format!("this host does not take part in its cluster; ask another host. {why}");
        Err(Refusal::new(Cause::ShutOut, message))
    }

    /// Finds the state that a read with this consistency must see.
    async fn find_target(
        &self,
        consistency: Consistency,
        min_index: Index,
        deadline: Instant,
    ) -> Result<ReadTarget, Refusal> {
        match consistency {
            Consistency::Unspecified if min_index > self.group.applied_index() => {
                let index = min_index.max(self.group.uncommitted.index());
                Ok(ReadTarget { index, wait_until: deadline, may_be_stale: false })
            }
            Consistency::Unspecified | Consistency::Local => {
                // A local read should see the writes that this host has answered. It waits a little for their commit,
                // and then uses the older state, so that a long write does not hold it up.
                self.group.until_first_state(deadline).await?;
                let now = Instant::now();
                let until = now + REFRESH_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
                Ok(ReadTarget { index: self.group.uncommitted.index(), wait_until: until, may_be_stale: true })
            }
            Consistency::AtLeast if min_index == 0 => {
                Err(Refusal::bad_call("AT_LEAST needs `min_index`, the index of a reply that the client has received"))
            }
            Consistency::AtLeast => Ok(ReadTarget { index: min_index, wait_until: deadline, may_be_stale: false }),
            Consistency::Linearizable => {
                let target = confirm_read_index(&self.host, &self.group, &self.node, deadline).await?;
                self.group.status.until_settled(deadline.min(Instant::now() + SETTLE_TIMEOUT)).await?;
                Ok(target)
            }
        }
    }

    /// Waits until the machine has applied `index`, and asks its task to run the read in the open transaction. Returns
    /// `None` if the task declines, as when the read turns out not to be short.
    async fn try_short_read(&self, read: &Arc<Read>, index: Index) -> Option<(Index, Outcome)> {
        self.group.uncommitted.until_applied(index).await;
        let (answer, answered) = oneshot::channel();
        self.machine.offer_short_read(read, Box::new(|index, outcome| drop(answer.send((index, outcome)))));
        self.group.uncommitted.wake_machine(PendingReads::Turn);
        let answer = answered.await.ok()?;
        self.group.count_short_read();
        Some(answer)
    }

    /// Queues a read for the read threads, and waits for its answer. Returning, or dropping the future, cancels the
    /// read.
    async fn run_on_read_thread<T: Send + 'static>(
        &self,
        name: String,
        query: Query<T>,
        deadline: Instant,
    ) -> Result<(Index, T), Refusal> {
        let queue_slot =
            self.threads.queue_slots.clone().try_acquire_owned().map_err(|_| overloaded_refusal(&self.host))?;
        let (answer, mut receiver) = oneshot::channel();
        let waiting = Mutex::new(Some((ReadJob { name, query, answer }, queue_slot)));
        let pending =
            Arc::new(PendingRead { waiting, cancellation: Cancellation::default(), started_at: OnceLock::new() });
        let group = self.group.clone();
        let cancel_guard = CancelOnDrop(pending.clone());
        self.threads.jobs.push(Box::new(move || {
            let job = pending.waiting.lock().take().map(|(job, _place)| job);
            let now = Instant::now();
            let Some(job) = job else { return };
            if now >= deadline {
                return;
            }
            let _ = pending.started_at.set(now);
            if let Some(fault) = job.run(&group, &pending.cancellation) {
                group.report_damage_in_read(&fault);
            }
        }));
        let settings = &self.host.settings;
        // `machine.query_time_max` counts from when a thread starts the read, and nothing signals that moment. So this
        // waits as if the read started now, and computes the limit again whenever the wait ends.
        loop {
            let now = Instant::now();
            let started_at = cancel_guard.0.started_at.get().copied();
            let end = read_deadline(started_at.unwrap_or(now), deadline, settings);
            if end <= now {
                let limit = if started_at.is_none() {
                    TimeLimit::DeadlineInQueue
                } else if end < deadline {
                    TimeLimit::QueryTimeMax
                } else {
                    TimeLimit::DeadlineWhileRunning
                };
                return Err(timeout_refusal(limit, settings));
            }
            match timeout_at(end.into(), &mut receiver).await {
                Ok(Ok(answer)) => return answer.map_err(Refusal::read_failed),
                Ok(Err(_)) if Instant::now() < deadline => return Err(stopping_refusal()),
                // The wait has ended, or a thread has skipped the read because its deadline had passed. The next round
                // refuses the read, unless it started later than assumed and has time left.
                _ => {}
            }
        }
    }
}

/// Waits until a read of this host's replica reflects every write that any host had acknowledged before this call.
///
/// # Errors
///
/// Fails if no majority confirms this before the deadline.
pub async fn until_linearizable(
    host: &HostState,
    group: &GroupState,
    node: &NodeHandle,
    deadline: Instant,
) -> Result<(), Refusal> {
    confirm_read_index(host, group, node, deadline).await?.until_visible(group).await
}

/// Gets a read index from the node: an applied index that includes every write that was acknowledged before this call.
/// Asks again while no leader is known.
async fn confirm_read_index(
    host: &HostState,
    group: &GroupState,
    node: &NodeHandle,
    deadline: Instant,
) -> Result<ReadTarget, Refusal> {
    let mut leadership = group.watch_leadership();
    let mut pauses = RETRY_PAUSES;
    loop {
        let current = *leadership.borrow_and_update();
        if deadline <= Instant::now() {
            return Err(not_confirmed_refusal(host, group, current));
        }
        let answer = match node.read(deadline) {
            Ok(receiver) => timeout_at(deadline.into(), receiver).await,
            Err(EnqueueError::Full) => return Err(overloaded_refusal(host)),
            Err(EnqueueError::Stopped) => return Err(stopping_refusal()),
        };
        match answer {
            Ok(Ok(NodeAnswer::Outcome(ReadOutcome::At { index }))) => {
                return Ok(ReadTarget { index, wait_until: deadline, may_be_stale: false });
            }
            Ok(Ok(NodeAnswer::Outcome(ReadOutcome::Overloaded))) => return Err(overloaded_refusal(host)),
            Ok(Ok(NodeAnswer::Outcome(ReadOutcome::NoLeader))) => {
                let pause = deadline.min(Instant::now() + pauses.next_pause());
                let _ = timeout_at(pause.into(), leadership.changed()).await;
            }
            Ok(Err(_)) => return Err(stopping_refusal()),
            Ok(Ok(NodeAnswer::Expired)) | Err(_) => {
                return Err(not_confirmed_refusal(host, group, *leadership.borrow()));
            }
        }
    }
}

/// The refusal of a linearizable read that the node has not confirmed in time. The node also waits until this replica
/// has applied the confirmed index, so a replica that is behind must not blame the majority.
fn not_confirmed_refusal(host: &HostState, group: &GroupState, leadership: Leadership) -> Refusal {
    let refusal = if leadership.leader == 0 {
        let message = "no leader was known until the deadline: is a majority of the hosts up and connected?";
        Refusal::new(Cause::NoLeader, message)
    } else if group.apply_lag() > 0 {
        let applied = group.newest_applied_index();
        let commit = group.positions.commit.get();
        let message = format!(
            "this host has applied {applied} of {commit} committed entries, and did not catch up before the deadline: ask \
             another host, or read LOCAL"
        );
        Refusal::new(Cause::NotCaughtUp, message)
    } else {
        let message =
            "no majority confirmed the linearizable read before the deadline: ask another host, or read LOCAL";
        Refusal::new(Cause::NotCaughtUp, message)
    };
    refusal.with_leader(&host.client_address(leadership.leader))
}

/// The time at which a read must end: at its deadline, or `machine.query_time_max` after a thread started it.
fn read_deadline(started_at: Instant, deadline: Instant, settings: &Settings) -> Instant {
    let time_max = settings.machine.query_time_max;
    let host_limit = if time_max.is_zero() { None } else { started_at.checked_add(time_max) };
    host_limit.map_or(deadline, |host_limit| host_limit.min(deadline))
}

/// The limit that has ended a read.
#[derive(Clone, Copy)]
enum TimeLimit {
    /// The read ran for `machine.query_time_max`.
    QueryTimeMax,
    /// The call's deadline passed while the read ran.
    DeadlineWhileRunning,
    /// The call's deadline passed before a thread took the read.
    DeadlineInQueue,
}

/// The refusal of a read that ran out of time.
fn timeout_refusal(limit: TimeLimit, settings: &Settings) -> Refusal {
    let requests = &settings.requests;
    let machine = &settings.machine;
    let message = match limit {
        TimeLimit::QueryTimeMax => format!(
            "the read was canceled after {}, the time limit of this host (machine.query_time_max): have the method \
             read less at once (an index, a page), or raise machine.query_time_max here",
            format_duration(machine.query_time_max)
        ),
        TimeLimit::DeadlineWhileRunning => format!(
            "the deadline passed during the read, which was canceled: have the method read less at once (an index, a page), or \
             give the call a longer deadline (at most requests.timeout_max, {})",
            format_duration(requests.timeout_max)
        ),
        TimeLimit::DeadlineInQueue => format!(
            "the deadline passed before a thread was free for the read: this host runs {} at a time \
             (machine.query_threads); ask another host, or give the call a longer deadline",
            machine.query_threads
        ),
    };
    Refusal::new(Cause::Deadline, message)
}

fn overloaded_refusal(host: &HostState) -> Refusal {
    let message = "too many reads are waiting on this host: try again later".to_owned();
    host.ports.bounds.refuse(Bound::QueueLength, Cause::Overloaded, message)
}

fn stopping_refusal() -> Refusal {
    Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another host")
}

/// Reads a machine's database on the calling I/O thread. Another thread takes over this one's tasks meanwhile, which
/// include Raft's. An API method that does nothing else must first be admitted by `Bounds::begin_inspection`.
pub fn read_blocking<T>(read: impl FnOnce() -> Result<T, MachineFault>) -> Result<T, Refusal> {
    tokio::task::block_in_place(read).map_err(Refusal::read_failed)
}

#[cfg(test)]
mod tests {
    use telegraft_server_base::process::tasks::spawn_request_task;
    use tonic::Code;

    use super::*;

    #[test]
    fn a_read_that_the_host_cannot_carry_out_fails_alone_unless_the_data_is_damaged() {
        for (kind, code, rebuilds) in [
            (FaultKind::Other, Code::Unavailable, false),
            (FaultKind::Exhausted, Code::ResourceExhausted, false),
            (FaultKind::Damaged, Code::Unavailable, true),
        ] {
            let group = GroupState::new(1, 0);
            let query: Query<()> = Box::new(move |_| Err(MachineFault::new("no").with_kind(kind)));
            let (answer, mut receiver) = oneshot::channel();
            let fault = ReadJob { name: "m".to_owned(), query, answer }.run(&group, &Cancellation::default());
            assert_eq!(fault.is_some(), rebuilds, "{kind:?}");
            let told = receiver.try_recv().unwrap().unwrap_err();
            assert_eq!(Refusal::read_failed(told).cause.code(), code);
            assert_eq!(group.positions.reads_failed.get(), 1);
        }
    }

    #[test]
    fn a_replica_that_is_behind_does_not_blame_the_majority_for_a_late_read() {
        let host = HostState::standalone_for_tests(Settings::default());
        let group = GroupState::new(1, 15);
        let leadership = Leadership { leader: 2, ..group.leadership() };
        for (commit, expected) in [(15, "no majority confirmed"), (149, "has applied 15 of 149 committed entries")] {
            group.positions.commit.set(commit);
            let message = chain(&not_confirmed_refusal(&host, &group, leadership));
            assert!(message.contains(expected), "{message}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_database_is_read() {
        let reading = spawn_request_task(async {
            let (ran, has_run) = std::sync::mpsc::channel();
            spawn_request_task(async move { ran.send(()) });
            read_blocking(|| Ok(has_run.recv_timeout(Duration::from_secs(30))))
        });
        assert_eq!(reading.await.unwrap(), Ok(Ok(())));
    }
}
