//! A host that is not a running member of a cluster yet. Owns why it waits, and whether it may create a cluster: not if
//! one already has a member at its address.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::Settings;
use telegraft_server_base::{
    process::systemd,
    refusal::{Cause, Refusal},
};
use telegraft_server_member::folder::identity::Membership;
use tokio::sync::{mpsc, oneshot, watch};

/// Message of a host that has no data and no cluster to join.
const NO_CLUSTER_MESSAGE: &str = "this host belongs to no cluster yet. If it is new, start it with `--create DIR` to create a cluster, or \
                         with `--join` and a token from `telegraft cluster invite`. `telegraft cluster init` creates an open \
                         cluster instead, unless you have configured TLS and access control; a host joins that with `--join` \
                         and the peer address of a member. If it was a member before, do not run \
                         `init`: its data folder is missing (is the disk mounted?). If the data is lost, run `telegraft cluster replace` \
                         with its old id on another host, and start it with `--join` (docs/operating/repair/lost-host.md)";

/// Message of a member that does not serve yet.
const STARTING_MESSAGE: &str = "this host is a member of its cluster and is starting: try again soon";

/// How long a host counts as expected after a member has opened a stream to it. Members try twice a second.
const EXPECTED_TTL: Duration = Duration::from_secs(3);

/// Time after the start within which a member would have done so. A host that knows no others creates no cluster
/// before.
const EXPECTED_WITHIN: Duration = Duration::from_millis(750);

/// Why a host waits that has no data and no cluster to join.
pub(super) fn no_cluster_message(settings: &Settings) -> String {
    if settings.is_join_given_empty {
        format!("{NO_CLUSTER_MESSAGE}. `join` was given empty: is a variable of the shell unset?")
    } else {
        NO_CLUSTER_MESSAGE.to_owned()
    }
}

/// A request to create a cluster.
pub(super) struct CreateRequest {
    /// The cluster's name. Empty: the name in the settings.
    pub name: String,
    /// Receives the host's membership, or the reason why no cluster was created.
    pub answer: oneshot::Sender<Result<Membership, String>>,
}

/// What reaches a newcomer from outside. When this is dropped, requests to create a cluster are refused.
pub struct Requests {
    /// Requests to create a cluster.
    pub(super) create: mpsc::Receiver<CreateRequest>,
    /// Says what to do when a cluster has a member at the address of this host, which knows no cluster.
    pub(super) expected: mpsc::Receiver<String>,
}

/// A host that waits.
pub struct Newcomer {
    /// Publishes why the host waits, and what to do.
    why: watch::Sender<String>,
    member: OnceLock<Membership>,
    create_requests: mpsc::Sender<CreateRequest>,
    tell_expected: mpsc::Sender<String>,
    /// The earliest time at which a cluster is created.
    creates_from: Instant,
    /// The peer address of the member that has last opened a stream to this host, and when.
    expected_by: Mutex<Option<(String, Instant)>>,
}

impl Newcomer {
    /// Creates the state of a host that has just started. `member` is what its data folder says: a member must never
    /// answer as a host without a cluster, or its callers try to create one.
    pub fn new(settings: &Settings, member: Option<&Membership>) -> (Arc<Self>, Requests) {
        let (create_requests, create) = mpsc::channel(1);
        let (tell_expected, expected) = mpsc::channel(1);
        let knows_hosts = !settings.hosts.is_empty() || !settings.join.is_empty();
        let why = if member.is_some() { STARTING_MESSAGE.to_owned() } else { no_cluster_message(settings) };
        let newcomer = Self {
            why: watch::Sender::new(why),
            member: member.cloned().map(OnceLock::from).unwrap_or_default(),
            create_requests,
            tell_expected,
            creates_from: Instant::now() + if knows_hosts { Duration::ZERO } else { EXPECTED_WITHIN },
            expected_by: Mutex::default(),
        };
        (Arc::new(newcomer), Requests { create, expected })
    }

