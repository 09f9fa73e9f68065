//! Processes that have lately called this host, and are no members: hosts that wait to be admitted, and duplicates of members.
//! Owns how long they are remembered, for `telegraft status`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use telegraft_directory::State;

/// Maximum number of processes of each kind that are remembered. A few are enough to act on.
const REMEMBERED_MAX: usize = 16;
/// How long a host counts as waiting after its request. It asks several times a second.
const APPLICANT_LASTS: Duration = Duration::from_secs(3);

/// The processes that are no members.
#[derive(Default)]
pub struct Outsiders {
    /// By the id of the data folder and the client address.
    applicants: Callers<(String, String)>,
}

impl Outsiders {
    /// Records that a host asks to be admitted.
    pub fn applies(&self, folder_id: &str, client_address: &str) {
        self.applicants.note((folder_id.to_owned(), client_address.to_owned()), APPLICANT_LASTS);
    }

    /// The client addresses of the hosts that wait to be admitted to the cluster with this directory.
    pub fn applicants(&self, directory: &State) -> Vec<String> {
        let is_new = |folder_id: &str| directory.hosts.values().all(|host| host.folder_id != folder_id);
        let all = self.applicants.within(APPLICANT_LASTS).into_iter();
        all.filter(|((folder_id, _), _)| is_new(folder_id)).map(|((_, address), _)| address).collect()
    }
}

/// Callers, with the times of their first and their last call.
#[derive(Default)]
struct Callers<K>(Mutex<BTreeMap<K, (Instant, Instant)>>);

impl<K: Clone + Ord> Callers<K> {
    /// Records a call. Returns for how long that caller has been calling, without a pause as long as `lasts`.
    fn note(&self, caller: K, lasts: Duration) -> Duration {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        all.retain(|_, (_, last)| now - *last < lasts);
        let first = all.remove(&caller).map_or(now, |(first, _)| first);
        if all.len() < REMEMBERED_MAX {
            all.insert(caller, (first, now));
        }
        now - first
    }

    /// Those that have called within this time, with the time since.
    fn within(&self, lasts: Duration) -> Vec<(K, Duration)> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().map(|(caller, (_, last))| (caller.clone(), last.elapsed())).filter(|(_, ago)| *ago < lasts).collect()
    }
}
