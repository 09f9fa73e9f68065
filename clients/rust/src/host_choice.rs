//! The choice of a host. Calls and streams move only to a host that has answered.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::host::Host;

/// How long the probes of the other hosts are awaited before a host that has failed, but still answers, is tried again.
const HEAD_START: Duration = Duration::from_millis(250);
/// The shortest and the longest interval of a host's probes while none answers. Their results are checked ten times as
/// often.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Where the calls of a machine go, or one stream. Hosts are positions in the client's list.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HostChoice {
    pub host: usize,
    /// Whether `host` has failed, so that the next attempt prefers another one.
    has_failed: bool,
    /// The leader, while it has not answered yet. It replaces `host` as soon as it does.
    leader: Option<usize>,
}

impl HostChoice {
    pub fn at(host: usize) -> Self {
        Self { host, ..Self::default() }
    }

    /// Moves to the leader, now or when it has answered.
    pub fn prefer_leader(self, leader: Option<usize>, hosts: &[Host]) -> Self {
        match leader.filter(|leader| !hosts[*leader].reach.has_failed_lately()) {
            Some(leader) if hosts[leader].reach.has_answered_lately() => Self::at(leader),
            leader => Self { leader, ..self },
        }
    }

    /// Marks the host as failed, and starts probes of all hosts, which run during the pause before the next attempt.
    pub fn mark_failed(&mut self, hosts: &[Host]) {
        self.has_failed = true;
        if hosts.len() > 1 {
            hosts.iter().for_each(|host| host.reach.probe(PROBE_INTERVAL_MIN));
        }
    }

    /// The choice for the next attempt. If the host has failed or is silent, this waits for a host that answers. If
    /// none does before `until`, the host stays the same.
    pub async fn for_next_attempt(self, hosts: &[Host], until: Instant) -> Self {
        let place = self.prefer_leader(self.leader, hosts);
        let stays = hosts.len() == 1 || !(place.has_failed || hosts[place.host].reach.is_silent());
        let host = if stays { place.host } else { find_answering_host(hosts, place.host, until).await };
        Self { host, has_failed: false, ..place }
    }
}

/// Probes the hosts until one answers, and returns its position. Those after `failed` in the list come first. Returns
/// `failed` itself if only that host answers after [`HEAD_START`], or if none does before `until`.
async fn find_answering_host(hosts: &[Host], failed: usize, until: Instant) -> usize {
    let others: Vec<usize> = (failed + 1..hosts.len()).chain(0..failed).collect();
    let started_at = Instant::now();
    loop {
        if let Some(other) = others.iter().find(|other| hosts[**other].reach.has_answered_lately()) {
            return *other;
        }
        let waited = started_at.elapsed();
        let awaits_other_probes =
            waited < HEAD_START && others.iter().any(|other| hosts[*other].reach.is_probing(HEAD_START));
        if (hosts[failed].reach.has_answered_lately() && !awaits_other_probes) || Instant::now() >= until {
            return failed;
        }
        let interval = (waited / 2).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX);
        hosts.iter().for_each(|host| host.reach.probe(interval));
        sleep((interval / 10).min(until.saturating_duration_since(Instant::now()))).await;
    }
}
