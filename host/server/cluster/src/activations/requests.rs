//! What operators do with a machine's modules. Owns the steps around `changes`: the host that receives a module checks it as a
//! whole before anything is replicated, and each change has its record in the audit log. No module above this host's size limit
//! is kept in memory.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{ActiveModule, ModuleRecord, trial::Candidate};
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{ModuleChunk, Remove},
    v1::{
        ActivateModule, ModuleInfo, PruneModules, RemoveModule, RemovedModules, RollbackModule, RolledBack,
        UploadedModule,
    },
};
use telegraft_raft::Index;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_wasm::{Compiler, Inspection};
use tokio::{sync::SemaphorePermit, task::block_in_place};

use super::{
    changes::{check_imports, check_signature, inspect, store_again},
    cluster,
    names::{NAME_BYTES_SHOWN_MAX, label},
};
use crate::{
    machines::{Machines, beginning, named::Named},
    requester::Requester,
};

/// Lets an upload begin. It counts until the permit is dropped.
pub fn begin_upload<'a>(by: &Requester<'a>) -> Result<Option<SemaphorePermit<'a>>, Refusal> {
    // A host uploads for a machine that it has created already, which a refusal would leave without a module.
    if matches!(by.who, Who::Host) { Ok(None) } else { by.host.ports.bounds.begin_upload().map(Some) }
}

/// Joins the `first` bytes of a module with the rest.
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

/// Adds a module to the machine that the caller has named `machine`, unless it is there.
pub async fn upload(
    of: &Named,
    by: &Requester<'_>,
    machine: &str,
    bytes: Bytes,
    compiler: Compiler,
) -> Result<UploadedModule, Refusal> {
    // A host uploads only the module of another machine, for one that it has created already.
    let signer = if matches!(by.who, Who::Host) {
        None
    } else {
        let confirmed = by.host.confirmations.recent().await?;
        block_in_place(|| check_signature(&confirmed, &bytes))?
    };
    let inspection = inspect(compiler, bytes.clone()).await?;
    check_imports(by.host, &inspection).await?;
    let Inspection { digest, size, name, version, schema, .. } = inspection;
    let known = of.module(digest)?;
    let index = if let Some(known) = &known {
        store_again(by.host, by.directory, digest, bytes, by.timeout).await?;
        of.renew_module(known, by.timeout).await?
    } else {
        let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
        let detail = format!("{}{signed}", label(&name, &version, &digest));
        let digest = Bytes::copy_from_slice(&digest.0);
        let name = name.clone();
        let version = version.clone();
        let head = ModuleChunk { digest, size, name, version, schema, ..ModuleChunk::default() };
        let limits = beginning::limits_of(of)?.1;
        let replicated = of.replicate_module(by.directory, &head, limits, || Ok(bytes), by.timeout);
        by.audited("module.upload", machine, &detail, replicated).await?
    };
    Ok(UploadedModule { digest: digest.to_string(), size, name, version, schema, existed: known.is_some(), index })
}

/// Activates a module of the machine, or else one of the cluster. Returns which, and the activation's index.
pub async fn activate(
    (machines, compiler): (&Machines, &Compiler),
    of: &Named,
    by: &Requester<'_>,
    asked: ActivateModule,
) -> Result<(Digest, Index), Refusal> {
    of.check_not_halted()?;
    if asked.returns || asked.expected_index.is_some() {
        by.require_feature(ClusterFeature::ModuleReturns, "`returns` and `expected_index`").await?;
    }
    let own = of.find(by.timeout, || of.module_by_digest(&asked.digest, "digest")).await;
    let lacks = match &own {
        Ok(digest) => of.module(*digest)?.is_none(),
        Err(refusal) => refusal.cause == Cause::NoSuchModule,
    };
    let name = by.host.machine_name(of.group.id);
    let shared = if lacks { Some(cluster::find(machines, compiler, by, (&asked.digest, &name)).await) } else { None };
    let digest = match shared {
        None | Some(Err(Refusal { cause: Cause::NoSuchModule, .. })) => own?,
        Some(module) => {
            let module = module?;
            let detail = label(&module.name, &module.version, &cluster::digest_of(&module)?);
            let given = of.give_module(by.directory, &module, beginning::limits_of(of)?.1, by.timeout);
            let digest = by.audited("module.upload", &asked.machine, &detail, given).await?;
            // The wait for the compilers begins when this host has applied that.
            of.until_current(by.deadline()).await.map(|()| digest)?
        }
    };
    // The activation may wait long for the compiler. If its revision is canceled meanwhile, it must not undo the next one.
    let of = &of.in_turn(&by.who).await?;
    let activated = of.activate_module(digest, &asked, by.host.initial_limits(), by.timeout);
    let (action, to) = if asked.returns { ("module.rollback", "to ") } else { ("module.activate", "") };
    let detail = format!("{to}{}", of.module_label(digest)?);
    Ok((digest, by.audited(action, &asked.machine, &detail, activated).await?))
}

