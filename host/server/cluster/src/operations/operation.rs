//! Creates, restores, renames and drops machines. Owns the steps around the directory's command: what is checked
//! before, what a client may rely on when it has the answer, and what continues if the client leaves.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, Stream};
use prost::Message as _;
use telegraft_directory::{
    ClusterFeature, FORMER_NAMES_MAX, Permission, command_for_tenant, has_replica, machine_name_mistake,
};
use telegraft_machine::origin_id;
use telegraft_proto::{
    internal::{
        CreateMachine, DropMachine, MachineRecord, RenameMachine, Source, begin_sealing::Change as Unnaming,
        directory_command::Body as Change,
    },
    v1::{
        self, AwaitSettings, DescribeModule, RestoreMachine, modules_client::ModulesClient,
        settings_client::SettingsClient,
    },
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_member::{
    calling::{identity::request_with_identity, refusals},
    host::state::HostState,
};
use telegraft_server_replica::Replica;
use telegraft_wasm::Compiler;
use tonic::Code;

use super::replacing;
use crate::{
    activations::changes::{check_restored_module, store_in_directory},
    levels::{check_at_least, check_feature},
    machines::{
        DirectoryHandle, Forwarding, MachineResolver, Machines, RunningMachines,
        failover::{Attempt, Effect},
        inheritance::until_inherited,
        initial_config::InitialConfig,
        rebuild::COPY_TIME_MAX,
        resolved::until_record,
        restores::StagedRestore,
        sealing::{self, Sealer},
    },
    modules::stored::DirectoryModules,
};

/// Interval at which a host checks whether a machine that was just created runs on it.
const PAUSE: Duration = Duration::from_millis(10);
/// How long a creation waits for the new machine's first leader. The machine exists without one too.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
/// How long a restoration waits until the machine takes writes, if the client can follow that in the list.
const COPIES_WAIT: Duration = Duration::from_secs(5);

/// Maximum length of an origin, in bytes.
const ORIGIN_BYTES_MAX: usize = 20;

/// The handles that operations need. Cheap to clone.
#[derive(Clone)]
pub struct MachineOperations {
    host: Arc<HostState>,
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    resolver: MachineResolver,
    forwarding: Forwarding,
    sealer: Sealer,
    compiler: Compiler,
    modules: Arc<DirectoryModules>,
}

impl MachineOperations {
    /// Takes the handles that operations need.
    pub fn new(machines: &Machines) -> Self {
        let Machines { host, directory, running, resolver, forwarding, compiler, modules, shared, .. } = machines;
        Self {
            host: host.clone(),
            directory: directory.clone(),
            running: running.clone(),
            resolver: resolver.clone(),
            forwarding: forwarding.clone(),
            sealer: Sealer {
                directory: directory.clone(),
                running: running.clone(),
                forwarder: shared.forward.clone(),
            },
            compiler: compiler.clone(),
            modules: modules.clone(),
        }
    }

    /// Begins the operation of one request.
    pub fn begin(&self, who: Who, timeout: Option<Duration>) -> Operation {
        Operation { handles: self.clone(), who, timeout }
    }
}

/// One request that changes the cluster's machines. Its caller has the permissions for it.
pub struct Operation {
    handles: MachineOperations,
    /// The caller.
    pub who: Who,
    /// The caller's time limit, which each step gets anew.
    pub timeout: Option<Duration>,
}

/// Refuses to restore a machine as `name`, before its backup is received.
fn check_restore(host: &HostState, name: &str) -> Result<(), Refusal> {
    let directory = host.directory.current();
    if !directory.active_hosts().any(|active| active.id == host.id()) {
        let message = "this host is draining, and gets no new replicas: restore through another one";
        return Err(Refusal::new(Cause::PreconditionFailed, message));
    }
    if name.is_empty() {
        return Err(Refusal::bad_call("the request has no name for the new machine"));
    }
    if directory.machine(name).is_some() {
        return Err(Refusal::new(
            Cause::PreconditionFailed,
            format!("the machine {name:?} already exists: name another one"),
        ));
    }
    Ok(())
}

impl Operation {
    /// Creates a machine, with the module, the limits and the own settings of the machine `from` unless that is empty.
    /// Otherwise it gets what its templates have.
    pub async fn create(&self, request: v1::CreateMachine) -> Result<MachineRecord, Refusal> {
        let v1::CreateMachine { name, replicas, from, own_module } = request;
        let host = &self.handles.host;
        let timeout = self.timeout;
        // Read this first, so that nothing is created if the other machine does not exist.
        let copied = if from.is_empty() {
            None
        } else {
            Some(InitialConfig::copied_from(&self.handles.resolver.resolve_for_reading(&from).await?.machine, &name)?)
        };
        let own_module =
            (own_module || copied.is_some()) && host.directory.current().supports(ClusterFeature::Templates);
        let create =
            CreateMachine { name, replicas, down: host.hosts_to_avoid(), own_module, ..CreateMachine::default() };
        let created = self.change(Change::CreateMachine(create)).await?;
        self.until_known(created.group).await;
        // Until its first turn, the replica would be taken for one that does not vote.
        self.until_it_runs(&created, timeout, |replica| !replica.group.members().voters.is_empty()).await;
        // Otherwise a client could create machines faster than they elect their leaders.
        let election_wait = timeout.map_or(ELECTION_WAIT, |timeout| ELECTION_WAIT.min(timeout / 2));
        self.until_it_runs(&created, Some(election_wait), |replica| replica.group.leader() != 0).await;
        let has_template = created.takes_module || host.directory.current().template_limits(&created.name).is_some();
        // The new machine is set up from the first of these sources that exists: the machine that it copies, its
        // templates, or the cluster's default limits.
        let (setup, done) = match (copied, InitialConfig::from_cluster_defaults(host)) {
            (Some(copied), _) => (
                format!("like {from}"),
                copied.apply(&self.handles.resolver, &self.handles.forwarding, &self.who, &created.name, timeout).await,
            ),
            _ if has_template => {
                ("by its template".to_owned(), until_templates_applied(&self.handles, &created, timeout).await)
            }
            (None, Some(defaults)) => (
                "with the default limits".to_owned(),
                defaults
                    .apply(&self.handles.resolver, &self.handles.forwarding, &self.who, &created.name, timeout)
                    .await,
            ),
            (None, None) => return Ok(created),
        };
        if let Err(refusal) = done {
            // Another client may already have written to it, so it is not dropped here.
            let name = &created.name;
            let why = &refusal.message;
            let message = format!("the machine {name} was created, but it could not be set up {setup}: {why}");
            return Err(Refusal { message, applied: AppliedStatus::Unknown, ..refusal });
        }
        Ok(created)
    }

    /// Receives a backup, and creates a machine with its state.
    pub async fn restore<E: From<Refusal>>(
        self,
        first: RestoreMachine,
        rest: impl Stream<Item = Result<RestoreMachine, E>> + Unpin,
    ) -> Result<MachineRecord, E> {
        let RestoreMachine { name, replicas, data, replaced_index, hold_alarms, origin, former_names, holds_incoming } =
            first;
        let host = &self.handles.host;
        check_restore(host, &name)?;
        let mut level = host.directory.current().level;
        if !ClusterFeature::Calls.is_enabled_at(level) {
            level = self.handles.directory.current_state(self.deadline()).await?.level;
        }
        if hold_alarms {
            // A leader of an earlier release would fire them.
            check_feature(ClusterFeature::Calls, level, "a restore that holds alarms")?;
        }
        let restored = StagedRestore::receive(host, data, replaced_index, rest).await?;
        // The origin and the former names come from the backup or the request, so they are not trusted: invalid ones
        // are left out.
        let origin = [&restored.source.origin, &origin]
            .into_iter()
            .find(|one| origin_id(one) != 0 && one.len() <= ORIGIN_BYTES_MAX);
        let source =
            Source { origin: origin.cloned().unwrap_or_default(), index: restored.source.index, holds_incoming };
        let former_names = former_names.into_iter().take(FORMER_NAMES_MAX).chain([restored.former_name.clone()]);
        let former_names = former_names.filter(|name| machine_name_mistake(name).is_none()).collect();
        let mark =
            if ClusterFeature::Calls.is_enabled_at(level) { Some(restored.mark(host.clone()).await?) } else { None };
        let alarm_hold = if hold_alarms { mark } else { None };
        let command = CreateMachine {
            name,
            replicas,
            alarm_hold,
            source: Some(source),
            former_names,
            ..CreateMachine::default()
        };
        // Spawned, so that a client that disconnects cannot cancel it: the machine may have been created already, and
        // need the files.
        let created = spawn_request_task(async move { self.create_restored(restored, command).await });
        Ok(created.await.map_err(|e| Refusal::defect("the restoration panicked").caused_by(e))??)
    }

    /// Stores the modules of a received backup, checks that this cluster can run its machine, and has the directory
    /// create the machine. Then waits for a limited time until the machine takes writes.
    async fn create_restored(&self, restored: StagedRestore, command: CreateMachine) -> Result<MachineRecord, Refusal> {
        let host = &self.handles.host;
        let timeout = self.timeout;
        let unreadable = |e: std::io::Error| Refusal::defect("a module of the backup cannot be read").caused_by(e);
        for (digest, file) in &restored.modules {
            let bytes = tokio::fs::read(file).await.map_err(unreadable)?;
            let bytes = bytes::Bytes::from(bytes);
            check_restored_module(host, &self.handles.compiler, &bytes).await?;
            store_in_directory(host, &self.handles.directory.replica.writes, digest, bytes, timeout).await?;
            let _ = host.directory.subscribe().wait_for(|state| state.offers_module(digest)).await;
            tokio::fs::remove_file(file).await.map_err(unreadable)?;
        }
        let compiler = self.handles.compiler.clone();
        let modules = self.handles.modules.clone();
        let folder = restored.folder().to_owned();
        let check = move || telegraft_machine::check_restored_folder(&compiler, &*modules, &folder);
        let checked = tokio::task::spawn_blocking(check).await;
        let checked = checked.map_err(|e| Refusal::defect("the check of the backup panicked").caused_by(e))?;
        let needed_level =
            checked.map_err(|e| Refusal::bad_call("this host cannot run the machine in the backup").caused_by(e))?;
        let mut level = host.directory.current().level;
        // This host's directory may be behind, so a level that seems too low is confirmed first.
        if !ClusterFeature::CallPeers.is_enabled_at(level) || level < needed_level {
            level = self.handles.directory.current_state(self.deadline()).await?.level;
        }
        // Hosts of an earlier release would have other digests, and halt at a change of these tables.
        check_at_least(needed_level, level, "a backup of a machine with settings, calls, imports or files")?;
        let command = if ClusterFeature::CallPeers.is_enabled_at(level) {
            command
        } else {
            CreateMachine { source: None, former_names: Vec::new(), ..command }
        };
        let create =
            CreateMachine { founder: host.id(), restored: restored.name(), down: host.hosts_to_avoid(), ..command };
        // From here on the files must stay even if this host stops, because the machine may be created. They are
        // removed only after a refusal that certainly had no effect.
        let folder = restored.keep();
        let created = self.change(Change::CreateMachine(create)).await;
        if created.as_ref().is_err_and(|refusal| refusal.applied == AppliedStatus::No) {
            let _ = tokio::fs::remove_dir_all(folder).await;
        }
        let created = created?;
        // A restored machine begins as a group of one, so this host elects itself.
        self.until_it_runs(&created, timeout, |replica| replica.group.leader() != 0).await;
        // A caller that cannot inspect the machine cannot watch the copies arrive, so the answer waits for them.
        let can_follow = self.who.may(host, Permission::Inspect, &created.name);
        let copies_wait = if can_follow { COPIES_WAIT } else { COPY_TIME_MAX };
        let copies_wait = timeout.map_or(copies_wait, |timeout| copies_wait.min(timeout / 4));
        until_record(host, created.group, copies_wait, |record| !record.awaits_copies).await;
        Ok(host.directory.current().machines.get(&created.group).map_or(created, |now| MachineRecord::clone(now)))
    }

    /// Drops or renames a machine, after those that lose their names are sealed. Returns the record of a renamed one,
    /// and warnings for people.
    pub async fn drop_or_rename(
        self,
        change: Unnaming,
        force: bool,
    ) -> Result<(MachineRecord, Option<String>), Refusal> {
        let command = |change, sealed| match change {
            Unnaming::Drop(dropped) => Change::DropMachine(DropMachine { sealed, ..dropped }),
            Unnaming::Rename(rename) => Change::RenameMachine(RenameMachine { sealed, ..rename }),
        };
        // Spawned, so that a client that disconnects cannot leave a machine sealed, which would then serve nobody.
        let work = async move {
            let sealed = match self.handles.sealer.seal(change.clone(), force, self.deadline()).await {
                Ok(sealed) => sealed,
                Err(refusal) => return Err(self.explain(refusal, &command(change, None)).await),
            };
            let changed = self.change(command(change, sealed.fences.clone())).await;
            let is_refused = changed.as_ref().is_err_and(|refusal| refusal.applied == AppliedStatus::No);
            if is_refused && let Some(fences) = sealed.fences {
                let directory = self.handles.directory.replica.writes.clone();
                spawn_request_task(async move { sealing::undo(&directory, fences.fences).await });
            }
            let changed = changed?;
            if changed.named_at > 0 && sealed.warning.is_none() {
                // Waiting here gives the machine's alarms the settings of its new name at once. If that fails, the
                // first call by the new name has the machine take them.
                self.handles.host.directory.wait_until(self.deadline(), |state| state.index >= changed.named_at).await;
                let _ = until_templates_applied(&self.handles, &changed, Some(ELECTION_WAIT)).await;
            }
            Ok((changed, sealed.warning))
        };
        spawn_request_task(work).await.map_err(|e| Refusal::defect("the change panicked").caused_by(e))?
    }

    /// The name of the machine that a change would drop, if any. Call this before [`Self::drop_or_rename`].
    ///
    /// # Errors
    ///
    /// Fails if the change replaces a machine by one that cannot take its place yet.
    pub async fn check_drop_or_rename(&self, change: &Unnaming) -> Result<Option<String>, Refusal> {
        Ok(match change {
            Unnaming::Drop(dropped) => Some(dropped.name.clone()),
            Unnaming::Rename(rename) if rename.replace => {
                replacing::check(&self.handles.running, &rename.name).await?;
                (rename.to != rename.name).then(|| rename.to.clone())
            }
            Unnaming::Rename(_) => None,
        })
    }

    fn deadline(&self) -> Instant {
        self.handles.directory.replica.writes.deadline(self.timeout)
    }

    /// Has the directory change a machine. Returns the machine's record; it is empty if the reply has none.
    async fn change(&self, body: Change) -> Result<MachineRecord, Refusal> {
        let command = command_for_tenant(self.who.actor(), String::new(), self.who.fence(), body.clone());
        match self.handles.directory.replica.writes.submit(command, self.deadline()).await {
            Ok((_, reply)) => MachineRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e)),
            Err(refusal) => Err(self.explain(refusal, &body).await),
        }
    }

    /// If the directory has refused a change because a name is missing or taken, adds who has last changed that
    /// machine.
    async fn explain(&self, refusal: Refusal, change: &Change) -> Refusal {
        let host = &self.handles.host;
        // The name that must exist, and the one that must not.
        let (old, new) = match change {
            Change::CreateMachine(create) => ("", &*create.name),
            Change::DropMachine(dropped) => (&*dropped.name, ""),
            Change::RenameMachine(rename) => (&*rename.name, &*rename.to),
            _ => Default::default(),
        };
        match refusal.cause.code() {
            Code::NotFound if !old.is_empty() => match self.describe_last_change(old).await {
                Some(changer) => Refusal { message: format!("there is no machine {old}: {changer}"), ..refusal },
                // The directory suggests names which the caller may not know.
                None if host.live_settings().access.required => host.unknown_machine(old),
                None => refusal,
            },
            Code::AlreadyExists => match self.describe_last_change(new).await {
                Some(changer) => Refusal { message: format!("{}: {changer}", refusal.message), ..refusal },
                None => refusal,
            },
            _ => refusal,
        }
    }

    /// Says who has last changed a machine, if the caller may read the audit log.
    async fn describe_last_change(&self, name: &str) -> Option<String> {
        if !self.who.may_everywhere(&self.handles.host, Permission::Audit) {
            return None;
        }
        self.handles.directory.current_state(self.deadline()).await.ok()?.who_changed(name)
    }

    /// Waits until this host knows of a new machine, for which the client may send its next call.
    async fn until_known(&self, group: u64) {
        self.handles.host.directory.wait_until(self.deadline(), |state| state.machines.contains_key(&group)).await;
    }

    /// Waits until a new machine runs on this host, to which the client may send its next call. Does not wait for one
    /// that is on other hosts.
    async fn until_it_runs(
        &self,
        created: &MachineRecord,
        timeout: Option<Duration>,
        ready: impl Fn(&Replica) -> bool,
    ) {
        let deadline = self.handles.directory.replica.writes.deadline(timeout);
        let here = has_replica(created, self.handles.host.id());
        while here
            && !self.handles.running.replica(created.group).is_some_and(|replica| ready(&replica))
            && Instant::now() < deadline
        {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Waits until a machine that was just created has what its templates give it, wherever it runs.
async fn until_templates_applied(
    handles: &MachineOperations,
    created: &MachineRecord,
    timeout: Option<Duration>,
) -> Result<(), Refusal> {
    let host = &handles.host;
    let machine = created.name.clone();
    let Some(peer) = handles.forwarding.forwarding_target(&machine, false) else {
        let machine = handles.resolver.resolve_for_calls(&machine).await?;
        let deadline = handles.directory.replica.writes.deadline(timeout);
        until_inherited(host, &machine.group, &machine.reader, deadline).await?;
        return machine.until_set_up(deadline).await;
    };
    let send = |attempt: Attempt| {
        let machine = machine.clone();
        let channel = attempt.peer.channel.clone();
        async move {
            if created.takes_module {
                let request = request_with_identity(host, DescribeModule { machine }, attempt.timeout);
                ModulesClient::new(channel).max_decoding_message_size(usize::MAX).describe(request).await.map(drop)
            } else {
                let request = request_with_identity(host, AwaitSettings { machine, version: 0 }, attempt.timeout);
                SettingsClient::new(channel).wait(request).await.map(drop)
            }
        }
        .boxed()
    };
    let waited = handles.forwarding.failover(&machine, Effect::Read, timeout).run(peer, send).await;
    waited.map_err(|status| refusals::for_client(&status))
}
