//! Precedence for the threads that consensus depends on: the I/O threads, which run the turns and carry the peers'
//! messages, and the log thread. If a busy computer lets them wait for an election timeout, the group elects another
//! leader.
//!
//! In a process with a lowered priority, these *urgent* threads return to the normal priority, as far as the system
//! permits (sched_setattr(2)). The threads for reads yield instead: when they are woken, they let the running thread
//! finish its time slice.

use std::{cell::Cell, sync::OnceLock};

/// The nice value of the process. Not set if threads are to be left as they are.
static PROCESS_NICE: OnceLock<i32> = OnceLock::new();

thread_local! {
    static IS_URGENT: Cell<bool> = const { Cell::new(false) };
}

/// Enables the other functions of this file, unless the operator has chosen a scheduling policy for the process.
pub fn enable() {
    if let Some(nice) = system::nice_of_normal_thread() {
        let _ = PROCESS_NICE.set(nice);
    }
}

/// Gives this thread the highest priority that the system permits, up to the normal one. Further calls do nothing.
pub fn become_urgent() {
    if let Some(&usual) = PROCESS_NICE.get()
        && !IS_URGENT.replace(true)
    {
        let nice = (usual.min(0)..=usual).find(|nice| system::schedule(Policy::Normal, *nice));
        tracing::debug!(?nice, "a thread has asked for precedence");
    }
}

/// Resets this thread to the priority of the process. A new thread inherits the priority of an urgent one that starts
/// it.
pub fn reset_to_process_priority() {
    if let Some(&usual) = PROCESS_NICE.get() {
        system::schedule(Policy::Normal, usual);
    }
}

/// Keeps this thread from interrupting another one when it is woken. If all cores are busy, the I/O thread then hands
/// over all calls that have arrived, instead of switching threads for each.
pub fn use_batch_scheduling() {
    if let Some(&usual) = PROCESS_NICE.get() {
        system::schedule(Policy::Batch, usual);
    }
}

/// Gives this thread about a third of the share of a core that the others get, for the rest of its life.
pub fn use_background_priority() {
    if let Some(&usual) = PROCESS_NICE.get() {
        system::schedule(Policy::Batch, usual + 5);
    }
}

/// A scheduling policy of Linux (sched(7)).
enum Policy {
    Normal,
    Batch,
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the libraries in use have no safe form of the scheduler's interface")]
mod system {
    use super::Policy;

    const SIZE: u32 = size_of::<libc::sched_attr>() as u32;
    const NORMAL: libc::sched_attr = libc::sched_attr {
        size: SIZE,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };

    /// This thread's nice value, if it has the normal policy.
    pub fn nice_of_normal_thread() -> Option<i32> {
        let mut now = NORMAL;
        // SAFETY: the call writes at most `SIZE` bytes to a structure of that size on this stack; 0 is the calling
        // thread.
        let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut now, SIZE, 0) };
        (result == 0 && now.sched_policy == NORMAL.sched_policy).then_some(now.sched_nice)
    }

    /// Sets this thread's policy and nice value. Returns whether that was permitted.
    pub fn schedule(policy: Policy, nice: i32) -> bool {
        let sched_policy = match policy {
            Policy::Normal => NORMAL.sched_policy,
            Policy::Batch => libc::SCHED_BATCH as u32,
        };
        let mut wanted = libc::sched_attr { sched_policy, sched_nice: nice, ..NORMAL };
        // SAFETY: the call uses one structure, which is complete and lives on this stack; 0 is the calling thread.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw mut wanted, 0) == 0 }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub fn nice_of_normal_thread() -> Option<i32> {
        None
    }

    pub fn schedule(_policy: super::Policy, _nice: i32) -> bool {
        false
    }
}
