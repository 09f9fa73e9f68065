//! `telegraft.v1.Modules`: upload, activation, rollback, removal, trials, listing. The host that receives a module
//! checks it as a whole before anything is replicated. `modules::changes` does the rest.

mod trial_report;
mod upload;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::Permission;
use telegraft_machine::ModuleRecord;
use telegraft_proto::{
    internal::{ModuleChunk, Remove},
    v1::{
        ActivateModule, ActivatedModule, DescribeModule, DryRunReport, ListModules, ModuleDescription, ModuleInfo,
        ModuleList, PruneModules, RehearsalEvent, RemoveModule, RemovedModules, RollbackModule, RolledBack, TryModule,
        UploadModule, UploadedModule, modules_server::Modules,
    },
};
use telegraft_wasm::{Compiler, Inspection};
use tokio::task::block_in_place;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::trial_report::{dry_run_report, rehearsal_message};
use super::{calls::native::CONSISTENCY, record::module_info, request::timeout};
use crate::{
    access::{audit::Action, who::Who},
    machines::{Machines, named::Named, template},
    modules::{
        changes::{check_signature, store_again},
        names::{NAME_BYTES_SHOWN_MAX, label},
    },
    refusal::{Cause, Refusal},
    routing::{reads::read_blocking, writes::Writes},
};

/// The gRPC service `telegraft.v1.Modules`.
#[derive(Clone)]
pub struct ModulesService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory, which has the modules of all machines.
    pub directory: Writes,
    /// Checks and compiles modules.
    pub compiler: Compiler,
}

