//! Notices on which machine a thread works when it ends the process, and appends that to the file of
//! [crashes](super::crashes). A thread only notes its work in memory, so nothing is written until it aborts, gets a
//! fatal signal, or panics. `kill -9`, a power loss and the signals of other processes leave no record here;
//! [`large`](super::large) notices those that an entry's memory has caused.

#![allow(unsafe_code, reason = "signal handlers have no safe form")]

use std::{
    cell::Cell,
    ffi::c_void,
    fs::File,
    io::{Cursor, Write as _},
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use telegraft_machine::{entry_being_applied, set_entry_being_applied};
use telegraft_ports::MachineFault;
use telegraft_raft::Index;

use super::crashes::{Crash, Crashes, Work};

/// The signals by which a bug ends a process.
const FATAL: [Signal; 5] = [Signal::SIGABRT, Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGILL, Signal::SIGFPE];

/// Maximum length of a record, in bytes: four numbers and a word.
const RECORD_BYTES_MAX: usize = 128;

static RECORDS: OnceLock<File> = OnceLock::new();
/// The earlier actions for the [`FATAL`] signals.
static PREVIOUS_ACTIONS: OnceLock<Vec<(Signal, SigAction)>> = OnceLock::new();

thread_local! {
    /// What would be recorded if this thread ended the process now, except for the time and the entry.
    static SUSPECT: Cell<Option<Crash>> = const { Cell::new(None) };
}

/// Records crashes in this file from now on. Must be called before the Wasm engine starts: its handlers take the
/// signals that are a guest's traps, and pass on only the others.
pub fn record_crashes_in(file: File) -> nix::Result<()> {
    if RECORDS.set(file).is_err() {
        return Ok(());
    }
    // The handler must run after an overflow of the stack too.
    let action = SigAction::new(SigHandler::SigAction(on_signal), SaFlags::SA_ONSTACK, SigSet::empty());
    // SAFETY: the handler neither allocates nor locks.
    let install = |signal| Ok((signal, unsafe { sigaction(signal, &action) }?));
    let earlier = FATAL.into_iter().map(install).collect::<nix::Result<Vec<_>>>()?;
    PREVIOUS_ACTIONS.get_or_init(|| earlier);
    Ok(())
}

/// Records a crash, unless another process has sent the signal. Then restores the previous action, and lets the signal
/// take effect.
extern "C" fn on_signal(number: libc::c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid pointer. A signal that was sent, and not caused by an instruction, names its
    // sender.
    let sender = unsafe { ((*info).si_code <= 0).then(|| (*info).si_pid()) };
    if sender.is_none_or(|sender| u32::try_from(sender) == Ok(std::process::id())) {
        record();
    }
    let Ok(signal) = Signal::try_from(number) else { return };
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    let earlier = PREVIOUS_ACTIONS.get().and_then(|all| all.iter().find(|(of, _)| *of == signal));
    // SAFETY: this is the default action, or the one that was installed before.
    let _ = unsafe { sigaction(signal, earlier.map_or(&default, |(_, action)| action)) };
    // An instruction causes its signal again by itself.
    if sender.is_some() {
        let _ = raise(signal);
    }
}

/// What would be recorded if this thread ended the process now.
pub(super) fn suspect() -> Option<Crash> {
    SUSPECT.get().map(|suspect| Crash { time_s: now_s(), entry: entry_being_applied(), ..suspect })
}

/// Appends this thread's work to the file, once.
fn record() {
    let crash = suspect();
    SUSPECT.set(None);
    crash.into_iter().for_each(append);
}

/// Records that an entry fails in the machine of a group, which was `resumed` so many times before it started. The
/// machine then halts before that entry also after a restart, until it is resumed.
pub fn record_failed_entry(crashes: &Crashes, group: u64, resumed: u64, entry: Index) {
    if crashes.halting_crash(group, resumed).is_none_or(|known| known.entry != entry) {
        let crash = Crash { time_s: now_s(), group, resumed, work: Work::Failed, entry };
        append(crash);
        crashes.add(crash);
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Appends a line to the file. Neither allocates nor locks.
pub(super) fn append(crash: Crash) {
    let Some(mut file) = RECORDS.get() else { return };
    let mut line = Cursor::new([0; RECORD_BYTES_MAX]);
    // The first line feed ends what a full disk may have left of an earlier record.
    let _ = writeln!(line, "\n{crash}");
    let length = usize::try_from(line.position()).unwrap_or(0);
    let _ = file.write_all(line.get_ref().get(..length).unwrap_or_default());
}

/// While this guard exists, a crash of this thread counts against one machine. It must not be held across an `await`.
/// Guards nest: each holds the previous suspect, and restores it when it is dropped.
pub struct Blame(Option<Crash>);

impl Blame {
    /// Begins work for the machine of a group, which was `resumed` so many times before it started.
    pub fn begin(group: u64, resumed: u64, work: Work) -> Self {
        set_entry_being_applied(0);
        Self(SUSPECT.replace(Some(Crash { time_s: 0, group, resumed, work, entry: 0 })))
    }

    /// Records a fault that stops the host, if a bug has caused it and not the disk or the system.
    pub fn record_if_defect(&self, fault: &MachineFault) {
        if fault.is_defect() {
            record();
        }
    }
}

impl Drop for Blame {
    fn drop(&mut self) {
        // A panic stops the host.
        if std::thread::panicking() { record() } else { SUSPECT.set(self.0) }
    }
}
