//! The machines whose files are open. An open machine needs memory and three files or more, so their number is limited;
//! an idle one is closed, and opened again when it is used. Owns the limit, the choice of the machine to close, and
//! when the memory of closed machines is returned to the operating system.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::memory::{HOST, Pressure};
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};
use tokio::sync::oneshot;

use crate::group::state::GroupState;

/// Idle machines are closed only if more than this many are open, or if memory is short: a host with few machines does
/// not wait for their files.
const KEPT_OPEN: usize = 64;
/// Time without a write or read after which a machine is idle.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// The same for a machine with so few entries that it may only have been created. Thousands may be created at once, and
/// much of the memory that they have had at the same time cannot be returned. It applies to all machines while memory
/// is short.
const NEW_IDLE_AFTER: Duration = Duration::from_secs(1);
/// The entries of a new machine: its first leader's, and the upload and activation of its module. Any write comes after
/// them.
const NEW_ENTRIES_MAX: u64 = 3;
/// Interval between two searches for idle machines.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of closed machines whose memory is worth returning to the operating system.
const CLOSED_MIN: usize = 32;
/// Minimum time between two returns of memory, unless memory is short.
const RETURN_INTERVAL: Duration = Duration::from_secs(5);

/// The open machines of a host. Cheap to clone.
#[derive(Clone)]
pub struct OpenMachines(Arc<Inner>);

struct Inner {
    max: usize,
    /// Machines closed since freed memory was last returned to the operating system.
    closed: AtomicUsize,
    /// When freed memory was last returned.
    returned_at: Mutex<Instant>,
    /// Number of machines with an open transaction.
    transactions: AtomicU32,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: BTreeMap<u64, Arc<GroupState>>,
    /// Machines that wait to be opened, the oldest first. Each is added to `open` before it is notified.
    waiting: VecDeque<(Arc<GroupState>, oneshot::Sender<()>)>,
}

/// A machine's slot among the open ones. Dropping it lets another machine be opened.
pub struct OpenSlot {
    /// `None` for a machine that does not count.
    machines: Option<OpenMachines>,
    group: Arc<GroupState>,
}

/// Counts a machine's open transaction until it is dropped.
pub struct TransactionGuard(OpenMachines);

impl Drop for TransactionGuard {
    fn drop(&mut self) {
        self.0.0.transactions.fetch_sub(1, Relaxed);
    }
}

impl OpenMachines {
    /// Allows at most `max` machines to be open.
    pub fn new(max: usize) -> Self {
        Self(Arc::new(Inner {
            max: max.max(1),
            closed: AtomicUsize::new(0),
            returned_at: Mutex::new(Instant::now()),
            transactions: AtomicU32::new(0),
            state: Mutex::default(),
        }))
    }

    /// Counts a transaction that a machine leaves open.
    pub fn begin_transaction(&self) -> TransactionGuard {
        self.0.transactions.fetch_add(1, Relaxed);
        TransactionGuard(self.clone())
    }

    /// Number of machines with an open transaction.
    pub fn transactions(&self) -> u32 {
        self.0.transactions.load(Relaxed)
    }

    /// Returns a slot if there is room for another machine, and no other machine waits for one.
    pub fn try_acquire(&self, group: &Arc<GroupState>) -> Option<OpenSlot> {
        let mut state = self.0.state.lock();
        if state.open.len() >= self.0.max || !state.waiting.is_empty() {
            return None;
        }
        state.admit(group.clone());
        Some(self.slot_for(group))
    }

    /// Returns a slot that does not count against the limit, for a machine that is never closed.
    pub fn unlimited_slot(group: &Arc<GroupState>) -> OpenSlot {
        group.files.mark_open();
        OpenSlot { machines: None, group: group.clone() }
    }

    /// Waits for a slot. If there is none, the least recently used machine is asked to close.
    pub async fn acquire(&self, group: &Arc<GroupState>) -> OpenSlot {
        if let Some(slot) = self.try_acquire(group) {
            return slot;
        }
        let (admit_sender, admitted) = oneshot::channel();
        {
            let mut state = self.0.state.lock();
            state.waiting.push_back((group.clone(), admit_sender));
            state.admit_waiting(self.0.max);
        }
        // The sender is dropped only after it was used.
        let _ = admitted.await;
        self.slot_for(group)
    }

    /// Asks the idle machines to close, as far as too many are open.
    fn close_idle(&self) {
        let state = self.0.state.lock();
        let wants_room = HOST.wants_room();
        let surplus = state.open.len().saturating_sub(if wants_room { 0 } else { KEPT_OPEN });
        let idle = state.open.values().filter(|group| group.files.idle_for() >= idle_after(group, wants_room));
        idle.take(surplus).for_each(|group| group.files.ask_to_close());
    }

    /// Whether freed memory should be returned to the operating system now.
    fn should_return_memory(&self) -> bool {
        let is_worth_it = self.0.closed.load(Relaxed) >= CLOSED_MIN;
        (is_worth_it && self.0.returned_at.lock().elapsed() >= RETURN_INTERVAL) || HOST.pressure() >= Pressure::Shrink
    }

    fn slot_for(&self, group: &Arc<GroupState>) -> OpenSlot {
        OpenSlot { machines: Some(self.clone()), group: group.clone() }
    }
}

