//! `telegraft.v1.Modules`: upload, activation, rollback, removal, trials, listing.

mod trial_report;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use telegraft_directory::{MAIN_NAME, Permission};
use telegraft_machine::ModuleRecord;
use telegraft_proto::{
    Selector,
    v1::{
        ActivateModule, ActivatedModule, DescribeModule, DryRunReport, ListModules, ModuleDescription, ModuleInfo,
        ModuleList, PruneModules, RehearsalEvent, RemoveModule, RemovedModules, RollbackModule, RolledBack, TryModule,
        UploadModule, UploadedModule, modules_server::Modules,
    },
};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    activations::{
        changes::check_imports,
        cluster, dry_runs, gate,
        requests::{self, module_info},
    },
    machines::{first_write::TemplateModule, resolved::ResolvedMachine},
    modules::trials,
    requester::Requester,
};
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_server_rollouts::templates::cluster_module_info;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use self::trial_report::{dry_run_report, rehearsal_message};
use crate::{checks::naming, codec::metadata::CONSISTENCY, service::Service};

#[tonic::async_trait]
impl Modules for Service {
    async fn upload(&self, request: Request<Streaming<UploadModule>>) -> Result<Response<UploadedModule>, Status> {
        let (requester, mut stream) = self.split_request(request);
        let _upload = requests::begin_upload(&requester)?;
        let UploadModule { machine, data } = stream.message().await?.unwrap_or_default();
        let bytes =
            requests::receive(requester.host, data, module_parts(&machine, stream, |part| (part.machine, part.data)));
        if Selector(&machine).is_prefix() {
            cluster::permit_prefix(&requester, &machine).await?;
            return Ok(Response::new(
                cluster::upload(&requester, &machine, bytes.await?, self.compiler.clone()).await?,
            ));
        }
        let target = self.authorize_machine(&requester, Permission::Modules, &machine).await?;
        target.check_not_halted()?;
        Ok(Response::new(requests::upload(&target, &requester, &machine, bytes.await?, self.compiler.clone()).await?))
    }

