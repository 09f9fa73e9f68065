//! Starts the host's compiler, and drops the restored instances that calls no longer need.

use std::time::Duration;

use anyhow::Context as _;
use telegraft_config::settings::Settings;
use telegraft_ports::memory::{HOST, Pressure};
use telegraft_server_base::process::simulated::SimulatedConditions;
use telegraft_server_controllers::{Cancellation, Controller, Controllers, Next, Progress, Scope, Spec};
use telegraft_wasm::{Compiler, CompilerOptions, CompilerProcess};

/// While memory is short, an instance is dropped after one to two of these intervals without a call.
const INTERVAL: Duration = Duration::from_secs(1);
/// The factor by which the interval is longer otherwise.
const STRETCH_WITHOUT_PRESSURE: u32 = 10;

/// Creates the compiler. Must be called within the runtime.
pub fn start(settings: &Settings, controllers: &Controllers) -> anyhow::Result<Compiler> {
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
    controllers.start(IdleInstances { compiler: compiler.clone() });
    Ok(if SimulatedConditions::at_start().fresh_instances { compiler.without_restoring() } else { compiler })
}

/// Drops the compiler's idle instances.
struct IdleInstances {
    compiler: Compiler,
}

impl Controller for IdleInstances {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("idle_instances", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        if HOST.pressure() == Pressure::None { STRETCH_WITHOUT_PRESSURE } else { 1 }
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let compiler = self.compiler.clone();
        if compiler.restored_bytes() == 0 {
            // Only counts of calls are left, so this needs no thread.
            compiler.drop_idle_instances();
        } else {
            tokio::task::spawn_blocking(move || compiler.drop_idle_instances()).await?;
        }
        Ok(Next::AtNextScan)
    }
}
