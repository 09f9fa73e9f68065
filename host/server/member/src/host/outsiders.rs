//! Processes that have lately called this host, and are no members: hosts that wait to be admitted, and duplicates of
//! members. Owns how long they are remembered, for `telegraft status`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, ORIGINAL_KEY, Refusal};
use tokio::sync::watch;

/// Maximum number of processes of each kind that are remembered. A few are enough to act on.
const REMEMBERED_MAX: usize = 16;
/// How long a host counts as waiting after its request. It asks several times a second.
const APPLICANT_TTL: Duration = Duration::from_secs(3);
/// The longest pause between the calls of one process that runs as another member. It calls several times a second.
const RIVAL_TTL: Duration = Duration::from_secs(3);
/// How long a duplicate is reported after its last call.
const DUPLICATE_TTL: Duration = Duration::from_secs(600);

/// The processes that are no members.
#[derive(Default)]
pub struct Outsiders {
    /// Hosts that ask to be admitted, by the id of their data folder and their client address.
    applicants: Callers<(String, String)>,
    /// Callers that use the id of a member which is connected from another address, by that id and their own peer
    /// address. Such a *rival* may be a duplicate, or the member itself after it has moved.
    rivals: Callers<(NodeId, String)>,
    /// Rivals that have certainly run at the same time as the member.
    duplicates: Callers<(NodeId, String)>,
    /// The address of the original, once another host has refused this process as a duplicate.
    original: watch::Sender<Option<String>>,
    /// The client address of the host that has last refused this process because its member was removed.
    removal_witness: Mutex<Option<String>>,
}

impl Outsiders {
    /// Records that a host asks to be admitted.
    pub fn record_applicant(&self, folder_id: &str, client_address: &str) {
        self.applicants.note((folder_id.to_owned(), client_address.to_owned()), APPLICANT_TTL);
    }

    /// The client addresses of the hosts that wait to be admitted to the cluster with this directory.
    pub fn applicants(&self, directory: &State) -> Vec<String> {
        let is_new = |folder_id: &str| directory.hosts.values().all(|host| host.folder_id != folder_id);
        let all = self.applicants.within(APPLICANT_TTL).into_iter();
        all.filter(|((folder_id, _), _)| is_new(folder_id)).map(|((_, address), _)| address).collect()
    }

    /// Records the call of a process with the id of a member that is connected from another address. Returns for how
    /// long it has been calling.
    pub fn record_rival(&self, id: NodeId, address: &str) -> Duration {
        self.rivals.note((id, address.to_owned()), RIVAL_TTL)
    }

    /// Records that the process at `address` is a duplicate of the member at `original`. Returns the refusal that keeps
    /// it out.
    pub fn refuse_duplicate(&self, id: NodeId, address: &str, original: &str) -> Refusal {
        self.duplicates.note((id, address.to_owned()), DUPLICATE_TTL);
        let message = format!("host {id} runs at {original}, so this process is a duplicate: stop it");
        let mut refusal = Refusal::new(Cause::NoMember, message);
        refusal.metadata.insert(ORIGINAL_KEY.to_owned(), original.to_owned());
        refusal
    }

    /// Records that another host has refused this process as a duplicate of the member at `original`.
    pub fn record_refusal_as_duplicate(&self, original: &str) {
        self.original.send_replace(Some(original.to_owned()));
    }

    /// Waits until this process is refused as a duplicate, and returns the address of the original.
    pub async fn until_refused_as_duplicate(&self) -> Option<String> {
        self.original.subscribe().wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Records that the host with this client address has refused this process because its member was removed.
    pub fn record_refusal_as_removed(&self, client_address: &str) {
        *self.removal_witness.lock() = Some(client_address.to_owned());
    }

    /// The client address of a host that knows that this host was removed; `None` if no host has said so.
    pub fn removal_witness(&self) -> Option<String> {
        self.removal_witness.lock().clone()
    }

    /// Describes the duplicates that have lately been refused.
    pub fn duplicate_warnings(&self) -> impl Iterator<Item = String> {
        self.duplicates.within(DUPLICATE_TTL).into_iter().map(|((id, address), ago)| {
            format!(
                "a process at {address} has a copy of the data folder of host {id}, and was refused {} s ago: stop it; see \
                 docs/operating/repair/copied-disk.md",
                ago.as_secs()
            )
        })
    }
}

/// The processes of one kind that have called lately.
#[derive(Default)]
struct Callers<K>(Mutex<BTreeMap<K, CallTimes>>);

/// When a process has called for the first and for the last time.
#[derive(Clone, Copy)]
struct CallTimes {
    first: Instant,
    last: Instant,
}

impl<K: Clone + Ord> Callers<K> {
    /// Records a call, and forgets the callers that have been silent for `ttl`. Returns for how long this caller has
    /// been calling without such a silence.
    fn note(&self, caller: K, ttl: Duration) -> Duration {
        let mut all = self.0.lock();
        let now = Instant::now();
        all.retain(|_, times| now - times.last < ttl);
        let first = all.remove(&caller).map_or(now, |times| times.first);
        if all.len() < REMEMBERED_MAX {
            all.insert(caller, CallTimes { first, last: now });
        }
        now - first
    }

    /// The callers whose last call is less than `ttl` ago, with the time since that call.
    fn within(&self, ttl: Duration) -> Vec<(K, Duration)> {
        let all = self.0.lock();
        all.iter().map(|(caller, times)| (caller.clone(), times.last.elapsed())).filter(|(_, ago)| *ago < ttl).collect()
    }
}
