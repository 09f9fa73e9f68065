//! Tells the nodes when another host is *lost*: when its verdict is no longer [`Verdict::Up`]. Quiescent nodes rely on
//! that.
//!
//! Owns how many quiescent nodes are woken at a time. Thousands at once would keep the I/O threads so busy that the
//! hosts seem silent to each other again. So the nodes are woken in batches, and a call wakes its machine's node
//! itself.
//!
//! Some groups may have continued without the host and be quiescent again, so that nothing would bring it up to date.
//! When the host is back, these nodes only confirm their leaders, which wakes their groups without an election:
//!
//! - the nodes that had not been woken yet;
//! - the leaders of groups in which that host is a learner, because they have not waited for it, and a new learner
//!   cannot wake them;
//! - the leaders of groups that have not waited for a host whose disk had stalled.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_node::Input;
use telegraft_raft::NodeId;
use telegraft_server_base::process::periodic;
use telegraft_server_member::{
    host::state::HostState,
    peers::{liveness::Verdict, peer::PeerState},
};

use crate::group::{groups::Groups, inbox::NodeHandle, state::GroupState};

/// Maximum number of nodes that are awake because of one host. An election also opens the machine's database on all of
/// its hosts.
const WOKEN_MAX: usize = 64;
/// Time after which a node that is still awake no longer delays others.
const WAKE_TIME_MAX: Duration = Duration::from_secs(2);

/// Informs the nodes whenever another host is lost, or the stream to it has ended.
pub async fn watch(host: Arc<HostState>, groups: Groups) {
    let mut losses: BTreeMap<NodeId, HostLoss> = BTreeMap::new();
    loop {
        let heartbeat = host.settings.raft.host_heartbeat();
        match shortest_pause(&host) {
            // All hosts are idle. Two intervals after the shortest pause, the next heartbeat is overdue.
            Some(pause) if losses.is_empty() => {
                drop(tokio::time::timeout(pause + heartbeat * 2, host.peers.until_stream_ends()).await);
            }
            _ => periodic::wait(heartbeat).await,
        }
        let peers = host.peers.all();
        // Begin a loss for each host whose stream has ended, or that has newly fallen silent.
        for id in peers.keys() {
            let has_ended = host.peers.take_ended_stream(*id);
            if has_ended || host.verdict(*id) != Verdict::Up && losses.get(id).is_none_or(|loss| loss.is_over) {
                let missed_messages = has_ended || losses.get(id).is_some_and(|loss| loss.missed_messages);
                losses.insert(*id, HostLoss { missed_messages, ..HostLoss::begin(&host, &groups, *id).await });
            }
        }
        // Queue the groups that may have continued without a host whose disk had stalled.
        for (&id, _) in peers.iter().filter(|(_, peer)| peer.update_excuse()) {
            let over =
                || HostLoss { peer: id, waiting: Vec::new(), woken: Vec::new(), is_over: true, missed_messages: true };
            let is_behind = |group: &GroupState| {
                group.leads() && group.progress(id).is_some_and(|has| has < group.positions.last.get())
            };
            let loss = losses.entry(id).or_insert_with(over);
            loss.missed_messages = true;
            loss.waiting
                .extend(groups.all().into_iter().filter(|node| is_behind(node.group()) || !node.is_quiescent()));
        }
        // Notice the hosts that are back, and wake the next batch of nodes for each loss.
        for (id, loss) in &mut losses {
            // A host that has left the cluster is no longer missed.
            let lost = match peers.get(id) {
                Some(peer) if host.verdict(*id) != Verdict::Up => Some(peer),
                _ => None,
            };
            loss.missed_messages |= lost.is_some_and(|peer| peer.liveness().may_miss_messages(Instant::now()));
            let was_over = std::mem::replace(&mut loss.is_over, lost.is_none());
            if let Some(peer) = peers.get(id) {
                peer.set_away(!loss.is_over && loss.missed_messages);
            }
            if loss.is_over && !was_over && loss.missed_messages {
                let has_learner =
                    |node: &NodeHandle| node.group().leads() && node.group().members().learners.contains(id);
                loss.waiting.retain(|node| !has_learner(node));
                loss.waiting.splice(..0, groups.all().into_iter().filter(has_learner));
            }
            loss.wake_next(&host).await;
        }
        losses.retain(|_, loss| !loss.is_over || loss.missed_messages && !loss.waiting.is_empty());
    }
}

