//! The signals that end a command which runs until it is stopped.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// The signals that end a command: SIGINT (Ctrl-C), SIGTERM and SIGHUP.
pub struct StopSignals([Signal; 2], Option<Signal>);

impl StopSignals {
    /// Installs the handlers. From then on these signals no longer end the process by themselves.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses to install a handler.
    pub fn new() -> Result<Self, Failure> {
        Ok(Self(Self::without_hangup()?.0, Some(on(SignalKind::hangup())?)))
    }

    /// Like [`Self::new`], for long work. A handler of SIGHUP would undo `nohup`.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses to install a handler.
    pub fn without_hangup() -> Result<Self, Failure> {
        Ok(Self([on(SignalKind::interrupt())?, on(SignalKind::terminate())?], None))
    }

    /// Waits for the first of the signals.
    pub async fn wait(&mut self) {
        let Self([interrupt, terminate], hangup) = self;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
    }
}

/// Runs long `work`, and drops it at SIGINT or SIGTERM, so that its temporary files are removed. Fails with `stopped` then, unless
/// `work` ends at the signal by itself. It must not block its thread, since the signals no longer end the process.
///
/// # Errors
///
/// Those of `work` and of [`StopSignals::without_hangup`], and `stopped`.
pub async fn unless_stopped<T>(
    work: impl Future<Output = Result<T, Failure>>,
    stopped: impl FnOnce() -> Failure,
) -> Result<T, Failure> {
    let mut signals = StopSignals::without_hangup()?;
    tokio::select! {
        biased;
        done = work => done,
        () = signals.wait() => Err(stopped()),
    }
}

fn on(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::refused(format!("cannot install signal handlers: {error}")))
}
