//! Which modules stay compiled on this host: those that a machine [uses](telegraft_machine::MachineReader::modules_in_use), or is
//! about to get. Any other is compiled again before the entry that needs it is proposed.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_machine::MachineReader;
use telegraft_ports::{Digest, chain};
use telegraft_wasm::Compiler;
use tokio::task::spawn_blocking;

/// Held while a module is compiled on request, so that the machines of a rollout do not each start a compiler for it.
static TURN: Mutex<()> = Mutex::new(());

/// The modules that were in use at the last look.
#[derive(Default)]
pub struct InUse(BTreeSet<Digest>);

impl InUse {
    /// Looks at all machines of this host, and returns the modules whose code can go; none if nothing has changed. A module that
    /// no machine knows yet is left alone: it is being tried or uploaded.
    pub fn unused(&mut self, machines: &[MachineReader], directory: &State) -> BTreeSet<Digest> {
        let of_templates = directory.templates.values().filter_map(|template| template.module.as_ref());
        let open = directory.rollouts.values().filter(|rollout| rollout.is_open());
        let coming = of_templates.chain(open.filter_map(|rollout| rollout.module.as_ref()));
        let mut now: BTreeSet<Digest> = coming.filter_map(|module| Digest::try_from(&*module.digest).ok()).collect();
        now.extend(machines.iter().flat_map(MachineReader::modules_in_use));
        if now == self.0 {
            return BTreeSet::new();
        }
        let mut known = std::mem::replace(&mut self.0, now);
        for machine in machines {
            known.extend(machine.module_digests().iter().copied().chain(machine.modules_pruned_from(0)));
        }
        &known - &self.0
    }
}

/// Compiles a module of a machine, unless that has been done. The entry that needs it deals with a failure.
pub async fn ensure(compiler: &Compiler, machine: &MachineReader, digest: Digest) {
    if compiler.is_ready(&digest) || !machine.module_digests().contains(&digest) {
        return;
    }
    let (compiler, machine) = (compiler.clone(), machine.clone());
    let compile = move || {
        let _turn = TURN.lock();
        compiler.prepare(&digest, || machine.module_bytes(&digest)).map(drop)
    };
    if let Ok(Err(fault)) = spawn_blocking(compile).await {
        tracing::warn!(%digest, error = %chain(&fault), "a module cannot be compiled ahead of its entry");
    }
}
