//! Compiled modules in memory, and the threads that compile them. A module is compiled ahead of time in the background,
//! so that the machine's thread finds it compiled when it applies the activation, or waits only briefly.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use telegraft_ports::Digest;

/// Maximum number of modules that are kept in memory.
const MODULES_IN_MEMORY_MAX: usize = 8;

/// How long a thread that needs a module waits for the first thread that is compiling it, before it compiles the module
/// too.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of threads that compile one module at a time: two, since the first may have idle priority. A host that joins
/// may need it for hundreds of machines at once.
const THREADS_MAX: u32 = 2;

/// The most recently needed modules. `T` is the result for a module: that it can be instantiated, or why not.
pub(crate) struct ModuleSlots<T> {
    /// The newest last.
    slots: Mutex<VecDeque<(Digest, Arc<Slot<T>>)>>,
}

impl<T> Default for ModuleSlots<T> {
    fn default() -> Self {
        ModuleSlots { slots: Mutex::default() }
    }
}

impl<T: Clone> ModuleSlots<T> {
    /// The slot of a module, which becomes the most recently used one. Creates the slot if there is none, and then
    /// evicts the least recently used module that no thread is compiling, if there are too many.
    pub(crate) fn slot(&self, digest: &Digest) -> Arc<Slot<T>> {
        let mut slots = self.slots.lock();
        let slot = match slots.iter().position(|(d, _)| d == digest).and_then(|i| slots.remove(i)) {
            Some((_, slot)) => slot,
            None => Arc::new(Slot { state: Mutex::new(State::Claimed(0)), changed: Condvar::new() }),
        };
        slots.push_back((*digest, Arc::clone(&slot)));
        if slots.len() > MODULES_IN_MEMORY_MAX
            && let Some(oldest) = slots.iter().take(MODULES_IN_MEMORY_MAX).position(|(_, slot)| !slot.is_claimed())
        {
            slots.remove(oldest);
        }
        slot
    }

    /// Drops a module, unless a thread is compiling it.
    pub(crate) fn forget(&self, digest: &Digest) {
        self.slots.lock().retain(|(other, slot)| other != digest || slot.is_claimed());
    }

    /// The number of modules that are being compiled.
    pub(crate) fn compiling_count(&self) -> usize {
        self.slots.lock().iter().filter(|(_, slot)| slot.is_claimed()).count()
    }

    /// Whether there is a result for this module.
    pub(crate) fn is_done(&self, digest: &Digest) -> bool {
        let slots = self.slots.lock();
        slots.iter().any(|(d, slot)| d == digest && matches!(*slot.state.lock(), State::Done(_)))
    }

    /// Whether any thread is compiling this module.
    pub(crate) fn is_compiling(&self, digest: &Digest) -> bool {
        let slots = self.slots.lock();
        slots.iter().any(|(d, slot)| d == digest && slot.is_claimed())
    }
}

/// The result for one module, or its state.
pub(crate) struct Slot<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

enum State<T> {
    /// Number of threads that are compiling the module.
    Claimed(u32),
    Done(T),
}

/// The result for a module, or the task of compiling it.
pub(crate) enum ClaimOutcome<T: Clone> {
    Done(T),
    Claimed(Claim<T>),
}

impl<T: Clone> Slot<T> {
    /// Takes the task of compiling the module; `None` if it is compiled or another thread is compiling it.
    pub(crate) fn claim_if_free(self: &Arc<Self>) -> Option<Claim<T>> {
        let mut state = self.state.lock();
        matches!(*state, State::Claimed(0)).then(|| {
            *state = State::Claimed(1);
            Claim(Arc::clone(self))
        })
    }

    fn is_claimed(&self) -> bool {
        matches!(*self.state.lock(), State::Claimed(1..))
    }

    /// Returns the module's result, or else a claim, which obliges the caller to compile the module.
    ///
    /// If one thread is compiling the module, this waits up to `timeout` for its result, and then lets the caller
    /// compile too. If [`THREADS_MAX`] threads are compiling, it waits without a limit until one of them ends.
    pub(crate) fn claim(self: &Arc<Self>, timeout: Duration) -> ClaimOutcome<T> {
        let started_at = Instant::now();
        let mut state = self.state.lock();
        loop {
            match &mut *state {
                State::Done(outcome) => return ClaimOutcome::Done(outcome.clone()),
                State::Claimed(THREADS_MAX..) => self.changed.wait(&mut state),
                State::Claimed(1..) if started_at.elapsed() < timeout => {
                    let remaining = timeout.saturating_sub(started_at.elapsed());
                    self.changed.wait_for(&mut state, remaining);
                }
                State::Claimed(threads) => {
                    *threads += 1;
                    return ClaimOutcome::Claimed(Claim(Arc::clone(self)));
                }
            }
        }
    }
}

