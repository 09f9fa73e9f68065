//! Which modules stay compiled on this host: those that a machine
//! [uses](telegraft_machine::MachineReader::modules_in_use), or is about to get. Any other is compiled again before the
//! entry that needs it is proposed.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_machine::MachineReader;
use telegraft_ports::{Digest, chain};
use telegraft_wasm::Compiler;
use tokio::{sync::oneshot, task::spawn_blocking};

/// Held until a module is loaded or counts as being compiled, so that the machines of a rollout do not each take a
/// thread for it.
static LOAD_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// Held while a module is compiled on request: each compiler is a process with its memory.
static COMPILING: Mutex<()> = Mutex::new(());

/// The modules that were in use at the last look.
#[derive(Default)]
pub struct ModulesInUse(BTreeSet<Digest>);

impl ModulesInUse {
    /// Looks at all machines of this host, and returns the modules whose code can go; none if nothing has changed. A
    /// module that no machine knows yet is left alone: it is being tried or uploaded.
    pub fn update_and_find_unused(&mut self, machines: &[MachineReader], directory: &State) -> BTreeSet<Digest> {
        let of_templates = directory.templates.values().filter_map(|template| template.module.as_ref());
        let open = directory.rollouts.values().filter(|rollout| rollout.is_open());
        let upcoming = of_templates.chain(open.filter_map(|rollout| rollout.module.as_ref()));
        let mut in_use: BTreeSet<Digest> =
            upcoming.filter_map(|module| Digest::try_from(&*module.digest).ok()).collect();
        in_use.extend(machines.iter().flat_map(MachineReader::modules_in_use));
        if in_use == self.0 {
            return BTreeSet::new();
        }
        let mut known = std::mem::replace(&mut self.0, in_use);
        for machine in machines {
            known.extend(machine.module_digests().iter().copied().chain(machine.modules_pruned_from(0)));
        }
        &known - &self.0
    }
}

/// Returns when a module of a machine is compiled, or [being compiled](Compiler::is_compiling). The entry that needs it
/// deals with a failure.
pub async fn begin_compiling(compiler: &Compiler, machine: &MachineReader, digest: Digest) {
    let has_begun = || compiler.is_compiling(&digest) || compiler.is_ready(&digest);
    if has_begun() || !machine.module_digests().contains(&digest) {
        return;
    }
    let load_lock = LOAD_LOCK.lock().await;
    if has_begun() {
        return;
    }
    let compiler = compiler.clone();
    let machine = machine.clone();
    // Dropping the sender tells this function that the compilation has begun, or that the code was loaded from the
    // cache.
    let (notify_started, started) = oneshot::channel::<()>();
    spawn_blocking(move || {
        let mut compiling = None;
        // Not called if the code is in the cache.
        let load = || {
            drop((load_lock, notify_started));
            compiling = Some(COMPILING.lock());
            machine.module_bytes(&digest)
        };
        if let Err(fault) = compiler.prepare(&digest, load) {
            tracing::warn!(%digest, error = %chain(&fault), "a module cannot be compiled ahead of its entry");
        }
        drop(compiling);
    });
    let _ = started.await;
}
