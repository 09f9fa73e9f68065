//! `telegraft.v1.Machines`: creates, lists, renames and drops machines, changes their limits (through the log), and
//! shows their history.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{ACCESS_LEVEL, CONDITIONS_LEVEL, DIRECTORY_GROUP, Permission, command_by, has_replica};
use telegraft_machine::{HistoryPart, HistoryRecord, Limits, MachineReader, ModuleRecord};
use telegraft_proto::{
    internal::{
        self, Command, CreateMachine, DropMachine, MachineRecord, ModuleChunk, RenameMachine, SetLimits, command::Body,
        directory_command::Body as Change,
    },
    v1::{
        self, ActivateModule, BackupMachine, Consistency, DetailPart, DroppedMachine, GetHistory, GetLimits,
        HistoryEntry, ListMachines, MachineHistory, MachineInfo, MachineLimits, MachineList, RebuildMachine,
        RebuiltMachine, RestoreMachine, SelectRows, SelectedRows, SetMachineLimits, TakeSnapshot, TakenSnapshot,
        UploadModule, detail_part, machines_client::MachinesClient, machines_server::Machines as MachinesApi,
        modules_client::ModulesClient,
    },
};
use tonic::{Code, Request, Response, Status, Streaming, transport::Channel};

use super::{
    audit::Action,
    backup::{self, Restored},
    client::Calls,
    modules::store_in_directory,
    native::consistency,
    replacing,
    request::{read_blocking, timeout},
    select,
};
use crate::server::{
    access::who::{Scope, Who},
    calls::writes::Writes,
    machines::{Machine, Machines, rebuild, replica::Replica, snapshots},
    peers::{
        identity::{introduce, is_introduced},
        refusals,
    },
    state::refusal::{Applied, Cause, Refusal},
};

/// Interval at which a host checks whether a machine that was just created runs on it.
const PAUSE: Duration = Duration::from_millis(10);

/// Maximum time for which a client waits until data has been copied.
const COPY_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Bytes of a module in one message to another host.
const UPLOAD_BYTES: usize = 256 << 10;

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
}