#[tonic::async_trait]
impl Modules for ModulesService {
    async fn upload(&self, request: Request<Streaming<UploadModule>>) -> Result<Response<UploadedModule>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        // A host uploads only the module of another machine, for one that it has created already.
        let is_host = matches!(who, Who::Host);
        let _upload = (!is_host).then(|| self.machines.shared().host.ports.bounds.begin_upload()).transpose()?;
        let mut stream = request.into_inner();
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        of.check_not_halted()?;
        let machine = first.machine.clone();
        let bytes = upload::module(&of, first, stream).await?;
        let signer = if is_host { None } else { block_in_place(|| check_signature(&of.host, &bytes))? };
        let inspection = self.inspect(bytes.clone()).await?;
        let mut uploaded = UploadedModule {
            digest: inspection.digest.to_string(),
            size: inspection.size,
            name: inspection.name.clone(),
            version: inspection.version.clone(),
            schema: inspection.schema,
            existed: false,
            index: 0,
        };
        if let Some(known) = of.module(inspection.digest)? {
            uploaded.existed = true;
            uploaded.index = known.uploaded_index;
            store_again(&of.host, &self.directory, known.digest, bytes, timeout).await?;
            return Ok(Response::new(uploaded));
        }
        let signed = signer.map(|signer| format!(", signed by {signer}")).unwrap_or_default();
        let detail = format!("{}{signed}", label(&inspection.name, &inspection.version, &inspection.digest));
        let action = Action { who: &who, name: "module.upload", machine: &machine, detail };
        let head = ModuleChunk {
            digest: Bytes::copy_from_slice(&inspection.digest.0),
            size: inspection.size,
            name: inspection.name,
            version: inspection.version,
            schema: inspection.schema,
            ..ModuleChunk::default()
        };
        let limits = template::limits_of(&of)?.1;
        let replicated = of.replicate_module(&self.directory, (&head, limits), || Ok(bytes), timeout);
        uploaded.index = action.audited((&of.host, &self.directory), timeout, replicated).await?;
        Ok(Response::new(uploaded))
    }

    async fn activate(&self, request: Request<ActivateModule>) -> Result<Response<ActivatedModule>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let ActivateModule { machine, digest, reuse } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let digest = of.find(timeout, || of.module_by_digest(&digest, "digest")).await?;
        let action = Action { who: &who, name: "module.activate", machine: &machine, detail: of.module_label(digest)? };
        let activated = of.activate_module(digest, reuse, of.host.initial_limits(), timeout);
        let index = action.audited((&of.host, &self.directory), timeout, activated).await?;
        let module = of.module(digest)?.map(|record| info(&of, &record));
        Ok(Response::new(ActivatedModule { module, index }))
    }

    async fn rollback(&self, request: Request<RollbackModule>) -> Result<Response<RolledBack>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let RollbackModule { machine, discard_since_activation, from_digest } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let (to, rollback) = of.plan_rollback(&from_digest, discard_since_activation, timeout).await?;
        let deadline = of.writes.deadline(timeout);
        let discards = if discard_since_activation { ", discarding writes if necessary" } else { "" };
        let detail = format!("to {}{discards}", of.module_label(to)?);
        let action = Action { who: &who, name: "module.rollback", machine: &machine, detail };
        let (index, reply) =
            action.audited((&of.host, &self.directory), timeout, of.change(rollback, deadline)).await?;
        let mut done = RolledBack::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        done.module = of.module(to)?.map(|record| info(&of, &record));
        done.index = index;
        Ok(Response::new(done))
    }

    async fn remove(&self, request: Request<RemoveModule>) -> Result<Response<RemovedModules>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let RemoveModule { machine, module } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let digest = of.find(timeout, || of.module_by_name(&module)).await?;
        let remove = Remove { digest: Bytes::copy_from_slice(&digest.0), ..Remove::default() };
        let action = Action { who: &who, name: "module.remove", machine: &machine, detail: of.module_label(digest)? };
        let removed = of.remove_modules(remove, of.writes.deadline(timeout));
        Ok(Response::new(action.audited((&of.host, &self.directory), timeout, removed).await?))
    }

    async fn prune(&self, request: Request<PruneModules>) -> Result<Response<RemovedModules>, Status> {
        let (who, timeout) = (Who::of(request.extensions()), timeout(request.metadata()));
        let PruneModules { machine, keep, rollbacks, name, dry_run } = request.into_inner();
        let of = self.of(&who, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        // The name would be replicated: limit its length.
        if name.len() > NAME_BYTES_SHOWN_MAX {
            return Err(Refusal::bad_call("`name` is longer than any module's name").into());
        }
        let remove = Remove { digest: Bytes::new(), keep, rollbacks, name };
        if dry_run {
            return Ok(Response::new(read_blocking(|| of.reader.unneeded_modules(&remove))?));
        }
        let rollbacks = rollbacks.map_or_else(|| "all".to_owned(), |count| count.to_string());
        let detail = format!("uploads kept: {keep}, rollbacks kept: {rollbacks}");
        let action = Action { who: &who, name: "module.prune", machine: &machine, detail };
        let removed = of.prune_modules(remove, of.writes.deadline(timeout));
        Ok(Response::new(action.audited((&of.host, &self.directory), timeout, removed).await?))
    }

    async fn dry_run(&self, request: Request<Streaming<TryModule>>) -> Result<Response<DryRunReport>, Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_room.check_free()?;
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        let asked = upload::candidate(&of, first, stream);
        let report = of.trials.dry_run(async { asked.await.map(|(candidate, _)| candidate) }).await?;
        Ok(Response::new(dry_run_report(report)))
    }

    type RehearseStream = ReceiverStream<Result<RehearsalEvent, Status>>;

    async fn rehearse(&self, request: Request<Streaming<TryModule>>) -> Result<Response<Self::RehearseStream>, Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_room.check_free()?;
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let first = upload::first(&mut stream).await?;
        let of = self.of(&who, Permission::Modules, &first.machine).await?;
        if of.reader.active().is_none() {
            of.catch_up(None).await?;
        }
        let asked = async {
            let (candidate, last) = upload::candidate(&of, first, stream).await?;
            if last == 0 {
                let message = "`last`, the number of the newest writes to replay, must be at least 1";
                return Err(Status::from(Refusal::bad_call(message)));
            }
            Ok((candidate, last))
        };
        let render = |report: Result<_, Refusal>| report.map(rehearsal_message).map_err(Status::from);
        Ok(Response::new(ReceiverStream::new(of.trials.rehearse(asked, render).await?)))
    }

    async fn list(&self, request: Request<ListModules>) -> Result<Response<ModuleList>, Status> {
        let of = self.of(&Who::of(request.extensions()), Permission::Inspect, &request.get_ref().machine).await?;
        let _turn = of.host.ports.bounds.begin_inspection().await?;
        let modules = of.modules()?.iter().map(|record| info(&of, record)).collect();
        let before = read_blocking(|| of.reader.module_before())?;
        let rollback_digest = before.map(|record| record.digest.to_string()).unwrap_or_default();
        Ok(Response::new(ModuleList { modules, rollback_digest }))
    }

    async fn describe(&self, request: Request<DescribeModule>) -> Result<Response<ModuleDescription>, Status> {
        let of = self.of(&Who::of(request.extensions()), Permission::Describe, &request.get_ref().machine).await?;
        let timeout = timeout(request.metadata());
        of.group.until_first_state(of.writes.deadline(timeout)).await?;
        if request.metadata().get(CONSISTENCY).is_some_and(|asked| asked == "linearizable") {
            of.catch_up(timeout).await?;
        }
        let none = || Refusal::new(Cause::NoModule, "no module is active: upload and activate one");
        let active = of.find(timeout, || of.reader.active().ok_or_else(none)).await?;
        Ok(Response::new(ModuleDescription {
            module: Some(info(&of, &active.record)),
            service: Bytes::copy_from_slice(&active.service.bytes),
        }))
    }
}

impl ModulesService {
    /// Checks a module as a whole, on a thread for blocking work.
    async fn inspect(&self, bytes: Bytes) -> Result<Inspection, Refusal> {
        let compiler = self.compiler.clone();
        let checked = tokio::task::spawn_blocking(move || compiler.inspect(&bytes)).await;
        let checked = checked.map_err(|e| {
            Refusal::defect("the check of the module panicked: this is a bug in Telegraft; please report it")
                .caused_by(e)
        })?;
        checked.map_err(|bad| Refusal::new(Cause::BadModule, "the module is refused").caused_by(bad))
    }

    /// Finds a machine for a caller that has the permission for it.
    async fn of(&self, who: &Who, permission: Permission, machine: &str) -> Result<Named, Refusal> {
        who.permit(&self.machines.shared().host, permission, machine)?;
        self.machines.named(machine).await
    }
}

/// Describes a module of a machine.
fn info(of: &Named, record: &ModuleRecord) -> ModuleInfo {
    module_info(record, of.reader.active().is_some_and(|active| active.record.digest == record.digest))
}
