//! `telegraft.internal.v1.Peer`: the service for the other hosts. A call is refused unless it comes
//! from a host of this cluster.
//!
//! The other files check a caller's `certificate` and `message_size`, and serve `forwarded_writes`.

pub mod certificate;
mod forwarded_writes;
pub mod message_size;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_ports::{Digest, WaitsFor, conf_state};
use telegraft_proto::{
    internal::{
        Call, ConditionReply, ConditionRequest, ForwardRequest, GroupMembers, JoinReply, JoinRequest, MembersReply,
        MembersRequest, NeededModulesReply, NeededModulesRequest, RaftEnd, RaftFrames, ReadReply, ReadRequest,
        ServicesReply, ServicesRequest, SnapshotInfo, SnapshotRequest, StateForRequest, TransferReply, TransferRequest,
        peer_server::Peer,
    },
    v1::Consistency,
};
use telegraft_wasm::Compiler;
use tonic::{Request, Response, Status, Streaming};

use super::front::admission::account_of;
use crate::{
    admission::memory::CALL_BYTES,
    host::state::HostState,
    machines::{Machines, directory_data, engines},
    membership::hosts::Hosts,
    modules::{services, unneeded},
    refusal::{Cause, Refusal},
    replica::Replica,
    snapshots::{fetch::Fetches, send as snapshot},
    transport::peers::{
        identity::{engine, identify},
        roster::Roster,
        streams,
    },
};

/// Time limit for admitting a host. The host repeats its request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

/// The gRPC service `telegraft.internal.v1.Peer`.
#[derive(Clone)]
pub struct PeerService {
    /// This host.
    pub host: Arc<HostState>,
    /// The other hosts.
    pub roster: Roster,
    /// The groups that run here.
    pub machines: Arc<Machines>,
    /// Adds, drains and removes hosts.
    pub hosts: Hosts,
    /// Knows which modules this host has compiled.
    pub compiler: Compiler,
    /// Fetches the snapshots that leaders offer.
    pub fetches: Fetches,
}

impl PeerService {
    /// The file of a module that another host fetches. Checks it at first: damage must not spread.
    async fn module(&self, name: &str, offset: u64) -> Result<Option<PathBuf>, Refusal> {
        let Ok(digest) = name.parse() else { return Ok(None) };
        let files = self.machines.module_files().clone();
        let path = files.path(&digest);
        let is_complete = self.host.directory.current().has_module(&digest);
        if is_complete && offset == 0 {
            let checked = tokio::task::spawn_blocking(move || files.bytes(&digest).map(drop)).await;
            let checked = checked.map_err(|e| Refusal::defect("the check of a module panicked").caused_by(e))?;
            checked
                .map_err(|e| Refusal::new(Cause::NoSuchTarget, "this host does not have the module").caused_by(e))?;
        }
        Ok(Some(path))
    }

    fn replica(&self, group: u64) -> Result<Arc<Replica>, Refusal> {
        let missing = || Refusal::new(Cause::NoSuchTarget, format!("group {group} does not run on this host"));
        self.machines.replica(group).ok_or_else(missing)
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn raft(&self, request: Request<Streaming<RaftFrames>>) -> Result<Response<RaftEnd>, Status> {
        let caller = identify(request.metadata(), &self.host)?;
        self.roster.heard_of(&caller)?;
        if let Some(peer) = self.host.peer(caller.address.id) {
            peer.runs_on(engine(request.metadata()));
        }
        let groups = &self.machines.shared().groups;
        streams::run_inbound(&self.host, groups, &self.fetches, caller.address.id, request.into_inner()).await?;
        Ok(Response::new(RaftEnd {}))
    }

    type ForwardStream = forwarded_writes::Replies;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let from = identify(request.metadata(), &self.host)?.address.id;
        let account = account_of(request.extensions())?.clone();
        Ok(Response::new(forwarded_writes::serve(self.machines.clone(), from, account, request.into_inner())))
    }

    async fn condition(&self, request: Request<ConditionRequest>) -> Result<Response<ConditionReply>, Status> {
        self.roster.heard_of(&identify(request.metadata(), &self.host)?)?;
        let ConditionRequest { group, module, entry_index, entry_term } = request.into_inner();
        // Only a host that waits for a module asks without an entry.
        if entry_index == 0 && self.machines.replica(group).is_none() && self.machines.will_run(group) {
            return Ok(Response::new(ConditionReply::default()));
        }
        let standing = self.machines.standing(group);
        if entry_index == 0 && standing.is_some() && self.machines.replica(group).is_none() {
            return Ok(Response::new(ConditionReply { halted: true, standing, ..ConditionReply::default() }));
        }
        let replica = self.replica(group)?;
        // A host that is stopping applies nothing soon. One that waits for another engine would return leadership to it.
        let halted = replica.group.status.halted().is_some() || self.host.leading.is_stopping();
        // Read this first: a module's compilation begins before its entry counts as applied.
        let applied_index = replica.group.applied_ahead();
        let asked = Digest::try_from(&*module);
        let module_ready = asked.is_ok_and(|digest| !self.compiler.is_compiling(&digest));
        let has_other_entry = replica.forks.differs_from(entry_index, entry_term).await;
        let awaits_engine = replica.group.status.waits_for() == Some(WaitsFor::Entry);
        Ok(Response::new(ConditionReply {
            halted,
            applied_index,
            module_ready,
            has_other_entry,
            awaits_engine,
            standing,
        }))
    }

