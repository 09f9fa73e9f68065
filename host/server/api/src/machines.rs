//! `telegraft.v1.Machines`: creates, lists, renames and drops machines, changes their limits (through the log), and
//! shows their history.

use std::time::Instant;

use futures::{TryStreamExt as _, stream::ErrInto};
use telegraft_directory::{Permission, State};
use telegraft_machine::{HistoryPart, HistoryRecord, Limits};
use telegraft_proto::{
    WARNING_METADATA,
    internal::{DropMachine, MachineRecord, RenameMachine, StandIn, begin_sealing::Change as Unnaming},
    v1::{
        self, BackupMachine, Consistency, DetailPart, DroppedMachine, GetDefaultLimits, GetHistory, GetLimits,
        HistoryEntry, ListMachines, MachineHistory, MachineInfo, MachineLimits, MachineList, RebuildMachine,
        RebuiltMachine, RestoreMachine, SelectRows, SelectedRows, SetClusterLimits, SetMachineLimits, TakeSnapshot,
        TakenSnapshot, detail_part, machines_server::Machines as MachinesApi,
    },
};
use telegraft_server_access::who::Scope;
use telegraft_server_backups::{archive::rest::Archiver, send, unfinished_restores};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    healing,
    machines::{initial_config, limits::to_reply, rebuild, resume::ResumeMode},
    operations::{
        operation::{MachineOperations, Operation},
        requests, shrink, survivor,
    },
    requester::Requester,
    snapshots::take,
};
use telegraft_server_data::select;
use telegraft_server_member::calling::identity::has_host_identity;
use telegraft_server_replica::routing::reads::read_blocking;
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};

use crate::{codec::metadata::consistency, request::page_size, service::Service};

/// Default and maximum number of machines on a page of the list.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1_000;

impl Service {
    /// The work on the directory for one request.
    fn operation(&self, Requester { who, timeout, .. }: Requester<'_>) -> Operation {
        MachineOperations::new(&self.machines).begin(who, timeout)
    }
}

/// A reply that may have a warning for people in its metadata.
fn with_warning<T>(message: T, warning: Option<String>) -> Response<T> {
    let mut reply = Response::new(message);
    if let Some(warning) = warning {
        reply.metadata_mut().insert_bin(WARNING_METADATA, MetadataValue::from_bytes(warning.as_bytes()));
    }
    reply
}

fn machine_info(record: &MachineRecord) -> MachineInfo {
    let MachineRecord { name, group, replicas, voters, voters_so_far, awaits_copies, .. } = record.clone();
    let voters = if voters_so_far.is_empty() { voters } else { voters_so_far };
    MachineInfo { name, group, replicas, voters, awaits_copies }
}

