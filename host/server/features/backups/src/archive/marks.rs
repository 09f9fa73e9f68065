//! Marks: how hosts tell each other which entries are archived, so that none has to list the location for that.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use futures::future::join_all;
use telegraft_proto::internal::{
    ArchiveMark, MarksReply, MarksRequest,
    archive_client::ArchiveClient,
    archive_server::{Archive, ArchiveServer},
};
use telegraft_raft::NodeId;
use telegraft_server_member::{
    calling::{
        client::SHORT_TIMEOUT,
        identity::{identify, request_with_identity},
    },
    host::state::HostState,
};
use tonic::{Request, Response, Status};

use super::replica::ArchivedReplica;
use crate::{current::CurrentBackups, state::Backups};

/// Maximum size of an answer, in bytes. A mark has a few numbers and a machine's name.
const REPLY_BYTES_MAX: usize = 32 << 20;

/// Answers other hosts with this host's marks.
pub struct MarksService {
    backups: Arc<CurrentBackups>,
    host: Arc<HostState>,
}

impl MarksService {
    /// The service for the peer port.
    pub fn server(backups: Arc<CurrentBackups>, host: Arc<HostState>) -> ArchiveServer<Self> {
        ArchiveServer::new(Self { backups, host })
    }
}

#[tonic::async_trait]
impl Archive for MarksService {
    async fn marks(&self, request: Request<MarksRequest>) -> Result<Response<MarksReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let backups = self.backups.get();
        let branch = backups.branch();
        let mark_of = |group: &u64| {
            let (_, needs) = backups.archives.get_by_group(*group)?;
            let known = needs.progress.lock();
            if known.place.branch == branch { known.mark(*group) } else { None }
        };
        let marks = request.get_ref().groups.iter().filter_map(mark_of).collect();
        Ok(Response::new(MarksReply { token: self.host.backups.token.load(Relaxed), branch, marks }))
    }
}

/// Asks the hosts that share the location what they know of these replicas' archives, and takes that over.
pub(super) async fn learn_marks(backups: &Backups, host: &HostState, replicas: Vec<&ArchivedReplica<'_>>) {
    let by_group: BTreeMap<u64, &ArchivedReplica<'_>> =
        replicas.into_iter().map(|replica| (replica.machine.group.id, replica)).collect();
    let groups: Vec<u64> = by_group.keys().copied().collect();
    let mut others = backups.owners.division(host).hosts().to_vec();
    others.retain(|id| *id != host.id() && !groups.is_empty());
    let replies = join_all(others.into_iter().map(|id| ask(host, id, groups.clone()))).await;
    for reply in replies.into_iter().flatten() {
        // The host may have been started with another location since its last heartbeat.
        if backups.owners.examined_tokens.lock().get(&reply.token) != Some(&true) {
            continue;
        }
        for mark in &reply.marks {
            if let Some(replica) = by_group.get(&mark.group) {
                accept(replica, mark, reply.branch);
            }
        }
    }
}

/// Takes over a mark, if it is about the replica's place.
fn accept(replica: &ArchivedReplica<'_>, mark: &ArchiveMark, branch: u64) {
    if mark.name != replica.place_id.name || branch != replica.place_id.branch {
        return;
    }
    let log_after = replica.log_after();
    replica.update(|known| known.accept_mark(mark, log_after));
    if mark.saved_through > mark.segments_through {
        replica.backups.archive_ledger.has_new_bundles.store(true, Relaxed);
    }
}

/// Asks one host. `None` if it does not answer in time: this host then saves the entries itself.
async fn ask(host: &HostState, id: NodeId, groups: Vec<u64>) -> Option<MarksReply> {
    let peer = host.peer(id)?;
    let mut client = ArchiveClient::new(peer.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
    let call = client.marks(request_with_identity(host, MarksRequest { groups }, None));
    let reply = tokio::time::timeout(SHORT_TIMEOUT + peer.link_allowance(), call).await;
    reply.ok()?.ok().map(Response::into_inner)
}
