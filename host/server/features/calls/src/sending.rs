//! The task of a machine that has made calls. While this host leads, it carries out what the machine's [`Sender`]
//! decides. Without pending calls it has no timer, and reads nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{
    StreamExt as _,
    future::{AbortHandle, AbortRegistration, Abortable, OptionFuture},
    stream::FuturesUnordered,
};
use prost::Message as _;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{
    Attempt, CallChange, CallFilter, MachineReader, Sender, Shipment, ShipmentOutcome, Slot, Task, origin_id,
};
use telegraft_ports::{
    FaultKind, MachineFault, chain,
    memory::{HOST, Pressure},
};
use telegraft_proto::{
    internal::{Command, EndCalls, command::Body},
    v1::{CallResult, CallSummary},
};
use telegraft_raft::{Index, Role, Storage, Term};
use telegraft_retry::Backoff;
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    refusal::{Cause, INDEX_KEY, Refusal},
};
use telegraft_server_cluster::machines::{Machine, Machines};
use telegraft_server_controllers::{Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::condition::{clock_problem, disk_space_problem};
use telegraft_server_outside::{sender::SendPermit, shares::Share};
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::{
    sync::mpsc,
    task::{block_in_place, spawn_blocking, yield_now},
    time::sleep,
};

use crate::{
    dropping, failures, http, logins,
    shipping::{LeaderCache, ship},
    state::{Calls, MachineCalls},
};

/// The pauses after the calls could not be read.
const LOAD_PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
/// Pause between looks at a machine that may not send.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The changes of a machine's calls, one message for each batch of entries. The task takes them as fast as they come.
type Changes = mpsc::UnboundedReceiver<Vec<(Index, CallChange)>>;

/// The controller that starts a task for each machine that has calls.
pub struct SenderStarter {
    pub calls: Arc<Calls>,
    /// Only for the tasks, whose calls may reach, create or drop any machine.
    pub machines: Weak<Machines>,
    pub faults: Faults,
}

impl Controller for SenderStarter {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("call_senders", Scope::Host).scan_on_trigger(&self.calls.callers.added)
    }

    fn keys(&self) -> Vec<MachineKey> {
        self.calls.callers.groups.lock().iter().copied().map(MachineKey).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _: &Progress) -> anyhow::Result<Next> {
        // Removed first, so that a replica which starts again during this step is listed again.
        self.calls.callers.groups.lock().remove(&key.0);
        let Some((machine, outgoing)) = self.calls.machines.get_by_group(key.0) else { return Ok(Next::AtNextScan) };
        if outgoing.has_task.swap(true, Relaxed) {
            return Ok(Next::AtNextScan);
        }
        let sending = SenderTask {
            machines: self.machines.clone(),
            calls: self.calls.clone(),
            machine: machine.clone(),
            outgoing,
            leaders: LeaderCache::default(),
        };
        let task = spawn_task("calls", self.faults.clone(), sending.run());
        machine.replica.add_task(task.clone());
        // The replica may have stopped before it had the task.
        if self.calls.machines.get(&machine).is_none() {
            task.abort();
        }
        Ok(Next::AtNextScan)
    }
}

/// How a task of the sender has ended.
enum TaskOutcome {
    /// An attempt of the HTTP call with this id, and the memory of its response if that is large.
    Attempted(u64, Attempt, Option<Share>),
    Shipped(Shipment, ShipmentOutcome),
    /// A proposal of results. These entries are not known to be applied.
    Proposed(Vec<EndCalls>),
}

/// The memory of the large responses that wait for the log, the oldest first.
#[derive(Default)]
struct ResponseMemory(VecDeque<Share>);

impl ResponseMemory {
    fn add(&mut self, memory: Option<Share>) {
        self.0.extend(memory);
    }

    /// Frees the oldest shares, as long as the remaining ones cover `bytes`.
    fn shrink_to(&mut self, bytes: u64) {
        let mut held: u64 = self.0.iter().map(Share::amount).sum();
        while let Some(oldest) = self.0.pop_front_if(|oldest| held - oldest.amount() >= bytes) {
            held -= oldest.amount();
        }
    }
}

/// Sends the calls of one machine.
struct SenderTask {
    machines: Weak<Machines>,
    calls: Arc<Calls>,
    machine: Arc<Machine>,
    outgoing: Arc<MachineCalls>,
    leaders: LeaderCache,
}

impl SenderTask {
    /// Waits until this host leads, sends calls until the leadership changes, and begins again.
    async fn run(self) {
        let mut leadership = self.machine.group.watch_leadership();
        loop {
            self.machine.reader.listen_to_calls(None);
            *self.outgoing.sender.lock() = None;
            let Ok(own_leadership) = leadership.wait_for(|now| now.role == Role::Leader).await.map(|now| *now) else {
                return;
            };
            // Nothing that was found out in one term is proposed in another.
            tokio::select! {
                biased;
                _ = leadership.wait_for(|now| *now != own_leadership) => {}
                never = Box::pin(self.lead(own_leadership.term)) => match never {},
            }
        }
    }

