//! Whether the host was told to stop (SIGTERM, SIGINT). Listens for the signals from the beginning, so that none is
//! lost. A second signal ends the process at once.

use std::io;

use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

/// Notifies of the host's stop. Cheap to clone.
#[derive(Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Starts listening for the signals. Must be called within the runtime.
    pub fn listen() -> io::Result<Self> {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let (told, stop) = watch::channel(false);
        tokio::spawn(async move {
            loop {
                let signal = tokio::select! {
                    Some(()) = terminate.recv() => Signal::SIGTERM,
                    Some(()) = interrupt.recv() => Signal::SIGINT,
                    else => return,
                };
                if told.send_replace(true) {
                    tracing::warn!(%signal, "a second signal ends this host at once");
                    // The status with which shells report an end by this signal.
                    exit_at_once(128 + signal as i32);
                }
            }
        });
        Ok(Self(stop))
    }

    /// Waits until the host is told to stop.
    pub async fn wait(&mut self) {
        let _ = self.0.wait_for(|told| *told).await;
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
