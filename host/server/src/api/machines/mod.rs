//! `telegraft.v1.Machines`: creates, lists, renames and drops machines, changes their limits (through the log), and
//! shows their history.
//!
//! The other files send a machine's `backup` and its log `entries`.

mod backup;
pub mod entries;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, Permission, command_by, has_replica, limits_detail};
use telegraft_machine::{HistoryPart, HistoryRecord, Limits};
use telegraft_proto::{
    WARNING_METADATA,
    internal::{
        self, Command, CreateMachine, DropMachine, MachineRecord, RenameMachine, StandIn,
        begin_sealing::Change as Unnaming, command::Body, directory_command::Body as Change,
    },
    v1::{
        self, BackupMachine, Consistency, DetailPart, DroppedMachine, GetDefaultLimits, GetHistory, GetLimits,
        HistoryEntry, ListMachines, MachineHistory, MachineInfo, MachineLimits, MachineList, RebuildMachine,
        RebuiltMachine, RestoreMachine, SelectRows, SelectedRows, SetClusterLimits, SetMachineLimits, TakeSnapshot,
        TakenSnapshot, detail_part, machines_client::MachinesClient, machines_server::Machines as MachinesApi,
    },
};
use tonic::{Code, Request, Response, Status, Streaming, metadata::MetadataValue};

use self::backup::Restored;
use super::{calls::native::consistency, modules::store_in_directory, request::timeout};
use crate::{
    access::{
        audit::Action,
        who::{Scope, Who},
    },
    machines::{
        Machines,
        calls::Calls,
        limits::{self, answer},
        named::until_record,
        rebuild, replacing,
        resume::{self, Way},
        sealing, select, survivor,
        template::{self, Template},
    },
    refusal::{Applied, Cause, Refusal},
    replica::Replica,
    routing::{reads::read_blocking, writes::Writes},
    snapshots::take,
    transport::peers::{
        identity::{introduced, is_introduced},
        liveness::Verdict,
        refusals,
    },
};

/// Interval at which a host checks whether a machine that was just created runs on it.
const PAUSE: Duration = Duration::from_millis(10);

/// Maximum time for which a client waits until data has been copied.
const COPY_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Default and maximum number of machines on a page of the list.
const PAGE: usize = 100;
const PAGE_MAX: usize = 1_000;
/// How long a creation waits for the new machine's first leader. The machine exists without one too.
const ELECTION_PATIENCE: Duration = Duration::from_secs(2);
/// How long a restoration waits until the machine takes writes, if the client can follow that in the list.
const COPIES_PATIENCE: Duration = Duration::from_secs(5);

/// The gRPC service `telegraft.v1.Machines`.
#[derive(Clone)]
pub struct MachinesService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory.
    pub directory: Writes,
}

