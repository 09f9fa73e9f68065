//! Removes modules from the directory when no machine, rollout or template needs them any more.
//!
//! The directory does not know which machines have a module. So its leader asks all hosts, and removes a module in two
//! steps:
//!
//! 1. It *retires* the module. From then on, whoever needs the module stores it again.
//! 2. Writes that began before the retirement may still give the module to a machine. So the leader waits until all
//!    hosts know of the retirement, and such writes have ended. If all hosts then still say that no machine needs the
//!    module, it is removed.
//!
//! A machine needs a module as long as its log has the entry that removed it, because a replay of the log would use the
//! module. After an operator's removal, the log is compacted at once if that frees enough space. The removals by
//! routine activations only make ordinary snapshots due, so that the recent part of the log stays.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use telegraft_directory::{ClusterFeature, DIRECTORY_GROUP, StoredReplica, command, has_replica};
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::{
    HostState as Standing, NeededModulesReply, NeededModulesRequest, RemoveModule, directory_command::Body,
};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{process::periodic, refusal::Refusal};
use telegraft_server_member::calling::client::Call;

use crate::{
    machines::{Machine, Machines, restores::RESTORES_FOLDER},
    modules::compiled::ModulesInUse,
};

/// How long to wait until a machine has applied the entries of its log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which to look for compiled code to remove.
const COMPILED_INTERVAL: Duration = Duration::from_secs(2);
/// Number of modules that a machine's activations remove between two snapshots. Its log needs up to twice as many.
const PRUNED_PER_SNAPSHOT: usize = 8;

/// For each module and the index of the entry that has retired it: since when all hosts have known of that entry.
type RetirementTimes = BTreeMap<(Digest, Index), Instant>;

/// Whether a snapshot is due, so that the machine's log stops needing removed modules.
pub(crate) fn is_snapshot_due(machine: &Machine) -> bool {
    let first = machine.group.positions.first.get().max(machine.group.snapshots.index() + 1);
    machine.reader.modules_pruned_from(first).len() >= PRUNED_PER_SNAPSHOT
}

/// The modules that a replica has, and those that activations in its log have removed.
fn modules_needed_by(machine: &Machine) -> Vec<Digest> {
    // The present modules are read first. A module that is removed between the two reads is then in at least one of the
    // lists.
    let mut needed = machine.reader.module_digests().to_vec();
    needed.extend(machine.reader.modules_pruned_from(machine.group.positions.first.get()));
    needed
}

/// Removes the compiled code of modules that are not in use, as long as the host runs.
pub async fn run_compiled_code_cleanup(machines: Arc<Machines>) {
    let mut in_use = ModulesInUse::default();
    loop {
        periodic::wait(machines.running.scan_interval(COMPILED_INTERVAL)).await;
        let directory = machines.shared().host.directory.current();
        let Some(all) = machines.trial_workspace.all_machines() else { continue };
        // Hosts of earlier releases do not have a module compiled again before they propose its entry, so its code must
        // stay.
        if !directory.supports(ClusterFeature::ModulePruning) {
            continue;
        }
        let compiler = machines.compiler().clone();
        let remove = move || {
            in_use.update_and_find_unused(&all, &directory).iter().for_each(|digest| compiler.forget(digest));
            in_use
        };
        in_use = tokio::task::spawn_blocking(remove).await.unwrap_or_default();
    }
}

/// Removes unneeded modules while this host leads the directory, as long as the host runs.
pub async fn run_module_cleanup(machines: Arc<Machines>) {
    let host = machines.shared().host.clone();
    // The longest time for which a write may be in flight: no call takes longer than `timeout_max`, and a call that a
    // host makes for a client may begin with another such call.
    let in_flight_time_max = host.settings.requests.timeout_max * 2;
    let mut retirements = RetirementTimes::new();
    let mut logged_failure = None;
    loop {
        tokio::time::sleep(host.settings.requests.timeout_max).await;
        if !machines.directory.replica.group.leads() {
            retirements.clear();
            continue;
        }
        let why = retire_or_remove_unneeded(&machines, &mut retirements, in_flight_time_max)
            .await
            .err()
            .map(|error| chain(&*error));
        if let Some(why) = why.as_ref().filter(|why| Some(*why) != logged_failure.as_ref()) {
            tracing::info!(why, "removed modules stay on the hosts' disks for now");
        }
        logged_failure = why;
    }
}