/// Returns to the module that was active before. Returns which that is, and the machine's answer.
pub async fn roll_back(of: &Named, by: &Requester<'_>, asked: RollbackModule) -> Result<(Digest, RolledBack), Refusal> {
    let RollbackModule { machine, discard_since_activation, from_digest } = asked;
    of.check_not_halted()?;
    let (to, rollback) = of.plan_rollback(&from_digest, discard_since_activation, by.timeout).await?;
    let discards = if discard_since_activation { ", discarding writes if necessary" } else { "" };
    let detail = format!("to {}{discards}", of.module_label(to)?);
    let (index, reply) = by.audited("module.rollback", &machine, &detail, of.change(rollback, by.deadline())).await?;
    let done = RolledBack::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok((to, RolledBack { index, ..done }))
}

/// Removes one module.
pub async fn remove(of: &Named, by: &Requester<'_>, asked: RemoveModule) -> Result<RemovedModules, Refusal> {
    of.check_not_halted()?;
    let digest = of.find(by.timeout, || of.module_by_name(&asked.module)).await?;
    let remove = Remove { digest: Bytes::copy_from_slice(&digest.0), ..Remove::default() };
    let detail = of.module_label(digest)?;
    by.audited("module.remove", &asked.machine, &detail, of.remove_modules(remove, by.deadline())).await
}

/// Removes the modules that are not to be kept, or only lists them.
pub async fn prune(of: &Named, by: &Requester<'_>, asked: PruneModules) -> Result<RemovedModules, Refusal> {
    let PruneModules { machine, keep, rollbacks, name, dry_run } = asked;
    of.check_not_halted()?;
    // The name would be replicated: limit its length.
    if name.len() > NAME_BYTES_SHOWN_MAX {
        return Err(Refusal::bad_call("`name` is longer than any module's name"));
    }
    let remove = Remove { digest: Bytes::new(), keep, rollbacks, name };
    if dry_run {
        return read_blocking(|| of.reader.unneeded_modules(&remove));
    }
    let rollbacks = rollbacks.map_or_else(|| "all".to_owned(), |count| count.to_string());
    let detail = format!("uploads kept: {keep}, rollbacks kept: {rollbacks}");
    by.audited("module.prune", &machine, &detail, of.prune_modules(remove, by.deadline())).await
}

/// A module for a trial, with the limits, the time and the entropy of an activation now.
pub fn candidate(host: &HostState, bytes: Bytes, reuse: bool) -> Candidate {
    let limits = Some(host.initial_limits().into());
    let time_us = host.clock.now_us();
    let limits_grow = host.directory.current().supports(ClusterFeature::Calls);
    Candidate {
        bytes,
        reuse,
        limits,
        limits_grow,
        time_us,
        entropy: (rand::random(), rand::random()),
        ..Candidate::default()
    }
}

/// Catches up if this host knows no active module, which a rehearsal needs.
pub async fn prepare_rehearsal(of: &Named) -> Result<(), Refusal> {
    if of.reader.active().is_none() {
        of.catch_up(None).await?;
    }
    Ok(())
}

/// The active module. With `catches_up`, no activation that was acknowledged before is missed.
pub async fn active(of: &Named, by: &Requester<'_>, catches_up: bool) -> Result<Arc<ActiveModule>, Refusal> {
    of.group.until_first_state(by.deadline()).await?;
    of.until_set_up(by.deadline()).await?;
    if catches_up {
        of.catch_up(by.timeout).await?;
    }
    of.find(by.timeout, || of.reader.active().ok_or_else(Refusal::no_module)).await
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