impl MachinesService {
    /// Has the directory change a machine. Returns the machine's record; it is empty if the reply has none.
    async fn change(&self, who: &Who, body: Change, timeout: Option<Duration>) -> Result<MachineRecord, Refusal> {
        let command = command_by(who.actor_in(&self.machines.shared().host), body);
        let (_, reply) = self.directory.submit(command, self.directory.deadline(timeout)).await?;
        MachineRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))
    }

    /// Replaces the directory's refusal of an unknown machine, which suggests names that the caller may not know.
    fn without_other_names(&self, refusal: Refusal, name: &str) -> Refusal {
        let host = &self.machines.shared().host;
        let hides = host.settings.access.required && refusal.cause.code() == Code::NotFound;
        if hides { host.unknown_machine(name) } else { refusal }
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
        if let Some(why) = directory.group.halted() {
            let message = format!("the cluster's directory has halted on this host; ask another host. {why}");
            return Err(Refusal::new(Cause::Halted, message));
        }
        directory.until_current(host, self.directory.deadline(timeout)).await
    }

    /// The hosts that a new machine should avoid, if all hosts understand that.
    fn hosts_down(&self) -> Vec<u64> {
        let host = &self.machines.shared().host;
        let is_understood = host.directory.current().level >= CONDITIONS_LEVEL;
        host.peers().iter().filter(|(_, (peer, _))| is_understood && !peer.connected()).map(|(id, _)| *id).collect()
    }

    /// A request to another host.
    fn introduced<T>(&self, message: T, timeout: Option<Duration>) -> Request<T> {
        let mut request = Request::new(message);
        introduce(&mut request, &self.machines.shared().host);
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        request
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

/// What a new machine gets from another one: its active module and its limits.
struct Template {
    limits: Limits,
    module: Option<ModuleRecord>,
    reader: MachineReader,
}

impl Template {
    fn of(machine: &Machine) -> Result<Self, Refusal> {
        let (_, limits, _) = read_blocking(|| machine.reader.limits())?;
        let module = machine.reader.active().map(|active| active.record.clone());
        Ok(Self { limits, module, reader: machine.reader.clone() })
    }

    /// Gives a new machine the limits, and then the module, whose `init` may need them.
    async fn apply(self, service: &MachinesService, name: &str, timeout: Option<Duration>) -> Result<(), Refusal> {
        if let Some(peer) = service.machines.elsewhere(name, false) {
            let applied = self.apply_elsewhere(service, peer.channel.clone(), name, timeout).await;
            return applied.map_err(|status| refusals::of_status(&status));
        }
        let calls = Calls(service.machines.named(name).await?);
        let set = SetLimits { limits: Some(self.limits.into()) };
        let command = Command { body: Some(Body::SetLimits(set)), ..Command::default() };
        let deadline = calls.writes.deadline(timeout);
        let (index, _) = calls.writes.submit(command, deadline).await?;
        // This host checks the module's size against them.
        calls.wait_for(index, deadline).await;
        let Some(record) = self.module else { return Ok(()) };
        let head = ModuleChunk {
            digest: Bytes::copy_from_slice(&record.digest.0),
            size: record.size,
            name: record.name,
            version: record.version,
            schema: record.schema,
            ..ModuleChunk::default()
        };
        let bytes = || read_blocking(|| self.reader.module_bytes(&record.digest)).map(Bytes::from);
        calls.replicate_module(&service.directory, &head, bytes, timeout).await?;
        calls.activate_module(record.digest, record.reuse, timeout).await.map(drop)
    }
}

impl Template {
    /// The same for a machine without a replica on this host.
    async fn apply_elsewhere(
        self,
        service: &MachinesService,
        channel: Channel,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<(), Status> {
        let limits = Some(to_client(self.limits));
        let set = service.introduced(SetMachineLimits { machine: name.to_owned(), limits }, timeout);
        MachinesClient::new(channel.clone()).set_limits(set).await?;
        let Some(record) = self.module else { return Ok(()) };
        let bytes = read_blocking(|| self.reader.module_bytes(&record.digest))?;
        let parts: Vec<_> = bytes.chunks(UPLOAD_BYTES).map(|part| part.to_vec().into()).collect();
        let parts = parts.into_iter().map({
            let machine = name.to_owned();
            move |data| UploadModule { machine: machine.clone(), data }
        });
        let mut modules = ModulesClient::new(channel);
        modules.upload(service.introduced(tokio_stream::iter(parts), timeout)).await?;
        let (digest, reuse) = (record.digest.to_string(), record.reuse);
        let activate = ActivateModule { machine: name.to_owned(), digest, reuse };
        modules.activate(service.introduced(activate, timeout)).await.map(drop)
    }
}

fn info(record: &MachineRecord) -> MachineInfo {
    let MachineRecord { name, group, replicas, voters, .. } = record.clone();
    MachineInfo { name, group, replicas, voters }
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
            let mut request = self.introduced(v1::CreateMachine { name, replicas, from }, timeout);
            who.forward(request.metadata_mut());
            let created = MachinesClient::new(peer.channel.clone()).create(request).await?;
            self.until_known(created.get_ref().group, timeout).await;
            return Ok(created);
        }
        // Read this first, so that nothing is created if the other machine does not exist.
        let template = if from.is_empty() { None } else { Some(Template::of(&*self.machines.named(&from).await?)?) };
        let create = CreateMachine { name, replicas, down: self.hosts_down(), ..CreateMachine::default() };
        let created = self.change(&who, Change::CreateMachine(create), timeout).await?;
        self.until_known(created.group, timeout).await;
        // Until its first turn, the replica would be taken for one that does not vote.
        self.until_it_runs(&created, timeout, |replica| !replica.group.members().voters.is_empty()).await;
        if let Some(template) = template
            && let Err(refusal) = template.apply(self, &created.name, timeout).await
        {
            // Another client may already have written to it, so it is not dropped here.
            let message = format!("the machine {} was created, but it could not be set up like {from}", created.name);
            return Err(Refusal::new(refusal.cause.clone(), message)
                .with_applied(Applied::Unknown)
                .caused_by(refusal)
                .into());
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
        let name = request.into_inner().name;
        let dropped = self.change(&who, Change::DropMachine(DropMachine { name: name.clone() }), timeout).await;
        dropped.map_err(|refusal| self.without_other_names(refusal, &name))?;
        Ok(Response::new(DroppedMachine {}))
    }

    async fn rename(&self, request: Request<v1::RenameMachine>) -> Result<Response<MachineInfo>, Status> {
        let timeout = timeout(request.metadata());
        let who = self.permit(&request, Permission::Machines, &request.get_ref().name)?;
        self.permit(&request, Permission::Machines, &request.get_ref().to)?;
        let v1::RenameMachine { name, to, replace } = request.into_inner();
        if replace {
            replacing::check(&self.machines, &name).await?;
        }
        let renamed =
            self.change(&who, Change::RenameMachine(RenameMachine { name: name.clone(), to, replace }), timeout).await;
        Ok(Response::new(info(&renamed.map_err(|refusal| self.without_other_names(refusal, &name))?)))
    }

    async fn limits(&self, request: Request<GetLimits>) -> Result<Response<MachineLimits>, Status> {
        self.permit(&request, Permission::Inspect, &request.get_ref().machine)?;
        let machine = self.machines.named(&request.get_ref().machine).await?;
        let _turn = machine.host.ports.bounds.begin_inspection().await?;
        let (index, limits, used) = read_blocking(|| machine.reader.limits())?;
        Ok(Response::new(answer(index, limits, used)))
    }

    async fn set_limits(&self, request: Request<SetMachineLimits>) -> Result<Response<MachineLimits>, Status> {
        let who = self.permit(&request, Permission::Machines, &request.get_ref().machine)?;
        let timeout = timeout(request.metadata());
        let SetMachineLimits { machine, limits } = request.into_inner();
        let calls = Calls(self.machines.named(&machine).await?);
        calls.check_not_halted()?;
        let asked = limits.unwrap_or_default();
        check(&asked)?;
        let set = SetLimits { limits: Some(to_internal(&asked)) };
        let command = Command { body: Some(Body::SetLimits(set)), ..Command::default() };
        let deadline = calls.writes.deadline(timeout);
        let set =
            fields(&asked).into_iter().filter(|(_, value)| *value > 0).map(|(name, value)| format!("{name}={value}"));
        let action =
            Action { who: &who, name: "machine.limits", machine: &machine, detail: set.collect::<Vec<_>>().join(", ") };
        let submitted = calls.writes.submit(command, deadline);
        let (index, reply) = action.audited((&calls.host, &self.directory), timeout, submitted).await?;
        let in_force = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        calls.wait_for(index, deadline).await;
        let (_, _, used) = read_blocking(|| calls.reader.limits())?;
        Ok(Response::new(answer(index, Limits::from(&in_force), used)))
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
        let machine = self.machines.named(&request.get_ref().machine).await?;
        // If the log of the only voter is damaged, its database is all that can be saved.
        let members = machine.group.members();
        let is_only_voter = members.voters == [machine.host.id()] && members.voters_outgoing.is_empty();
        if !(machine.group.has_forked() && is_only_voter) {
            Calls(machine.clone()).check_not_halted()?;
            if let Some(why) = machine.group.unsettled() {
                return Err(Refusal::new(Cause::Unsettled, why).into());
            }
            // So that it has every write that was acknowledged before.
            if let Some(replica) = self.machines.replica(machine.group.id) {
                replica.until_current(&machine.host, self.directory.deadline(timeout)).await?;
            }
        }
        let slot = self.machines.trial_room().enter().await?;
        let name = machine.host.machine_name(machine.group.id);
        Ok(Response::new(backup::send(machine, name, slot)))
    }

    async fn restore(&self, request: Request<Streaming<RestoreMachine>>) -> Result<Response<MachineInfo>, Status> {
        let _upload = self.machines.shared().host.ports.bounds.begin_upload()?;
        let timeout = timeout(request.metadata());
        let (who, mut stream) = (Who::of(request.extensions()), request.into_inner());
        let RestoreMachine { name, replicas, data } = stream.message().await?.unwrap_or_default();
        let host = &self.machines.shared().host;
        who.permit(host, Permission::Restore, &name)?;
        let directory = host.directory.current();
        // The backup may have a module of a contract that older hosts cannot run.
        if directory.level < ACCESS_LEVEL {
            let message = "a machine can be restored when all hosts of the cluster run this version";
            return Err(Refusal::new(Cause::NotChanged, message).into());
        }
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
        let restored = Restored::receive(host, data, stream).await?;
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
        let (info, existed) = snapshots::take_now(&self.machines, machine).await?;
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
        Ok(created)
    }
}

/// Refuses a request that sets no limit, or a limit outside its range. Without this check the machine would silently
/// correct the value.
fn check(asked: &v1::Limits) -> Result<(), Refusal> {
    if *asked == v1::Limits::default() {
        return Err(Refusal::bad_call("the request sets no limit: set at least one to a value greater than 0"));
    }
    let (min, max) = (to_client(Limits::MIN), to_client(Limits::MAX));
    let bounds = fields(&min).into_iter().zip(fields(&max));
    let wrong: Vec<String> = fields(asked)
        .into_iter()
        .zip(bounds)
        .filter_map(|((name, asked), ((_, least), (_, most)))| match asked {
            0 => None,
            _ if asked > most => Some(format!("{name} can be at most {most}, but {asked} was requested")),
            _ if asked < least => Some(format!("{name} must be at least {least}, but {asked} was requested")),
            _ => None,
        })
        .collect();
    if wrong.is_empty() { Ok(()) } else { Err(Refusal::bad_call(wrong.join("; "))) }
}

fn answer(index: u64, limits: Limits, used: u64) -> MachineLimits {
    MachineLimits {
        limits: Some(to_client(limits)),
        max: Some(to_client(Limits::MAX)),
        default: Some(to_client(Limits::DEFAULT)),
        database_bytes_used: used,
        index,
    }
}

/// Converts between the clients' `Limits` message and the log's, which have the same fields. The macro names every
/// field, so the compiler reports one that is missing.
macro_rules! same_in_both {
    ($($field:ident),+) => {
        fn fields(limits: &v1::Limits) -> Vec<(&'static str, u64)> {
            vec![$((stringify!($field), limits.$field)),+]
        }

        fn to_client(limits: Limits) -> v1::Limits {
            let internal::Limits { $($field),+ } = limits.into();
            v1::Limits { $($field),+ }
        }

        fn to_internal(asked: &v1::Limits) -> internal::Limits {
            let v1::Limits { $($field),+ } = *asked;
            internal::Limits { $($field),+ }
        }
    };
}

same_in_both!(
    fuel,
    memory_bytes,
    sql_steps,
    rows,
    result_bytes,
    reply_bytes,
    value_bytes,
    database_bytes,
    module_bytes
);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_above_the_maximum_is_named_with_both_figures() {
        let asked = v1::Limits { fuel: Limits::MAX.fuel + 1, rows: 1, ..v1::Limits::default() };
        let refused = check(&asked).unwrap_err();
        assert_eq!(refused.cause, Cause::BadCall);
        let most = Limits::MAX.fuel;
        let expected = format!("fuel can be at most {most}, but {} was requested", most + 1);
        assert!(refused.message.contains(&expected) && !refused.message.contains("rows"), "{refused:?}");
        assert!(check(&to_client(Limits::MAX)).is_ok());
        assert!(check(&v1::Limits::default()).is_err(), "nothing to change");
        let refused = check(&v1::Limits { value_bytes: 1000, ..v1::Limits::default() }).unwrap_err();
        assert!(refused.message.contains("value_bytes must be at least 262144"), "{refused:?}");
    }

    #[test]
    fn no_limit_is_lost_in_conversion() {
        let all = to_client(Limits::MAX);
        assert!(fields(&all).iter().all(|(_, value)| *value > 0));
        assert_eq!(to_client(Limits::from(&to_internal(&all))), all);
    }
}