impl MachinesService {
    /// Has the directory change a machine. Returns the machine's record; it is empty if the reply has none.
    async fn change(&self, who: &Who, body: Change, timeout: Option<Duration>) -> Result<MachineRecord, Refusal> {
        let command = command_by(who.actor(), body.clone());
        match self.directory.submit(command, self.directory.deadline(timeout)).await {
            Ok((_, reply)) => MachineRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e)),
            Err(refusal) => Err(self.explain(who, refusal, &body, timeout).await),
        }
    }

    /// Drops or renames a machine, after those that lose their names are sealed. Returns the result of [`Self::change`], and
    /// warnings for people.
    async fn unname(
        &self,
        who: Who,
        (change, force): (Unnaming, bool),
        timeout: Option<Duration>,
    ) -> Result<(MachineRecord, Option<String>), Refusal> {
        let dropped = match &change {
            Unnaming::Drop(dropped) => Some(dropped.name.clone()),
            Unnaming::Rename(rename) => (rename.replace && rename.to != rename.name).then(|| rename.to.clone()),
        };
        let command = |change, sealed| match change {
            Unnaming::Drop(dropped) => Change::DropMachine(DropMachine { sealed, ..dropped }),
            Unnaming::Rename(rename) => Change::RenameMachine(RenameMachine { sealed, ..rename }),
        };
        let service = self.clone();
        // If the client leaves, this ends all the same: a sealed machine serves nobody.
        let work = async move {
            let sealed = match service.machines.seal(change.clone(), force, service.directory.deadline(timeout)).await {
                Ok(sealed) => sealed,
                Err(refusal) => return Err(service.explain(&who, refusal, &command(change, None), timeout).await),
            };
            let changed = service.change(&who, command(change, sealed.fences.clone()), timeout).await;
            if let Some(sealed) = sealed.fences.filter(|_| changed.as_ref().is_err_and(|e| e.applied == Applied::No)) {
                tokio::spawn(async move { sealing::undo(&service.directory, sealed.fences).await });
            }
            Ok((changed?, sealed.warning))
        };
        let unnamed =
            async { tokio::spawn(work).await.map_err(|e| Refusal::defect("the change panicked").caused_by(e))? };
        let ((record, forced), unarchived) =
            self.machines.check_archive_after(unnamed, dropped.as_deref(), timeout).await?;
        Ok((record, forced.into_iter().chain(unarchived).reduce(|one, other| format!("{one}; {other}"))))
    }

    /// Adds to the directory's refusal of a change who has got there first.
    async fn explain(&self, who: &Who, refusal: Refusal, change: &Change, timeout: Option<Duration>) -> Refusal {
        // The name that must exist, and the one that must not.
        let (old, new) = match change {
            Change::CreateMachine(create) => ("", &*create.name),
            Change::DropMachine(dropped) => (&*dropped.name, ""),
            Change::RenameMachine(rename) => (&*rename.name, &*rename.to),
            _ => Default::default(),
        };
        match refusal.cause.code() {
            Code::NotFound if !old.is_empty() => self.missing(who, refusal, old, timeout).await,
            Code::AlreadyExists => match self.changer(who, new, timeout).await {
                Some(changer) => Refusal { message: format!("{}: {changer}", refusal.message), ..refusal },
                None => refusal,
            },
            _ => refusal,
        }
    }

    /// Improves the directory's refusal of an unknown machine. That suggests names which the caller may not know.
    async fn missing(&self, who: &Who, refusal: Refusal, name: &str, timeout: Option<Duration>) -> Refusal {
        let host = &self.machines.shared().host;
        match self.changer(who, name, timeout).await {
            Some(changer) => Refusal { message: format!("there is no machine {name}: {changer}"), ..refusal },
            None if host.settings.access.required => host.unknown_machine(name),
            None => refusal,
        }
    }

    /// Says who has last changed a machine, if the caller may read the audit log.
    async fn changer(&self, who: &Who, name: &str, timeout: Option<Duration>) -> Option<String> {
        let host = &self.machines.shared().host;
        let directory =
            self.machines.replica(DIRECTORY_GROUP).filter(|_| who.may_everywhere(host, Permission::Audit))?;
        directory.until_current(host, self.directory.deadline(timeout)).await.ok()?;
        host.directory.current().who_changed(name)
    }

    /// Returns the caller of a request, if it has the permission for a machine.
    fn permit<T>(&self, request: &Request<T>, permission: Permission, machine: &str) -> Result<Who, Refusal> {
        let who = Who::of(request.extensions());
        who.permit(&self.machines.shared().host, permission, machine).map(|()| who)
    }

    /// Waits until a list would have all machines of the cluster. Refuses a caller that may see only some.
    async fn until_complete(&self, who: &Who, timeout: Option<Duration>) -> Result<(), Refusal> {
        let host = &self.machines.shared().host;
        if !who.may_everywhere(host, Permission::Inspect) {
            return Err(who.refusal(Permission::Inspect, Scope::Cluster));
        }
        let directory = self.machines.replica(DIRECTORY_GROUP);
        let directory = directory.ok_or_else(|| Refusal::new(Cause::Stopping, "this host is stopping"))?;
        if let Some(why) = directory.group.status.halted() {
            let message = format!("the cluster's directory has halted on this host; ask another host. {why}");
            return Err(Refusal::new(Cause::Halted, message));
        }
        directory.until_current(host, self.directory.deadline(timeout)).await
    }

    /// The hosts that a new machine should avoid.
    fn hosts_down(&self) -> Vec<u64> {
        let host = &self.machines.shared().host;
        host.peers().keys().copied().filter(|id| host.verdict(*id) >= Verdict::Suspect).collect()
    }

    /// Waits until this host knows of a new machine, for which the client may send its next call.
    async fn until_known(&self, group: u64, timeout: Option<Duration>) {
        let mut directory = self.machines.shared().host.directory.subscribe();
        let knows = directory.wait_for(|state| state.machines.contains_key(&group));
        let _ = tokio::time::timeout_at(self.directory.deadline(timeout).into(), knows).await;
    }

    /// Waits until a new machine runs on this host, to which the client may send its next call. Does not wait for one that is
    /// on other hosts.
    async fn until_it_runs(
        &self,
        created: &MachineRecord,
        timeout: Option<Duration>,
        ready: impl Fn(&Replica) -> bool,
    ) {
        let deadline = self.directory.deadline(timeout);
        let here = has_replica(created, self.machines.shared().host.id());
        while here
            && !self.machines.replica(created.group).is_some_and(|replica| ready(&replica))
            && Instant::now() < deadline
        {
            tokio::time::sleep(PAUSE).await;
        }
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
        if !from.is_empty()
            && !forwarded
            && let Some(peer) = self.machines.elsewhere(&from, false)
        {
            let mut request =
                introduced(&self.machines.shared().host, v1::CreateMachine { name, replicas, from }, timeout);
            who.forward(request.metadata_mut());
            let created = MachinesClient::new(peer.channel.clone()).create(request).await;
            let created = created.map_err(|status| refusals::of_this_host(&status).map_or(status, Status::from))?;
            self.until_known(created.get_ref().group, timeout).await;
            return Ok(created);
        }
        // Read this first, so that nothing is created if the other machine does not exist.
        let template =
            if from.is_empty() { None } else { Some(Template::of(&self.machines.named(&from).await?.machine)?) };
        let create = CreateMachine { name, replicas, down: self.hosts_down(), ..CreateMachine::default() };
        let created = self.change(&who, Change::CreateMachine(create), timeout).await?;
        self.until_known(created.group, timeout).await;
        // Until its first turn, the replica would be taken for one that does not vote.
        self.until_it_runs(&created, timeout, |replica| !replica.group.members().voters.is_empty()).await;
        // Otherwise a client could create machines faster than they elect their leaders.
        let patience = timeout.map_or(ELECTION_PATIENCE, |timeout| ELECTION_PATIENCE.min(timeout / 2));
        self.until_it_runs(&created, Some(patience), |replica| replica.group.leader() != 0).await;
        if let Some(template) = template.or_else(|| Template::of_cluster(&self.machines.shared().host))
            && let Err(refusal) = template.apply((&self.machines, &self.directory), &created.name, timeout).await
        {
            // Another client may already have written to it, so it is not dropped here.
            let setup = if from.is_empty() { "with the default limits".to_owned() } else { format!("like {from}") };
            let (name, why) = (&created.name, &refusal.message);
            let message = format!("the machine {name} was created, but it could not be set up {setup}: {why}");
            return Err(Refusal { message, applied: Applied::Unknown, ..refusal }.into());
        }
        Ok(Response::new(info(&created)))
    }

    async fn list(&self, request: Request<ListMachines>) -> Result<Response<MachineList>, Status> {
        let (who, host) = (Who::of(request.extensions()), &self.machines.shared().host);
        if consistency(request.metadata())?.0 == Consistency::Linearizable {
            self.until_complete(&who, timeout(request.metadata())).await?;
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
            self.unname(who, (Unnaming::Drop(DropMachine { name, sealed: None }), force), timeout).await?;
        Ok(with_warning(DroppedMachine {}, warning))
    }

    async fn rename(&self, request: Request<v1::RenameMachine>) -> Result<Response<MachineInfo>, Status> {
        let timeout = timeout(request.metadata());
        let who = self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        self.permit(&request, Permission::Machines, &request.get_ref().to)?;
        let v1::RenameMachine { name, to, replace, force } = request.into_inner();
        if replace {
            replacing::check(&self.machines, &name).await?;
        }
        let rename = Unnaming::Rename(RenameMachine { name, to, replace, sealed: None });
        let (renamed, warning) = self.unname(who, (rename, force), timeout).await?;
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
        let calls = Calls(self.machines.named(&machine).await?);
        calls.check_not_halted()?;
        let asked = limits::checked(limits)?;
        let deadline = calls.writes.deadline(timeout);
        let set = template::setting(&calls, asked, deadline).await?;
        let command = Command { body: Some(Body::SetLimits(set)), ..Command::default() };
        let action = Action { who: &who, name: "machine.limits", machine: &machine, detail: limits_detail(&asked) };
        let submitted = calls.submit(command, deadline);
        let (index, reply) = action.audited((&calls.host, &self.directory), timeout, submitted).await?;
        let in_force = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        calls.wait_for(index, deadline).await;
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
        let mut directory = host.directory.subscribe();
        let _ = tokio::time::timeout_at(deadline.into(), directory.wait_for(|state| state.index >= index)).await;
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
        let machine = self.machines.named_for_backup(&request.get_ref().machine).await?;
        // If the log of the only voter is damaged, its database is all that can be saved.
        let members = machine.group.members();
        let is_only_voter = members.voters == [machine.host.id()] && members.voters_outgoing.is_empty();
        if !(machine.group.status.has_forked() && is_only_voter) {
            Calls(machine.clone()).check_not_halted()?;
            machine.group.status.check_sound()?;
            // So that it has every write that was acknowledged before.
            if let Some(replica) = self.machines.replica(machine.group.id) {
                replica.until_current(&machine.host, self.directory.deadline(timeout)).await?;
            }
        }
        let slot = self.machines.trial_room().enter().await?;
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
        let directory = host.directory.current();
        if !directory.active().any(|active| active.id == host.id()) {
            let message = "this host is draining, and gets no new replicas: restore through another one";
            return Err(Refusal::new(Cause::NotChanged, message).into());
        }
        if name.is_empty() {
            return Err(Refusal::bad_call("the request has no name for the new machine").into());
        }
        if directory.machine(&name).is_some() {
            let message = format!("the machine {name:?} already exists: name another one");
            return Err(Refusal::new(Cause::NotChanged, message).into());
        }
        let restored = Restored::receive(host, (data, replaced_index), stream).await?;
        // If the client leaves now, this ends all the same: a machine may have been created, and need the files.
        let service = self.clone();
        let created =
            tokio::spawn(async move { service.create_restored(&who, restored, (name, replicas), timeout).await });
        let created = created.await.map_err(|e| Refusal::defect("the restoration panicked").caused_by(e))?;
        Ok(Response::new(info(&created?)))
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
        Ok(Response::new(select::select(&self.machines.sql_turn, machine, request.into_inner(), timeout).await?))
    }
}

