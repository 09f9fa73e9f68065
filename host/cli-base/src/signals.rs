//! The signals that end a command which runs until it is stopped.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// The signals that end a command: SIGINT (Ctrl-C), SIGTERM and SIGHUP.
pub struct StopSignals([Signal; 3]);

impl StopSignals {
    /// Installs the handlers. From then on these signals no longer end the process by themselves.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses to install a handler.
    pub fn new() -> Result<Self, Failure> {
        let on =
            |kind| signal(kind).map_err(|error| Failure::refused(format!("cannot install signal handlers: {error}")));
        Ok(Self([on(SignalKind::interrupt())?, on(SignalKind::terminate())?, on(SignalKind::hangup())?]))
    }

    /// Waits for the first of the signals.
    pub async fn wait(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}