/// The two jobs of the controller of idle machines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdleWork {
    /// Closes idle machines.
    Close,
    /// Returns freed memory to the operating system.
    ReturnMemory,
}

impl Key for IdleWork {}

impl Controller for OpenMachines {
    type Key = IdleWork;

    fn spec(&self) -> Spec {
        Spec::new("idle_machines", Scope::Host)
            .scan_every(IDLE_CHECK_INTERVAL)
            .concurrency(2)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<IdleWork> {
        if self.should_return_memory() { vec![IdleWork::Close, IdleWork::ReturnMemory] } else { vec![IdleWork::Close] }
    }

    async fn reconcile(&self, work: &IdleWork, _: &Progress) -> anyhow::Result<Next> {
        match work {
            IdleWork::Close => self.close_idle(),
            IdleWork::ReturnMemory => {
                self.0.closed.store(0, Relaxed);
                *self.0.returned_at.lock() = Instant::now();
                tokio::task::spawn_blocking(telegraft_machine::return_free_memory).await?;
            }
        }
        Ok(Next::AtNextScan)
    }
}

/// The time without a write or read after which a machine may be closed.
fn idle_after(group: &GroupState, wants_room: bool) -> Duration {
    if wants_room || group.newest_applied_index() <= NEW_ENTRIES_MAX { NEW_IDLE_AFTER } else { IDLE_AFTER }
}

impl State {
    /// Gives a machine its slot. Its flags change under the lock, because another thread may ask it to close at once.
    fn admit(&mut self, group: Arc<GroupState>) {
        group.files.mark_open();
        self.open.insert(group.id, group);
    }

    /// Gives free slots to the machines that wait. For each one that must still wait, makes sure that an open machine
    /// is closing, and chooses the one that has been idle longest.
    fn admit_waiting(&mut self, max: usize) {
        while self.open.len() < max
            && let Some((group, admit_sender)) = self.waiting.pop_front()
        {
            // A task that has ended needs no place.
            if !admit_sender.is_closed() {
                self.admit(group);
                let _ = admit_sender.send(());
            }
        }
        let closing = self.open.values().filter(|group| group.files.are_closing()).count();
        for _ in closing..self.waiting.len() {
            let open = self.open.values().filter(|group| !group.files.are_closing());
            let Some(oldest) = open.max_by_key(|group| group.files.idle_for()) else { return };
            oldest.files.ask_to_close();
        }
    }
}

impl Drop for OpenSlot {
    fn drop(&mut self) {
        let Some(machines) = &self.machines else { return };
        machines.0.closed.fetch_add(1, Relaxed);
        let mut state = machines.0.state.lock();
        self.group.files.mark_closed();
        state.open.remove(&self.group.id);
        state.admit_waiting(machines.0.max);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use telegraft_server_base::process::tasks::{spawn_in, spawn_request_task};

    use super::*;
    use crate::group::files::FileRequest;

    #[test]
    fn one_write_keeps_a_new_machine_open_unless_memory_is_short() {
        let [created, written] = [3, 4].map(|applied| GroupState::new(1, applied));
        assert_eq!(idle_after(&created, false), NEW_IDLE_AFTER);
        assert_eq!(idle_after(&written, false), IDLE_AFTER);
        assert_eq!(idle_after(&written, true), NEW_IDLE_AFTER);
    }

    #[tokio::test]
    async fn the_least_recently_used_machine_makes_room() {
        let machines = OpenMachines::new(2);
        let groups = [1, 2, 3, 4].map(|id| GroupState::new(id, 0));
        let first = machines.acquire(&groups[0]).await;
        let second = machines.acquire(&groups[1]).await;
        assert!(machines.try_acquire(&groups[2]).is_none());
        thread::sleep(Duration::from_millis(5));
        groups[0].files.record_use();

        let third = spawn_request_task({
            let machines = machines.clone();
            let group = groups[2].clone();
            async move { machines.acquire(&group).await }
        });
        groups[1].files.next_request().await;
        assert!(groups[1].files.are_closing() && !groups[0].files.are_closing());
        assert!(machines.try_acquire(&groups[3]).is_none(), "the third waits before it");
        drop(second);
        let third = third.await.unwrap();
        assert!(groups[2].files.are_open() && !groups[1].files.are_open());
        assert_eq!(machines.0.state.lock().open.len(), 2);
        drop((first, third));
        assert_eq!(machines.0.state.lock().open.len(), 0);
    }

    /// More machines want to be open than may, all at once, and each closes only when it is asked.
    #[tokio::test]
    async fn every_waiting_machine_gets_its_turn() {
        let machines = OpenMachines::new(2);
        let mut tasks = tokio::task::JoinSet::new();
        for id in 0..20 {
            let machines = machines.clone();
            let group = GroupState::new(id, 0);
            spawn_in(&mut tasks, async move {
                let place = machines.acquire(&group).await;
                while group.files.next_request().await != FileRequest::Close {}
                drop(place);
            });
        }
        // The last two are never asked to close.
        for _ in 0..18 {
            tokio::time::timeout(Duration::from_secs(10), tasks.join_next()).await.unwrap();
        }
        assert_eq!(machines.0.state.lock().open.len(), 2);
    }
}