    /// Reports that the host is a member and is starting. It takes no more requests.
    pub fn mark_as_member(&self, member: &Membership, requests: Requests) {
        let _ = self.member.set(member.clone());
        self.set_wait_reason(STARTING_MESSAGE.to_owned());
        drop(requests);
    }

    /// The host's membership, if it has one and is starting.
    pub fn member(&self) -> Option<&Membership> {
        self.member.get()
    }

    /// Creates a cluster of this host. An empty `name` stands for the one in the settings.
    pub async fn create_cluster(&self, name: String) -> Result<Membership, Refusal> {
        tokio::time::sleep_until(self.creates_from.into()).await;
        if let Some(why) = self.missing_folder_advice() {
            return Err(Refusal::new(Cause::PreconditionFailed, why));
        }
        let (answer, created) = oneshot::channel();
        let stopping = || Refusal::new(Cause::StartingOrStopping, "this host is joining a cluster, or stopping");
        self.create_requests.send(CreateRequest { name, answer }).await.map_err(|_| stopping())?;
        created.await.map_err(|_| stopping())?.map_err(|why| Refusal::new(Cause::PreconditionFailed, why))
    }

    /// Records that the member with this peer address has opened a stream to this host.
    pub fn record_call_from_member(&self, address: &str) {
        let is_first_call = self.expected_by.lock().replace((address.to_owned(), Instant::now())).is_none();
        if let Some(why) = self.missing_folder_advice()
            && is_first_call
        {
            tracing::error!("{why}");
            // There is room for this one message.
            let _ = self.tell_expected.try_send(why);
        }
    }

    /// The peer address of a member that has just opened a stream to this host.
    pub(super) fn caller(&self) -> Option<String> {
        self.expected_by.lock().clone().filter(|(_, at)| at.elapsed() < EXPECTED_TTL).map(|(address, _)| address)
    }

    /// Publishes why this host waits, and what to do. Returns whether that is new.
    pub fn set_wait_reason(&self, why: String) -> bool {
        self.why.send_if_modified(|known| std::mem::replace(known, why) != *known)
    }

    /// Tells systemd why this host waits; see [`systemd::report_waiting`].
    pub async fn report_waiting(&self, after: Duration) {
        systemd::report_waiting(&self.why, after).await;
    }

    /// Why this host waits, and what to do.
    pub fn wait_reason(&self) -> String {
        self.missing_folder_advice().unwrap_or_else(|| self.why.borrow().clone())
    }

    /// The advice for a host that knows no cluster, although a member has just called it as another member. The host
    /// has probably lost its data folder, which only its callers can reveal. `None` in all other cases.
    fn missing_folder_advice(&self) -> Option<String> {
        let address = self.caller()?;
        self.why.borrow().starts_with(NO_CLUSTER_MESSAGE).then(|| {
            format!(
                "the cluster of the host at {address} has a member at this host's address, but this host does not have that \
                 member's data folder. Is the disk mounted, and is `data_dir` right? If the data is lost, run `telegraft cluster \
                 replace` with the member's id on another host, and start this one with `--join {address}`. If that cluster \
                 was given up, stop its remaining hosts before you create another one"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use telegraft_server_member::folder::identity::Identity;

    use super::*;

    #[test]
    fn a_restarted_member_never_answers_as_a_host_without_a_cluster() {
        let member = Membership {
            cluster_id: Identity::new().folder_id,
            cluster: "shop".into(),
            host_id: 1,
            listed_id: 0,
            listed_cluster: "shop".into(),
            founder: 1,
            hosts: Vec::new(),
            as_of: 0,
            certificate_names: BTreeMap::new(),
        };
        let (restarted, _requests) = Newcomer::new(&Settings::default(), Some(&member));
        restarted.record_call_from_member("127.0.0.1:7411");
        assert_eq!(restarted.member(), Some(&member));
        assert_eq!(restarted.wait_reason(), STARTING_MESSAGE);
        assert_eq!(Newcomer::new(&Settings::default(), None).0.wait_reason(), NO_CLUSTER_MESSAGE);
    }
}
