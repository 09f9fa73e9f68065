//! What operators do with a machine's modules. Owns the steps around `changes`: the host that receives a module checks
//! it as a whole before anything is replicated, and each change has its record in the audit log. No module above this
//! host's size limit is kept in memory.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{ActiveModule, ModuleRecord};
use telegraft_ports::{Digest, truncate_text};
use telegraft_project::losses::check_allowed_losses;
use telegraft_proto::{
    internal::{ModuleChunk, Remove, command::Body},
    v1::{
        ActivateModule, ActivatedModule, ModuleInfo, PruneModules, RemoveModule, RemovedModules, RollbackModule,
        RolledBack, UploadedModule,
    },
};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_wasm::{Compiler, Inspection};
use tokio::{sync::SemaphorePermit, task::block_in_place};

use super::{
    changes::{check_imports, check_signature, inspect, repair_stored_module},
    cluster,
    names::{NAME_BYTES_SHOWN_MAX, label},
};
use crate::{
    machines::{Machines, initial_config, resolved::ResolvedMachine},
    requester::Requester,
};

/// Maximum length of the accepted losses in a record of the audit log, in bytes.
const LOSSES_BYTES_SHOWN_MAX: usize = 512;

/// Lets an upload begin. It counts until the permit is dropped. Returns `None` for an upload by a host, which needs no
/// permit.
pub fn begin_upload<'a>(requester: &Requester<'a>) -> Result<Option<SemaphorePermit<'a>>, Refusal> {
    // A host uploads for a machine that it has created already, which a refusal would leave without a module.
    if matches!(requester.who, Who::Host) { Ok(None) } else { requester.host.ports.bounds.begin_upload().map(Some) }
}

/// Collects a module from its `first` bytes and the rest of the stream. Refuses it as soon as it exceeds the size
/// limit.
pub async fn receive<E: From<Refusal>>(
    host: &HostState,
    first: Bytes,
    mut rest: impl Stream<Item = Result<Bytes, E>> + Unpin,
) -> Result<Bytes, E> {
    let limit = host.settings.machine.module_bytes_max;
    let mut bytes = BytesMut::from(first);
    while bytes.len() as u64 <= limit {
        let Some(data) = rest.next().await else { return Ok(bytes.freeze()) };
        bytes.extend_from_slice(&data?);
    }
    let message = format!("the module is larger than {limit} bytes (machine.module_bytes_max)");
    Err(Refusal::new(Cause::ModuleTooLarge, message).into())
}

/// Checks a module, and adds it to a machine. `machine_name` is the name that the caller has used, for the audit log.
/// If the machine has the module already, only repairs its file and renews it.
pub async fn upload(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    machine_name: &str,
    bytes: Bytes,
    compiler: Compiler,
) -> Result<UploadedModule, Refusal> {
    // A host uploads only the module of another machine, for one that it has created already.
    let signer = if matches!(requester.who, Who::Host) {
        None
    } else {
        let confirmed = requester.host.confirmations.recent().await?;
        block_in_place(|| check_signature(&confirmed, &bytes))?
    };
    let inspection = inspect(compiler, bytes.clone()).await?;
    check_imports(requester.host, &inspection).await?;
    let Inspection { digest, size, name, version, schema, .. } = inspection;
    let existing = machine.module(digest)?;
    let index = if let Some(existing) = &existing {
        repair_stored_module(requester.host, requester.directory, digest, bytes, requester.timeout).await?;
        machine.renew_module(existing, requester.timeout).await?
    } else {
        let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
        let detail = format!("{}{signed}", label(&name, &version, &digest));
        let digest = Bytes::copy_from_slice(&digest.0);
        let name = name.clone();
        let version = version.clone();
        let head = ModuleChunk { digest, size, name, version, schema, ..ModuleChunk::default() };
        let limits = initial_config::effective_limits(machine)?.limits;
        let replicated = machine.replicate_module(requester.directory, &head, limits, || Ok(bytes), requester.timeout);
        requester.audited("module.upload", machine_name, &detail, replicated).await?
    };
    Ok(UploadedModule { digest: digest.to_string(), size, name, version, schema, existed: existing.is_some(), index })
}

/// Activates a module of the machine. If the machine lacks it, first gives it the cluster's module with that digest.
/// Returns the module's digest, and the answer without the module.
pub async fn activate(
    machines: &Machines,
    compiler: &Compiler,
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ActivateModule,
) -> Result<(Digest, ActivatedModule), Refusal> {
    machine.check_not_halted()?;
    let accepted = describe_allowed_losses(&request.allowed_losses)?;
    if request.returns || request.expected_index.is_some() {
        requester.require_feature(ClusterFeature::ModuleReturns, "`returns` and `expected_index`").await?;
    }
    let own_module =
        machine.find_or_catch_up(requester.timeout, || machine.module_by_digest(&request.digest, "digest")).await;
    let lacks_module = match &own_module {
        // A complete digest is returned without a look at the machine's modules.
        Ok(digest) => machine.module(*digest)?.is_none(),
        Err(refusal) => refusal.cause == Cause::NoSuchModule,
    };
    let name = requester.host.machine_name(machine.group.id);
    let cluster_module = if lacks_module {
        Some(cluster::find(machines, compiler, requester, &request.digest, &name).await)
    } else {
        None
    };
    let digest = match cluster_module {
        // If the cluster lacks the module too, the machine's own answer explains that better.
        None | Some(Err(Refusal { cause: Cause::NoSuchModule, .. })) => own_module?,
        Some(module) => {
            let module = module?;
            let detail = label(&module.name, &module.version, &cluster::digest_of(&module)?);
            let given = machine.add_cluster_module(
                requester.directory,
                &module,
                initial_config::effective_limits(machine)?.limits,
                requester.timeout,
            );
            let digest = requester.audited("module.upload", &request.machine, &detail, given).await?;
            // The activation waits for the compilers only if this host has applied the upload.
            machine.until_current(requester.deadline()).await.map(|()| digest)?
        }
    };
    // The activation may wait long for the compiler. If its revision is canceled meanwhile, it must not undo the next
    // one.
    let machine = &machine.fenced_for(&requester.who).await?;
    let activated = machine.activate_module(digest, &request, requester.host.initial_limits(), requester.timeout);
    let (action, to) = if request.returns { ("module.rollback", "to ") } else { ("module.activate", "") };
    let detail = format!("{to}{}{accepted}", machine.module_label(digest)?);
    let (index, pending_work) = requester.audited(action, &request.machine, &detail, activated).await?;
    Ok((digest, ActivatedModule { module: None, index, pending_work }))
}

