//! What a host does for the driver of a rollout: it describes its replicas, compiles the module, makes a dry run, or
//! proposes a machine's step. Some failures are a machine's verdict on the module, and final. A driver retries all
//! others.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::ModuleFiles;
use telegraft_machine::ModuleRecord;
use telegraft_ports::chain;
use telegraft_proto::{
    Selector,
    internal::{
        Activate, ClusterModule, Command, PendingWorkCounts, Rollback, RolloutRecord, RolloutStep, RolloutTask,
        RolloutTaskReply, SurveyedMachine, TakenStep, WayBack, command::Body, rollback::Way, rollout_task::Task,
        taken_step::Outcome,
    },
    v1::PendingWork,
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    activations::{
        changes::activation_entry,
        cluster::digest_of,
        gate::{Clearance, ModuleChange},
    },
    machines::{
        DirectoryHandle, Forwarding, MachineResolver, Machines, RunningMachines, inheritance::until_inherited,
        initial_config::effective_limits, resolved::ResolvedMachine,
    },
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_wasm::Compiler;
use tokio::task::spawn_blocking;

/// Time limit of a task, and for a migration. Like a dry run, that may take long on a large machine.
pub const TASK_TIME_MAX: Duration = Duration::from_secs(3600);
/// How long a task waits for this host's directory, and for a machine's majority. A machine without one keeps a place
/// among those that are changed at a time, so this is short.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);
/// Number of a machine's newest history entries that are searched for a refusal.
const HISTORY_MAX: usize = 16;

/// The parts of a host that carry out tasks. Cheap to clone.
#[derive(Clone)]
pub struct Worker {
    pub(crate) host: Arc<HostState>,
    pub(crate) directory: DirectoryHandle,
    pub(crate) forwarding: Forwarding,
    running: Arc<RunningMachines>,
    resolver: MachineResolver,
    compiler: Compiler,
    module_files: ModuleFiles,
}

impl Worker {
    /// Takes the handles that tasks need.
    pub fn new(machines: &Machines) -> Self {
        Self {
            host: machines.host.clone(),
            directory: machines.directory.clone(),
            forwarding: machines.forwarding.clone(),
            running: machines.running.clone(),
            resolver: machines.resolver.clone(),
            compiler: machines.compiler.clone(),
            module_files: machines.modules.files.clone(),
        }
    }

    /// Carries out a task.
    ///
    /// # Errors
    ///
    /// Returns what has kept this host from it, this time.
    pub async fn carry_out(&self, request: RolloutTask) -> Result<RolloutTaskReply, Refusal> {
        let directory = &self.host.directory;
        if !directory.wait_until(Instant::now() + CATCH_UP_TIME, |state| state.index >= request.directory_index).await {
            return Err(Refusal::new(Cause::NotCaughtUp, "the host's copy of the directory is behind"));
        }
        let running = || self.running_rollout(request.number, request.turn);
        let outcome = match &request.task {
            Some(Task::Survey(prefix)) => Ok(self.survey(prefix)),
            Some(Task::Compile(_)) => self.compile(&module_of(&*running()?)).await,
            Some(Task::DryRun(group) | Task::Step(group)) => match self.caught_up_machine(*group).await? {
                None => Ok(busy_reply()),
                Some(machine) if matches!(request.task, Some(Task::DryRun(_))) => dry_run(&machine, &*running()?).await,
                Some(machine) => self.step(&machine, &*running()?).await,
            },
            None => Err(Refusal::bad_call("this version of Telegraft does not know the rollout's task")),
        };
        // These failures are the machine's verdict on the module. The driver retries all others.
        match outcome {
            Err(refusal) if refusal.is_unaccepted_loss() => match refusal.cause {
                // The host's slot for trials is taken.
                Cause::Overloaded => Ok(busy_reply()),
                Cause::PreconditionFailed | Cause::TrialNoSpace => Ok(refusal_reply(refusal.full_message())),
                _ => Err(refusal),
            },
            Err(refusal) if matches!(refusal.cause, Cause::Rejected(_) | Cause::BadModule) => {
                Ok(refusal_reply(refusal.full_message()))
            }
            outcome => outcome,
        }
    }

    /// The record of a rollout, as long as it runs in this turn.
    fn running_rollout(&self, number: u64, turn: u64) -> Result<Arc<RolloutRecord>, Refusal> {
        let record = self.host.directory.current().rollouts.get(&number).filter(|one| one.runs_in(turn)).cloned();
        record.ok_or_else(|| Refusal::new(Cause::PreconditionFailed, "the rollout no longer runs"))
    }

    /// Describes replicas from memory, without opening or waking any.
    fn survey(&self, prefix: &str) -> RolloutTaskReply {
        let state = self.host.directory.current();
        let here = state
            .machines_with_prefix(Selector(prefix).stem(), None)
            .filter_map(|one| self.running.by_group(one.group));
        let surveyed = here.map(|machine| SurveyedMachine {
            group: machine.group.id,
            data_bytes: machine.reader.data_bytes(),
            applied_index: machine.reader.applied_index(),
            module: machine.reader.active().map(|active| ClusterModule {
                digest: Bytes::copy_from_slice(&active.record.digest.0),
                size: active.record.size,
                name: active.record.name.clone(),
                version: active.record.version.clone(),
                schema: active.record.schema,
                reuse: active.record.reuse,
            }),
        });
        RolloutTaskReply { machines: surveyed.collect(), ..RolloutTaskReply::default() }
    }

    /// Compiles a module, unless that has been done. Each replica on a host that cannot would halt at the activation.
    async fn compile(&self, module: &ClusterModule) -> Result<RolloutTaskReply, Refusal> {
        let digest = digest_of(module)?;
        let compiler = self.compiler.clone();
        let files = self.module_files.clone();
        let compiled = spawn_blocking(move || compiler.prepare(&digest, || files.bytes(&digest))).await;
        let compiled = compiled.map_err(|e| Refusal::panicked("the compiler", e))?.map_err(Refusal::read_failed)?;
        Ok(compiled.map_or_else(|bad| refusal_reply(chain(&bad)), |_| RolloutTaskReply::default()))
    }

    /// The machine of a group, when this host has applied all of its entries. `None` while it is still applying one,
    /// which may be the long migration of an earlier attempt.
    async fn caught_up_machine(&self, group: u64) -> Result<Option<ResolvedMachine>, Refusal> {
        let state = self.host.directory.current();
        let moved = || Refusal::new(Cause::NoSuchTarget, "the machine was renamed or dropped");
        let machine = self.resolver.resolve_for_reading(&state.machines.get(&group).ok_or_else(moved)?.name).await?;
        if machine.group.id != group {
            return Err(moved());
        }
        machine.check_not_halted()?;
        match machine.until_current(Instant::now() + CATCH_UP_TIME).await {
            Err(_) if machine.group.apply_lag() > 0 => Ok(None),
            current => current.map(|()| Some(machine)),
        }
    }

    /// Proposes a machine's step. The machine decides whether there is anything to do.
    async fn step(&self, machine: &ResolvedMachine, rollout: &RolloutRecord) -> Result<RolloutTaskReply, Refusal> {
        let module = module_of(rollout);
        let timeout = Some(machine.host.settings.requests.timeout_max);
        let step = RolloutStep {
            rollout: rollout.number,
            turn: rollout.turn,
            origin: machine.host.origin_number(machine.group.id),
            // Read this before anything else that the entry depends on.
            activated: machine.reader.active().map_or(0, |active| active.record.activated_index),
            of_all: rollout.back.is_some_and(|back| back.of_all),
        };
        let mut pending_work = None;
        let body = if let Some(back) = rollout.back {
            let back =
                WayBack { discards: back.discards && rollout.spared.binary_search(&machine.group.id).is_err(), ..back };
            let mut rollback = rollback_entry(machine, &module, back)?;
            if machine.reader.active().is_some_and(|active| active.record.digest.0 == *module.digest) {
                machine.readiness.compile_for_rollback(&machine.reader, &rollback.digest, Some(TASK_TIME_MAX)).await;
                // The step leaves a machine alone that has got the module in another way.
                if step.of_all || read_blocking(|| machine.reader.is_activated_by(&step))? {
                    pending_work = machine.pass_gate_back(&mut rollback, &rollout.allowed_losses, None).await?;
                }
            }
            Body::Rollback(Rollback { step: Some(step), ..rollback })
        } else {
            // A new machine first gets the module of its template, so that a rollback can return to that. If the
            // machine has refused the template's module, it has none, and takes the rollout's all the same.
            let set_up = machine.until_set_up(Instant::now() + CATCH_UP_TIME).await;
            set_up.or_else(|refusal| if refusal.cause == Cause::NoModule { Ok(()) } else { Err(refusal) })?;
            // A migration may read the settings that the machine inherits from its prefixes.
            until_inherited(&machine.host, &machine.group, &machine.reader, machine.writes.deadline(None)).await?;
            // No accepted loss helps if the migration does not fit, so that is found first.
            if let Some(reply) = reserve_space(machine, &module).await {
                return Ok(reply);
            }
            let clearance = pass_gate(machine, rollout).await?;
            pending_work = clearance.pending_work;
            // A reservation may end during a long trial.
            if let Some(reply) = reserve_space(machine, &module).await {
                return Ok(reply);
            }
            let digest = machine
                .add_cluster_module(&self.directory.replica.writes, &module, effective_limits(machine)?.limits, None)
                .await?;
            Body::Activate(Activate {
                step: Some(step),
                returns: rollout.returns,
                has_failed_trial: clearance.has_failed_trial,
                ..activation_entry(&machine.host, digest, module.reuse, machine.host.initial_limits())
            })
        };
        // An operator may have stopped the rollout during the trial.
        self.running_rollout(rollout.number, rollout.turn)?;
        let group = machine.group.id;
        let pending_work =
            pending_work.map(|PendingWork { alarms, results, .. }| PendingWorkCounts { group, alarms, results });
        let (_, reply) = machine
            .submit(Command { body: Some(body), ..Command::default() }, machine.writes.deadline(timeout))
            .await?;
        let taken = TakenStep::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        let why = if taken.outcome() == Outcome::Refused { last_refusal(machine)? } else { String::new() };
        Ok(RolloutTaskReply { taken: Some(taken), pending_work, ..refusal_reply(why) })
    }
}

fn module_of(rollout: &RolloutRecord) -> ClusterModule {
    rollout.module.clone().unwrap_or_default()
}

/// A module of the cluster, as a machine would record it that has never activated it.
fn record_of(module: &ClusterModule) -> Result<ModuleRecord, Refusal> {
    Ok(ModuleRecord {
        digest: digest_of(module)?,
        name: module.name.clone(),
        version: module.version.clone(),
        schema: module.schema,
        size: module.size,
        uploaded_index: 0,
        activated_index: 0,
        active: false,
        reuse: module.reuse,
        engine: String::new(),
    })
}

/// Takes a machine through the gate, for the activation of a rollout's module.
async fn pass_gate(machine: &ResolvedMachine, rollout: &RolloutRecord) -> Result<Clearance, Refusal> {
    let module = record_of(&module_of(rollout))?;
    let change = ModuleChange { module: &module, returns: rollout.returns, allowed_losses: &rollout.allowed_losses };
    machine.pass_gate(&change, None).await
}

/// Reserves the disk space for a machine's migration to a module. Returns the task's reply if there is none.
async fn reserve_space(machine: &ResolvedMachine, module: &ClusterModule) -> Option<RolloutTaskReply> {
    let ClusterModule { digest, name, schema, .. } = module;
    match machine.readiness.try_reserve_space(&machine.reader, digest, name, *schema, None).await {
        Ok(true) => None,
        Ok(false) => Some(busy_reply()),
        Err(refusal) => Some(refusal_reply(refusal.full_message())),
    }
}

fn busy_reply() -> RolloutTaskReply {
    RolloutTaskReply { is_busy: true, ..RolloutTaskReply::default() }
}

fn refusal_reply(why: String) -> RolloutTaskReply {
    RolloutTaskReply { refused: why, ..RolloutTaskReply::default() }
}

/// Why the machine has refused an earlier attempt, whose answer was lost. Empty if its newest entries do not say.
fn last_refusal(machine: &ResolvedMachine) -> Result<String, Refusal> {
    let newest = read_blocking(|| machine.reader.history(HISTORY_MAX))?;
    let line = newest.into_iter().find(|line| matches!(&*line.what, "activation-refused" | "rollback-refused"));
    Ok(line.map(|line| line.detail.to_string()).unwrap_or_default())
}

/// Takes a canary through the gate ahead of its step, so that no machine changes before the largest ones have passed.
/// The reply's `refused` says why its migration fails.
async fn dry_run(machine: &ResolvedMachine, rollout: &RolloutRecord) -> Result<RolloutTaskReply, Refusal> {
    until_inherited(&machine.host, &machine.group, &machine.reader, machine.writes.deadline(None)).await?;
    let rejection = pass_gate(machine, rollout).await?.rejection;
    Ok(refusal_reply(rejection.map(|why| format!("in a dry run: {}", why.message())).unwrap_or_default()))
}

/// The entry that rolls a machine back from a module, if that is to be done.
fn rollback_entry(machine: &ResolvedMachine, from: &ClusterModule, back: WayBack) -> Result<Rollback, Refusal> {
    let is_active = machine.reader.active().is_some_and(|active| active.record.digest.0 == *from.digest);
    // Each replica that lacks the state would halt at the entry.
    if is_active && back.discards && read_blocking(|| machine.reader.lacks_kept_state())? {
        let message = "the state from before the activation is damaged or lost on the host";
        return Err(Refusal::new(Cause::PreconditionFailed, message));
    }
    let before = read_blocking(|| machine.reader.module_before())?;
    Ok(Rollback {
        digest: before.map(|record| Bytes::copy_from_slice(&record.digest.0)).unwrap_or_default(),
        way: if back.discards { Way::KeptState } else { Way::Unspecified }.into(),
        from: from.digest.clone(),
        ..Rollback::default()
    })
}
