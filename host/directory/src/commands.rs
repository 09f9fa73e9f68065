//! The directory's commands: what each of them changes, and why it may be refused. A refused command changes nothing.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection, limits::MODULE_BYTES_MAX};
use telegraft_proto::internal::{
    AccessRecord, AdmitHost, BalanceReplicas, BalancedReplicas, CreateMachine, DirectoryCommand, DropMachine,
    EndLogins, Fences, FoundCluster, HostRecord, HostState, MachineRecord, RemoveModule, RenameMachine, RevisionFence,
    RuleKind, SetHostState, StoreModule, begin_sealing::Change, directory_command::Body,
};
use telegraft_raft::NodeId;

use crate::{
    certificates::name_to_record,
    cluster_modules, configuration_changes, deployments,
    features::ClusterFeature,
    former_names, healing, holds,
    machine_names::{NAME_BYTES_MAX, machine_name_mistake},
    managed, managed_changes,
    placement::{balance, place_all, place_new, place_one, voter_count},
    restoration, restore_commands, restored_voters, resumption,
    roles::Permission,
    rollouts, sealing,
    state::{DIRECTORY_GROUP, MACHINES_MAX, MAIN_GROUP, MAIN_NAME, State, StoredModule},
    templates, webhooks,
};

/// Maximum number of voters of the directory's own group.
const DIRECTORY_REPLICAS: u32 = 5;
/// Default number of voters of a machine.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Maximum id that a host may request.
const HOST_ID_MAX: NodeId = 65_535;
/// Maximum number of similar names that the message about an unknown machine suggests.
const SUGGESTIONS_MAX: usize = 3;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// Applies the command of the entry at `state.index`. Returns `None` if only a newer version knows it.
pub(crate) fn apply(state: &mut State, command: DirectoryCommand) -> Option<Outcome> {
    let body = command.body?;
    if let Err(refused) = check_command_is_timely(state, &body, command.fence.as_ref()) {
        return Some(Err(refused));
    }
    Some(match body {
        Body::FoundCluster(found) => found_cluster(state, found),
        Body::AdmitHost(AdmitHost { host }) => admit_host(state, host.unwrap_or_default()),
        Body::SetHostState(set) => set_host_state(state, &set),
        Body::CreateMachine(create) => create_machine(state, create),
        Body::DropMachine(dropped) => drop_machine(state, &dropped),
        Body::RenameMachine(rename) => rename_machine(state, rename),
        Body::BeginSealing(begin) => {
            let needed = match begin.change? {
                Change::Drop(dropped) => check_drop(state, &dropped),
                Change::Rename(rename) => check_rename(state, &rename),
            };
            needed.map(|(_, needed)| sealing::begin(state, &needed))
        }
        Body::EndSealing(sealed) => sealing::end(state, &sealed),
        Body::ReportVoters(report) => {
            restored_voters::report(state, &report);
            Ok(Bytes::new())
        }
        Body::ResumeMachine(order) => resumption::resume(state, order),
        Body::StoreModule(chunk) => store_module(state, &chunk),
        Body::RemoveModule(remove) => remove_module(state, &remove),
        Body::NoteUpload(upload) => cluster_modules::note_upload(state, upload),
        Body::StartRollout(rollout) => rollouts::start(state, rollout),
        Body::ChangeRollout(change) => rollouts::change(state, &change),
        Body::ReportRollout(report) => Ok(rollouts::report(state, &report)),
        Body::BalanceReplicas(BalanceReplicas {}) => {
            let moved = u32::try_from(balance(state)).unwrap_or(u32::MAX);
            Ok(BalancedReplicas { moved }.encode_to_vec().into())
        }
        Body::FollowPlan(plan) => healing::apply_plan(state, &plan),
        Body::PauseHealing(pause) => Ok(healing::set_paused(state, pause)),
        Body::SetDefaultLimits(set) => {
            let limits = state.default_limits.get_or_insert_default();
            // Merging an encoded message sets only the fields that it contains.
            limits.merge(&*set.encode_to_vec()).ok()?;
            Ok(limits.encode_to_vec().into())
        }
        Body::PutAccess(record) => put_access(state, record),
        Body::RotateToken(rotation) => state.access.rotate(&rotation).map(|token| token.encode_to_vec().into()),
        Body::RemoveAccess(remove) => state.access.remove(remove.kind(), &remove.name).map(|()| Bytes::new()),
        Body::EndLogins(end) => end_logins(state, end),
        Body::ChangeRules(change) => state.change_rules(change, command.fence.as_ref()),
        Body::SubmitRevision(submitted) => deployments::submit(state, submitted, command.actor),
        Body::ReportRevision(report) => deployments::report(state, report),
        Body::ChangeTemplate(change) => templates::change(state, change),
        Body::DropTemplate(dropped) => templates::remove(state, &dropped.machines),
        Body::RestoreRecords(records) => Ok(restoration::restore(state, records)),
        Body::BeginRestore(begin) => restore_commands::begin(state, begin, command.actor),
        Body::EndRestore(end) => restore_commands::end(state, &end),
        Body::ChangeConfiguration(change) => configuration_changes::change(state, &change),
        Body::ChangeCertificates(change) => managed_changes::change(state, change.change?),
        Body::SetHold(set) => Ok(holds::set(state, set)),
        Body::CreateWebhook(webhook) => webhooks::create(state, webhook),
        Body::ChangeWebhook(change) => webhooks::change(state, change),
        Body::DropWebhook(dropped) => webhooks::remove(state, &dropped.name),
        Body::ReportWebhooks(progress) => {
            webhooks::report(state, progress.reports);
            Ok(Bytes::new())
        }
        // These change only the audit log, which sees every command.
        Body::BeginAction(_) | Body::EndAction(_) => Ok(Bytes::new()),
    })
}

