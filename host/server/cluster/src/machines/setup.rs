//! Gives a new machine the module of its template. Only its leader proposes these entries, from the directory's
//! records, so a creation that is interrupted is completed. Calls wait for that. `inheritance` has given it its
//! settings and limits before.

use std::time::Instant;

use telegraft_directory::State;
use telegraft_machine::{Limits, MachineReader, engine_name};
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::{Activate, ClusterModule, Command, ModuleChunk, SetLimits, command::Body};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    group::state::GroupState,
    routing::{reads::read_blocking, writes::WriteRouter},
};

use crate::modules::readiness::Readiness;

/// The module that a new machine has yet to get from its template, and the epoch of the machine's name. `None` if the
/// machine takes no such module, or has an active one.
fn owed_module<'d>(directory: &'d State, group: u64, machine: &MachineReader) -> Option<(&'d ClusterModule, u64)> {
    let record = directory.machines.get(&group).filter(|record| record.takes_module && machine.active().is_none())?;
    Some((directory.template_module(&record.name)?, record.epoch))
}

/// Activates the module that a machine is owed, if this host leads it. If the machine refuses the module, only a change
/// of its template or its settings can help, so that is no failure here.
pub(super) async fn activate_owed(
    host: &HostState,
    group: &GroupState,
    machine: &MachineReader,
    writes: &WriteRouter,
    readiness: &Readiness,
) -> Result<(), Refusal> {
    let directory = host.directory.current();
    let Some((module, epoch)) = owed_module(&directory, group.id, machine) else { return Ok(()) };
    let ClusterModule { digest, size, name, version, schema, reuse } = module.clone();
    let propose = async |body| {
        let command = Command { body: Some(body), epoch, ..Command::default() };
        let lost = || Refusal::new(Cause::LeaderChanged, "this host does not lead");
        writes.submit_if_leader(command, writes.deadline(None)).await.ok_or_else(lost)?
    };
    let limits = Some(host.initial_limits().into());
    let activated = async {
        // The first activation sets the limits too, but a large module needs them before that.
        if size > Limits::DEFAULT.module_bytes && !read_blocking(|| machine.has_limits())? {
            propose(Body::SetLimits(SetLimits { limits })).await?;
        }
        let head = ModuleChunk { digest: digest.clone(), size, name, version, schema, ..ModuleChunk::default() };
        propose(Body::ModuleChunk(ModuleChunk { stored: true, ..head })).await?;
        if let Ok(digest) = Digest::try_from(&*digest) {
            readiness.wait_until_compiled(digest, None).await;
        }
        let engine = engine_name().to_owned();
        propose(Body::Activate(Activate { digest, reuse, limits, engine, only_first: true, ..Activate::default() }))
            .await
    };
    match activated.await {
        Err(refusal @ Refusal { cause: Cause::Rejected(_), .. }) => {
            let machine = host.machine_name(group.id);
            tracing::warn!(machine, refusal = %chain(&refusal), "a new machine refuses the module of its template");
            Ok(())
        }
        other => other.map(drop),
    }
}

/// Waits until this host's replica of a new machine has the module of its template. `has_inherited` says whether it has
/// the template's limits.
///
/// # Errors
///
/// Fails at the deadline, or if the machine has refused that module.
pub async fn until_set_up(
    host: &HostState,
    group: &GroupState,
    machine: &MachineReader,
    has_inherited: impl Fn() -> bool,
    deadline: Instant,
) -> Result<(), Refusal> {
    let mut applied = group.watch_applied();
    let mut templates = host.directory.watch_settings();
    loop {
        let directory = host.directory.current();
        let Some((module, _)) = owed_module(&directory, group.id, machine) else { return Ok(()) };
        // A halted replica would never apply the activation, but it can still pass writes to the leader.
        if group.status.halted().is_some() {
            return Ok(());
        }
        let name = host.machine_name(group.id);
        if let Some(why) = reason_for_refusal(module, machine, has_inherited())? {
            let message = format!(
                "the machine {name} has refused the module of its template: {why}. It tries again after each `telegraft \
                 template set`"
            );
            return Err(Refusal::new(Cause::NoModule, message));
        }
        tokio::select! {
            _ = applied.changed() => {}
            _ = templates.changed() => {}
            () = tokio::time::sleep_until(deadline.into()) => {
                let message = format!(
                    "the machine {name} does not have the module of its template yet, which may still be compiling: it \
                     is safe to try again, or see `telegraft status --machine {name}`"
                );
                return Err(Refusal::new(Cause::NotCaughtUp, message));
            }
        }
    }
}

/// Why the machine has refused its template's module: the module exceeds the machine's size limit, or the newest line
/// of the history is the refusal of its activation. `None` if neither is so.
fn reason_for_refusal(
    module: &ClusterModule,
    machine: &MachineReader,
    has_inherited: bool,
) -> Result<Option<String>, Refusal> {
    // A refused upload has no line in the history.
    if has_inherited && read_blocking(|| machine.has_limits())? {
        let size = module.size;
        let max = read_blocking(|| machine.limits())?.limits.module_bytes;
        if size > max {
            return Ok(Some(format!("it has {size} bytes, but the machine's limit module_bytes is {max}")));
        }
    }
    let newest = read_blocking(|| machine.history(1))?.into_iter().next();
    let is_of_module = |digest: Digest| digest.0 == *module.digest;
    let refused = newest.filter(|line| line.what == "activation-refused" && line.digest.is_some_and(is_of_module));
    Ok(refused.map(|line| line.detail.to_string()))
}
