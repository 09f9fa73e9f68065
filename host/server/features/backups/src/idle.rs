//! Notices that the newest backup of an unchanged machine has lost a shared file, or its own content. A changing
//! machine needs no such check, because its next backup verifies the files that it shares.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_object_store::shared::Dependencies;
use telegraft_ports::Digest;
use telegraft_server_member::host::state::HostState;

use crate::{modules::ModuleListing, packs::Packs, place::MachineLocation};

/// How long one listing of the modules serves all machines, unless `backups.interval` is shorter.
const LISTING_AGE_MAX: Duration = Duration::from_secs(60);

/// What this host has found in the location, and when.
#[derive(Default)]
pub struct IdleBackupChecker {
    /// The groups whose newest backup had all its files.
    complete: Mutex<BTreeMap<u64, Instant>>,
    modules: Mutex<Option<(Instant, BTreeSet<Digest>)>>,
}

impl IdleBackupChecker {
    /// Whether a group's newest backup can be read and the files that it needs are listed, now or within
    /// `backups.interval`.
    pub async fn is_complete(
        &self,
        host: &HostState,
        group: u64,
        place: &MachineLocation,
        newest: &str,
    ) -> anyhow::Result<bool> {
        let interval = host.settings.backups.interval;
        if self.complete.lock().get(&group).is_some_and(|at| at.elapsed() < interval) {
            return Ok(true);
        }
        let Some(needs) = Dependencies::read_if_usable(place.location.read(newest).await?).await? else {
            return Ok(false);
        };
        if !needs.packs.is_empty() {
            let packs = Packs::list(place).await?;
            if !needs.packs.iter().all(|pack| packs.has(pack)) {
                return Ok(false);
            }
        }
        let needed: BTreeSet<Digest> = needs.modules().collect();
        let age_max = LISTING_AGE_MAX.min(interval);
        if !self.modules.lock().as_ref().is_some_and(|(at, listed)| at.elapsed() < age_max && needed.is_subset(listed))
        {
            let listed = ModuleListing::list(&place.location.parent(), host).await?.digests();
            if !needed.is_subset(&listed) {
                return Ok(false);
            }
            *self.modules.lock() = Some((Instant::now(), listed));
        }
        self.complete.lock().insert(group, Instant::now());
        Ok(true)
    }

    /// Forgets the other groups.
    pub fn keep_only(&self, exists: impl Fn(u64) -> bool) {
        self.complete.lock().retain(|group, _| exists(*group));
    }
}
