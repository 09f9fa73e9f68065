//! A restored machine has rows of files that were uploaded to another machine, the *uploader*. Its *claim* lists those
//! objects, so that they are not removed when the uploader deletes them. The restored machine is the *claimant*.
//!
//! Claims are in the storage, so they also count for other clusters, and for a claimant's backups after it is dropped.
//! A claimant never gains such rows, so a claim only shrinks, and a late write of an old one is safe.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use telegraft_object_store::Location;
use telegraft_site::files::FileId;

use crate::storage::{list_names, put, split_origin, with_step_timeout};

/// Maximum size of a claim, in bytes: 8 million files.
const CLAIM_BYTES_MAX: u64 = 128 << 20;
const ID_BYTES: usize = 16;

/// The claims in a project's storage.
pub struct Claims {
    location: Location,
    /// The sorted ids of each claim, by the origins of the uploader and of the claimant.
    all: BTreeMap<String, BTreeMap<String, Bytes>>,
}

impl Claims {
    /// Reads the claims of the claimants whose groups are above `after`. Removal needs all, which 0 gives. Fails if one
    /// cannot be read.
    pub async fn read(project: &Location, after: u64) -> Result<Self> {
        let mut claims = Self { location: project.within("_claims"), all: BTreeMap::new() };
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

    /// Whether any claimant needs an object.
    pub fn is_claimed(&self, uploader: &str, id: FileId) -> bool {
        let has = |ids: &Bytes| ids.as_chunks::<ID_BYTES>().0.binary_search(&id.0.to_be_bytes()).is_ok();
        self.all.get(uploader).is_some_and(|claimants| claimants.values().any(has))
    }

    /// Replaces a claim by these sorted ids.
    pub async fn set(&mut self, uploader: &str, claimant: &str, ids: &[FileId]) -> Result<()> {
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

/// Whether a text is an origin whose group is above `after`.
fn is_after(origin: &str, after: u64) -> bool {
    split_origin(origin).is_some_and(|(_, group)| group > after)
}
