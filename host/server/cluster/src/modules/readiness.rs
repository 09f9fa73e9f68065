//! Waits until all hosts have compiled a module before it is activated. An activation that is applied before that
//! blocks the machine until the compiler is done. So the host that is asked to activate first waits for the others,
//! which compile in the background as soon as an upload is complete.
//!
//! It also asks the replicas whether their disks have room, and has them compile what they have no code for. A host
//! that does not answer, or whose disk has stalled, stops nothing.
//!
//! The replicas are first asked for so much room that any usual migration fits. Only if one lacks that, this host
//! measures the migration, and asks again for what it really needs.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_machine::{MachineReader, trial::SpaceDemand};
use telegraft_ports::Digest;
use telegraft_proto::internal::{ConditionReply, ConditionRequest, MigrationSize};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{calling::client::Call, host::state::HostState};
use telegraft_server_replica::group::state::GroupState;
use telegraft_wasm::Compiler;

use super::{compiled, measurement::Measurer, space};

/// Longest interval at which the other hosts are asked. It is shorter at first: they often have the module already.
const INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for other hosts if the caller sets no timeout.
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
/// Maximum time to wait for other hosts, whatever the caller's timeout is.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// How long a replica may take to say whether it is compiling.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before asking again for disk space that other machines have reserved.
const SPACE_PAUSE: Duration = Duration::from_secs(1);
/// How long one attempt to reserve disk space waits for the dry run that measures the migration.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of an attempt to reserve disk space for an activation, unless it is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    Granted,
    /// The migrations of other machines need the space for now.
    Occupied,
    /// The migration is still being measured.
    Measuring,
}

/// The deadline of a wait for other hosts that begins now. The wait gets half of the caller's `timeout`.
fn wait_deadline(timeout: Option<Duration>) -> Instant {
    Instant::now() + timeout.map_or(DEFAULT_WAIT, |timeout| timeout / 2).min(WAIT_MAX)
}

/// Asks the other hosts whether they have compiled a module. Cheap to clone.
#[derive(Clone)]
pub struct Readiness {
    host: Arc<HostState>,
    group: Arc<GroupState>,
    compiler: Compiler,
    measurer: Measurer,
}

impl Readiness {
    /// Creates the check. The first part of this file explains it.
    pub fn new(host: Arc<HostState>, group: Arc<GroupState>, compiler: Compiler) -> Self {
        let measurer = Measurer::new(host.clone(), compiler.clone());
        Self { host, group, compiler, measurer }
    }

    /// Waits until neither this host nor any other that answers is still compiling the module, but at most half of the
    /// caller's `timeout`.
    pub async fn wait_until_compiled(&self, digest: Digest, timeout: Option<Duration>) {
        let deadline = wait_deadline(timeout);
        // The upload is complete at this index. A host that has applied it has begun to compile the module.
        let applied = self.group.applied_index();
        let mut backoff = Backoff::new(INTERVAL / 16, INTERVAL);
        while Instant::now() < deadline {
            let others = self.host.peer_ids().into_iter().map(|id| self.is_ready(id, digest, applied));
            let others = futures::future::join_all(others).await;
            if !self.compiler.is_compiling(&digest) && others.into_iter().all(|ready| ready) {
                return;
            }
            tokio::time::sleep(backoff.next_pause()).await;
        }
        tracing::info!(%digest, "activating a module that a host may still be compiling");
    }

    /// Refuses the activation of a module with this name and schema version if a replica lacks the disk space for it.
    /// `demand` is what its dry run has written. Reserves nothing.
    pub async fn check_space(
        &self,
        machine: &MachineReader,
        name: &str,
        schema: u32,
        demand: SpaceDemand,
    ) -> Result<(), Refusal> {
        if !migrates(machine, name, schema) {
            return Ok(());
        }
        let request = ConditionRequest { migration: Some(migration_size(demand)), ..space_request(&[], name, schema) };
        admission_from_shortages(&self.shortages(machine, request, None).await).map(drop)
    }

