//! The limits that protect a host from clients and peers (docs/operating/overload.md), which are called *bounds*. This
//! file names the bounds, and counts how often each one has refused something.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::OverloadSettings;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::refusal::{Cause, Refusal};

/// Minimum interval between two log lines about one bound.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The lowest transfer rate that a client must keep up: it gets one more second for each so many bytes.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Pause after which a client may try an upload again.
const UPLOAD_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of calls that read a machine's history, limits, modules or alarms at once. Each takes one of the
/// runtime's threads for blocking work, and without a free one the I/O threads would wait too.
const INSPECTIONS_MAX: usize = 16;
/// How long such an inspection call waits for one of the [`INSPECTIONS_MAX`] permits before it is refused.
const INSPECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A reason to refuse a call, a connection or a peer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// `overload.memory_max`, a connection's fair share of it, or the host's `memory_max`.
    Memory,
    /// `overload.connection_memory_max`.
    ConnectionMemory,
    /// `overload.queue_time_max`, or the call's own deadline.
    QueueTime,
    /// `requests.pending_max`, or the length of another queue.
    QueueLength,
    /// `overload.metadata_bytes_max`.
    Metadata,
    /// `overload.uploads_max`.
    Uploads,
    /// The number of calls that read a machine's history, limits, modules or alarms.
    Inspections,
    /// `overload.transfer_time`, for a request.
    SlowRequest,
    /// `overload.transfer_time`, for a reply.
    UnreadReply,
    /// A new connection has not begun its protocol in time.
    Handshake,
    /// The number of connections for monitoring.
    Monitoring,
    /// A peer's message has a term that no elections can have reached.
    PeerTerm,
    /// A peer's snapshot is not a state that this host can continue from.
    PeerSnapshot,
    /// A peer's command is of a kind or a size that hosts do not forward.
    PeerCommand,
    /// A peer's message is larger than any that hosts send.
    PeerMessage,
    /// `events.subscribers_max`, `events.topics_max`, or the part of `events.memory_max` for topics.
    Subscribers,
    /// `events.slow_time`.
    SlowSubscriber,
    /// A route's request has a wrong signature.
    RouteSignature,
    /// The caller of a route has no valid token, or lacks a permission.
    RouteAccess,
    /// A route's request may come from a web page whose origin is not allowed.
    RouteOrigin,
    /// The body of a route's request is too large, or does not arrive.
    RouteBody,
    /// A request exceeds its route's rate limit.
    RouteRate,
    /// The id of a route's request is missing, or belongs to a different request.
    RouteId,
    /// There is no such route or machine.
    RouteUnknown,
    /// The cluster cannot run a route's request, or the module traps or reaches a limit.
    RouteFailed,
    /// A visitor's address exceeds its project's `calls_per_minute`.
    VisitorRate,
}

/// All bounds, with their names in metrics.
const NAMES: [(Bound, &str); 26] = [
    (Bound::Memory, "memory"),
    (Bound::ConnectionMemory, "connection_memory"),
    (Bound::QueueTime, "queue_time"),
    (Bound::QueueLength, "queue_length"),
    (Bound::Metadata, "metadata"),
    (Bound::Uploads, "uploads"),
    (Bound::Inspections, "inspections"),
    (Bound::SlowRequest, "slow_request"),
    (Bound::UnreadReply, "unread_reply"),
    (Bound::Handshake, "handshake"),
    (Bound::Monitoring, "monitoring"),
    (Bound::PeerTerm, "peer_term"),
    (Bound::PeerSnapshot, "peer_snapshot"),
    (Bound::PeerCommand, "peer_command"),
    (Bound::PeerMessage, "peer_message"),
    (Bound::Subscribers, "subscribers"),
    (Bound::SlowSubscriber, "slow_subscriber"),
    (Bound::RouteSignature, "route_signature"),
    (Bound::RouteAccess, "route_access"),
    (Bound::RouteOrigin, "route_origin"),
    (Bound::RouteBody, "route_body"),
    (Bound::RouteRate, "route_rate"),
    (Bound::RouteId, "route_id"),
    (Bound::RouteUnknown, "route_unknown"),
    (Bound::RouteFailed, "route_failed"),
    (Bound::VisitorRate, "visitor_rate"),
];

/// The refusals of one bound.
#[derive(Default)]
struct RefusalCounter {
    count: AtomicU64,
    /// When a refusal by this bound was last logged.
    last_logged_at: Mutex<Option<Instant>>,
}

