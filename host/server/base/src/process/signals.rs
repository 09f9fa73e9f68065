//! Whether the host was told to stop (SIGTERM, SIGINT). Listens for the signals from the beginning, so that none is
//! lost. A second signal ends the process at once, unless the host has asked for it with
//! [`StopSignal::further_signal`], to cut its shutdown delay short.

use std::{io, sync::Arc};

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{oneshot, watch},
};

use super::faults::{Faults, spawn_task};

/// Notifies of the host's stop. Cheap to clone.
#[derive(Clone)]
pub struct StopSignal {
    is_requested: watch::Receiver<bool>,
    /// Takes the next further signal, which then does not end the process.
    listener: Arc<Mutex<Option<oneshot::Sender<()>>>>,
}

impl StopSignal {
    /// Starts listening for the signals. Must be called within the runtime.
    pub fn listen(faults: Faults) -> io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let (request_sender, stop) = watch::channel(false);
        let stop = Self { is_requested: stop, listener: Arc::default() };
        let listener = stop.listener.clone();
        spawn_task("signals", faults, async move {
            loop {
                let signal = tokio::select! {
                    Some(()) = terminate.recv() => Signal::SIGTERM,
                    Some(()) = interrupt.recv() => Signal::SIGINT,
                    else => return,
                };
                let is_first = !request_sender.send_replace(true);
                if is_first {
                    continue;
                }
                let is_taken = listener.lock().take().is_some_and(|listener| listener.send(()).is_ok());
                if !is_taken {
                    tracing::warn!(%signal, "a second signal ends this host at once");
                    // The status with which shells report an end by this signal.
                    exit_at_once(128 + signal as i32);
                }
            }
        });
        Ok(stop)
    }

    /// Waits until the host is told to stop.
    pub async fn wait(&mut self) {
        let _ = self.is_requested.wait_for(|told| *told).await;
    }

    /// Resolves at the next signal after the first. Until the result is dropped, that signal does not end the process.
    pub fn further_signal(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        *self.listener.lock() = Some(sender);
        receiver
    }
}

/// Ends the process while its threads still work. As after a crash, nothing is lost that the host has acknowledged.
#[allow(
    unsafe_code,
    reason = "`std::process::exit` runs the destructors of RocksDB's statics, which its threads still use"
)]
pub fn exit_at_once(status: i32) -> ! {
    // SAFETY: the call has no preconditions, and does not return.
    unsafe { libc::_exit(status) }
}