    /// Like [`Self::try_reserve_space`], but waits for other machines, and as long as the migration is being measured.
    pub async fn reserve_space(
        &self,
        machine: &MachineReader,
        digest: &[u8],
        name: &str,
        schema: u32,
        timeout: Option<Duration>,
    ) -> Result<(), Refusal> {
        let mut deadline = wait_deadline(timeout);
        loop {
            match self.attempt_reservation(machine, digest, name, schema, timeout).await? {
                Admission::Granted => return Ok(()),
                Admission::Measuring => deadline = wait_deadline(timeout),
                Admission::Occupied if Instant::now() < deadline => tokio::time::sleep(SPACE_PAUSE).await,
                Admission::Occupied => {
                    let message = "the free disk space is reserved for the migrations of other machines. Nothing was \
                                   changed: try again when they have ended";
                    return Err(Refusal::new(Cause::DiskFull, message));
                }
            }
        }
    }

    /// Has the replicas reserve the disk space for activating a module. Returns false if that must be tried again soon:
    /// other machines have reserved the space, or the migration is still being measured. Refuses if the space is
    /// lacking in any case.
    pub async fn try_reserve_space(
        &self,
        machine: &MachineReader,
        digest: &[u8],
        name: &str,
        schema: u32,
        timeout: Option<Duration>,
    ) -> Result<bool, Refusal> {
        Ok(self.attempt_reservation(machine, digest, name, schema, timeout).await? == Admission::Granted)
    }

    /// One attempt to reserve the disk space for activating a module with this digest, name and schema version. First
    /// asks the replicas for a generous presumed amount. If one lacks that, measures the migration, and asks for the
    /// measured amount.
    async fn attempt_reservation(
        &self,
        machine: &MachineReader,
        digest: &[u8],
        name: &str,
        schema: u32,
        timeout: Option<Duration>,
    ) -> Result<Admission, Refusal> {
        // The machine refuses a malformed digest.
        let Ok(module) = Digest::try_from(digest) else { return Ok(Admission::Granted) };
        if !migrates(machine, name, schema) {
            return Ok(Admission::Granted);
        }
        let request = space_request(digest, name, schema);
        let presuming = ConditionRequest { presumes_migration: true, ..request.clone() };
        if self.shortages(machine, presuming, timeout).await.is_empty() {
            return Ok(Admission::Granted);
        }
        let group = self.group.id;
        let measuring = self.measurer.measure(group, machine, module);
        let Ok(demand) = tokio::time::timeout(MEASUREMENT_TIMEOUT, measuring).await else {
            return Ok(Admission::Measuring);
        };
        // The presumed need does not fit, so a migration of unknown size could fill every replica's disk.
        let Some(demand) = demand else {
            return Err(too_little_space(&format!(
                "the migration may not fit, and the dry run that measures it has failed; the log of host {} says why",
                self.host.id()
            )));
        };
        // The dry run itself has run out of space on this host.
        if !demand.is_complete {
            if space::reserved_by_others(group) > 0 {
                return Ok(Admission::Occupied);
            }
            return Err(too_little_space(&format!(
                "host {} has {} MiB, and a dry run has used up what is above disk.free_min there. A migration that copies a \
                 table needs twice the size of that table, and the machine has {} MiB of data",
                self.host.id(),
                self.host.space.free_bytes() >> 20,
                machine.data_bytes().div_ceil(1 << 20)
            )));
        }
        let measured = ConditionRequest { migration: Some(migration_size(demand)), ..request };
        admission_from_shortages(&self.shortages(machine, measured, timeout).await)
    }

    /// Asks the replicas for disk space, and returns the replies of those that lack it. If any does, all replicas
    /// release their reservations. Otherwise two machines could each hold space on one host while waiting for the
    /// other's.
    async fn shortages(
        &self,
        machine: &MachineReader,
        request: ConditionRequest,
        timeout: Option<Duration>,
    ) -> Vec<(NodeId, ConditionReply)> {
        let digest = request.module.clone();
        let mut replies = self.ask_replicas(machine, request, space::time_for(machine.data_bytes()), timeout).await;
        replies.retain(|(_, reply)| reply.needed_bytes > 0);
        if !replies.is_empty()
            && !digest.is_empty()
            && let Some(active) = machine.active()
        {
            // The active schema needs nothing, so this ends the reservations.
            let release = space_request(&digest, &active.record.name, active.record.schema);
            self.ask_replicas(machine, release, space::time_for(0), timeout).await;
        }
        replies
    }