/// Returns to the module that was active before. Returns that module's digest, and the machine's answer.
pub async fn roll_back(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: RollbackModule,
) -> Result<(Digest, RolledBack), Refusal> {
    let RollbackModule { machine: machine_name, discard_since_activation, from_digest, allowed_losses } = request;
    machine.check_not_halted()?;
    let accepted = describe_allowed_losses(&allowed_losses)?;
    let (to, mut rollback) = machine.plan_rollback(&from_digest, discard_since_activation, requester.timeout).await?;
    let pending_work = machine.pass_gate_back(&mut rollback, &allowed_losses, requester.timeout).await?;
    let discards = if discard_since_activation { ", discarding writes if necessary" } else { "" };
    let detail = format!("to {}{discards}{accepted}", machine.module_label(to)?);
    // The trial may have taken longer than a write may.
    let change = machine.change(Body::Rollback(rollback), machine.writes.deadline(requester.timeout));
    let (index, reply) = requester.audited("module.rollback", &machine_name, &detail, change).await?;
    let done = RolledBack::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok((to, RolledBack { index, pending_work, ..done }))
}

/// Checks the losses that a request accepts, and returns their part of its record in the audit log.
fn describe_allowed_losses(allowed: &[String]) -> Result<String, Refusal> {
    check_allowed_losses(allowed).map_err(Refusal::bad_call)?;
    if allowed.is_empty() {
        return Ok(String::new());
    }
    Ok(format!(", accepting {}", truncate_text(&allowed.join(", "), LOSSES_BYTES_SHOWN_MAX)))
}

/// Removes one module.
pub async fn remove(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: RemoveModule,
) -> Result<RemovedModules, Refusal> {
    machine.check_not_halted()?;
    let digest = machine.find_or_catch_up(requester.timeout, || machine.module_by_name(&request.module)).await?;
    let remove = Remove { digest: Bytes::copy_from_slice(&digest.0), ..Remove::default() };
    let detail = machine.module_label(digest)?;
    requester
        .audited("module.remove", &request.machine, &detail, machine.remove_modules(remove, requester.deadline()))
        .await
}

/// Removes the modules that are not to be kept, or only lists them.
pub async fn prune(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: PruneModules,
) -> Result<RemovedModules, Refusal> {
    let PruneModules { machine: machine_name, keep, rollbacks, name, dry_run } = request;
    machine.check_not_halted()?;
    // The name would be replicated: limit its length.
    if name.len() > NAME_BYTES_SHOWN_MAX {
        return Err(Refusal::bad_call("`name` is longer than any module's name"));
    }
    let remove = Remove { digest: Bytes::new(), keep, rollbacks, name };
    if dry_run {
        return read_blocking(|| machine.reader.unneeded_modules(&remove));
    }
    let rollbacks = rollbacks.map_or_else(|| "all".to_owned(), |count| count.to_string());
    let detail = format!("uploads kept: {keep}, rollbacks kept: {rollbacks}");
    requester.audited("module.prune", &machine_name, &detail, machine.prune_modules(remove, requester.deadline())).await
}

/// Catches up if this host knows no active module, which a rehearsal needs.
pub async fn prepare_rehearsal(machine: &ResolvedMachine) -> Result<(), Refusal> {
    if machine.reader.active().is_none() {
        machine.catch_up(None).await?;
    }
    Ok(())
}

/// The active module. With `catches_up`, no activation that was acknowledged before is missed.
pub async fn active_module(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    catches_up: bool,
) -> Result<Arc<ActiveModule>, Refusal> {
    machine.group.until_first_state(requester.deadline()).await?;
    machine.until_set_up(requester.deadline()).await?;
    if catches_up {
        machine.catch_up(requester.timeout).await?;
    }
    machine.find_or_catch_up(requester.timeout, || machine.reader.active().ok_or_else(Refusal::no_module)).await
}

/// Describes a module for clients; `active` says whether it is the active one.
pub fn module_info(record: &ModuleRecord, active: bool) -> ModuleInfo {
    ModuleInfo {
        digest: record.digest.to_string(),
        name: record.name.clone(),
        version: record.version.clone(),
        schema: record.schema,
        size: record.size,
        active,
        uploaded_index: record.uploaded_index,
        activated_index: record.activated_index,
        reuse: record.reuse,
        engine: record.engine.clone(),
    }
}
