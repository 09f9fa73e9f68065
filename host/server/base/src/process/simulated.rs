//! Conditions that tests simulate, because they cannot create them safely on a shared computer. A process simulates
//! nothing unless the variable `TELEGRAFT_TEST_CONDITIONS` names a file, and then says so in its log. The file is TOML,
//! and is read again and again, so that a test can change it while the host runs.

use std::{collections::BTreeMap, fs, num::NonZero, path::PathBuf, sync::LazyLock, time::Duration};

use serde::Deserialize;
use tokio::sync::watch;

use super::{
    faults::{Faults, spawn_task},
    periodic,
};

/// The environment variable with the file's path.
const VARIABLE: &str = "TELEGRAFT_TEST_CONDITIONS";

/// Interval at which the faults of controllers are read.
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which a step counts as hanging if a test has made it hang.
const SIMULATED_STALL_LIMIT: Duration = Duration::from_secs(1);

/// The faults of controllers as they were last read. Controllers run on I/O threads, which must not read the file.
static CONTROLLER_FAULTS: LazyLock<watch::Sender<BTreeMap<String, ControllerFault>>> = LazyLock::new(Default::default);

/// What a test does to each step of a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControllerFault {
    /// The step makes no progress.
    Hang,
    /// The step returns an error.
    Fail,
    /// The step panics.
    Panic,
}

/// The simulated conditions. Those that are absent are real.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SimulatedConditions {
    /// Free disk space, in bytes.
    pub free_bytes: Option<u64>,
    /// The size of the process, in bytes.
    pub used_bytes: Option<u64>,
    /// Calls whose payload contains this text crash the host. Read when a machine starts.
    pub crash_on: Option<String>,
    /// How those calls crash the host; see `Failpoint` in `telegraft-machine`.
    pub crash_by: String,
    /// Number of entries for which machines remember a session. This and the following are read [once](Self::at_start).
    pub session_entries: Option<u64>,
    /// Number of entries after which a write with a session expires.
    pub expiry_entries: Option<u64>,
    /// Number of awake nodes for each step by which ticks are stretched.
    pub nodes_per_stretch: Option<NonZero<usize>>,
    /// Growth of a machine's WAL at which a WAL checkpoint begins, in bytes. Its steps and limits scale with it.
    pub checkpoint_bytes: Option<u64>,
    /// Milliseconds between two checks of all stored states.
    pub check_interval_ms: Option<u64>,
    /// Milliseconds for which live reads stall before and after each run, at every third index.
    pub live_stall_ms: u64,
    /// The least load of other calls to which live reads give way.
    pub live_load: u32,
    /// Whether each call gets a new instance, and none is restored.
    pub fresh_instances: bool,
    /// The faults of controllers, by their names.
    pub controllers: BTreeMap<String, ControllerFault>,
}

impl SimulatedConditions {
    /// If this process simulates conditions, says so in the log, and keeps reading the faults of controllers. That is
    /// no controller itself, because a test must be able to end the fault of any controller.
    pub fn follow(faults: Faults) {
        let Some(file) = file() else { return };
        tracing::warn!("{VARIABLE} is set: this host simulates the conditions in {}", file.display());
        let read_faults = || {
            let faults = Self::now().controllers;
            CONTROLLER_FAULTS.send_if_modified(|known| std::mem::replace(known, faults.clone()) != faults);
        };
        read_faults();
        spawn_task("simulated conditions", faults, async move {
            loop {
                periodic::wait(READ_INTERVAL).await;
                // The runtime may be stopping.
                let _ = tokio::task::spawn_blocking(read_faults).await;
            }
        });
    }

    /// The name of the variable, if it is set.
    pub fn variable_if_set() -> Option<&'static str> {
        file().map(|_| VARIABLE)
    }

    /// The conditions that do not change while the process runs.
    pub fn at_start() -> &'static Self {
        static READ: LazyLock<SimulatedConditions> = LazyLock::new(|| {
            read(file()).inspect_err(|error| tracing::warn!(%error, "nothing is simulated")).unwrap_or_default()
        });
        &READ
    }

    /// The conditions as they are now. A file with mistakes simulates nothing.
    pub fn now() -> Self {
        read(file()).unwrap_or_default()
    }

    /// The fault of a controller, as [`Self::follow`] has last read it.
    pub fn controller_fault(name: &str) -> Option<ControllerFault> {
        CONTROLLER_FAULTS.borrow().get(name).copied()
    }

    /// A receiver that hears when the faults of controllers change.
    pub fn watch_controller_faults() -> watch::Receiver<BTreeMap<String, ControllerFault>> {
        CONTROLLER_FAULTS.subscribe()
    }

    /// A short stall limit for a controller that a test has made hang, so that the test need not wait for the real one.
    pub fn stall_limit(name: &str) -> Option<Duration> {
        (Self::controller_fault(name) == Some(ControllerFault::Hang)).then_some(SIMULATED_STALL_LIMIT)
    }
}

/// The path of the file with the conditions. `None` if the variable is unset or empty.
fn file() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Parses the file with the conditions. A file that is missing or unreadable simulates nothing.
fn read(file: Option<PathBuf>) -> Result<SimulatedConditions, toml::de::Error> {
    file.and_then(|file| fs::read_to_string(file).ok())
        .map_or(Ok(SimulatedConditions::default()), |text| toml::from_str(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_file_says_is_simulated() {
        assert_eq!(read(None).unwrap(), SimulatedConditions::default());
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, free_bytes) in [("", None), ("free_bytes = 5", Some(5)), ("free_bytes = \"some\"", None)] {
            fs::write(file.path(), text).unwrap();
            assert_eq!(read(Some(file.path().into())).unwrap_or_default().free_bytes, free_bytes, "{text}");
        }
    }
}