/// One round of the cleanup: retires the modules that no host needs, and removes those that all hosts have known as
/// retired for `in_flight_time_max`.
async fn retire_or_remove_unneeded(
    machines: &Machines,
    retirements: &mut RetirementTimes,
    in_flight_time_max: Duration,
) -> anyhow::Result<()> {
    let state = machines.shared().host.directory.current();
    let directory = &machines.directory.replica.writes;
    let mut unneeded: BTreeSet<Digest> = state.modules.keys().copied().filter(|one| !state.keeps_module(one)).collect();
    for machine in machines.running.all() {
        let needed = modules_needed_by(&machine);
        unneeded.retain(|digest| !needed.contains(digest));
    }
    if unneeded.is_empty() {
        return Ok(());
    }
    let hosts = state.present_hosts().filter(|host| host.state() != Standing::Invited);
    let answers =
        futures::future::try_join_all(hosts.map(|host| ask_needed_modules(machines, host.id, &unneeded))).await?;
    let lowest_directory_index = answers.iter().map(|answer| answer.directory_index).min().unwrap_or(0);
    for answer in answers {
        unneeded = &unneeded - &decode_digests(&answer.digests)?;
    }
    retirements.retain(|(digest, _), _| unneeded.contains(digest));
    for digest in unneeded {
        let Some(module) = state.modules.get(&digest) else { continue };
        let retired = module.retired;
        let is_retired = retired != 0;
        let mut have_writes_ended =
            || retirements.entry((digest, retired)).or_insert_with(Instant::now).elapsed() >= in_flight_time_max;
        // The same command retires a module if its `retired` is 0, and otherwise removes it.
        if !is_retired || (lowest_directory_index >= retired && have_writes_ended()) {
            let remove = RemoveModule { digest: digest.0.to_vec().into(), retired };
            directory.submit(command(Body::RemoveModule(remove)), directory.deadline(None)).await?;
            if is_retired {
                tracing::info!(%digest, bytes = module.size, "a module that no machine needs was removed");
            }
        }
    }
    Ok(())
}

/// Asks the host `id`, which may be this one, which of the `candidates` it needs.
async fn ask_needed_modules(
    machines: &Machines,
    id: NodeId,
    candidates: &BTreeSet<Digest>,
) -> anyhow::Result<NeededModulesReply> {
    let host = &machines.shared().host;
    let request = NeededModulesRequest { digests: encode_digests(candidates) };
    if id == host.id() {
        return Ok(needed_here(machines, request).await?);
    }
    let reply = Call::to(host, id).needed_modules(request).await;
    reply.with_context(|| format!("host {id} does not tell which modules it needs"))
}

/// Answers which of the requested modules the machines on this host need.
///
/// When in doubt, the answer is all of them. That is so while a backup is being restored here, while a machine with
/// data here does not run or has not applied its log, and while a machine's log reaches back to before an operator
/// removed modules.
pub async fn needed_here(machines: &Machines, request: NeededModulesRequest) -> Result<NeededModulesReply, Refusal> {
    let host = &machines.shared().host;
    let candidates = decode_digests(&request.digests)?;
    let state = host.directory.current();
    let size = |digest| state.modules.get(digest).map_or(0, |module| module.size);
    let candidate_bytes: u64 = candidates.iter().map(size).sum();
    let restores = || fs::read_dir(host.settings.data_dir.join(RESTORES_FOLDER));
    let mut may_need_any = tokio::task::block_in_place(|| restores().is_ok_and(|mut backups| backups.next().is_some()));
    let mut digests = BTreeSet::new();
    for record in state.machines.values().filter(|record| record.group != DIRECTORY_GROUP) {
        let Some(machine) = machines.running.by_group(record.group) else {
            may_need_any |=
                has_replica(record, host.id()) || machines.stored_on_host(record.group) == StoredReplica::Data;
            continue;
        };
        // If any may be needed, nothing is removed, and there is no reason to wait.
        may_need_any = may_need_any || !has_applied_all(&machine).await;
        digests.extend(modules_needed_by(&machine).into_iter().filter(|digest| candidates.contains(digest)));
        if machine.group.positions.first.get() <= machine.reader.modules_removed() {
            // The log still has entries from before a removal. Compacting it needs a snapshot, which is worth it only
            // if the modules are large compared with the log's limit or with the database.
            may_need_any = true;
            if candidate_bytes >= host.settings.snapshots.log_bytes.min(machines.running.database_bytes(record.group)) {
                machine.group.snapshots.request_full_compaction();
            }
        }
    }
    let digests = encode_digests(if may_need_any { &candidates } else { &digests });
    Ok(NeededModulesReply { directory_index: state.index, digests })
}

/// Waits until a machine has applied the entries that its log has now. Returns whether it has.
async fn has_applied_all(machine: &Machine) -> bool {
    let group = &machine.group;
    let last = group.positions.last.get();
    let mut applied = group.watch_applied();
    let ended = tokio::time::timeout(APPLY_TIMEOUT, applied.wait_for(|index| *index >= last));
    group.status.halted().is_none() && ended.await.is_ok_and(|reached| reached.is_ok())
}

fn encode_digests(digests: &BTreeSet<Digest>) -> Vec<Bytes> {
    digests.iter().map(|digest| Bytes::copy_from_slice(&digest.0)).collect()
}

fn decode_digests(digests: &[Bytes]) -> Result<BTreeSet<Digest>, Refusal> {
    let digests = digests.iter().map(|digest| Digest::try_from(&**digest));
    digests.collect::<Result<_, _>>().map_err(|e| Refusal::bad_call("`digests` cannot be read").caused_by(e))
}