/// Refuses a command that arrives before the cluster exists. Also refuses a step of a revision that is no longer being
/// deployed. `fence` names the revision of which the command is a step, if any.
fn check_command_is_timely(state: &State, body: &Body, fence: Option<&RevisionFence>) -> Result<(), Rejection> {
    if state.cluster_id.is_empty() && !matches!(body, Body::FoundCluster(_)) {
        return refuse(Code::FailedPrecondition, "the cluster has not been created");
    }
    match fence.filter(|fence| !state.accepts_steps_of(&fence.project, fence.number)) {
        // An action that began in time may still record its outcome in the audit log.
        Some(fence) if !matches!(body, Body::EndAction(_)) => Err(deployments::revision_ended_rejection(fence)),
        _ => Ok(()),
    }
}

/// Runs the command `PutAccess`, which stores a record of access control. The reply is empty.
fn put_access(state: &mut State, record: AccessRecord) -> Outcome {
    // Hosts of an earlier release refuse a permission that they do not know. All replicas must reach the same result,
    // so this host refuses it too until the cluster's level allows it.
    let is_early =
        |known: &Permission| known.level() > state.level && record.permissions.contains(&known.name().into());
    if let Some(early) = Permission::LISTED.into_iter().find(is_early) {
        let message = format!(
            "the permission `{early}` needs all hosts of the cluster to run this version: finish the upgrade first"
        );
        return refuse(Code::FailedPrecondition, message);
    }
    state.access.put(record).map(|()| Bytes::new())
}

fn end_logins(state: &mut State, end: EndLogins) -> Outcome {
    if state.rules.get(RuleKind::Project, "*", &end.project).is_none() {
        let name = telegraft_ports::truncate_text(&end.project, NAME_BYTES_MAX);
        return refuse(Code::NotFound, format!("there is no project {name:?}"));
    }
    state.logins.end(state.index, end);
    Ok(Bytes::new())
}

/// Creates the cluster, with the directory's own group and the machine `main`. At first the founder is their only
/// voter, and the other hosts are only invited.
fn found_cluster(state: &mut State, found: FoundCluster) -> Outcome {
    let FoundCluster { cluster_id, name, hosts, founder } = found;
    if !state.cluster_id.is_empty() {
        return refuse(Code::AlreadyExists, format!("the cluster {} exists already", state.name));
    }
    // This version's own level must not count: a host that joins later replays this command with another version.
    let level = hosts.iter().find(|host| host.id == founder).map_or(0, |host| host.level);
    state.cluster_id = cluster_id;
    state.name = name;
    state.level = level;
    for host in hosts {
        let host_state = if host.id == founder { HostState::Active } else { HostState::Invited };
        state.put_host(HostRecord { state: host_state.into(), ..host });
    }
    let first_voters = vec![founder];
    let voters = vec![founder];
    let directory = MachineRecord {
        group: DIRECTORY_GROUP,
        replicas: DIRECTORY_REPLICAS,
        first_voters: first_voters.clone(),
        voters: voters.clone(),
        ..MachineRecord::default()
    };
    let main = MachineRecord {
        group: MAIN_GROUP,
        name: MAIN_NAME.to_owned(),
        // Other hosts may join later.
        replicas: DIRECTORY_REPLICAS,
        first_voters,
        voters,
        ..MachineRecord::default()
    };
    state.last_group = MAIN_GROUP;
    state.put_machine(directory);
    state.put_machine(main);
    Ok(Bytes::new())
}