/// A refusal by [`Bound::VisitorRate`] of an address that claims to be a proxy, and is not trusted.
#[derive(Clone, Copy)]
pub struct ProxyRefusal {
    /// The address of the connection.
    pub address: IpAddr,
    /// When the call was refused.
    pub refused_at: Instant,
}

/// The bounds of one host.
pub struct Bounds {
    /// Their settings.
    pub settings: OverloadSettings,
    /// Size of all requests and replies that wait, in bytes. Only `memory` changes it.
    pub(super) waiting_bytes: AtomicU64,
    /// Number of calls that have taken the last stream of their connection. Only `memory` changes it.
    pub(super) streams_full: AtomicU64,
    uploads: Semaphore,
    inspections: Semaphore,
    refusals: [RefusalCounter; NAMES.len()],
    last_proxy_refusal: Mutex<Option<ProxyRefusal>>,
}

impl Bounds {
    /// Creates the bounds of a host on which nothing waits.
    pub fn new(settings: OverloadSettings) -> Arc<Self> {
        Arc::new(Self {
            waiting_bytes: AtomicU64::new(0),
            streams_full: AtomicU64::new(0),
            uploads: Semaphore::new(settings.uploads_max),
            inspections: Semaphore::new(INSPECTIONS_MAX),
            refusals: Default::default(),
            last_proxy_refusal: Mutex::new(None),
            settings,
        })
    }

    /// Size of all requests and replies that wait, in bytes.
    pub fn waiting_bytes(&self) -> u64 {
        self.waiting_bytes.load(Relaxed)
    }

    /// How often a client's connection has reached `overload.streams_max`. This stands in for the number of refused
    /// streams, which the HTTP/2 library does not report.
    pub fn streams_full(&self) -> u64 {
        self.streams_full.load(Relaxed)
    }

    /// Number of modules and backups that are being received.
    pub fn uploads_in_progress(&self) -> usize {
        self.settings.uploads_max - self.uploads.available_permits()
    }

    /// The name of each bound, and the number of its refusals since the start.
    pub fn refusal_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        NAMES.iter().map(|(bound, name)| (*name, self.refusals[*bound as usize].count.load(Relaxed)))
    }

    /// Counts a refusal, and logs it unless the same bound was logged a moment ago.
    pub fn count_refusal(&self, bound: Bound, why: &str) {
        let RefusalCounter { count, last_logged_at: logged } = &self.refusals[bound as usize];
        let refused = count.fetch_add(1, Relaxed) + 1;
        let mut logged = logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            drop(logged);
            tracing::warn!(bound = NAMES[bound as usize].1, refused, "{why}");
        }
    }

    /// Remembers a [`ProxyRefusal`] of this address.
    pub fn record_proxy_refusal(&self, address: IpAddr) {
        *self.last_proxy_refusal.lock() = Some(ProxyRefusal { address, refused_at: Instant::now() });
    }

    /// The newest [`ProxyRefusal`].
    pub fn last_proxy_refusal(&self) -> Option<ProxyRefusal> {
        *self.last_proxy_refusal.lock()
    }

    /// Counts the refusal of a call, and creates it.
    pub fn refuse(&self, bound: Bound, cause: Cause, message: String) -> Refusal {
        self.count_refusal(bound, &message);
        Refusal::new(cause, message)
    }

    /// Lets an upload begin. It counts until the permit is dropped.
    pub fn begin_upload(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        self.uploads.try_acquire().map_err(|_| {
            let message = format!(
                "this host already receives {} modules or backups (overload.uploads_max): try again later",
                self.settings.uploads_max
            );
            self.refuse(Bound::Uploads, Cause::Overloaded, message).with_retry_after(UPLOAD_RETRY_AFTER)
        })
    }

    /// Lets a call read a machine's history, limits, modules or alarms. It counts until the permit is dropped.
    pub async fn begin_inspection(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        let permit = tokio::time::timeout(INSPECTION_WAIT_TIMEOUT, self.inspections.acquire()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!(
                "this host already reads histories, limits, modules or alarms for {INSPECTIONS_MAX} calls: try again later"
            );
            self.refuse(Bound::Inspections, Cause::Overloaded, message).with_retry_after(INSPECTION_WAIT_TIMEOUT)
        })
    }

    /// The time limit within which a client must send a request, or read a reply, of this many bytes.
    pub fn transfer_time(&self, bytes: u64) -> Duration {
        self.settings.transfer_time + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bound_is_at_its_own_position() {
        assert!(NAMES.iter().enumerate().all(|(position, (bound, _))| *bound as usize == position));
    }
}
