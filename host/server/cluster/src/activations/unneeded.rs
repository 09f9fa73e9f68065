//! Removes modules from the directory when no machine, rollout or template needs them any more.
//!
//! The directory does not know which machines have a module. So its leader asks all hosts, and removes a module in two
//! steps. First it retires the module: who needs it from then on stores it again. Machines may still get it by writes that
//! began before. Therefore the leader waits until all hosts know of the retirement and such writes have ended. If all hosts
//! then still say that no machine needs the module, it is removed.
//!
//! A machine needs a module as long as its log has the entry that removed it. After an operator's removal, the log is given up
//! if that frees enough. The removals of routine activations only make ordinary snapshots due, so the recent past stays.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use telegraft_directory::{ClusterFeature, DIRECTORY_GROUP, Stored, command, has_replica};
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::{
    HostState as Standing, NeededModulesReply, NeededModulesRequest, RemoveModule, directory_command::Body,
};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{process::beat, refusal::Refusal};
use telegraft_server_member::calling::client::Call;

use crate::{
    machines::{Machine, Machines, restores::RESTORES_FOLDER},
    modules::compiled::InUse,
};

/// How long to wait until a machine has applied the entries of its log.
const APPLY_PATIENCE: Duration = Duration::from_secs(5);
/// Interval at which to look for compiled code to remove.
const COMPILED_INTERVAL: Duration = Duration::from_secs(2);
/// Number of modules that a machine's activations remove between two snapshots. Its log needs up to twice as many.
const PRUNED_PER_SNAPSHOT: usize = 8;

/// Since when all hosts have known that a module was retired by an entry.
type Known = BTreeMap<(Digest, Index), Instant>;

/// Whether a snapshot is due, so that the machine's log stops needing removed modules.
pub(crate) fn is_snapshot_due(machine: &Machine) -> bool {
    let first = machine.group.positions.first.get().max(machine.group.snapshots.index() + 1);
    machine.reader.modules_pruned_from(first).len() >= PRUNED_PER_SNAPSHOT
}

/// The modules that a replica has, and those that activations in its log have removed.
fn needed_by(machine: &Machine) -> Vec<Digest> {
    // In this order, none is missed that is being removed.
    let mut needed = machine.reader.module_digests().to_vec();
    needed.extend(machine.reader.modules_pruned_from(machine.group.positions.first.get()));
    needed
}

/// Removes the compiled code of modules that are not in use, as long as the host runs.
pub async fn remove_compiled(machines: Arc<Machines>) {
    let mut in_use = InUse::default();
    loop {
        beat::wait(machines.scan_interval(COMPILED_INTERVAL)).await;
        let directory = machines.shared().host.directory.current();
        // Hosts of earlier releases do not have a module compiled again before they propose its entry.
        let Some(all) =
            machines.trial_room.all_machines().filter(|_| directory.supports(ClusterFeature::ChunkedStates))
        else {
            continue;
        };
        let compiler = machines.compiler().clone();
        let remove = move || {
            in_use.unused(&all, &directory).iter().for_each(|digest| compiler.forget(digest));
            in_use
        };
        in_use = tokio::task::spawn_blocking(remove).await.unwrap_or_default();
    }
}

/// Removes unneeded modules while this host leads the directory, as long as the host runs.
pub async fn remove_from_directory(machines: Arc<Machines>) {
    let host = machines.shared().host.clone();
    // No write takes longer, and each of a host's calls may begin with another one.
    let in_flight = host.settings.requests.timeout_max * 2;
    let mut known = Known::new();
    let mut told = None;
    loop {
        tokio::time::sleep(host.settings.requests.timeout_max).await;
        if !machines.directory().group.leads() {
            known.clear();
            continue;
        }
        let why = remove(&machines, &mut known, in_flight).await.err().map(|error| chain(&*error));
        if let Some(why) = why.as_ref().filter(|why| Some(*why) != told.as_ref()) {
            tracing::info!(why, "removed modules stay on the hosts' disks for now");
        }
        told = why;
    }
}