/// Admits a host: a member that reports changes, an invited host with its data folder, or a new host.
fn admit_host(state: &mut State, host: HostRecord) -> Outcome {
    if host.folder_id.is_empty() || host.client_address.is_empty() || host.peer_address.is_empty() {
        return refuse(Code::InvalidArgument, "a host needs a data folder and its two addresses");
    }
    if host.level < state.level {
        let HostRecord { version, .. } = &host;
        return refuse(
            Code::FailedPrecondition,
            format!(
                "this cluster uses features that version {version} does not have: run a newer version on this host"
            ),
        );
    }
    let known = state.hosts.values().find(|known| known.folder_id == host.folder_id);
    let id = match known {
        Some(known) if known.state() == HostState::Removed => {
            let message = format!(
                "host {} was permanently removed from this cluster: to join again, start it with an empty data folder",
                known.id
            );
            return refuse(Code::FailedPrecondition, message);
        }
        Some(known) => known.id,
        None => id_for_new_host(state, &host).and_then(|id| managed::check_enrolled(state, &host).map(|()| id))?,
    };
    let old_state = state.hosts.get(&id).map_or(HostState::Invited, |known| known.state());
    let new_state = if old_state == HostState::Invited { HostState::Active } else { old_state };
    let certificate_name = name_to_record(state, id, &host.certificate_name)?;
    managed::note_admission(state, &certificate_name);
    let record = HostRecord { id, state: new_state.into(), certificate_name, ..host };
    let reply = record.encode_to_vec();
    state.put_host(record);
    if new_state != old_state {
        healing::note_join(state, id);
        // The new member fills one vacancy, if a replaced host has left any.
        let vacancy = state.vacancies().next();
        if let Some(replaced_id) = vacancy {
            end_vacancy(state, replaced_id);
        }
        place_all(state);
    }
    state.raise_level(state.lowest_level());
    Ok(reply.into())
}

/// Chooses the id for a host whose data folder is unknown: that of an invited host with the same id or address, the id
/// that the host requests, or the next free one. Refuses a host that has the id or an address of an existing member.
fn id_for_new_host(state: &State, host: &HostRecord) -> Result<NodeId, Rejection> {
    if let Some(named) = state.host(host.id) {
        return match named.state() {
            HostState::Invited => Ok(named.id),
            _ => refuse(Code::FailedPrecondition, other_folder_message(named.id, "has that id")),
        };
    }
    let shares_address =
        |known: &HostRecord| known.peer_address == host.peer_address || known.client_address == host.client_address;
    match state.present_hosts().find(|known| shares_address(known)) {
        Some(known) if known.state() == HostState::Invited => Ok(known.id),
        Some(known) => refuse(Code::FailedPrecondition, other_folder_message(known.id, "has that address")),
        None if host.id > HOST_ID_MAX => {
            refuse(Code::InvalidArgument, format!("a host's id is at most {HOST_ID_MAX}, not {}", host.id))
        }
        // Use the id that the host requests, unless another host had it.
        None if host.id != 0 && !state.hosts.contains_key(&host.id) => Ok(host.id),
        None => Ok(state.hosts.keys().next_back().copied().unwrap_or(0).saturating_add(1)),
    }
}

/// The message for a host that claims to be member `id`, but has another data folder. `why` says what they have in
/// common.
fn other_folder_message(id: NodeId, why: &str) -> String {
    format!(
        "host {id} {why}, and another data folder. If its data is lost, run `telegraft cluster replace {id}`: then this host \
         takes its place. If not, start it with its own data folder"
    )
}

