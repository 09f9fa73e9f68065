//! The switches for tests that every build has. None of them may be silent, so a host's status lists those that are on.

use telegraft_server_base::process::simulated::SimulatedConditions;

/// The flag of `telegraft serve` that renames the engine.
const ENGINE_FLAG: &str = "--test-engine";

/// The names of the variables and flags for tests with which this process runs.
pub fn in_use() -> Vec<String> {
    let shared = telegraft_wasm::shared_modules_folder().map(|_| telegraft_wasm::SHARED_VARIABLE);
    let is_renamed = std::env::args_os().any(|argument| argument.to_string_lossy().starts_with(ENGINE_FLAG));
    [shared, SimulatedConditions::variable_if_set(), is_renamed.then_some(ENGINE_FLAG)]
        .into_iter()
        .flatten()
        .map(str::to_owned)
        .collect()
}