/// The task of compiling a module. Dropping it without a result returns the task.
pub(crate) struct Claim<T: Clone>(Arc<Slot<T>>);

impl<T: Clone> Claim<T> {
    /// Stores the module's result. If another thread has already stored one, returns that instead.
    pub(crate) fn fill(self, outcome: T) -> T {
        let mut state = self.0.state.lock();
        if let State::Done(first) = &*state {
            return first.clone();
        }
        *state = State::Done(outcome.clone());
        outcome
    }

    /// The result that another thread has stored meanwhile.
    pub(crate) fn result_of_another_thread(&self) -> Option<T> {
        match &*self.0.state.lock() {
            State::Done(outcome) => Some(outcome.clone()),
            State::Claimed(_) => None,
        }
    }
}

impl<T: Clone> Drop for Claim<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if let State::Claimed(threads) = &mut *state {
            *threads = threads.saturating_sub(1);
        }
        drop(state);
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn expect_claim(turn: ClaimOutcome<u32>) -> Claim<u32> {
        match turn {
            ClaimOutcome::Claimed(claim) => claim,
            ClaimOutcome::Done(_) => panic!("the module is not compiled"),
        }
    }

    fn expect_result(turn: ClaimOutcome<u32>) -> u32 {
        match turn {
            ClaimOutcome::Done(outcome) => outcome,
            ClaimOutcome::Claimed(_) => panic!("the module is compiled"),
        }
    }

    #[test]
    fn a_module_is_compiled_once_and_other_threads_wait_for_it() {
        let modules = Arc::new(ModuleSlots::default());
        let digest = Digest([7; 32]);
        let claim = expect_claim(modules.slot(&digest).claim(CLAIM_TIMEOUT));
        assert!(modules.is_compiling(&digest));
        let other = Arc::clone(&modules);
        let waiting = thread::spawn(move || expect_result(other.slot(&digest).claim(Duration::from_secs(60))));
        let _ = claim.fill(1);
        assert_eq!(waiting.join().unwrap(), 1);
        assert!(!modules.is_compiling(&digest));
    }

    #[test]
    fn a_dropped_task_is_available_to_the_next_thread() {
        let modules = ModuleSlots::<u32>::default();
        let digest = Digest([7; 32]);
        drop(expect_claim(modules.slot(&digest).claim(CLAIM_TIMEOUT)));
        assert!(!modules.is_compiling(&digest), "no thread is compiling it");
        let first = expect_claim(modules.slot(&digest).claim(CLAIM_TIMEOUT));
        let second = modules.slot(&digest).claim(Duration::ZERO);
        drop(first);
        assert!(modules.is_compiling(&digest), "the other thread is still compiling it");
        drop(second);
        let again = modules.slot(&digest).claim_if_free();
        assert!(again.is_some());
        assert!(modules.slot(&digest).claim_if_free().is_none(), "another thread is compiling it");
    }

    #[test]
    fn a_thread_that_has_waited_long_enough_compiles_it_too_and_the_first_result_counts() {
        let modules = ModuleSlots::default();
        let digest = Digest([7; 32]);
        let slow = expect_claim(modules.slot(&digest).claim(CLAIM_TIMEOUT));
        let urgent = expect_claim(modules.slot(&digest).claim(Duration::ZERO));
        assert_eq!(urgent.fill(1), 1);
        assert!(!modules.is_compiling(&digest));
        assert_eq!(slow.fill(2), 1);
        assert_eq!(expect_result(modules.slot(&digest).claim(CLAIM_TIMEOUT)), 1);
    }

    #[test]
    fn further_threads_wait_for_the_two_that_compile_however_long_it_takes() {
        let slot = ModuleSlots::default().slot(&Digest([7; 32]));
        let _slow = expect_claim(slot.claim(CLAIM_TIMEOUT));
        let urgent = expect_claim(slot.claim(Duration::ZERO));
        let waiting = thread::spawn(move || expect_result(slot.claim(Duration::ZERO)));
        thread::sleep(Duration::from_millis(50));
        let _ = urgent.fill(1);
        assert_eq!(waiting.join().unwrap(), 1);
    }

    #[test]
    fn a_module_that_is_being_compiled_is_not_evicted() {
        let modules = ModuleSlots::<u32>::default();
        let first = modules.slot(&Digest([0; 32])).claim_if_free();
        for other in 1..=2 * u8::try_from(MODULES_IN_MEMORY_MAX).unwrap() {
            let _ = expect_claim(modules.slot(&Digest([other; 32])).claim(CLAIM_TIMEOUT)).fill(0);
        }
        assert!(modules.is_compiling(&Digest([0; 32])));
        drop(first);
        assert_eq!(modules.slots.lock().len(), MODULES_IN_MEMORY_MAX);
    }
}
