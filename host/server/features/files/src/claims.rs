//! A restored machine has rows of files that were uploaded to another machine, the *uploader*. Its *claim* lists those
//! objects, so that they are not removed when the uploader deletes them. The restored machine is the *claimant*.
//!
//! Claims are in the storage, so they also count for other clusters, and for a claimant's backups after it is dropped.
//! A claimant never gains such rows, so a claim only shrinks, and a late write of an old one is safe.
//!
//! A claim is with the object, in the project that the row names. That may be another project than the claimant's.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use telegraft_object_store::Location;
use telegraft_site::files::FileId;

use crate::{
    leases::Leases,
    storage::{list_names, put, split_origin, with_step_timeout},
    waiting::Reason,
};

/// Maximum size of a claim, in bytes: 8 million files.
const CLAIM_BYTES_MAX: u64 = 128 << 20;
const ID_BYTES: usize = 16;

/// Files by an origin, each list sorted.
pub type IdsByOrigin = BTreeMap<String, Vec<FileId>>;

/// The claims in a project's storage.
pub struct Claims {
    location: Location,
    /// This host's cluster.
    cluster: String,
    leases: Leases,
    /// The sorted ids of each claim, by the origins of the uploader and of the claimant.
    all: BTreeMap<String, BTreeMap<String, Bytes>>,
}

impl Claims {
    /// Reads the claims of the claimants whose groups are above `after`. Removal needs all, which 0 gives. Fails if one
    /// cannot be read.
    pub async fn read(project: &Location, cluster: String, after: u64) -> Result<Self> {
        let leases = Leases::read(project).await?;
        let mut claims = Self { location: project.within("_claims"), cluster, leases, all: BTreeMap::new() };
        for name in list_names(&claims.location, usize::MAX, Some).await? {
            let Some((uploader, claimant)) = name.split_once('-').filter(|(_, claimant)| is_after(claimant, after))
            else {
                continue;
            };
            let content = with_step_timeout(claims.location.read(&name)).await?;
            let ids = with_step_timeout(content.read_to_end(CLAIM_BYTES_MAX)).await?;
            ensure!(!ids.is_empty() && ids.len().is_multiple_of(ID_BYTES), "_claims/{name} is damaged");
            claims.all.entry(uploader.to_owned()).or_default().insert(claimant.to_owned(), ids);
        }
        Ok(claims)
    }

    /// The origins of the uploader and the claimant of each claim.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let pairs = self
            .all
            .iter()
            .flat_map(|(uploader, claimants)| claimants.keys().map(move |claimant| (uploader, claimant)));
        pairs.map(|(uploader, claimant)| (uploader.clone(), claimant.clone())).collect()
    }

    /// The clusters of the claimants that need an object.
    fn claiming_clusters(&self, uploader: &str, id: FileId) -> impl Iterator<Item = &str> {
        let has_id = move |ids: &Bytes| ids.as_chunks::<ID_BYTES>().0.binary_search(&id.0.to_be_bytes()).is_ok();
        let claims = self.all.get(uploader).into_iter().flatten();
        claims.filter(move |(_, ids)| has_id(ids)).map(|(claimant, _)| cluster_of(claimant))
    }

    /// Why an object must stay for a claimant; `None` if none needs it. This cluster's claimants come first.
    pub fn reason_to_keep(&self, uploader: &str, id: FileId) -> Option<Reason> {
        let cluster = self.claiming_clusters(uploader, id).min_by_key(|cluster| *cluster != self.cluster)?;
        Some(if cluster == self.cluster {
            Reason::RestoredMachine
        } else {
            Reason::OtherCluster { cluster: cluster.to_owned(), lease_end_us: self.leases.end_us(cluster) }
        })
    }

    /// Whether any claimant needs an object.
    pub fn is_claimed(&self, uploader: &str, id: FileId) -> bool {
        self.claiming_clusters(uploader, id).next().is_some()
    }

    /// Whether a machine of another cluster needs any object of an uploader.
    pub fn is_claimed_by_other_cluster(&self, uploader: &str) -> bool {
        self.all.get(uploader).into_iter().flatten().any(|(claimant, _)| cluster_of(claimant) != self.cluster)
    }

    /// Makes the claims of some of this cluster's machines equal to their `needs`, which are by claimant. Before that,
    /// renews the cluster's lease for a `term` if it has any claim, so no claim is ever without one.
    pub async fn update(&mut self, needs: &BTreeMap<String, IdsByOrigin>, now_us: u64, term: Duration) -> Result<()> {
        let pairs = self.pairs();
        let has_claims = pairs.iter().any(|(_, claimant)| cluster_of(claimant) == self.cluster);
        if has_claims || needs.values().any(|needed| !needed.is_empty()) {
            self.leases.renew(&self.cluster, now_us, term).await?;
        }
        for (claimant, needed) in needs {
            for (uploader, ids) in needed {
                self.set(uploader, claimant, ids).await?;
            }
        }
        for (uploader, claimant) in pairs {
            if needs.get(&claimant).is_some_and(|needed| !needed.contains_key(&uploader)) {
                self.set(&uploader, &claimant, &[]).await?;
            }
        }
        Ok(())
    }

    /// Removes all claims of these claimants.
    pub async fn end(&mut self, claimants: &BTreeSet<String>) -> Result<()> {
        for (uploader, claimant) in self.pairs() {
            if claimants.contains(&claimant) {
                self.set(&uploader, &claimant, &[]).await?;
            }
        }
        Ok(())
    }

    /// Removes the claims of the clusters whose leases have ended, and then those leases. All claims must have been read
    /// and [updated](Self::update), so this cluster's lease has ended only if it has no claim.
    pub async fn end_expired(&mut self, now_us: u64) -> Result<()> {
        for cluster in self.leases.expired_clusters(now_us) {
            let claimants = self.pairs().into_iter().map(|(_, claimant)| claimant);
            let expired: BTreeSet<String> = claimants.filter(|claimant| cluster_of(claimant) == cluster).collect();
            if !expired.is_empty() {
                tracing::info!(cluster, "another cluster's claims on files have expired");
            }
            self.end(&expired).await?;
            self.leases.remove(&cluster).await?;
        }
        Ok(())
    }

    /// Replaces a claim by these sorted ids.
    async fn set(&mut self, uploader: &str, claimant: &str, ids: &[FileId]) -> Result<()> {
        let name = format!("{uploader}-{claimant}");
        let claimants = self.all.entry(uploader.to_owned()).or_default();
        let ids: Vec<u8> = ids.iter().flat_map(|id| id.0.to_be_bytes()).collect();
        if ids.is_empty() {
            with_step_timeout(self.location.remove(&name)).await?;
            claimants.remove(claimant);
        } else if claimants.get(claimant).is_none_or(|stored| *stored != ids) {
            put(&self.location, &name, ids.clone()).await?;
            claimants.insert(claimant.to_owned(), ids.into());
        }
        Ok(())
    }
}