    /// Has the replicas begin to compile a module, unless they have its code. Returns whether one is compiling it.
    pub async fn begin_compiling(&self, machine: &MachineReader, digest: Digest, timeout: Option<Duration>) -> bool {
        self.is_any_compiling(machine, digest, true, timeout).await
    }

    /// Has the replicas compile the target of a rollback, and waits as long as [`Self::wait_until_compiled`]. But a
    /// rollback may be urgent, so it waits for no host that is merely behind.
    pub async fn compile_for_rollback(&self, machine: &MachineReader, digest: &[u8], timeout: Option<Duration>) {
        let Ok(digest) = Digest::try_from(digest) else { return };
        let deadline = wait_deadline(timeout);
        let mut is_compiling = self.begin_compiling(machine, digest, timeout).await;
        while is_compiling && Instant::now() < deadline {
            tokio::time::sleep(INTERVAL).await;
            is_compiling = self.is_any_compiling(machine, digest, false, timeout).await;
        }
    }

    /// Whether a replica is compiling a module. With `compiles`, those without its code begin to.
    async fn is_any_compiling(
        &self,
        machine: &MachineReader,
        digest: Digest,
        compiles: bool,
        timeout: Option<Duration>,
    ) -> bool {
        let request =
            ConditionRequest { module: Bytes::copy_from_slice(&digest.0), compiles, ..ConditionRequest::default() };
        let replies = self.ask_replicas(machine, request, ANSWER_TIMEOUT, timeout).await;
        // Only the replies of other hosts whose replicas have started have an index.
        self.compiler.is_compiling(&digest)
            || replies.iter().any(|(_, reply)| reply.applied_index > 0 && !reply.halted && !reply.module_ready)
    }

    /// Does on this replica what a request asks for before an activation or a rollback, and returns that part of the
    /// reply.
    pub async fn prepare(&self, machine: &MachineReader, request: &ConditionRequest) -> ConditionReply {
        let mut reply = ConditionReply::default();
        if self.group.status.halted().is_some() || self.host.delays.is_stalled() {
            return reply;
        }
        if request.compiles
            && let Ok(digest) = Digest::try_from(&*request.module)
        {
            compiled::begin_compiling(&self.compiler, machine, digest).await;
        }
        if !request.module_name.is_empty() {
            let shortage = space::shortage(&self.host, machine, request).await.unwrap_or_default();
            reply.needed_bytes = shortage.needed_bytes;
            reply.free_bytes = shortage.free_bytes;
        }
        reply
    }