    async fn transfer(&self, request: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let TransferRequest { group, to, timeout_ms } = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.min(u64::from(u32::MAX)));
        let reply = match self.replica(group)?.transfers.transfer_here((to != 0).then_some(to), deadline).await {
            None => TransferReply { not_leader: true, ..TransferReply::default() },
            Some(done) => {
                let done = done?;
                TransferReply {
                    not_leader: false,
                    leader_id: done.leader,
                    term: done.term,
                    previous_leader_id: done.previous,
                }
            }
        };
        Ok(Response::new(reply))
    }

    type SnapshotStream = snapshot::Parts;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let to = identify(request.metadata(), &self.host)?.address.id;
        let SnapshotRequest { group, index, name, offset } = request.into_inner();
        let missing = || Refusal::new(Cause::NoSuchTarget, "this host has no such snapshot");
        let replica = self.machines.replica(group).ok_or_else(missing)?;
        if group == DIRECTORY_GROUP && name == directory_data::STATE_NAME {
            let state = directory_data::state_for(&replica.group, index).ok_or_else(missing)?;
            return Ok(Response::new(snapshot::send_bytes(&state.into())));
        }
        let path = match self.machines.of_group(group) {
            Some(machine) => machine.snapshots.file(index, &name),
            None => self.module(&name, offset).await?,
        };
        let (path, host) = (path.ok_or_else(missing)?, self.host.clone());
        Ok(Response::new(snapshot::send((replica.group.clone(), index, to), &path, offset, host).await?))
    }

    async fn needed_modules(
        &self,
        request: Request<NeededModulesRequest>,
    ) -> Result<Response<NeededModulesReply>, Status> {
        identify(request.metadata(), &self.host)?;
        Ok(Response::new(unneeded::needed_here(&self.machines, request.into_inner()).await?))
    }

    async fn services(&self, request: Request<ServicesRequest>) -> Result<Response<ServicesReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let groups = request.into_inner().groups.into_iter().collect();
        Ok(Response::new(ServicesReply { services: services::of_groups(&self.machines, &groups) }))
    }

    async fn members(&self, request: Request<MembersRequest>) -> Result<Response<MembersReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let MembersRequest { groups, timeout_ms } = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.min(u64::from(u32::MAX)));
        let groups: BTreeSet<u64> = groups.into_iter().collect();
        let replicas = groups.into_iter().filter_map(|group| self.machines.replica(group));
        // One that is catching up would delay the answer.
        let known = replicas.filter(|replica| replica.votes(self.host.id())).map(|replica| async move {
            replica.until_current(&self.host, deadline).await.ok()?;
            let members = Some(conf_state::to_proto(replica.group.members()));
            Some(GroupMembers { group: replica.group.id, members })
        });
        let groups = futures::future::join_all(known).await.into_iter().flatten().collect();
        Ok(Response::new(MembersReply { groups }))
    }

    async fn state_for(&self, request: Request<StateForRequest>) -> Result<Response<SnapshotInfo>, Status> {
        identify(request.metadata(), &self.host)?;
        let StateForRequest { group, engine, first_index } = request.into_inner();
        let machine = self.machines.of_group(group);
        Ok(Response::new(
            machine.and_then(|machine| engines::state_for(&machine, &engine, first_index)).unwrap_or_default(),
        ))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let _charge = account_of(request.extensions())?.charge(CALL_BYTES + request.get_ref().payload.len() as u64)?;
        let ReadRequest { group, method, payload, consistency, min_index, timeout_ms, caller, epoch } =
            request.into_inner();
        let missing = || Refusal::new(Cause::Halted, "the machine does not run on this host");
        let machine = self.machines.of_group(group).ok_or_else(missing)?;
        if let Some(why) = machine.group.status.halted() {
            return Err(Refusal::halted(&why).into());
        }
        let consistency = Consistency::try_from(consistency)
            .map_err(|e| Refusal::bad_call("`consistency` cannot be read").caused_by(e))?;
        let deadline = machine.writes.deadline(Some(Duration::from_millis(timeout_ms)));
        let answer =
            machine.reads.read(Call { method, payload }, (caller, epoch), consistency, min_index, deadline).await;
        let (index, payload) = machine.check_epoch(epoch).and(answer)?;
        Ok(Response::new(ReadReply { index, payload }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let name = certificate::name(request.extensions());
        Ok(Response::new(self.hosts.join(request.into_inner(), name.as_deref(), deadline).await?))
    }
}
