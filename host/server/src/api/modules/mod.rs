//! `telegraft.v1.Modules`: upload, activation, rollback, removal, trials, listing. Owns the rule that no module above
//! this host's size limit is kept in memory.

mod trial_report;

use bytes::{Bytes, BytesMut};
use telegraft_directory::{MAIN_NAME, Permission};
use telegraft_machine::{ModuleRecord, trial::Candidate};
use telegraft_proto::v1::{
    ActivateModule, ActivatedModule, DescribeModule, DryRunReport, ListModules, ModuleDescription, ModuleInfo,
    ModuleList, PruneModules, RehearsalEvent, RemoveModule, RemovedModules, RollbackModule, RolledBack, TryModule,
    UploadModule, UploadedModule, modules_server::Modules,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::trial_report::{dry_run_report, rehearsal_message};
use super::{calls::native::CONSISTENCY, front::naming, record::module_info, service::Service};
use crate::{
    access::who::Who,
    machines::named::Named,
    modules::requests,
    refusal::{Cause, Refusal},
    routing::reads::read_blocking,
};

#[tonic::async_trait]
impl Modules for Service {
    async fn upload(&self, request: Request<Streaming<UploadModule>>) -> Result<Response<UploadedModule>, Status> {
        let (by, mut stream) = self.open(request);
        // A host uploads for a machine that it has created already, which a refusal would leave without a module.
        let _upload = (!matches!(by.who, Who::Host)).then(|| self.host.ports.bounds.begin_upload()).transpose()?;
        let UploadModule { machine, data } = stream.message().await?.unwrap_or_default();
        let of = self.named(&by, Permission::Modules, &machine).await?;
        of.check_not_halted()?;
        let bytes = self.receive(&machine, data, stream, |part| (part.machine, part.data)).await?;
        Ok(Response::new(requests::upload(&of, &by, &machine, bytes, self.compiler.clone()).await?))
    }

    async fn activate(&self, request: Request<ActivateModule>) -> Result<Response<ActivatedModule>, Status> {
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Modules, &asked.machine).await?;
        let (digest, index) = requests::activate(&of, &by, asked).await?;
        Ok(Response::new(ActivatedModule { module: of.module(digest)?.map(|record| info(&of, &record)), index }))
    }

    async fn rollback(&self, request: Request<RollbackModule>) -> Result<Response<RolledBack>, Status> {
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Modules, &asked.machine).await?;
        let (digest, done) = requests::roll_back(&of, &by, asked).await?;
        Ok(Response::new(RolledBack { module: of.module(digest)?.map(|record| info(&of, &record)), ..done }))
    }

    async fn remove(&self, request: Request<RemoveModule>) -> Result<Response<RemovedModules>, Status> {
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Modules, &asked.machine).await?;
        Ok(Response::new(requests::remove(&of, &by, asked).await?))
    }

    async fn prune(&self, request: Request<PruneModules>) -> Result<Response<RemovedModules>, Status> {
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Modules, &asked.machine).await?;
        Ok(Response::new(requests::prune(&of, &by, asked).await?))
    }

    async fn dry_run(&self, request: Request<Streaming<TryModule>>) -> Result<Response<DryRunReport>, Status> {
        let (of, first, stream) = self.begin_trial(request).await?;
        Ok(Response::new(dry_run_report(of.trials.dry_run(self.candidate(first, stream)).await?)))
    }

    type RehearseStream = ReceiverStream<Result<RehearsalEvent, Status>>;

    async fn rehearse(&self, request: Request<Streaming<TryModule>>) -> Result<Response<Self::RehearseStream>, Status> {
        let (of, first, stream) = self.begin_trial(request).await?;
        if of.reader.active().is_none() {
            of.catch_up(None).await?;
        }
        let asked = async {
            let (last, candidate) = (first.last, self.candidate(first, stream).await?);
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
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Inspect, &asked.machine).await?;
        let _turn = of.host.ports.bounds.begin_inspection().await?;
        let modules = of.modules()?.iter().map(|record| info(&of, record)).collect();
        let before = read_blocking(|| of.reader.module_before())?;
        let rollback_digest = before.map(|record| record.digest.to_string()).unwrap_or_default();
        Ok(Response::new(ModuleList { modules, rollback_digest }))
    }

    async fn describe(&self, request: Request<DescribeModule>) -> Result<Response<ModuleDescription>, Status> {
        let catches_up = request.metadata().get(CONSISTENCY).is_some_and(|asked| asked == "linearizable");
        let (by, asked) = self.open(request);
        let of = self.named(&by, Permission::Describe, &asked.machine).await?;
        of.group.until_first_state(by.deadline()).await?;
        if catches_up {
            of.catch_up(by.timeout).await?;
        }
        let active = of.find(by.timeout, || of.reader.active().ok_or_else(Refusal::no_module)).await?;
        Ok(Response::new(ModuleDescription {
            module: Some(info(&of, &active.record)),
            service: Bytes::copy_from_slice(&active.service.bytes),
        }))
    }
}

impl Service {
    /// Reads the first message of a trial, which has its parameters, and finds its machine.
    async fn begin_trial(
        &self,
        request: Request<Streaming<TryModule>>,
    ) -> Result<(Named, TryModule, Streaming<TryModule>), Status> {
        // Check before the module's bytes are received: there may be many.
        self.machines.trial_room.check_free()?;
        let (by, mut stream) = self.open(request);
        let first = stream.message().await?.unwrap_or_default();
        Ok((self.named(&by, Permission::Modules, &first.machine).await?, first, stream))
    }

    /// Receives the module of a trial.
    async fn candidate(&self, first: TryModule, rest: Streaming<TryModule>) -> Result<Candidate, Status> {
        Ok(Candidate {
            bytes: self.receive(&first.machine, first.data, rest, |part| (part.machine, part.data)).await?,
            reuse: first.reuse,
            limits: Some(self.host.initial_limits().into()),
            time_us: self.host.clock.now_us(),
            entropy: (rand::random(), rand::random()),
        })
    }

    /// Joins the `first` bytes of a module for `machine` with the rest. `split` returns the machine and the bytes in a message.
    async fn receive<T>(
        &self,
        machine: &str,
        first: Bytes,
        mut rest: Streaming<T>,
        split: fn(T) -> (String, Bytes),
    ) -> Result<Bytes, Status> {
        let (limit, mut bytes) = (self.host.settings.machine.module_bytes_max, BytesMut::from(first));
        let machine = if machine.is_empty() { MAIN_NAME } else { machine };
        while bytes.len() as u64 <= limit {
            let Some((named, data)) = rest.message().await?.map(split) else { return Ok(bytes.freeze()) };
            naming::agreed(machine, &named)?;
            bytes.extend_from_slice(&data);
        }
        let message = format!("the module is larger than {limit} bytes (machine.module_bytes_max)");
        Err(Refusal::new(Cause::ModuleTooLarge, message).into())
    }
}

/// Describes a module of a machine.
fn info(of: &Named, record: &ModuleRecord) -> ModuleInfo {
    module_info(record, of.reader.active().is_some_and(|active| active.record.digest == record.digest))
}
