//! Starts the host's compiler, and drops the restored instances that calls no longer need.

use std::time::Duration;

use anyhow::Context as _;
use telegraft_config::settings::Settings;
use telegraft_ports::memory::{HOST, Pressure};
use telegraft_server_base::process::{
    faults::{Faults, spawn_task},
    periodic,
    simulated::SimulatedConditions,
};
use telegraft_wasm::{Compiler, CompilerOptions, CompilerProcess};

/// An instance is dropped after one to two of these intervals without a call, or sooner if memory is short.
const INTERVAL: Duration = Duration::from_secs(10);

/// Creates the compiler. Must be called within the runtime.
pub fn start(settings: &Settings, faults: &Faults) -> anyhow::Result<Compiler> {
    let process =
        CompilerProcess::of_this_program(settings.machine.compile_memory_max, settings.machine.compile_time_max)
            .context("cannot find this program, which compiles modules")?;
    let compiler = Compiler::new(CompilerOptions {
        cache_dir: settings.data_dir.join("modules"),
        module_bytes_max: settings.machine.module_bytes_max,
        process: Some(process),
    })?;
    if let Some(folder) = telegraft_wasm::shared_modules_folder() {
        let variable = telegraft_wasm::SHARED_VARIABLE;
        tracing::info!(
            ?folder,
            variable,
            "this host runs native code from a shared folder: unset the variable in production"
        );
    }
    spawn_task("idle instances", faults.clone(), drop_idle(compiler.clone()));
    Ok(if SimulatedConditions::at_start().fresh_instances { compiler.without_restoring() } else { compiler })
}

/// Drops the compiler's idle instances at intervals, as long as the host runs.
async fn drop_idle(compiler: Compiler) {
    loop {
        periodic::wait(if HOST.pressure() == Pressure::None { INTERVAL } else { INTERVAL / 10 }).await;
        let compiler = compiler.clone();
        if compiler.restored_bytes() == 0 {
            // Only counts of calls are left, so this needs no thread.
            compiler.drop_idle_instances();
        } else {
            drop(tokio::task::spawn_blocking(move || compiler.drop_idle_instances()).await);
        }
    }
}
