//! A cluster's [claims](crate::claims) count for other clusters only while its *lease* lasts. A cluster renews its
//! lease as long as it has claims, so those of a cluster that was thrown away end by themselves.
//!
//! The claims of a cluster without any lease never expire. The release 0.5.0 writes such claims, and may still run.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use telegraft_object_store::Location;
use telegraft_server_base::telemetry::histogram::micros;

use crate::storage::{list_names, put, with_step_timeout};

/// How long the lease of a held copy lasts. Most such copies are restore drills.
pub const HELD_TERM: Duration = Duration::from_hours(7 * 24);
/// How long the lease of any other cluster lasts. It is long because that cluster loses files if it is off for longer.
pub const RELEASED_TERM: Duration = Duration::from_hours(90 * 24);
/// Time that a lease lasts beyond its term, so that it is written only once in this time.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(24);

/// The leases in a project's storage.
pub struct Leases {
    location: Location,
    /// When each cluster's leases end, in microseconds. It has several if two renewals have overlapped.
    ends_us: BTreeMap<String, Vec<u64>>,
}

impl Leases {
    pub async fn read(project: &Location) -> Result<Self> {
        let mut leases = Self { location: project.within("_leases"), ends_us: BTreeMap::new() };
        for name in list_names(&leases.location, usize::MAX, Some).await? {
            if let Some((cluster, end)) = name.split_once('-')
                && let Ok(end_us) = end.parse()
            {
                leases.ends_us.entry(cluster.to_owned()).or_default().push(end_us);
            }
        }
        Ok(leases)
    }

    /// When a cluster's claims expire. `None` if it has no lease.
    pub fn end_us(&self, cluster: &str) -> Option<u64> {
        self.ends_us.get(cluster)?.iter().copied().max()
    }

    /// The clusters whose leases have ended.
    pub fn expired_clusters(&self, now_us: u64) -> Vec<String> {
        let has_expired = |cluster: &&String| self.end_us(cluster).is_some_and(|end_us| end_us <= now_us);
        self.ends_us.keys().filter(has_expired).cloned().collect()
    }

    /// Makes a cluster's lease last for at least `term` from now.
    pub async fn renew(&mut self, cluster: &str, now_us: u64, term: Duration) -> Result<()> {
        let needed_us = now_us.saturating_add(micros(term));
        if self.end_us(cluster) >= Some(needed_us) {
            return Ok(());
        }
        let end_us = needed_us.saturating_add(micros(RENEWAL_INTERVAL));
        // Each lease has a name of its own, so a cluster that removes an expired one cannot remove its renewal.
        put(&self.location, &format!("{cluster}-{end_us}"), Vec::new()).await?;
        self.remove(cluster).await?;
        self.ends_us.insert(cluster.to_owned(), vec![end_us]);
        Ok(())
    }

    /// Removes the leases of a cluster that were read.
    pub async fn remove(&mut self, cluster: &str) -> Result<()> {
        for end_us in self.ends_us.remove(cluster).unwrap_or_default() {
            with_step_timeout(self.location.remove(&format!("{cluster}-{end_us}"))).await?;
        }
        Ok(())
    }
}