/// Drains, resumes or removes a host, and places the replicas again.
fn set_host_state(state: &mut State, set: &SetHostState) -> Outcome {
    let id = set.host_id;
    let Some(host) = state.hosts.get(&id) else {
        let ids: Vec<String> = state.present_hosts().map(|host| host.id.to_string()).collect();
        return refuse(Code::NotFound, format!("there is no host {id} (there are {})", ids.join(", ")));
    };
    let earlier_record = host.clone();
    let from = host.state();
    let to = set.state();
    let has_other_active_host = state.active_hosts().any(|host| host.id != id);
    match (from, to) {
        (_, HostState::Unspecified | HostState::Invited) => {
            return refuse(Code::InvalidArgument, "a host can be made active, draining or removed");
        }
        (HostState::Removed, HostState::Active | HostState::Draining) => {
            let who = state.last_actor_of_host(id).map(|who| format!(" by {who}")).unwrap_or_default();
            return refuse(Code::FailedPrecondition, format!("host {id} was permanently removed{who}"));
        }
        (HostState::Invited, HostState::Active | HostState::Draining) => {
            return refuse(Code::FailedPrecondition, format!("host {id} has not joined yet"));
        }
        (_, HostState::Draining | HostState::Removed) if from != HostState::Removed && !has_other_active_host => {
            return refuse(
                Code::FailedPrecondition,
                format!("host {id} is the only active one: no other host could take over its replicas"),
            );
        }
        _ => {}
    }
    if from != to {
        if let Some(changed_id) = state.concurrently_changed_host(id, &set.active) {
            return refuse(Code::Aborted, state.concurrent_change_message(changed_id));
        }
        let is_vacant = set.replaces && from != HostState::Invited && needs_every_host(state);
        let host = HostRecord { state: to.into(), is_vacant, ..HostRecord::clone(host) };
        state.put_host(host);
        if let Some(plan) = &set.plan {
            healing::apply_moves(state, plan);
        }
        place_all(state);
    } else if !set.replaces {
        // The host already has this state. Removing a replaced host gives up its vacancy, and resuming a lost host lets
        // it get replicas again.
        end_vacancy(state, id);
        healing::readmit_lost_host(state, id);
    }
    if to == HostState::Removed {
        // Only a host that asks for its own replacement gives a reason.
        managed::note_removal(state, &earlier_record, !set.reason.is_empty());
    }
    Ok(Bytes::new())
}

/// Whether the directory's group would have fewer voters with one host less, or already lacks a voter because of a
/// vacancy.
fn needs_every_host(state: &State) -> bool {
    let hosts = state.present_hosts().filter(|host| host.state() != HostState::Invited).count();
    let voters = |hosts| voter_count(DIRECTORY_REPLICAS as usize, hosts);
    voters(hosts.saturating_sub(1)) < voters(hosts) || state.vacancies().next().is_some()
}

fn end_vacancy(state: &mut State, id: NodeId) {
    if let Some(host) = state.hosts.get(&id).filter(|host| host.is_vacant) {
        state.put_host(HostRecord { is_vacant: false, ..HostRecord::clone(host) });
    }
}

/// Creates a machine, chooses its hosts, and replies with its record.
///
/// A `founder` other than 0 means that the machine is restored from a backup, whose files that host has. `by_write`
/// means that a client's first write creates the machine from a template. Several such writes may race, so an existing
/// machine is then no error.
fn create_machine(state: &mut State, create: CreateMachine) -> Outcome {
    let CreateMachine {
        name,
        mut replicas,
        founder,
        restored,
        down,
        by_write,
        own_module,
        alarm_hold,
        source,
        former_names,
        asked_us: _,
        asked_by: _,
    } = create;
    check_name(&name)?;
    if by_write {
        if let Some(machine) = state.machine(&name) {
            return Ok(machine.encode_to_vec().into());
        }
        replicas = state.check_first_write(&name)?.replicas;
    }
    let is_restore = founder != 0;
    if is_restore && state.host(founder).is_none() {
        return refuse(Code::NotFound, format!("there is no host {founder}, which has the backup's files"));
    }
    let is_active = |id| state.hosts.get(&id).is_some_and(|host| host.state() == HostState::Active);
    if is_restore && !is_active(founder) {
        return refuse(
            Code::FailedPrecondition,
            format!("host {founder} gets no replicas: restore through another host"),
        );
    }
    if !matches!(replicas, 0 | 1 | 3 | 5) {
        return refuse(Code::InvalidArgument, format!("a machine has 1, 3 or 5 replicas, not {replicas}"));
    }
    if state.machine(&name).is_some() {
        return refuse(Code::AlreadyExists, format!("the machine {name} already exists"));
    }
    if !is_restore {
        state.unfinished_restores.check_not_awaited(&name)?;
    }
    // `machines` also has the directory's own record, which does not count against the limit.
    if state.machines.len() > MACHINES_MAX && !state.is_unlimited {
        return refuse(
            Code::ResourceExhausted,
            format!("a cluster has at most {MACHINES_MAX} machines: drop one first"),
        );
    }
    state.unfinished_restores.note_arrival(&name);
    let group = state.last_group + 1;
    state.last_group = group;
    let replicas = if replicas == 0 { REPLICAS_DEFAULT } else { replicas };
    // The host with the backup's files keeps the replica that it begins with.
    let voters = if is_restore { vec![founder] } else { Vec::new() };
    let takes_module = !is_restore && !own_module && state.template_module(&name).is_some();
    // A restored machine keeps its backup's limits: it takes only those that templates set from now on.
    let limits_after = if is_restore && !state.templates.is_empty() { state.index } else { 0 };
    let needs_release = state.supports(ClusterFeature::Holds) && (is_restore || state.holds_new_machines);
    let former_names = former_names::newest_names(former_names, &name);
    let machine =
        MachineRecord { group, name, replicas, restored, voters, source, former_names, ..MachineRecord::default() };
    state.put_machine(MachineRecord { takes_module, limits_after, alarm_hold, needs_release, ..machine });
    place_new(state, group, &down);
    let Some(placed) = state.machines.get(&group) else { return Ok(Bytes::new()) };
    let first_voters = if is_restore { vec![founder] } else { placed.voters.clone() };
    let awaits_copies = !placed.voters_so_far.is_empty();
    let voters_ever = if state.supports(ClusterFeature::Healing) { placed.voters.clone() } else { Vec::new() };
    let machine = MachineRecord { first_voters, awaits_copies, voters_ever, ..MachineRecord::clone(placed) };
    let reply = machine.encode_to_vec();
    state.put_machine(machine);
    Ok(reply.into())
}

