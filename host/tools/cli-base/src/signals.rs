//! The signals that end a command which runs until it is stopped.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    time::Duration,
};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// How often the temporary files of a command are removed, and how long they must then stay away.
const REMOVALS_MAX: u32 = 20;
const REMOVAL_PAUSE: Duration = Duration::from_millis(100);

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

/// Runs the `work` of a command, and ends it at SIGINT or SIGTERM without leaving its temporary files. Fails with `stopped` then,
/// unless `work` ends at the signal by itself. It must not block its thread, since the signals no longer end the process.
/// Nothing may follow it in the process, whose folder for temporary files is gone then.
///
/// # Errors
///
/// Those of `work` and of [`StopSignals::without_hangup`], and `stopped`.
pub async fn unless_stopped<T>(
    work: impl Future<Output = Result<T, Failure>>,
    stopped: impl FnOnce() -> Failure,
) -> Result<T, Failure> {
    let mut signals = StopSignals::without_hangup()?;
    // If there is no place for temporary files, only work that needs one fails.
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().ok();
    if let Some(folder) = &folder {
        let _ = tempfile::env::override_temp_dir(folder.path());
    }
    let done = tokio::select! {
        biased;
        done = work => done,
        () = signals.wait() => Err(stopped()),
    };
    if let Some(folder) = folder.filter(|_| done.is_err()) {
        // Threads of the work still run, and may create files and folders again.
        for _ in 0..REMOVALS_MAX {
            let _ = fs::remove_dir_all(folder.path());
            tokio::time::sleep(REMOVAL_PAUSE).await;
            if !folder.path().exists() {
                break;
            }
        }
    }
    done
}

fn on(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::refused(format!("cannot install signal handlers: {error}")))
}
