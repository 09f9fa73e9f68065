//! What a machine does about entries and reads that end its process: it says which entry a thread is applying, halts
//! where it is told to, and treats an entry as failed that is marked so. The host records the crashes, and decides.

use std::{
    cell::Cell,
    hint::black_box,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::BytesMut;
use prost::Message as _;
use telegraft_ports::{MachineFault, WaitReason};
use telegraft_proto::internal::Command;
use telegraft_raft::{Entry, EntryKind, Index};

/// Whether a [`Failpoint`] of the kind `commit` was reached.
static ABORTS_IN_COMMIT: AtomicBool = AtomicBool::new(false);

thread_local! {
    static APPLYING: Cell<Index> = const { Cell::new(0) };
}

/// The entry that this thread is applying, or whose fault it is returning; 0 if there is none. May be called in a
/// signal handler.
#[must_use]
pub fn entry_being_applied() -> Index {
    APPLYING.get()
}

/// Records the entry that this thread applies from now on; 0 for none.
pub fn set_entry_being_applied(index: Index) {
    APPLYING.set(index);
}

/// Where a machine halts, because the host has crashed there before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrashHalt {
    /// The entry before which it halts. `None`: it halts at once.
    pub before: Option<Index>,
    /// The reason, and what to do.
    pub why: String,
    /// Set if the machine may continue from another host's state.
    pub waits_for: Option<WaitReason>,
}

impl CrashHalt {
    /// The halt before an entry that fails although the machine's files are sound.
    #[must_use]
    pub fn failed(entry: Index) -> Self {
        let reason = WaitReason::FailedEntry(entry);
        Self { before: Some(entry), why: reason.to_string(), waits_for: Some(reason) }
    }

    /// The halt of the machine `name` before an entry that needs more memory than this host has.
    #[must_use]
    pub fn oversized(entry: Index, name: &str) -> Self {
        let why = format!(
            "entry {entry} needs more memory than this host has for it. Give the host more (memory_max), and run `telegraft \
             machine resume {name}`. If no host has applied the entry, `telegraft machine resume {name} --skip {entry}` records \
             it as failed on all hosts, and continues after it; see docs/operating/repair/crashing-hosts.md"
        );
        Self { before: Some(entry), why, waits_for: None }
    }
}

/// Marks an entry, so that a machine records it as failed without running it. The mark is not in the Raft log, but it
/// is in archives, so that they can be replayed without the cluster.
pub fn mark_skipped(entry: &mut Entry) {
    let is_unmarked = || Command::decode(entry.data.clone()).is_ok_and(|command| !command.skipped);
    if entry.kind == EntryKind::Normal && !entry.data.is_empty() && is_unmarked() {
        // Encoded messages are merged by concatenation.
        let mut data = BytesMut::from(&*entry.data);
        data.extend(Command { skipped: true, ..Command::default() }.encode_to_vec());
        entry.data = data.freeze();
    }
}

/// Ends the process in the middle of certain calls, as a bug in Wasmtime, SQLite or the host would. Only for tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failpoint {
    /// Applies to the writes, reads and alarms whose payload contains this text.
    pub text: String,
    /// How the process ends: `panic`, `stack` (an overflow), `fault`, or otherwise by an abort. With `commit`, the
    /// abort comes with the next commit. With `inconsistency` the process continues, and the call fails as if SQLite had
    /// found the database malformed.
    pub how: String,
}

impl Failpoint {
    /// Triggers the failpoint if `payload` contains its text. Returns `Ok` if it does not, or if the abort is to come
    /// with the next commit, and an error for the kinds `fault` and `inconsistency`. All other kinds end the
    /// process.
    #[allow(clippy::panic, reason = "a test has asked for it")]
    pub(crate) fn check_payload(&self, payload: &[u8]) -> Result<(), MachineFault> {
        if !payload.windows(self.text.len().max(1)).any(|part| part == self.text.as_bytes()) {
            return Ok(());
        }
        match &*self.how {
            "panic" => panic!("a failpoint was reached"),
            "stack" => Err(MachineFault::new(format!("the stack has held {} frames", overflow_stack(0)))),
            "fault" => Err(MachineFault::new("a failpoint was reached")),
            "inconsistency" => Err(MachineFault::new("a failpoint was reached").into_inconsistency()),
            "commit" => {
                ABORTS_IN_COMMIT.store(true, Relaxed);
                Ok(())
            }
            _ => std::process::abort(),
        }
    }

    /// Aborts the process if an earlier call has reached a failpoint of the kind `commit`.
    pub(crate) fn check_commit() {
        if ABORTS_IN_COMMIT.load(Relaxed) {
            std::process::abort();
        }
    }
}

fn overflow_stack(depth: u64) -> u64 {
    if black_box(depth) == u64::MAX { depth } else { black_box(overflow_stack(depth + 1)) }
}
