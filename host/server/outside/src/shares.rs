//! A bounded amount that machines share fairly, such as slots for requests or bytes of memory. Neither a machine nor a
//! prefix can take all of it, however long they keep what they have.
//!
//! The more a machine holds, the more it must leave free: nothing if neither it nor its prefix holds any, and at most a
//! quarter. Machines that wait are served round-robin.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use telegraft_directory::first_prefix;
use telegraft_ports::memory::{HOST, Holder, Pressure};
use tokio::sync::oneshot;

/// For each unit that a machine holds, up to so many, it must leave one of [`STEPS`] parts free. The same for its
/// prefix.
const MACHINE_STEPS_MAX: u64 = 6;
const PREFIX_STEPS_MAX: u64 = 2;
const STEPS: u64 = 32;

/// The amount, and who holds what.
pub struct Shares {
    limit: u64,
    unit: u64,
    /// What it counts for in the host's budget, if it is one of bytes.
    holder: Option<Holder>,
    state: Mutex<State>,
}

/// The amount that a request waits for, and the channel that gives it its share.
type Waiter = (u64, oneshot::Sender<Share>);

#[derive(Default)]
struct State {
    used: u64,
    machines: HashMap<String, u64>,
    prefixes: HashMap<String, u64>,
    waiting: HashMap<Arc<str>, VecDeque<Waiter>>,
    /// The machines that wait, in the order of their turns.
    round_robin: VecDeque<Arc<str>>,
}

/// What a machine has taken. It is returned on drop.
pub struct Share {
    pool: Arc<Shares>,
    machine: Arc<str>,
    amount: u64,
}

impl State {
    /// Applies `update` to the total in use, and to what the machine and its prefix hold.
    fn update_holdings(&mut self, machine: &str, update: impl Fn(u64) -> u64) {
        self.used = update(self.used);
        for (holdings, name) in [(&mut self.machines, machine), (&mut self.prefixes, first_prefix(machine))] {
            match update(holdings.get(name).copied().unwrap_or(0)) {
                0 => holdings.remove(name),
                held => holdings.insert(name.to_owned(), held),
            };
        }
    }
}

impl Shares {
    /// So many turns.
    pub fn of_slots(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, unit: 1, holder: None, state: Mutex::default() })
    }

    /// So many bytes of the host's budget.
    pub fn of_bytes(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, unit: 64 << 10, holder: Some(Holder::Http), state: Mutex::default() })
    }

    /// Waits until a machine may take `amount` more, which must be at most half of the limit. A machine's requests are
    /// served in order. `None` only if the waiter was dropped from the queue without a share.
    pub async fn take(self: &Arc<Self>, machine: &Arc<str>, amount: u64) -> Option<Share> {
        let receiver = {
            let mut state = self.state.lock();
            if !state.waiting.contains_key(machine) {
                if let Some(share) = self.try_take(&mut state, machine, amount) {
                    return Some(share);
                }
                state.round_robin.push_back(machine.clone());
            }
            let (sender, receiver) = oneshot::channel();
            state.waiting.entry(machine.clone()).or_default().push_back((amount, sender));
            receiver
        };
        receiver.await.ok()
    }

    /// Takes `amount` if that leaves enough free for others: the more the machine and its prefix hold, the more.
    fn try_take(self: &Arc<Self>, state: &mut State, machine: &Arc<str>, amount: u64) -> Option<Share> {
        let units = |all: &HashMap<String, u64>, name: &str| all.get(name).map_or(0, |held| held.div_ceil(self.unit));
        let steps = units(&state.machines, machine).min(MACHINE_STEPS_MAX)
            + units(&state.prefixes, first_prefix(machine)).min(PREFIX_STEPS_MAX);
        // While memory is short, each machine has only a few at a time.
        let offered = if HOST.pressure() >= Pressure::Wait && steps > 0 { self.limit / 4 } else { self.limit };
        if (self.limit - state.used).min(offered) < amount + steps * self.limit / STEPS {
            return None;
        }
        state.update_holdings(machine, |held| held + amount);
        self.holder.inspect(|holder| HOST.count(*holder, amount));
        Some(Share { pool: self.clone(), machine: machine.clone(), amount })
    }

    /// Returns `amount`, and hands it on to waiting machines, one request of each in turn.
    fn release(self: &Arc<Self>, machine: &str, amount: u64) {
        self.holder.inspect(|holder| HOST.release(*holder, amount));
        let mut state = self.state.lock();
        let mut grants = Vec::new();
        let mut ungranted = amount;
        state.update_holdings(machine, |held| held - amount);
        let mut skipped_machines = 0;
        // Stops when as much was granted as was released, or when a whole round of machines could take nothing.
        while ungranted > 0
            && skipped_machines < state.round_robin.len()
            && let Some(next) = state.round_robin.pop_front()
        {
            let mut queue = state.waiting.remove(&next).unwrap_or_default();
            while queue.pop_front_if(|(_, sender)| sender.is_closed()).is_some() {}
            if let Some(share) = queue.front().and_then(|(amount, _)| self.try_take(&mut state, &next, *amount)) {
                ungranted = ungranted.saturating_sub(share.amount);
                skipped_machines = 0;
                grants.extend(queue.pop_front().map(|(_, sender)| (sender, share)));
            } else {
                skipped_machines += usize::from(!queue.is_empty());
            }
            if !queue.is_empty() {
                state.waiting.insert(next.clone(), queue);
                state.round_robin.push_back(next);
            }
        }
        // Unlock first: if a waiter is gone, its share is dropped here, and that takes the lock again.
        drop(state);
        grants.into_iter().for_each(|(sender, share)| drop(sender.send(share)));
    }
}

impl Share {
    /// The amount that it has.
    pub fn amount(&self) -> u64 {
        self.amount
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.pool.release(&self.machine, self.amount);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn take_all(shares: &Arc<Shares>, machine: &str) -> Vec<Share> {
        std::iter::from_fn(|| shares.take(&machine.into(), 1).now_or_never().flatten()).collect()
    }

    #[test]
    fn slow_machines_and_a_whole_prefix_of_them_leave_turns_for_others() {
        let shares = Shares::of_slots(512);
        let slow = ["a/1", "a/2", "a/3"].map(|machine| take_all(&shares, machine));
        assert_eq!(slow.each_ref().map(Vec::len), [384, 6, 6]);
        let more: Vec<_> = (4..1_000).flat_map(|number| take_all(&shares, &format!("a/{number}"))).collect();
        assert_eq!(396 + more.len(), 512 - 32);
        assert_eq!(take_all(&shares, "shop").len(), 1);
    }

    #[test]
    fn machines_that_wait_take_turns_and_one_that_gave_up_is_passed_over() {
        let shares = Shares::of_slots(2);
        let names = ["a", "b", "c", "d", "e"].map(Arc::<str>::from);
        let [a, b, c, d, e] = names.each_ref();
        let mut held = [a, b].map(|machine| shares.take(machine, 1).now_or_never().flatten());
        let mut waiting = [c, c, d, e].map(|machine| Some(Box::pin(shares.take(machine, 1))));
        let mut poll = |at: usize| waiting[at].as_mut().unwrap().now_or_never().flatten();
        assert!((0..4).all(|at| poll(at).is_none()));
        held[0] = None;
        let first = poll(0);
        assert!(first.is_some());
        waiting[2] = None;
        held[1] = None;
        let last = waiting[3].as_mut().unwrap().now_or_never().flatten();
        assert!(last.is_some() && waiting[1].as_mut().unwrap().now_or_never().is_none());
        drop((first, last, waiting));
        assert_eq!(shares.state.lock().used, 0);
    }
}