    /// Sends calls for as long as this host leads in `term`. The sender is loaded only when there is something to send,
    /// and is loaded again whenever the machine's calls are replaced.
    async fn lead(&self, term: Term) -> Infallible {
        // The first index whose calls no earlier leader or sender can have attempted.
        let mut own_from = None;
        let mut load_pauses = LOAD_PAUSES;
        loop {
            let (change_sender, mut changes) = mpsc::unbounded_channel();
            let mut last_change_index =
                self.machine.reader.listen_to_calls(Some(Box::new(move |changes| drop(change_sender.send(changes)))));
            while matches!(self.machine.call_summary(), CallSummary { pending: 0, .. } | CallSummary { held: true, .. })
            {
                last_change_index =
                    changes.recv().await.and_then(|changes| Some(changes.last()?.0)).unwrap_or(last_change_index);
            }
            let from = *own_from.get_or_insert_with(|| block_in_place(|| first_of_term(&*self.machine.log, term)));
            match self.load_sender(last_change_index, from).await {
                Ok(sender) => {
                    load_pauses.reset();
                    *self.outgoing.sender.lock() = Some(Box::new(sender));
                    own_from = Some(self.drive_sender(changes).await + 1);
                }
                Err(refusal) => {
                    tracing::debug!(group = self.machine.group.id, refusal = %chain(&refusal), "calls have to wait");
                    sleep(load_pauses.next_pause()).await;
                }
            }
        }
    }

    /// Reads the pending calls, in a state that has the entry at `last_change_index` and all entries of earlier
    /// leaders.
    async fn load_sender(&self, last_change_index: Index, own_from: Index) -> Result<Sender, Refusal> {
        self.machine.until_current(self.machine.writes.deadline(None)).await?;
        let now_us = self.machine.host.clock.now_us();
        self.read(last_change_index.max(self.machine.group.newest_applied_index()), move |reader| {
            reader.sender(own_from, now_us)
        })
        .await
    }