/// The group of the machine that is to be dropped, and the fence that it needs.
fn check_drop(state: &State, dropped: &DropMachine) -> Result<(u64, Fences), Rejection> {
    let group = find_group(state, &dropped.name)?;
    if ![0, group].contains(&dropped.group) {
        return refuse(Code::Aborted, format!("another machine has got the name {}", dropped.name));
    }
    if is_main(state, group) {
        return refuse(
            Code::FailedPrecondition,
            format!("every cluster has a machine {MAIN_NAME}: it can be replaced by another one, but not dropped"),
        );
    }
    Ok((group, sealing::next_fences(state, &[&dropped.name])))
}

fn drop_machine(state: &mut State, dropped: &DropMachine) -> Outcome {
    let (group, needed) = check_drop(state, dropped)?;
    sealing::finish(state, dropped.sealed.as_ref(), &needed)?;
    state.drop_machine(group);
    Ok(Bytes::new())
}

/// The group of the machine that is to be renamed, and the fences that are needed: first that of the machine which it
/// replaces.
fn check_rename(state: &State, rename: &RenameMachine) -> Result<(u64, Fences), Rejection> {
    let RenameMachine { name, to, replace, .. } = rename;
    let group = find_group(state, name)?;
    check_name(to)?;
    if is_main(state, group) {
        return refuse(
            Code::FailedPrecondition,
            format!("every cluster has a machine {MAIN_NAME}: it can be replaced by another one, but not renamed"),
        );
    }
    if state.machine(to).is_some_and(|old| !replace || old.group == group) {
        return refuse(Code::AlreadyExists, format!("the machine {to} already exists"));
    }
    if state.machines.get(&group).is_some_and(|machine| machine.restored.is_empty()) {
        state.unfinished_restores.check_not_awaited(to)?;
    }
    Ok((group, sealing::next_fences(state, &[to, name])))
}

/// Renames a machine, and replies with its record. A machine that already has the new name is dropped.
fn rename_machine(state: &mut State, rename: RenameMachine) -> Outcome {
    let (group, needed) = check_rename(state, &rename)?;
    let RenameMachine { to, sealed, .. } = rename;
    sealing::finish(state, sealed.as_ref(), &needed)?;
    let mut machine = state.machines.get(&group).map(|machine| MachineRecord::clone(machine)).unwrap_or_default();
    if state.supports(ClusterFeature::CallPeers) {
        former_names::note_rename(state, &mut machine, &to);
    }
    if let Some(old) = state.machine(&to).map(|machine| machine.group) {
        state.drop_machine(old);
    }
    state.follow_rename(&machine, &to);
    state.unfinished_restores.note_arrival(&to);
    // A machine that replaces `main` gets as many replicas as `main` always has.
    let replicas = if to == MAIN_NAME { DIRECTORY_REPLICAS } else { machine.replicas };
    // The machine does not take the limits that the templates of its new name have set before now.
    let limits_after = if state.templates.is_empty() { machine.limits_after } else { state.index };
    let webhooks = webhooks::progress_kept_after_rename(state, &machine, &to);
    state.put_machine(MachineRecord { name: to, replicas, limits_after, webhooks, ..machine });
    state.rules.note_rename(state.index);
    if is_main(state, group) {
        place_one(state, group);
    }
    Ok(state.machines.get(&group).map(|machine| machine.encode_to_vec()).unwrap_or_default().into())
}

