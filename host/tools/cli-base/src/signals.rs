//! The signals that end a command which runs until it is stopped.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    time::Duration,
};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Maximum number of attempts to remove the temporary files of a failed command.
const REMOVALS_MAX: u32 = 20;
/// How long the files must stay away after an attempt.
const REMOVAL_PAUSE: Duration = Duration::from_millis(100);

/// The signals that end a command: SIGINT (Ctrl-C), SIGTERM and SIGHUP.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if SIGHUP keeps the action that the process was started with.
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Installs the handlers. From then on these signals no longer end the process by themselves.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses to install a handler.
    pub fn new() -> Result<Self, Failure> {
        let signals = Self::without_hangup()?;
        Ok(Self { hangup: Some(install_handler(SignalKind::hangup())?), ..signals })
    }

    /// Like [`Self::new`], but leaves SIGHUP alone. This is for long work, because a handler of SIGHUP would undo
    /// `nohup`.
    ///
    /// # Errors
    ///
    /// Fails if the system refuses to install a handler.
    pub fn without_hangup() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: install_handler(SignalKind::interrupt())?,
            terminate: install_handler(SignalKind::terminate())?,
            hangup: None,
        })
    }

    /// Waits for the first of the signals.
    pub async fn wait(&mut self) {
        let Self { interrupt, terminate, hangup } = self;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
    }
}

/// Runs the `work` of a command until it ends or SIGINT or SIGTERM arrives, and leaves none of its temporary files
/// behind. After a signal the result is the failure from `stopped`, unless `work` has reacted to the signal by itself.
///
/// `work` must not block its thread, because the signals no longer end the process. This must be the last thing that
/// the process does, because its folder for temporary files is gone afterwards.
///
/// # Errors
///
/// Fails if `work` does, if a signal arrives, or if the signal handlers cannot be installed.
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
    let result = tokio::select! {
        biased;
        result = work => result,
        () = signals.wait() => Err(stopped()),
    };
    if result.is_err()
        && let Some(folder) = folder
    {
        // Threads of the work still run, and may create files and folders again.
        for _ in 0..REMOVALS_MAX {
            let _ = fs::remove_dir_all(folder.path());
            tokio::time::sleep(REMOVAL_PAUSE).await;
            if !folder.path().exists() {
                break;
            }
        }
    }
    result
}

fn install_handler(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::refused(format!("cannot install signal handlers: {error}")))
}