async fn remove(machines: &Machines, known: &mut Known, in_flight: Duration) -> anyhow::Result<()> {
    let state = machines.shared().host.directory.current();
    let directory = &machines.directory().writes;
    let mut unneeded: BTreeSet<Digest> = state.modules.keys().copied().filter(|one| !state.keeps_module(one)).collect();
    for machine in machines.all() {
        let needed = needed_by(&machine);
        unneeded.retain(|digest| !needed.contains(digest));
    }
    if unneeded.is_empty() {
        return Ok(());
    }
    let hosts = state.present().filter(|host| host.state() != Standing::Invited);
    let answers = futures::future::try_join_all(hosts.map(|host| needed_on(machines, host.id, &unneeded))).await?;
    let all_know = answers.iter().map(|answer| answer.directory_index).min().unwrap_or(0);
    for answer in answers {
        unneeded = &unneeded - &decoded(&answer.digests)?;
    }
    known.retain(|(digest, _), _| unneeded.contains(digest));
    for digest in unneeded {
        let Some(module) = state.modules.get(&digest) else { continue };
        let retired = module.retired;
        let mut is_over = || known.entry((digest, retired)).or_insert_with(Instant::now).elapsed() >= in_flight;
        if retired == 0 || (all_know >= retired && is_over()) {
            let remove = RemoveModule { digest: digest.0.to_vec().into(), retired };
            directory.submit(command(Body::RemoveModule(remove)), directory.deadline(None)).await?;
            if retired > 0 {
                tracing::info!(%digest, bytes = module.size, "a module that no machine needs was removed");
            }
        }
    }
    Ok(())
}

async fn needed_on(machines: &Machines, id: NodeId, asked: &BTreeSet<Digest>) -> anyhow::Result<NeededModulesReply> {
    let host = &machines.shared().host;
    let request = NeededModulesRequest { digests: encoded(asked) };
    if id == host.id() {
        return Ok(needed_here(machines, request).await?);
    }
    let reply = Call::to(host, id).needed_modules(request).await;
    reply.with_context(|| format!("host {id} does not tell which modules it needs"))
}

/// Which of these modules the machines on this host need, or may need: if a machine does not run, or may apply entries again
/// from a time when it had other modules, it may need any.
pub async fn needed_here(machines: &Machines, request: NeededModulesRequest) -> Result<NeededModulesReply, Refusal> {
    let host = &machines.shared().host;
    let asked = decoded(&request.digests)?;
    let state = host.directory.current();
    let size = |digest| state.modules.get(digest).map_or(0, |module| module.size);
    let bytes: u64 = asked.iter().map(size).sum();
    let restores = || fs::read_dir(host.settings.data_dir.join(RESTORES_FOLDER));
    let mut may_need_any = tokio::task::block_in_place(|| restores().is_ok_and(|mut backups| backups.next().is_some()));
    let mut digests = BTreeSet::new();
    for record in state.machines.values().filter(|record| record.group != DIRECTORY_GROUP) {
        let Some(machine) = machines.of_group(record.group) else {
            may_need_any |= has_replica(record, host.id()) || machines.stored(record.group) == Stored::Data;
            continue;
        };
        // If any may be needed, nothing is removed, and there is no reason to wait.
        may_need_any = may_need_any || !has_applied_all(&machine).await;
        digests.extend(needed_by(&machine).into_iter().filter(|digest| asked.contains(digest)));
        if machine.group.positions.first.get() <= machine.reader.modules_removed() {
            may_need_any = true;
            if bytes >= host.settings.snapshots.log_bytes.min(machines.database_bytes(record.group)) {
                machine.group.snapshots.forget();
            }
        }
    }
    let digests = encoded(if may_need_any { &asked } else { &digests });
    Ok(NeededModulesReply { directory_index: state.index, digests })
}

/// Waits until a machine has applied the entries that its log has now. Returns whether it has.
async fn has_applied_all(machine: &Machine) -> bool {
    let group = &machine.group;
    let last = group.positions.last.get();
    let mut applied = group.watch_applied();
    let ended = tokio::time::timeout(APPLY_PATIENCE, applied.wait_for(|index| *index >= last));
    group.status.halted().is_none() && ended.await.is_ok_and(|reached| reached.is_ok())
}

fn encoded(digests: &BTreeSet<Digest>) -> Vec<Bytes> {
    digests.iter().map(|digest| Bytes::copy_from_slice(&digest.0)).collect()
}

fn decoded(digests: &[Bytes]) -> Result<BTreeSet<Digest>, Refusal> {
    let digests = digests.iter().map(|digest| Digest::try_from(&**digest));
    digests.collect::<Result<_, _>>().map_err(|e| Refusal::bad_call("`digests` cannot be read").caused_by(e))
}