impl MachinesService {
    /// Creates a machine with the state of a backup.
    async fn create_restored(
        &self,
        who: &Who,
        restored: Restored,
        (name, replicas): (String, u32),
        timeout: Option<Duration>,
    ) -> Result<MachineRecord, Refusal> {
        let host = &self.machines.shared().host;
        let unreadable = |e: std::io::Error| Refusal::defect("a module of the backup cannot be read").caused_by(e);
        for (digest, file) in &restored.modules {
            let bytes = tokio::fs::read(file).await.map_err(unreadable)?;
            store_in_directory(host, &self.directory, digest, bytes.into(), timeout).await?;
            let _ = host.directory.subscribe().wait_for(|state| state.offers_module(digest)).await;
            tokio::fs::remove_file(file).await.map_err(unreadable)?;
        }
        let (machines, folder) = (self.machines.clone(), restored.folder().to_owned());
        let checked = tokio::task::spawn_blocking(move || machines.check_backup(&folder)).await;
        let checked = checked.map_err(|e| Refusal::defect("the check of the backup panicked").caused_by(e))?;
        checked.map_err(|e| Refusal::bad_call("this host cannot run the machine in the backup").caused_by(e))?;
        let create =
            CreateMachine { name, replicas, founder: host.id(), restored: restored.name(), down: self.hosts_down() };
        // Even if this host stops now, the machine may be created, and need the files.
        let folder = restored.keep();
        let created = self.change(who, Change::CreateMachine(create), timeout).await;
        if created.as_ref().is_err_and(|refusal| refusal.applied == Applied::No) {
            let _ = tokio::fs::remove_dir_all(folder).await;
        }
        let created = created?;
        // It begins as a group of one, which elects itself.
        self.until_it_runs(&created, timeout, |replica| replica.group.leader() != 0).await;
        let patience = if who.may(host, Permission::Inspect, &created.name) { COPIES_PATIENCE } else { COPY_TIME_MAX };
        let patience = timeout.map_or(patience, |timeout| patience.min(timeout / 4));
        until_record(host, created.group, patience, |record| !record.awaits_copies).await;
        Ok(host.directory.current().machines.get(&created.group).map_or(created, |now| MachineRecord::clone(now)))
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