/// What is left of the shortest pause, if all other hosts have announced one.
fn shortest_pause(host: &HostState) -> Option<Duration> {
    let now = Instant::now();
    host.peers.all().values().map(|peer| peer.liveness().remaining_pause(now)).min().filter(|left| !left.is_zero())
}

/// Informs the nodes that the stream to a host has ended. If it `had_lasted`, that host has probably just stopped, and
/// the first elections begin at once.
pub async fn stream_ended(host: &HostState, groups: &Groups, peer: &PeerState, had_lasted: bool) {
    let id = peer.address.id;
    if had_lasted {
        host.peers.end_stream(id, async { HostLoss::begin(host, groups, id).await.wake_next(host).await }).await;
    } else {
        report_unreachable(&groups.all().into_iter().filter(|node| !node.is_quiescent()).collect::<Vec<_>>(), id).await;
    }
}

/// Whether a group has a quorum without this peer and the other lost ones.
fn has_quorum(host: &HostState, node: &NodeHandle, without: NodeId) -> bool {
    node.group().has_quorum(|id| id != without && host.verdict(id) == Verdict::Up)
}

async fn report_unreachable(nodes: &[NodeHandle], unreachable: NodeId) {
    // A node that has stopped does not need the input.
    futures::future::join_all(nodes.iter().map(|node| node.send_input(Input::Unreachable(unreachable)))).await;
}

/// The nodes that are concerned by the loss of one host.
struct HostLoss {
    peer: NodeId,
    /// The quiescent nodes that it or this host leads, and that have not been woken.
    waiting: Vec<NodeHandle>,
    /// Those that were woken, and when.
    woken: Vec<(NodeHandle, Instant)>,
    /// Whether the host is back, or has left the cluster.
    is_over: bool,
    /// Whether messages of that host may have been lost.
    missed_messages: bool,
}

impl HostLoss {
    /// Reports the loss at once to the nodes that are awake, and to a batch of the quiescent ones that have no quorum
    /// anymore. The other quiescent nodes that the lost host or this one leads wait for [`Self::wake_next`].
    async fn begin(host: &HostState, groups: &Groups, peer: NodeId) -> Self {
        let (mut waiting, mut notified): (Vec<_>, Vec<_>) =
            groups.all().into_iter().partition(NodeHandle::is_quiescent);
        waiting.retain(|node| [peer, host.id()].contains(&node.group().leader()));
        // These stay awake until a quorum is back, and only show that they have no leader.
        notified.extend(waiting.extract_if(.., |node| !has_quorum(host, node, peer)).take(WOKEN_MAX));
        report_unreachable(&notified, peer).await;
        Self { peer, waiting, woken: Vec::new(), is_over: false, missed_messages: false }
    }

    /// Wakes the next batch: as many nodes as have become quiescent again since the last one. While the host is lost,
    /// only nodes that it led are woken, if they have a quorum to elect its successor.
    async fn wake_next(&mut self, host: &HostState) {
        let peer = self.peer;
        let now = Instant::now();
        self.woken.retain(|(node, woken_at)| !node.is_quiescent() && now - *woken_at < WAKE_TIME_MAX);
        let is_due = |node: &mut NodeHandle| {
            if self.is_over {
                self.missed_messages
            } else {
                node.group().leader() == peer && has_quorum(host, node, peer)
            }
        };
        let next: Vec<_> = self.waiting.extract_if(.., is_due).take(WOKEN_MAX - self.woken.len()).collect();
        if self.is_over {
            // A linearizable read needs the leader and a quorum. Its answer is not needed.
            next.iter().for_each(|node| drop(node.read(now + WAKE_TIME_MAX)));
        } else {
            report_unreachable(&next, peer).await;
        }
        self.woken.extend(next.into_iter().map(|node| (node, now)));
    }
}