    /// Sends a request to all replicas, including this host's. Returns the replies that arrive within `time_max`, and
    /// within a third of the caller's `timeout`.
    async fn ask_replicas(
        &self,
        machine: &MachineReader,
        request: ConditionRequest,
        time_max: Duration,
        timeout: Option<Duration>,
    ) -> Vec<(NodeId, ConditionReply)> {
        let request = ConditionRequest { group: self.group.id, ..request };
        let members = self.group.members();
        let time = timeout.map_or(time_max, |timeout| time_max.min(timeout / 3));
        let ids: BTreeSet<NodeId> =
            members.voters.iter().chain(&members.voters_outgoing).chain(&members.learners).copied().collect();
        let calls = ids.into_iter().map(|id| self.ask(id, machine, &request, time));
        futures::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// Asks one replica. `None` if it does not answer within `time`, or as soon as its host is found to be down or
    /// stalled.
    async fn ask(
        &self,
        id: NodeId,
        machine: &MachineReader,
        request: &ConditionRequest,
        time: Duration,
    ) -> Option<(NodeId, ConditionReply)> {
        let is_here = id == self.host.id();
        let reply = async {
            if is_here {
                tokio::time::timeout(time, self.prepare(machine, request)).await.ok()
            } else {
                Call::to(&self.host, id).with_timeout(time).condition(request.clone()).await.ok()
            }
        };
        let until_missed = async {
            while !self.host.is_stalled(id) && (is_here || !self.host.is_down(id)) {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = until_missed => None,
            reply = reply => Some((id, reply?)),
        }
    }

    /// Whether a host has applied `applied` and is not compiling the module. Also true if the host does not answer, has
    /// stalled or has halted, because then waiting is useless.
    async fn is_ready(&self, id: NodeId, digest: Digest, applied: Index) -> bool {
        if self.host.is_stalled(id) {
            return true;
        }
        let module = Bytes::copy_from_slice(&digest.0);
        let request = ConditionRequest { group: self.group.id, module, ..ConditionRequest::default() };
        let reply = Call::to(&self.host, id).condition(request).await.ok();
        reply.is_none_or(|reply| reply.halted || (reply.module_ready && reply.applied_index >= applied))
    }
}

/// Whether activating a module with this name and schema version runs a migration on data.
fn migrates(machine: &MachineReader, name: &str, schema: u32) -> bool {
    machine.active().is_some_and(|active| active.record.name != name || active.record.schema < schema)
}

/// The request for the disk space of an activation. With an empty `digest`, it reserves nothing.
fn space_request(digest: &[u8], name: &str, module_schema: u32) -> ConditionRequest {
    ConditionRequest {
        module: Bytes::copy_from_slice(digest),
        module_name: name.to_owned(),
        module_schema,
        ..ConditionRequest::default()
    }
}

fn migration_size(demand: SpaceDemand) -> MigrationSize {
    MigrationSize {
        wal_bytes: demand.wal_bytes,
        temporary_bytes: demand.temporary_bytes,
        database_bytes: demand.database_bytes,
    }
}

/// Decides by the replies of the replicas that lack space. Refuses if one lacks it even without the migrations of other
/// machines.
fn admission_from_shortages(shortages: &[(NodeId, ConditionReply)]) -> Result<Admission, Refusal> {
    let lacking = shortages.iter().filter(|(_, reply)| reply.needed_bytes > reply.free_bytes).map(|(id, reply)| {
        format!("host {id} needs {} MiB and has {}", reply.needed_bytes.div_ceil(1 << 20), reply.free_bytes >> 20)
    });
    let lacking = lacking.collect::<Vec<_>>();
    if !lacking.is_empty() {
        return Err(too_little_space(&lacking.join(", ")));
    }
    Ok(if shortages.is_empty() { Admission::Granted } else { Admission::Occupied })
}

fn too_little_space(details: &str) -> Refusal {
    let message = format!(
        "there is too little free disk space for the migration and the state before it, with a reserve: {details}. Nothing \
         was changed: free some, and try again (docs/operating/repair/full-disk.md)"
    );
    Refusal::new(Cause::DiskFull, message)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use telegraft_config::settings::Settings;
    use telegraft_modules::CHAT;
    use telegraft_proto::internal::{
        AttemptsReply, AttemptsRequest, ConditionReply, DeliverReply, DeliverRequest, FileTask, FileTaskReply,
        ForwardReply, ForwardRequest, JoinReply, JoinRequest, LogEndsReply, LogEndsRequest, MembersReply,
        MembersRequest, NeededModulesReply, NeededModulesRequest, RaftEnd, RaftFrames, ReadReply, ReadRequest,
        ReplicasReply, ReplicasRequest, RolloutTask, RolloutTaskReply, ServicesReply, ServicesRequest, SnapshotChunk,
        SnapshotInfo, SnapshotRequest, StateForRequest, SurveyReply, SurveyRequest, TransferReply, TransferRequest,
        peer_server::{Peer, PeerServer},
    };
    use telegraft_server_base::process::tasks::spawn_request_task;
    use telegraft_wasm::CompilerOptions;
    use tempfile::TempDir;
    use tokio::{net::TcpListener, sync::watch};
    use tonic::{
        Request, Response, Status, Streaming,
        transport::{Server, server::TcpIncoming},
    };

    use super::*;
    use telegraft_server_member::calling::{dial::Callee, identity::channel};

    /// The newest entry that the asking host has applied.
    const APPLIED: Index = 10;
    const WELL: ConditionReply = ConditionReply {
        standing: None,
        halted: false,
        applied_index: APPLIED,
        module_ready: true,
        has_other_entry: false,
        awaits_engine: false,
        needed_bytes: 0,
        free_bytes: 0,
    };
    const COMPILING: ConditionReply = ConditionReply { module_ready: false, ..WELL };
    const BEHIND: ConditionReply = ConditionReply { applied_index: APPLIED - 1, ..WELL };
    const HALTED: ConditionReply = ConditionReply { halted: true, applied_index: 0, module_ready: false, ..WELL };

    /// Time limit for actions that a host takes at once.
    const SOON: Duration = Duration::from_secs(20);
    /// A timeout that no test reaches.
    const LONG: Option<Duration> = Some(Duration::from_secs(600));

    /// How the other host answers when it is asked for its condition.
    #[derive(Clone)]
    enum Answer {
        Is(ConditionReply),
        Fails,
        /// The host accepts the question and never answers.
        Hangs,
    }

    /// The peer service of another host, which gives a fixed answer.
    #[derive(Clone)]
    struct Other {
        address: SocketAddr,
        answer: watch::Sender<Answer>,
        /// The module in the newest question, and the number of questions.
        asked: watch::Sender<(Bytes, u64)>,
    }

    impl Other {
        async fn start(answer: Answer) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let other = Self { address, answer: watch::Sender::new(answer), asked: watch::Sender::default() };
            let server = Server::builder().add_service(PeerServer::new(other.clone()));
            spawn_request_task(server.serve_with_incoming(TcpIncoming::from(listener)));
            other
        }

        /// Waits until the host was asked this many times.
        async fn until_asked(&self, times: u64) {
            let mut asked = self.asked.subscribe();
            let asked = tokio::time::timeout(SOON, asked.wait_for(|(_, so_far)| *so_far >= times)).await;
            assert!(asked.is_ok_and(|asked| asked.is_ok()), "asked only {} times", self.asked.borrow().1);
        }
    }

    #[tonic::async_trait]
    impl Peer for Other {
        async fn condition(&self, request: Request<ConditionRequest>) -> Result<Response<ConditionReply>, Status> {
            self.asked.send_modify(|(module, times)| {
                *module = request.into_inner().module;
                *times += 1;
            });
            let answer = self.answer.borrow().clone();
            match answer {
                Answer::Is(reply) => Ok(Response::new(reply)),
                Answer::Fails => Err(Status::unavailable("this host is stopping")),
                Answer::Hangs => std::future::pending().await,
            }
        }

        async fn raft(&self, _: Request<Streaming<RaftFrames>>) -> Result<Response<RaftEnd>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        type ForwardStream = tokio_stream::Empty<Result<ForwardReply, Status>>;

        async fn forward(
            &self,
            _: Request<Streaming<ForwardRequest>>,
        ) -> Result<Response<Self::ForwardStream>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        type SnapshotStream = tokio_stream::Empty<Result<SnapshotChunk, Status>>;

        async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn members(&self, _: Request<MembersRequest>) -> Result<Response<MembersReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn log_ends(&self, _: Request<LogEndsRequest>) -> Result<Response<LogEndsReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn replicas(&self, _: Request<ReplicasRequest>) -> Result<Response<ReplicasReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn survey(&self, _: Request<SurveyRequest>) -> Result<Response<SurveyReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn state_for(&self, _: Request<StateForRequest>) -> Result<Response<SnapshotInfo>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn read(&self, _: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn needed_modules(
            &self,
            _: Request<NeededModulesRequest>,
        ) -> Result<Response<NeededModulesReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn rollout(&self, _: Request<RolloutTask>) -> Result<Response<RolloutTaskReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn services(&self, _: Request<ServicesRequest>) -> Result<Response<ServicesReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn deliver(&self, _: Request<DeliverRequest>) -> Result<Response<DeliverReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn files(&self, _: Request<FileTask>) -> Result<Response<FileTaskReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn attempts(&self, _: Request<AttemptsRequest>) -> Result<Response<AttemptsReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }

        async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }
    }

