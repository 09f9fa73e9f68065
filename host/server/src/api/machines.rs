//! `telegraft.v1.Machines`: creates, lists, renames and drops machines, changes their limits (through the log), and
//! shows their history.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use prost::Message as _;
use telegraft_directory::{Permission, command_by, limits_detail};
use telegraft_machine::{HistoryPart, HistoryRecord, Limits};
use telegraft_proto::{
    WARNING_METADATA,
    internal::{
        self, DropMachine, MachineRecord, RenameMachine, StandIn, begin_sealing::Change as Unnaming, command::Body,
        directory_command::Body as Change,
    },
    v1::{
        self, BackupMachine, Consistency, DetailPart, DroppedMachine, GetDefaultLimits, GetHistory, GetLimits,
        HistoryEntry, ListMachines, MachineHistory, MachineInfo, MachineLimits, MachineList, RebuildMachine,
        RebuiltMachine, RestoreMachine, SelectRows, SelectedRows, SetClusterLimits, SetMachineLimits, TakeSnapshot,
        TakenSnapshot, detail_part, machines_client::MachinesClient, machines_server::Machines as MachinesApi,
    },
};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};

use super::{calls::native::consistency, request::timeout};
use crate::{
    access::{
        audit::Action,
        who::{Scope, Who},
    },
    backup::{archive::rest::Archiver, restores::Restored, send as backup},
    machines::{
        Machines,
        limits::{self, answer},
        operation::{COPY_TIME_MAX, Operation, check_restore},
        rebuild,
        resume::{self, Way},
        select, survivor, template,
    },
    refusal::{Cause, Refusal},
    routing::{reads::read_blocking, writes::Writes},
    snapshots::take,
    transport::peers::{
        identity::{introduced, is_introduced},
        refusals,
    },
};

/// Default and maximum number of machines on a page of the list.
const PAGE: usize = 100;
const PAGE_MAX: usize = 1_000;

/// The gRPC service `telegraft.v1.Machines`.
#[derive(Clone)]
pub struct MachinesService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory.
    pub directory: Writes,
    /// Knows whether the writes of a dropped machine are archived.
    pub archiver: Archiver,
}

impl MachinesService {
    /// The work on the directory for one request.
    fn operation(&self, who: Who, timeout: Option<Duration>) -> Operation {
        Operation { machines: self.machines.clone(), archiver: self.archiver.clone(), who, timeout }
    }