fn is_main(state: &State, group: u64) -> bool {
    state.machine(MAIN_NAME).is_some_and(|main| main.group == group)
}

/// Records that a chunk of a module is stored. Two hosts may store the same module at the same time, so a chunk that is
/// already there is no error.
fn store_module(state: &mut State, chunk: &StoreModule) -> Outcome {
    let Ok(digest) = Digest::try_from(&*chunk.digest) else {
        return refuse(Code::InvalidArgument, "a module's digest has 32 bytes");
    };
    let empty_module = StoredModule { size: chunk.size, stored: 0, first: state.index, retired: 0 };
    // Whoever stores a retired module needs it.
    let module = StoredModule { retired: 0, ..state.modules.get(&digest).copied().unwrap_or(empty_module) };
    let StoredModule { size, stored, .. } = module;
    if chunk.offset < stored {
        state.modules.insert(digest, module);
        return Ok(Bytes::new());
    }
    let end = chunk.offset.saturating_add(chunk.data.len() as u64);
    if chunk.offset > stored || chunk.size != size || end > size || size > MODULE_BYTES_MAX || chunk.data.is_empty() {
        return refuse(
            Code::FailedPrecondition,
            format!(
                "module {digest} has {stored} of {size} bytes here, and these are the bytes {}..{end}",
                chunk.offset
            ),
        );
    }
    state.modules.insert(digest, StoredModule { stored: end, ..module });
    Ok(Bytes::new())
}

/// Removes a module in two steps. A command with `retired` 0 retires the module. A second command names the index of
/// that retirement, and removes the module unless it was needed again in between. A module that the cluster keeps is
/// left alone.
fn remove_module(state: &mut State, remove: &RemoveModule) -> Outcome {
    let Ok(digest) = Digest::try_from(&*remove.digest) else {
        return refuse(Code::InvalidArgument, "a module's digest has 32 bytes");
    };
    let Some(module) = state.modules.get(&digest).copied() else { return Ok(Bytes::new()) };
    if state.keeps_module(&digest) {
        return Ok(Bytes::new());
    }
    match remove.retired {
        0 if module.retired == 0 => {
            state.modules.insert(digest, StoredModule { retired: state.index, ..module });
        }
        0 => {}
        retired if retired == module.retired => {
            state.modules.remove(&digest);
            state.uploads.retain(|upload| upload.digest != remove.digest);
        }
        _ => return refuse(Code::FailedPrecondition, format!("module {digest} has been stored again")),
    }
    Ok(Bytes::new())
}

fn find_group(state: &State, name: &str) -> Result<u64, Rejection> {
    match state.machine(name) {
        Some(machine) => Ok(machine.group),
        None => check_name(name).and_then(|()| refuse(Code::NotFound, state.unknown_machine_message(name))),
    }
}

fn check_name(name: &str) -> Result<(), Rejection> {
    machine_name_mistake(name).map_or(Ok(()), |rule| refuse(Code::InvalidArgument, rule))
}

impl State {
    /// The error message for a machine that does not exist. Suggests similar names.
    #[must_use]
    pub fn unknown_machine_message(&self, name: &str) -> String {
        // The search takes time in proportion to the name's length, which a client chooses.
        let name = telegraft_ports::truncate_text(name, NAME_BYTES_MAX + 1);
        if let Err(awaited) = self.unfinished_restores.check_not_awaited(name) {
            return awaited.message();
        }
        let similar_names = self.similar_names(name, SUGGESTIONS_MAX);
        let hint = if similar_names.is_empty() {
            String::new()
        } else {
            format!("; did you mean {}?", similar_names.join(" or "))
        };
        format!("there is no machine {name}{hint}")
    }
}

#[cfg(test)]
mod restore_tests;
#[cfg(test)]
mod revision_tests;
#[cfg(test)]
mod rollout_tests;
#[cfg(test)]
mod tests;