    async fn activate(&self, request: Request<ActivateModule>) -> Result<Response<ActivatedModule>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Modules, &request.machine).await?;
        let (digest, done) = requests::activate(&self.machines, &self.compiler, &machine, &requester, request).await?;
        Ok(Response::new(ActivatedModule {
            module: machine.module(digest)?.map(|record| describe_module(&machine, &record)),
            ..done
        }))
    }

    async fn rollback(&self, request: Request<RollbackModule>) -> Result<Response<RolledBack>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Modules, &request.machine).await?;
        let (digest, done) = requests::roll_back(&machine, &requester, request).await?;
        Ok(Response::new(RolledBack {
            module: machine.module(digest)?.map(|record| describe_module(&machine, &record)),
            ..done
        }))
    }

    async fn remove(&self, request: Request<RemoveModule>) -> Result<Response<RemovedModules>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Modules, &request.machine).await?;
        Ok(Response::new(requests::remove(&machine, &requester, request).await?))
    }

    async fn prune(&self, request: Request<PruneModules>) -> Result<Response<RemovedModules>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Modules, &request.machine).await?;
        Ok(Response::new(requests::prune(&machine, &requester, request).await?))
    }

    async fn dry_run(&self, request: Request<Streaming<TryModule>>) -> Result<Response<DryRunReport>, Status> {
        let (requester, first, stream) = self.begin_trial(request).await?;
        let machine = if first.empty {
            None
        } else {
            Some(self.authorize_machine(&requester, Permission::Modules, &first.machine).await?)
        };
        let mut candidate = dry_runs::prepare(&self.machines, &requester, machine.as_ref(), &first).await?;
        let returns = first.returns;
        let allowed_losses = first.allowed_losses.clone();
        // This is a future, so the module's bytes are received only when the trial asks for them.
        let candidate = async {
            if !first.stored {
                candidate.bytes = self.receive_trial_module(&requester.who, first, stream).await?;
            }
            Ok::<_, Status>(candidate)
        };
        let Some(machine) = machine else {
            let tried = self.machines.trial_workspace.dry_run_on_empty(self.host.clone(), candidate).await?;
            check_imports(&self.host, &tried.inspection).await?;
            return Ok(Response::new(dry_run_report(tried)));
        };
        let mut tried = machine.trials.dry_run(candidate).await?;
        check_imports(&self.host, &tried.inspection).await?;
        let demand = tried.activation.demand;
        let predecessor = tried.predecessor.take();
        let mut report = dry_run_report(tried);
        gate::complete_dry_run(&mut report, predecessor.as_ref(), returns, &allowed_losses);
        if report.refused.is_empty()
            && let Err(refusal) =
                machine.readiness.check_space(&machine.reader, &report.name, report.schema, demand).await
        {
            report.refused = refusal.full_message();
            report.refused_code = Code::ResourceExhausted.into();
        }
        Ok(Response::new(report))
    }

    type RehearseStream = ReceiverStream<Result<RehearsalEvent, Status>>;

    async fn rehearse(&self, request: Request<Streaming<TryModule>>) -> Result<Response<Self::RehearseStream>, Status> {
        let (requester, first, stream) = self.begin_trial(request).await?;
        let machine = self.authorize_machine(&requester, Permission::Modules, &first.machine).await?;
        if dry_runs::has_options(&first) {
            let message = "`returns`, `stored`, `empty`, `settings` and `limits` are only for dry runs";
            return Err(Refusal::bad_call(message).into());
        }
        requests::prepare_rehearsal(&machine).await?;
        let receive_candidate = async {
            let last = first.last;
            let reuse = first.reuse;
            let candidate =
                trials::candidate(&self.host, self.receive_trial_module(&requester.who, first, stream).await?, reuse);
            if last == 0 {
                let message = "`last`, the number of the newest writes to replay, must be at least 1";
                return Err(Status::from(Refusal::bad_call(message)));
            }
            Ok((candidate, last))
        };
        let render = |report: Result<_, Refusal>| report.map(rehearsal_message).map_err(Status::from);
        Ok(Response::new(ReceiverStream::new(machine.trials.rehearse(receive_candidate, render).await?)))
    }

    async fn list(&self, request: Request<ListModules>) -> Result<Response<ModuleList>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Inspect, &request.machine).await?;
        let _permit = machine.host.ports.bounds.begin_inspection().await?;
        let modules = machine.modules()?.iter().map(|record| describe_module(&machine, record)).collect();
        let before = read_blocking(|| machine.reader.module_before())?;
        let rollback_digest = before.map(|record| record.digest.to_string()).unwrap_or_default();
        Ok(Response::new(ModuleList { modules, rollback_digest }))
    }

    async fn describe(&self, request: Request<DescribeModule>) -> Result<Response<ModuleDescription>, Status> {
        let catches_up = request.metadata().get(CONSISTENCY).is_some_and(|value| value == "linearizable");
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Describe, &request.machine)?;
        if let Some(TemplateModule { module, service }) =
            self.machines.first_writes.module_for_first_write(&request.machine).await?
        {
            let module = Some(cluster_module_info(&module));
            let service = Bytes::copy_from_slice(&service.bytes);
            return Ok(Response::new(ModuleDescription { module, service, downgrades: false }));
        }
        let machine = self.authorize_machine(&requester, Permission::Describe, &request.machine).await?;
        let active = requests::active_module(&machine, &requester, catches_up).await?;
        Ok(Response::new(ModuleDescription {
            module: Some(describe_module(&machine, &active.record)),
            service: Bytes::copy_from_slice(&active.service.bytes),
            downgrades: active.downgrades(),
        }))
    }
}

impl Service {
    /// Reads the first message of a trial, which has its parameters.
    async fn begin_trial(
        &self,
        request: Request<Streaming<TryModule>>,
    ) -> Result<(Requester<'_>, TryModule, Streaming<TryModule>), Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_workspace.check_free()?;
        let (requester, mut stream) = self.split_request(request);
        let first = stream.message().await?.unwrap_or_default();
        Ok((requester, first, stream))
    }

    /// Receives the module of a trial.
    async fn receive_trial_module(
        &self,
        who: &Who,
        first: TryModule,
        rest: Streaming<TryModule>,
    ) -> Result<Bytes, Status> {
        let rest = module_parts(&first.machine, rest, |part| (part.machine, part.data));
        let mut bytes = requests::receive(&self.host, first.data, rest).await?;
        if !first.digest.is_empty() {
            bytes = self.machines.trial_workspace.dry_run_cache.store_or_get(who, &first.digest, bytes)?;
        }
        Ok(bytes)
    }
}

/// The bytes in the further messages of a module for `machine`. `split` returns the machine and the bytes in a message.
fn module_parts<T>(
    machine: &str,
    rest: Streaming<T>,
    split: fn(T) -> (String, Bytes),
) -> impl Stream<Item = Result<Bytes, Status>> + Unpin + use<T> {
    let machine = if machine.is_empty() { MAIN_NAME } else { machine }.to_owned();
    rest.map(move |part| {
        let (named, data) = split(part?);
        naming::agreed_name(&machine, &named)?;
        Ok(data)
    })
}

/// Describes a module of a machine.
fn describe_module(machine: &ResolvedMachine, record: &ModuleRecord) -> ModuleInfo {
    module_info(record, machine.reader.active().is_some_and(|active| active.record.digest == record.digest))
}