    /// Returns the caller of a request, if it has the permission for a machine.
    fn permit<T>(&self, request: &Request<T>, permission: Permission, machine: &str) -> Result<Who, Refusal> {
        let who = Who::of(request.extensions());
        who.permit(&self.machines.shared().host, permission, machine).map(|()| who)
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

fn info(record: &MachineRecord) -> MachineInfo {
    let MachineRecord { name, group, replicas, voters, voters_so_far, awaits_copies, .. } = record.clone();
    let voters = if voters_so_far.is_empty() { voters } else { voters_so_far };
    MachineInfo { name, group, replicas, voters, awaits_copies }
}

#[tonic::async_trait]
impl MachinesApi for MachinesService {
    async fn create(&self, request: Request<v1::CreateMachine>) -> Result<Response<MachineInfo>, Status> {
        let timeout = timeout(request.metadata());
        let forwarded = is_introduced(request.metadata().as_ref());
        let who = self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        if !request.get_ref().from.is_empty() {
            self.permit(&request, Permission::Machines, &request.get_ref().from)?;
        }
        let v1::CreateMachine { name, replicas, from } = request.into_inner();
        let operation = self.operation(who, timeout);
        if !from.is_empty()
            && !forwarded
            && let Some(peer) = self.machines.elsewhere(&from, false)
        {
            let mut request =
                introduced(&self.machines.shared().host, v1::CreateMachine { name, replicas, from }, timeout);
            operation.who.forward(request.metadata_mut());
            let created = MachinesClient::new(peer.channel.clone()).create(request).await;
            let created = created.map_err(|status| refusals::of_this_host(&status).map_or(status, Status::from))?;
            operation.until_known(created.get_ref().group).await;
            return Ok(created);
        }
        Ok(Response::new(info(&operation.create(name, replicas, &from).await?)))
    }

    async fn list(&self, request: Request<ListMachines>) -> Result<Response<MachineList>, Status> {
        let (who, host) = (Who::of(request.extensions()), &self.machines.shared().host);
        if consistency(request.metadata())?.0 == Consistency::Linearizable {
            if !who.may_everywhere(host, Permission::Inspect) {
                return Err(who.refusal(Permission::Inspect, Scope::Cluster).into());
            }
            self.machines.until_all_are_known(self.directory.deadline(timeout(request.metadata()))).await?;
        }
        let ListMachines { prefix, limit, page_token } = request.into_inner();
        let limit = match limit as usize {
            0 => PAGE,
            limit if limit <= PAGE_MAX => limit,
            _ => return Err(Refusal::bad_call(format!("`limit` is at most {PAGE_MAX}")).into()),
        };
        let state = host.directory.current();
        let after = if page_token.is_empty() { None } else { Some(&*page_token) };
        let visible = state.named(&prefix, after).filter(|one| who.may(host, Permission::Inspect, &one.name));
        let mut machines: Vec<MachineInfo> = visible.take(limit + 1).map(|one| info(one)).collect();
        let more = machines.len() > limit;
        machines.truncate(limit);
        let next_page_token = machines.last().filter(|_| more).map(|last| last.name.clone()).unwrap_or_default();
        Ok(Response::new(MachineList { machines, next_page_token }))
    }

    async fn drop(&self, request: Request<v1::DropMachine>) -> Result<Response<DroppedMachine>, Status> {
        let timeout = timeout(request.metadata());
        let who = self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        let v1::DropMachine { name, force } = request.into_inner();
        let (_, warning) =
            self.operation(who, timeout).unname(Unnaming::Drop(DropMachine { name, sealed: None }), force).await?;
        Ok(with_warning(DroppedMachine {}, warning))
    }

    async fn rename(&self, request: Request<v1::RenameMachine>) -> Result<Response<MachineInfo>, Status> {
        let timeout = timeout(request.metadata());
        let who = self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        self.permit(&request, Permission::Machines, &request.get_ref().to)?;
        let v1::RenameMachine { name, to, replace, force } = request.into_inner();
        let rename = Unnaming::Rename(RenameMachine { name, to, replace, sealed: None });
        let (renamed, warning) = self.operation(who, timeout).unname(rename, force).await?;
        Ok(with_warning(info(&renamed), warning))
    }

    async fn limits(&self, request: Request<GetLimits>) -> Result<Response<MachineLimits>, Status> {
        self.permit(&request, Permission::Inspect, &request.get_ref().machine)?;
        let machine = self.machines.named(&request.get_ref().machine).await?;
        let _turn = machine.host.ports.bounds.begin_inspection().await?;
        let (index, limits, used) = template::limits_of(&machine)?;
        Ok(Response::new(answer(index, limits, machine.host.initial_limits(), used)))
    }

    async fn set_limits(&self, request: Request<SetMachineLimits>) -> Result<Response<MachineLimits>, Status> {
        let who = self.permit(&request, Permission::Machines, &request.get_ref().machine)?;
        let timeout = timeout(request.metadata());
        let SetMachineLimits { machine, limits } = request.into_inner();
        let calls = self.machines.named(&machine).await?;
        calls.check_not_halted()?;
        let asked = limits::checked(limits)?;
        let deadline = calls.writes.deadline(timeout);
        let set = template::setting(&calls, asked, deadline).await?;
        let action = Action { who: &who, name: "machine.limits", machine: &machine, detail: limits_detail(&asked) };
        let submitted = calls.change(Body::SetLimits(set), deadline);
        let (index, reply) = action.audited((&calls.host, &self.directory), timeout, submitted).await?;
        let in_force = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        let (_, _, used) = read_blocking(|| calls.reader.limits())?;
        Ok(Response::new(answer(index, Limits::from(&in_force), calls.host.initial_limits(), used)))
    }

    async fn default_limits(&self, _: Request<GetDefaultLimits>) -> Result<Response<MachineLimits>, Status> {
        let host = &self.machines.shared().host;
        Ok(Response::new(answer(host.directory.current().index, host.initial_limits(), Limits::DEFAULT, 0)))
    }

    async fn set_default_limits(&self, request: Request<SetClusterLimits>) -> Result<Response<MachineLimits>, Status> {
        let (who, host) = (Who::of(request.extensions()), &self.machines.shared().host);
        let deadline = self.directory.deadline(timeout(request.metadata()));
        let asked = limits::checked(request.into_inner().limits)?;
        let command = command_by(who.actor(), Change::SetDefaultLimits(asked));
        let (index, reply) = self.directory.submit(command, deadline).await?;
        let set = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
        // The client's next call may ask this host for them.
        host.directory.until(deadline, |state| state.index >= index).await;
        Ok(Response::new(answer(index, Limits::from(&set).or(host.initial_limits()), Limits::DEFAULT, 0)))
    }

    async fn history(&self, request: Request<GetHistory>) -> Result<Response<MachineHistory>, Status> {
        self.permit(&request, Permission::Inspect, &request.get_ref().machine)?;
        let GetHistory { machine, limit } = request.into_inner();
        let machine = self.machines.named(&machine).await?;
        let limit = if limit == 0 { usize::MAX } else { usize::try_from(limit).unwrap_or(usize::MAX) };
        let _turn = machine.host.ports.bounds.begin_inspection().await?;
        let entries = read_blocking(|| machine.reader.history(limit))?.into_iter().map(entry).collect();
        Ok(Response::new(MachineHistory { entries }))
    }

    type BackupStream = backup::Parts;

    async fn backup(&self, request: Request<BackupMachine>) -> Result<Response<Self::BackupStream>, Status> {
        self.permit(&request, Permission::Backup, &request.get_ref().machine)?;
        let timeout = timeout(request.metadata());
        let machine = self.machines.ready_for_backup(&request.get_ref().machine, timeout).await?;
        let slot = self.machines.trial_room.enter().await?;
        machine.check_name()?;
        let name = machine.host.machine_name(machine.group.id);
        Ok(Response::new(backup::send(machine.machine, name, slot)))
    }

    async fn survivor(&self, request: Request<v1::GetSurvivor>) -> Result<Response<v1::SurvivingReplica>, Status> {
        self.permit(&request, Permission::Backup, &request.get_ref().name)?;
        Ok(Response::new(survivor::describe(&self.machines, &request.get_ref().name).await?))
    }

    type SalvageStream = backup::Parts;

    async fn salvage(&self, request: Request<v1::SalvageMachine>) -> Result<Response<Self::SalvageStream>, Status> {
        self.permit(&request, Permission::Backup, &request.get_ref().name)?;
        let v1::SalvageMachine { name, through_index } = request.into_inner();
        let machine = survivor::find(&self.machines, &name)?;
        if let Some(why) = survivor::unusable(&machine) {
            return Err(Refusal::new(Cause::Halted, format!("this host's replica cannot be used: {why}")).into());
        }
        let name = machine.host.machine_name(machine.group.id);
        Ok(Response::new(backup::send_salvaged(machine, name, through_index)))
    }

    async fn restore(&self, request: Request<Streaming<RestoreMachine>>) -> Result<Response<MachineInfo>, Status> {
        let _upload = self.machines.shared().host.ports.bounds.begin_upload()?;
        let timeout = timeout(request.metadata());
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let RestoreMachine { name, replicas, data, replaced_index } = stream.message().await?.unwrap_or_default();
        let host = &self.machines.shared().host;
        who.permit(host, Permission::Restore, &name)?;
        check_restore(host, &name)?;
        let restored = Restored::receive(host, (data, replaced_index), stream).await?;
        Ok(Response::new(info(&self.operation(who, timeout).restore(restored, name, replicas).await?)))
    }

    async fn snapshot(&self, request: Request<TakeSnapshot>) -> Result<Response<TakenSnapshot>, Status> {
        self.permit(&request, Permission::Machines, &request.get_ref().machine)?;
        let machine = self.machines.named(&request.get_ref().machine).await?;
        let (begun, host_id) = (Instant::now(), machine.host.id());
        let (info, existed) = take::take_now(&self.machines, machine.machine).await?;
        let bytes = info.files.iter().map(|file| file.bytes).sum();
        let duration_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(Response::new(TakenSnapshot { host_id, index: info.index, bytes, duration_ms, existed }))
    }

    async fn rebuild(&self, request: Request<RebuildMachine>) -> Result<Response<RebuiltMachine>, Status> {
        self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        // Copying takes longer than the calls that the settings limit.
        let usual = self.machines.shared().host.settings.requests.timeout;
        let deadline = Instant::now() + timeout(request.metadata()).unwrap_or(usual).min(COPY_TIME_MAX);
        let applied_index = rebuild::rebuild_now(&self.machines, &request.get_ref().name, deadline).await?;
        Ok(Response::new(RebuiltMachine { host_id: self.machines.shared().host.id(), applied_index }))
    }

    async fn resume(&self, request: Request<v1::ResumeMachine>) -> Result<Response<v1::ResumedMachine>, Status> {
        let who = self.permit(&request, Permission::Machines, &request.get_ref().machine)?;
        let deadline = self.directory.deadline(timeout(request.metadata()));
        let v1::ResumeMachine { machine, skip, new_engine } = request.into_inner();
        let way = match (skip, new_engine) {
            (0, false) => Way::Again,
            (0, true) => Way::NewEngine,
            (index, false) => Way::Skip(index),
            (_, true) => return Err(Refusal::bad_call("set either `skip` or `new_engine`").into()),
        };
        let actor = who.actor();
        let order = resume::resume(&self.machines, &machine, (way, actor), deadline).await?;
        let answer =
            |by: StandIn| v1::ResumedMachine { host_id: by.host, first_index: by.after + 1, last_index: by.through };
        Ok(Response::new(order.stand_in.map(answer).unwrap_or_default()))
    }

    async fn select(&self, request: Request<SelectRows>) -> Result<Response<SelectedRows>, Status> {
        self.permit(&request, Permission::Sql, &request.get_ref().machine)?;
        let timeout = timeout(request.metadata());
        let machine = self.machines.named(&request.get_ref().machine).await?;
        Ok(Response::new(select::select(&self.machines, machine, request.into_inner(), timeout).await?))
    }
}

fn entry(record: HistoryRecord) -> HistoryEntry {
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
        parts: record.detail.0.into_iter().map(part).collect(),
    }
}

fn part(part: HistoryPart) -> DetailPart {
    let part = match part {
        HistoryPart::Words(text) => detail_part::Part::Words(text),
        HistoryPart::Count(number) => detail_part::Part::Count(number),
        HistoryPart::Bytes(size) => detail_part::Part::Bytes(size),
        HistoryPart::Digest(digest) => detail_part::Part::Digest(digest),
    };
    DetailPart { part: Some(part) }
}