#[tonic::async_trait]
impl MachinesApi for Service {
    async fn create(&self, request: Request<v1::CreateMachine>) -> Result<Response<MachineInfo>, Status> {
        let forwarded = has_host_identity(request.metadata().as_ref());
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Machines, &request.name)?;
        if !request.from.is_empty() {
            requester.permit(Permission::Machines, &request.from)?;
        }
        if !forwarded && let Some(created) = requests::create_elsewhere(&self.machines, &requester, &request).await? {
            return Ok(Response::new(created));
        }
        Ok(Response::new(machine_info(&self.operation(requester).create(request).await?)))
    }

    async fn list(&self, request: Request<ListMachines>) -> Result<Response<MachineList>, Status> {
        let is_linearizable = consistency(request.metadata())?.consistency == Consistency::Linearizable;
        let (requester, ListMachines { prefix, limit, page_token }) = self.split_request(request);
        let who = &requester.who;
        let host = requester.host;
        if is_linearizable {
            // A backup of the cluster relies on the whole list.
            if prefix.is_empty() && !who.may_everywhere(host, Permission::Inspect) {
                return Err(who.refusal(Permission::Inspect, Scope::Cluster).into());
            }
            self.machines.directory.until_all_are_known(requester.deadline()).await?;
        }
        let (page, next_page_token) =
            requests::page(&requester, &prefix, &page_token, page_size(limit, PAGE_DEFAULT, PAGE_MAX)?);
        let machines = page.iter().map(|one| machine_info(one)).collect();
        let State { level: feature_level, holds_new_machines, .. } = *host.directory.current();
        Ok(Response::new(MachineList { machines, next_page_token, feature_level, holds_new_machines }))
    }

    async fn drop(&self, request: Request<v1::DropMachine>) -> Result<Response<DroppedMachine>, Status> {
        let (requester, v1::DropMachine { name, force }) = self.split_request(request);
        requester.permit(Permission::Machines, &name)?;
        let (_, warning) = Archiver::new(&self.features.backups.get(), &self.machines)
            .unname(self.operation(requester), Unnaming::Drop(DropMachine { name, sealed: None, group: 0 }), force)
            .await?;
        Ok(with_warning(DroppedMachine {}, warning))
    }

    async fn rename(&self, request: Request<v1::RenameMachine>) -> Result<Response<MachineInfo>, Status> {
        let (requester, v1::RenameMachine { name, to, replace, force }) = self.split_request(request);
        requester.permit(Permission::Machines, &name)?;
        requester.permit(Permission::Machines, &to)?;
        let rename = Unnaming::Rename(RenameMachine { name, to, replace, sealed: None });
        let (renamed, warning) = Archiver::new(&self.features.backups.get(), &self.machines)
            .unname(self.operation(requester), rename, force)
            .await?;
        Ok(with_warning(machine_info(&renamed), warning))
    }

    async fn set_replicas(
        &self,
        request: Request<v1::SetMachineReplicas>,
    ) -> Result<Response<v1::MachineReplicas>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Machines, &request.machines)?;
        Ok(Response::new(healing::requests::set_replicas(&self.machines, &requester, request).await?))
    }

    async fn limits(&self, request: Request<GetLimits>) -> Result<Response<MachineLimits>, Status> {
        let machine = self.machine_to_inspect(request, |request| request.machine).await?;
        let _permit = self.host.ports.bounds.begin_inspection().await?;
        let initial_config::EffectiveLimits { index, limits, used_bytes: used } =
            initial_config::effective_limits(&machine)?;
        Ok(Response::new(to_reply(index, limits, self.host.initial_limits(), used)))
    }

    async fn set_limits(&self, request: Request<SetMachineLimits>) -> Result<Response<MachineLimits>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(requests::set_limits(&machine, &requester, request).await?))
    }

    async fn default_limits(&self, _: Request<GetDefaultLimits>) -> Result<Response<MachineLimits>, Status> {
        Ok(Response::new(to_reply(self.host.directory.current().index, self.host.initial_limits(), Limits::DEFAULT, 0)))
    }

    async fn set_default_limits(&self, request: Request<SetClusterLimits>) -> Result<Response<MachineLimits>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(requests::set_default_limits(&requester, request).await?))
    }

    async fn history(&self, request: Request<GetHistory>) -> Result<Response<MachineHistory>, Status> {
        let (requester, GetHistory { machine, limit }) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Inspect, &machine).await?;
        let limit = page_size(limit, usize::MAX, usize::MAX)?;
        let _permit = self.host.ports.bounds.begin_inspection().await?;
        let entries = read_blocking(|| machine.reader.history(limit))?.into_iter().map(history_entry).collect();
        Ok(Response::new(MachineHistory { entries }))
    }

    type BackupStream = ErrInto<send::Parts, Status>;

    async fn backup(&self, request: Request<BackupMachine>) -> Result<Response<Self::BackupStream>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Backup, &request.machine)?;
        let parts = if request.survivor {
            send::of_survivor(&self.machines, &request).await?
        } else {
            send::of_machine(&self.machines, &self.features.backups.get(), &request, requester.timeout).await?
        };
        Ok(Response::new(parts.err_into()))
    }

    async fn survivor(&self, request: Request<v1::GetSurvivor>) -> Result<Response<v1::SurvivingReplica>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Backup, &request.name)?;
        Ok(Response::new(survivor::describe(&self.machines.running, &request.name).await?))
    }

    type SalvageStream = ErrInto<send::Parts, Status>;

    async fn salvage(&self, request: Request<v1::SalvageMachine>) -> Result<Response<Self::SalvageStream>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Backup, &request.name)?;
        Ok(Response::new(send::salvaged(&self.machines, &request.name, request.through_index)?.err_into()))
    }

    async fn restore(&self, request: Request<Streaming<RestoreMachine>>) -> Result<Response<MachineInfo>, Status> {
        let _upload = self.host.ports.bounds.begin_upload()?;
        let (requester, mut stream) = self.split_request(request);
        let first = stream.message().await?.unwrap_or_default();
        requester.permit(Permission::Restore, &first.name)?;
        Ok(Response::new(machine_info(&self.operation(requester).restore(first, stream).await?)))
    }

    async fn begin_restore(&self, request: Request<v1::RestoreIntent>) -> Result<Response<v1::BegunRestore>, Status> {
        let (requester, intent) = self.split_request(request);
        unfinished_restores::begin(&requester, intent).await?;
        Ok(Response::new(v1::BegunRestore {}))
    }

    async fn end_restore(&self, request: Request<v1::RestoreEnding>) -> Result<Response<v1::AwaitedItems>, Status> {
        let (requester, ending) = self.split_request(request);
        Ok(Response::new(unfinished_restores::end(&requester, ending).await?))
    }

    async fn list_awaited(&self, request: Request<v1::ListAwaitedItems>) -> Result<Response<v1::AwaitedItems>, Status> {
        let (requester, _) = self.split_request(request);
        Ok(Response::new(unfinished_restores::awaited(&self.machines, &requester).await?))
    }

    async fn snapshot(&self, request: Request<TakeSnapshot>) -> Result<Response<TakenSnapshot>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        let started_at = Instant::now();
        let host_id = machine.host.id();
        let (info, existed) = take::take_now(&self.machines, machine.machine).await?;
        let bytes = info.files.iter().map(|file| file.bytes).sum();
        let duration_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(Response::new(TakenSnapshot { host_id, index: info.index, bytes, duration_ms, existed }))
    }

    async fn shrink(&self, request: Request<v1::ShrinkMachine>) -> Result<Response<v1::ShrunkMachine>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(shrink::shrink(&self.machines, machine, requester.deadline()).await?))
    }

    async fn rebuild(&self, request: Request<RebuildMachine>) -> Result<Response<RebuiltMachine>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Machines, &request.name)?;
        let applied_index =
            rebuild::rebuild_on_request(&self.machines.storage, &request.name, requester.timeout).await?;
        Ok(Response::new(RebuiltMachine { host_id: self.host.id(), applied_index }))
    }

    async fn resume(&self, request: Request<v1::ResumeMachine>) -> Result<Response<v1::ResumedMachine>, Status> {
        let (requester, v1::ResumeMachine { machine, skip, new_engine }) = self.split_request(request);
        requester.permit(Permission::Machines, &machine)?;
        let way = match (skip, new_engine) {
            (0, false) => ResumeMode::Again,
            (0, true) => ResumeMode::NewEngine,
            (index, false) => ResumeMode::Skip(index),
            (_, true) => return Err(Refusal::bad_call("set either `skip` or `new_engine`").into()),
        };
        let order = self.machines.resumer.resume(&machine, way, requester.who.actor(), requester.deadline()).await?;
        let answer = |stand_in: StandIn| v1::ResumedMachine {
            host_id: stand_in.host,
            first_index: stand_in.after + 1,
            last_index: stand_in.through,
        };
        Ok(Response::new(order.stand_in.map(answer).unwrap_or_default()))
    }

    async fn select(&self, request: Request<SelectRows>) -> Result<Response<SelectedRows>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Sql, &request.machine).await?;
        Ok(Response::new(select::select(machine, request, requester.timeout).await?))
    }
}

/// Converts a line of a machine's history to the API's form, which has its detail both as text and in parts. The digest
/// is empty if the line concerns no module.
fn history_entry(record: HistoryRecord) -> HistoryEntry {
    HistoryEntry {
        index: record.index,
        time_us: record.time_us,
        what: record.what,
        digest: record.digest.map(|digest| digest.to_string()).unwrap_or_default(),
        name: record.name,
        version: record.version,
        schema: record.schema,
        engine: record.engine,
        detail: record.detail.to_string(),
        commands: record.commands,
        rollback_data: record.detail.rollback_data().unwrap_or_default().to_owned(),
        parts: record.detail.0.into_iter().map(history_part).collect(),
    }
}

fn history_part(part: HistoryPart) -> DetailPart {
    let part = match part {
        HistoryPart::Words(text) => detail_part::Part::Words(text),
        HistoryPart::Count(number) => detail_part::Part::Count(number),
        HistoryPart::Bytes(size) => detail_part::Part::Bytes(size),
        HistoryPart::Digest(digest) => detail_part::Part::Digest(digest),
    };
    DetailPart { part: Some(part) }
}