    /// The check of a host in a cluster with others at these addresses.
    fn readiness(others: &[SocketAddr]) -> (Readiness, TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path())).unwrap();
        let host = HostState::standalone_for_tests(Settings::default());
        for (id, address) in (2..).zip(others) {
            host.peers.add_for_tests(id, channel(&address.to_string(), Callee::member(&host, id)).unwrap());
        }
        (Readiness::new(host, GroupState::new(1, APPLIED), compiler), folder)
    }

    fn digest() -> Digest {
        Digest::of(b"a module")
    }

    #[tokio::test]
    async fn one_host_that_compiles_or_has_not_come_so_far_is_waited_for_until_it_has() {
        for not_yet in [COMPILING, BEHIND] {
            let ready = Other::start(Answer::Is(WELL)).await;
            let late = Other::start(Answer::Is(not_yet.clone())).await;
            let (readiness, _folder) = readiness(&[ready.address, late.address]);
            let waiting = spawn_request_task(async move { readiness.wait_until_compiled(digest(), LONG).await });
            late.until_asked(3).await;
            assert!(!waiting.is_finished(), "{not_yet:?} was not waited for");
            assert_eq!(late.asked.borrow().0, digest().0[..], "asked about another module");
            late.answer.send_replace(Answer::Is(WELL));
            tokio::time::timeout(SOON, waiting).await.expect("it waits for no one").expect("a panic");
        }
    }

    #[tokio::test]
    async fn this_host_is_waited_for_while_it_compiles() {
        let (readiness, _folder) = readiness(&[]);
        // Compile the same module under other digests, made by adding an empty section, until the compiler is seen at
        // work.
        for name in b'a'..=b'z' {
            let bytes = [CHAT, &[0, 2, 1, name]].concat();
            let compiler = readiness.compiler.clone();
            let module = Digest::of(&bytes);
            let compiling = std::thread::spawn(move || compiler.inspect(&bytes).map(drop));
            while !readiness.compiler.is_compiling(&module) && !compiling.is_finished() {
                std::thread::yield_now();
            }
            let seen = readiness.compiler.is_compiling(&module);
            readiness.wait_until_compiled(module, LONG).await;
            assert!(!readiness.compiler.is_compiling(&module), "it was not waited for");
            compiling.join().expect("a panic").expect("the chat is a module");
            if seen {
                return;
            }
        }
        panic!("the compiler was never seen at work");
    }

    #[tokio::test]
    async fn a_host_that_has_halted_or_does_not_answer_is_not_waited_for() {
        let halted = Other::start(Answer::Is(HALTED)).await;
        let stopping = Other::start(Answer::Fails).await;
        let silent = Other::start(Answer::Hangs).await;
        let nobody = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        for other in [halted.address, stopping.address, silent.address, nobody] {
            let (readiness, _folder) = readiness(&[other]);
            let waited = tokio::time::timeout(SOON, readiness.wait_until_compiled(digest(), LONG)).await;
            assert!(waited.is_ok(), "host {other} is waited for");
        }
        assert!([&halted, &stopping, &silent].into_iter().all(|other| other.asked.borrow().1 > 0), "nobody was asked");
    }

    #[tokio::test]
    async fn patience_ends_with_half_of_the_callers_time() {
        let other = Other::start(Answer::Is(COMPILING)).await;
        let (readiness, _folder) = readiness(&[other.address]);
        let begun = Instant::now();
        let time = Duration::from_secs(4);
        readiness.wait_until_compiled(digest(), Some(time)).await;
        assert!((time / 2..time).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    }
}