fn cluster_of(origin: &str) -> &str {
    split_origin(origin).map_or("", |(cluster, _)| cluster)
}

/// Whether a text is an origin whose group is above `after`.
fn is_after(origin: &str, after: u64) -> bool {
    split_origin(origin).is_some_and(|(_, group)| group > after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::{HELD_TERM, RELEASED_TERM};

    const DAY_US: u64 = 86_400_000_000;
    const ORIGINAL: &str = "aaaaaaaa";
    const COPY: &str = "bbbbbbbb";
    const UPLOADER: &str = "aaaaaaaa.2";
    const FILE: FileId = FileId(7);

    /// A round of the copy on some day, whose one machine needs the file.
    async fn claim(storage: &Location, day: u64, term: Duration) {
        let needs = BTreeMap::from([(format!("{COPY}.2"), IdsByOrigin::from([(UPLOADER.to_owned(), vec![FILE])]))]);
        let mut claims = Claims::read(storage, COPY.to_owned(), 0).await.unwrap();
        claims.update(&needs, day * DAY_US, term).await.unwrap();
    }

    /// Whether a round of the original on some day finds the file claimed.
    async fn is_kept(storage: &Location, day: u64) -> bool {
        let mut claims = Claims::read(storage, ORIGINAL.to_owned(), 0).await.unwrap();
        claims.end_expired(day * DAY_US).await.unwrap();
        claims.is_claimed(UPLOADER, FILE)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_claim_lasts_for_its_term_after_the_last_renewal_and_returns_with_its_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let storage = Location::Folder(folder.path().to_owned());
        claim(&storage, 0, HELD_TERM).await;
        assert!(is_kept(&storage, 7).await);
        claim(&storage, 7, HELD_TERM).await;
        assert!(is_kept(&storage, 14).await);
        assert!(!is_kept(&storage, 15).await);
        claim(&storage, 20, HELD_TERM).await;
        claim(&storage, 20, RELEASED_TERM).await;
        assert_eq!(folder.path().join("_leases").read_dir().unwrap().count(), 1);
        assert!(is_kept(&storage, 110).await);
        assert!(!is_kept(&storage, 111).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_claim_of_a_release_without_leases_never_expires() {
        let folder = tempfile::tempdir().unwrap();
        let storage = Location::Folder(folder.path().to_owned());
        put(&storage.within("_claims"), &format!("{UPLOADER}-{COPY}.2"), FILE.0.to_be_bytes().to_vec()).await.unwrap();
        assert!(is_kept(&storage, 10_000).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_claimant_that_does_not_answer_keeps_its_claim_and_its_lease() {
        let folder = tempfile::tempdir().unwrap();
        let storage = Location::Folder(folder.path().to_owned());
        claim(&storage, 0, HELD_TERM).await;
        let mut claims = Claims::read(&storage, COPY.to_owned(), 0).await.unwrap();
        claims.update(&BTreeMap::new(), 6 * DAY_US, HELD_TERM).await.unwrap();
        assert!(is_kept(&storage, 13).await);
    }
}