    /// Reads the machine in a state that has the entry `needed`, on a thread that may block.
    async fn read<T: Send + 'static>(
        &self,
        needed: Index,
        read: impl FnOnce(&MachineReader) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let Machine { group, writes, reader, .. } = &*self.machine;
        // Checked first, because `until_visible` makes the machine commit even if the entry is already visible.
        if group.applied_index() < needed && !group.until_visible(needed, writes.deadline(None)).await {
            return Err(Refusal::new(Cause::NotCaughtUp, "the machine is busy"));
        }
        let reader = reader.clone();
        let read = spawn_blocking(move || read(&reader)).await;
        read.map_err(|e| Refusal::panicked("reading calls", e))?.map_err(|fault| {
            // No entry reads a call's body, so nothing else would move the leadership to a host that can send it.
            if fault.kind == FaultKind::Damaged {
                group.report_damage(&fault);
            }
            Refusal::read_failed(fault)
        })
    }

    /// Carries out the sender's tasks until the machine's calls are replaced. Returns the index at which they are.
    async fn drive_sender(&self, mut changes: Changes) -> Index {
        let host = &self.machine.host;
        let outgoing = &self.outgoing;
        let mut running_tasks = FuturesUnordered::new();
        // The attempts of HTTP calls among those tasks, by their calls.
        let mut attempts = BTreeMap::<u64, AbortHandle>::new();
        let mut clock_set = host.clock.watch_jumps();
        let mut received_changes = Vec::new();
        let mut finished_task = None;
        let mut responses = ResponseMemory::default();
        outgoing.queued.lock().clear();
        loop {
            let now_us = host.clock.now_us();
            let is_paused = !self.may_send();
            let next_us = {
                let mut sender = outgoing.sender.lock();
                let Some(sender) = sender.as_mut() else { return self.machine.group.newest_applied_index() };
                for (index, change) in
                    received_changes.drain(..).chain(std::iter::from_fn(|| changes.try_recv().ok()).flatten())
                {
                    if let CallChange::Ended(id) = &change
                        && let Some(attempt) = attempts.get(id)
                    {
                        attempt.abort();
                    }
                    let visits_all_calls = matches!(change, CallChange::RetryRequested(0, _));
                    let observe = || sender.observe(index, change, now_us);
                    let continues = if visits_all_calls { block_in_place(observe) } else { observe() };
                    if !continues {
                        return index;
                    }
                }
                match finished_task.take() {
                    Some(TaskOutcome::Attempted(id, attempt, memory)) => {
                        attempts.remove(&id);
                        sender.finish_request(id, attempt, now_us);
                        responses.add(memory);
                    }
                    Some(TaskOutcome::Shipped(shipment, shipped)) => sender.finish_shipment(&shipment, shipped, now_us),
                    Some(TaskOutcome::Proposed(unapplied)) => sender.finish_proposal(unapplied, now_us),
                    None => {}
                }
                responses.shrink_to(sender.result_bytes());
                if HOST.pressure() >= Pressure::Shrink {
                    sender.forget_bodies();
                }
                sender.pause(is_paused);
                sender.set_records_attempts(host.directory.current().supports(ClusterFeature::RecordedAttempts));
                while let Some(task) = sender.next_task(now_us) {
                    let (abort_handle, abort) = AbortHandle::new_pair();
                    if let Task::Request(slot, _) = &task {
                        attempts.insert(slot.id, abort_handle);
                    }
                    running_tasks.push(self.carry_out(task, abort));
                }
                sender.next_us()
            };
            let wait = next_us.map(|next_us| Duration::from_micros(next_us.saturating_sub(now_us)));
            // Nothing announces the end of a pause, so a paused sender with pending calls polls.
            let poll_after = (is_paused && self.machine.call_summary().pending > 0).then_some(POLL_INTERVAL);
            let timer = wait
                .into_iter()
                .chain(poll_after)
                .min()
                .map(async |time| if time.is_zero() { yield_now().await } else { sleep(time).await });
            tokio::select! {
                Some(more) = changes.recv() => received_changes = more,
                Some(outcome) = running_tasks.next() => finished_task = Some(outcome),
                () = outgoing.part_added.notified() => {}
                Some(()) = OptionFuture::from(timer) => {}
                // Timers do not follow the clock when it is set.
                _ = clock_set.changed(), if wait.is_some() => {}
            }
        }
    }

    /// Whether the machine's state and this host's clock can be trusted, and there is room for results.
    fn may_send(&self) -> bool {
        let Machine { host, group, reader, .. } = &*self.machine;
        matches!(group.status.current(), ReplicaStatus::Runs)
            && !self.machine.call_summary().held
            && !reader.lacks_room_for_results()
            && disk_space_problem(host, || group.members()).is_none()
            && clock_problem(host, host.clock.now_us()).is_none()
            && host.directory.current().supports(ClusterFeature::Calls)
    }

    /// Does one task of the sender: attempts an HTTP request, ships calls to another machine, or proposes entries. If
    /// this host refuses a request or a shipment itself, the outcome is "postponed". So it is after `abort`, which
    /// drops a request with its connection and its permit.
    async fn carry_out(&self, task: Task, abort: AbortRegistration) -> TaskOutcome {
        match task {
            Task::Request(slot, destination) => {
                let id = slot.id;
                let attempt = async {
                    let permit = self.acquire_permit(id, &destination).await;
                    Box::pin(self.attempt_request(slot, permit)).await
                };
                let Ok(attempted) = Abortable::new(attempt, abort).await else {
                    self.outgoing.queued.lock().remove(&id);
                    return TaskOutcome::Attempted(id, Attempt::Postponed("the call has ended".to_owned()), None);
                };
                let (attempt, memory) =
                    attempted.unwrap_or_else(|refusal| (Attempt::Postponed(refusal.full_message()), None));
                TaskOutcome::Attempted(id, attempt, memory)
            }
            Task::Ship(mut shipment) => {
                let shipped = Box::pin(self.ship(&mut shipment)).await;
                let shipped = shipped.unwrap_or_else(|refusal| ShipmentOutcome::Postponed(refusal.full_message()));
                let earlier_attempts =
                    shipment.slots.first().and_then(|slot| self.outgoing.attempts(&[slot.id]).calls.pop());
                failures::log_shipment(
                    self.machine.group.logger(),
                    &shipment,
                    earlier_attempts.map_or(0, |lane| lane.failures),
                    &shipped,
                );
                TaskOutcome::Shipped(shipment, shipped)
            }
            Task::Propose(entries) => TaskOutcome::Proposed(Box::pin(self.propose(entries)).await),
        }
    }

    /// Waits until the host may send the call with this id. Meanwhile lists show the call as queued.
    async fn acquire_permit(&self, id: u64, destination: &str) -> SendPermit {
        let bytes = self.outgoing.sender.lock().as_ref().map_or(0, |sender| sender.body_bytes(id));
        self.outgoing.queued.lock().insert(id);
        let permit = self
            .calls
            .http
            .acquire_permit(self.machine.host.machine_name(self.machine.group.id).into(), destination, bytes)
            .await;
        self.outgoing.queued.lock().remove(&id);
        permit
    }

    /// Makes one attempt of an HTTP call. Also returns the memory of a large response.
    async fn attempt_request(&self, slot: Slot, permit: SendPermit) -> Result<(Attempt, Option<Share>), Refusal> {
        let Machine { host, group, .. } = &*self.machine;
        let call = self.fill_slots(vec![slot]).await?.pop().and_then(|slot| slot.call);
        // It may have been canceled while it waited for its turn.
        let call = call.and_then(|call| Some((self.outgoing.attempts(&[call.id]).calls.pop()?, call)));
        let Some((earlier_attempts, call)) = call else {
            return Ok((Attempt::Postponed("the call is gone".to_owned()), None));
        };
        let (attempt, memory) = if logins::is_end_request(&call) {
            (Box::pin(logins::end_logins(&self.machines, &self.machine, &call.body)).await, None)
        } else {
            http::attempt(&self.machine, &self.calls, &self.outgoing, &call, permit).await
        };
        failures::record_attempt(group.logger(), &call, &earlier_attempts, &attempt, host.clock.now_us());
        Ok((attempt, memory))
    }

    /// Takes one step with a shipment, after reading the calls that it lacks.
    async fn ship(&self, shipment: &mut Shipment) -> Result<ShipmentOutcome, Refusal> {
        shipment.slots = self.fill_slots(shipment.slots.clone()).await?;
        if self.machine.host.directory.current().supports(ClusterFeature::CallPeers) {
            shipment.sender = origin_id(&self.machine.origin);
        }
        let machines =
            self.machines.upgrade().ok_or_else(|| Refusal::new(Cause::StartingOrStopping, "this host is stopping"))?;
        if shipment.is_drop {
            return Box::pin(dropping::step(machines, &self.machine, shipment)).await;
        }
        ship(&machines, &self.calls, &self.machine, &self.leaders, shipment).await
    }

    /// Reads the calls that the sender does not have at hand.
    async fn fill_slots(&self, mut slots: Vec<Slot>) -> Result<Vec<Slot>, Refusal> {
        let Some(needed) = slots.iter().filter(|slot| slot.call.is_none()).map(|slot| slot.index).max() else {
            return Ok(slots);
        };
        let filled = self.read(needed, move |reader| Ok(reader.fill_slots(&mut slots)?.then_some(slots))).await?;
        filled.ok_or_else(|| Refusal::new(Cause::NotCaughtUp, "the machine is busy"))
    }

    /// Proposes results in their order. Returns the first entry that is not known to be applied, and all after it.
    async fn propose(&self, mut entries: Vec<EndCalls>) -> Vec<EndCalls> {
        let Machine { group, writes, .. } = &*self.machine;
        while !entries.is_empty() {
            let commands =
                entries.iter().map(|end| Command { body: Some(Body::EndCalls(end.clone())), ..Command::default() });
            let answers = self.outgoing.rounds.propose(group, writes, commands).await;
            // Logging a failed handler costs a read, so only the first one of a round is logged.
            let failed = entries.iter().zip(&answers).find_map(|(entry, answer)| match answer {
                Some(Err(Refusal { cause: Cause::Rejected(_), metadata, .. })) => {
                    Some((entry, metadata.get(INDEX_KEY)?.parse().ok()?))
                }
                _ => None,
            });
            if let Some((entry, index)) = failed {
                self.log_handler_failure(entry, index).await;
            }
            // A rejected entry counts as applied: the machine keeps a result whose handler has failed, and retries it.
            let applied = answers
                .iter()
                .take_while(|one| matches!(one, Some(Ok(_) | Err(Refusal { cause: Cause::Rejected(_), .. }))));
            if entries.drain(..applied.count()).len() < answers.len() {
                break;
            }
        }
        entries
    }

    /// Adds a log line for a result whose handler has failed at `index`. Only the machine knows the handler's name.
    async fn log_handler_failure(&self, entry: &EndCalls, index: Index) -> Option<()> {
        let result = CallResult::decode(entry.calls.first()?.result.clone()).ok()?;
        let filter = CallFilter { id: result.id, ..CallFilter::default() };
        let kept = self.read(index, move |reader| reader.list_calls(&filter, 0, 1)).await.ok()?.calls.pop()?;
        failures::log_handler_failure(self.machine.group.logger(), index, &kept.result.and(kept.call)?, &result);
        Some(())
    }
}

/// The first index from which on the log certainly has only entries of `term`, which is its newest.
fn first_of_term(log: &dyn Storage, term: Term) -> Index {
    let mut low = log.first_index();
    let mut high = log.last_index() + 1;
    while low < high {
        let middle = low.midpoint(high);
        if log.term(middle).is_ok_and(|found| found == term) { high = middle } else { low = middle + 1 }
    }
    low
}
