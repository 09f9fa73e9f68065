//! Whether the files of one machine are open, who asks for a change of that, and when they were last used.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// What a machine is asked to do with its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRequest {
    /// Reads need them.
    Open,
    /// Another machine needs the room.
    Close,
    /// The log is to be compacted, so what was applied must survive a power loss.
    Save,
    /// They are to be replaced, and must stay closed meanwhile.
    Pause,
}

/// Until this is dropped, the machine's files are closed, and it applies no entries.
#[derive(Debug)]
pub struct PauseGuard {
    _ends: oneshot::Sender<()>,
}

/// The files of one machine, as the rest of the host sees them.
#[derive(Debug, Default)]
pub struct MachineFiles {
    open: AtomicBool,
    /// Whether the machine was asked to close them, and has not done so yet.
    closing: AtomicBool,
    /// Whether the machine was asked to make its state durable, and has not begun to.
    saving: AtomicBool,
    /// Who waits for the machine to pause.
    pausing: Mutex<Option<oneshot::Sender<PauseGuard>>>,
    /// Whether the machine is applying entries.
    busy: AtomicBool,
    request_signal: Notify,
    /// Time of the newest write or read.
    last_used_at: Mutex<Option<Instant>>,
}

impl MachineFiles {
    /// Whether they are open.
    pub fn are_open(&self) -> bool {
        self.open.load(Relaxed)
    }

    /// Records that the machine may open them.
    pub(crate) fn mark_open(&self) {
        self.open.store(true, Relaxed);
        self.closing.store(false, Relaxed);
        self.record_use();
    }

    /// Records that they are closed.
    pub(crate) fn mark_closed(&self) {
        self.open.store(false, Relaxed);
        self.closing.store(false, Relaxed);
    }

    /// Records whether the machine is applying entries now.
    pub(crate) fn set_busy(&self, busy: bool) {
        self.busy.store(busy, Relaxed);
        self.record_use();
    }

    /// Records a write or read. A read of a machine whose files are closed opens them for the next one.
    pub(crate) fn record_use(&self) {
        *self.last_used_at.lock() = Some(Instant::now());
        if !self.are_open() {
            self.request_signal.notify_one();
        }
    }

    /// The time since the newest write or read; zero while the machine is applying entries.
    pub(crate) fn idle_for(&self) -> Duration {
        if self.busy.load(Relaxed) {
            return Duration::ZERO;
        }
        self.last_used_at.lock().map_or(Duration::MAX, |used| used.elapsed())
    }

    /// Asks the machine to close its files.
    pub(crate) fn ask_to_close(&self) {
        if !self.closing.swap(true, Relaxed) {
            self.request_signal.notify_one();
        }
    }

    /// Asks the machine to make its state durable.
    pub fn ask_to_save(&self) {
        if !self.saving.swap(true, Relaxed) {
            self.request_signal.notify_one();
        }
    }

    /// Asks the machine to pause, and waits until it does. If the machine's task has ended, this never returns. Returns
    /// `None` if another caller has asked for a pause meanwhile, whose request replaces this one.
    pub async fn pause(&self) -> Option<PauseGuard> {
        let (guard_sender, guard_receiver) = oneshot::channel();
        *self.pausing.lock() = Some(guard_sender);
        self.request_signal.notify_one();
        guard_receiver.await.ok()
    }

    /// Reports that the machine has paused, and waits until it may continue.
    pub(crate) async fn stay_paused(&self) {
        let (_ends, ended) = oneshot::channel();
        let paused = PauseGuard { _ends };
        match self.pausing.lock().take() {
            Some(guard_sender) => drop(guard_sender.send(paused)),
            None => drop(paused),
        }
        let _ = ended.await;
    }

    /// Whether the machine was asked to close its files, and has not done so yet.
    pub(crate) fn are_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Waits for the next request to the machine's task. All requests share one signal, so they are told apart by their
    /// flags: a save comes first, then a pause, then a close. A signal without any flag asks to open the files.
    pub(crate) async fn next_request(&self) -> FileRequest {
        self.request_signal.notified().await;
        if self.saving.swap(false, Relaxed) {
            // It may have been asked for something else at the same time.
            self.request_signal.notify_one();
            return FileRequest::Save;
        }
        if self.pausing.lock().is_some() {
            self.request_signal.notify_one();
            return FileRequest::Pause;
        }
        if self.are_closing() { FileRequest::Close } else { FileRequest::Open }
    }
}
