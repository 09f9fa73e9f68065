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
use futures::future::try_join_all;
use parking_lot::Mutex;
use telegraft_directory::{DIRECTORY_GROUP, StoredReplica, command, has_replica};
use telegraft_ports::{Digest, chain};
use telegraft_proto::internal::{
    HostState as Standing, NeededModulesReply, NeededModulesRequest, RemoveModule, directory_command::Body,
};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{calling::client::Call, host::state::HostState};

use super::compiled_cleanup::CompiledCodeCleanup;
use crate::machines::{DirectoryHandle, Machine, Machines, ReplicaStorage, RunningMachines, restores::RESTORES_FOLDER};

/// How long to wait until a machine has applied the entries of its log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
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

/// Starts the controllers that remove unneeded modules and compiled code.
pub fn start_controllers(machines: &Machines) {
    machines.controllers.start(ModuleCleanup {
        directory: machines.directory.clone(),
        needs: ModuleNeeds::new(machines),
        retirements: Mutex::default(),
    });
    machines.controllers.start(CompiledCodeCleanup::new(machines));
}

/// Retires the modules that no host needs, and removes those that all hosts have known as retired for long enough.
struct ModuleCleanup {
    directory: DirectoryHandle,
    needs: ModuleNeeds,
    retirements: Mutex<RetirementTimes>,
}

impl Controller for ModuleCleanup {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("unneeded_modules", Scope::Cluster).scan_every(self.needs.host.settings.requests.timeout_max)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), progress: &Progress) -> anyhow::Result<Next> {
        let host = &self.needs.host;
        let state = host.directory.current();
        let mut unneeded: BTreeSet<Digest> =
            state.modules.keys().copied().filter(|one| !state.keeps_module(one)).collect();
        for machine in self.needs.running.all() {
            let needed = modules_needed_by(&machine);
            unneeded.retain(|digest| !needed.contains(digest));
        }
        if unneeded.is_empty() {
            return Ok(Next::AtNextScan);
        }
        let hosts = state.present_hosts().filter(|host| host.state() != Standing::Invited);
        let answers = match try_join_all(hosts.map(|host| self.needs.ask(host.id, &unneeded))).await {
            Ok(answers) => answers,
            // Another leader could not ask that host either, and a host that is down has a condition of its own.
            Err(error) => {
                tracing::debug!(why = chain(&*error), "removed modules stay on the hosts' disks for now");
                return Ok(Next::Postponed(host.settings.requests.timeout_max));
            }
        };
        let lowest_directory_index = answers.iter().map(|answer| answer.directory_index).min().unwrap_or(0);
        for answer in answers {
            unneeded = &unneeded - &decode_digests(&answer.digests)?;
        }
        self.retirements.lock().retain(|(digest, _), _| unneeded.contains(digest));
        for digest in unneeded {
            progress.advance();
            let Some(module) = state.modules.get(&digest) else { continue };
            let retired = module.retired;
            let is_retired = retired != 0;
            // The same command retires a module if its `retired` is 0, and otherwise removes it.
            if !is_retired || (lowest_directory_index >= retired && self.have_writes_ended(digest, retired)) {
                let remove = RemoveModule { digest: digest.0.to_vec().into(), retired };
                let writes = &self.directory.replica.writes;
                writes.submit(command(Body::RemoveModule(remove)), writes.deadline(None)).await?;
                if is_retired {
                    tracing::info!(%digest, bytes = module.size, "a module that no machine needs was removed");
                }
            }
        }
        Ok(Next::AtNextScan)
    }
}

impl ModuleCleanup {
    /// Whether the writes have ended that began before a module was retired at the index `retired`. Call this only
    /// when all hosts know of that entry: the wait begins with the first call.
    fn have_writes_ended(&self, digest: Digest, retired: Index) -> bool {
        // No call takes longer than `timeout_max`, and a call that a host makes for a client may begin with another
        // such call.
        let in_flight_time_max = self.needs.host.settings.requests.timeout_max * 2;
        self.retirements.lock().entry((digest, retired)).or_insert_with(Instant::now).elapsed() >= in_flight_time_max
    }
}

/// Finds out which modules hosts need.
struct ModuleNeeds {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    storage: ReplicaStorage,
}

impl ModuleNeeds {
    fn new(machines: &Machines) -> Self {
        Self { host: machines.host.clone(), running: machines.running.clone(), storage: machines.storage.clone() }
    }

    /// Asks the host `id`, which may be this one, which of the `candidates` it needs.
    async fn ask(&self, id: NodeId, candidates: &BTreeSet<Digest>) -> anyhow::Result<NeededModulesReply> {
        let request = NeededModulesRequest { digests: encode_digests(candidates) };
        if id == self.host.id() {
            return Ok(self.answer(request).await?);
        }
        let reply = Call::to(&self.host, id).needed_modules(request).await;
        reply.with_context(|| format!("host {id} does not tell which modules it needs"))
    }

    /// See [`needed_here`].
    async fn answer(&self, request: NeededModulesRequest) -> Result<NeededModulesReply, Refusal> {
        let host = &self.host;
        let candidates = decode_digests(&request.digests)?;
        let state = host.directory.current();
        let size = |digest| state.modules.get(digest).map_or(0, |module| module.size);
        let candidate_bytes: u64 = candidates.iter().map(size).sum();
        let restores = || fs::read_dir(host.settings.data_dir.join(RESTORES_FOLDER));
        let mut may_need_any =
            tokio::task::block_in_place(|| restores().is_ok_and(|mut backups| backups.next().is_some()));
        let mut digests = BTreeSet::new();
        for record in state.machines.values().filter(|record| record.group != DIRECTORY_GROUP) {
            let Some(machine) = self.running.by_group(record.group) else {
                may_need_any |=
                    has_replica(record, host.id()) || self.storage.stored_on_host(record.group) == StoredReplica::Data;
                continue;
            };
            // If any may be needed, nothing is removed, and there is no reason to wait.
            may_need_any = may_need_any || !has_applied_all(&machine).await;
            digests.extend(modules_needed_by(&machine).into_iter().filter(|digest| candidates.contains(digest)));
            if machine.group.positions.first.get() <= machine.reader.modules_removed() {
                // The log still has entries from before a removal. Compacting it needs a snapshot, which is worth it
                // only if the modules are large compared with the log's limit or with the database.
                may_need_any = true;
                if candidate_bytes >= host.settings.snapshots.log_bytes.min(self.running.database_bytes(record.group)) {
                    machine.group.snapshots.request_full_compaction();
                }
            }
        }
        let digests = encode_digests(if may_need_any { &candidates } else { &digests });
        Ok(NeededModulesReply { directory_index: state.index, digests })
    }
}

/// Answers which of the requested modules the machines on this host need.
///
/// When in doubt, the answer is all of them. That is so while a backup is being restored here, while a machine with
/// data here does not run or has not applied its log, and while a machine's log reaches back to before an operator
/// removed modules.
pub async fn needed_here(machines: &Machines, request: NeededModulesRequest) -> Result<NeededModulesReply, Refusal> {
    ModuleNeeds::new(machines).answer(request).await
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
