//! Which objects restored machines, the *heirs*, need of the machines that they were uploaded to. Claims are in the storage, so they
//! count for other clusters, and for an heir's backups after its end. An heir never gains such rows, so a claim only shrinks, and a
//! late write of an old one is safe.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use telegraft_backup::Location;
use telegraft_site::files::FileId;

use crate::storage::{names, put, split_origin, timed};

/// Maximum size of a claim, in bytes: 8 million files.
const CLAIM_BYTES_MAX: u64 = 128 << 20;
const ID_BYTES: usize = 16;

/// The claims in a project's storage.
pub struct Claims {
    location: Location,
    /// By the origins of the uploader and of the heir.
    all: BTreeMap<String, BTreeMap<String, Bytes>>,
}

impl Claims {
    /// Reads those of the heirs after a group. Removal needs all, which 0 gives. Fails if one cannot be read.
    pub async fn read(project: &Location, after: u64) -> Result<Self> {
        let mut claims = Self { location: project.within("_claims"), all: BTreeMap::new() };
        for name in names(&claims.location, usize::MAX, Some).await? {
            let Some((uploader, heir)) = name.split_once('-').filter(|(_, heir)| is_after(heir, after)) else {
                continue;
            };
            let content = timed(claims.location.read(&name)).await?;
            let ids = timed(content.whole(CLAIM_BYTES_MAX)).await?;
            ensure!(!ids.is_empty() && ids.len().is_multiple_of(ID_BYTES), "_claims/{name} is damaged");
            claims.all.entry(uploader.to_owned()).or_default().insert(heir.to_owned(), ids);
        }
        Ok(claims)
    }

    /// The uploader and the heir of each.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let pairs = self.all.iter().flat_map(|(uploader, heirs)| heirs.keys().map(move |heir| (uploader, heir)));
        pairs.map(|(uploader, heir)| (uploader.clone(), heir.clone())).collect()
    }

    /// Whether any heir needs an object.
    pub fn has(&self, uploader: &str, id: FileId) -> bool {
        let has = |ids: &Bytes| ids.as_chunks::<ID_BYTES>().0.binary_search(&id.0.to_be_bytes()).is_ok();
        self.all.get(uploader).is_some_and(|heirs| heirs.values().any(has))
    }

    /// Replaces a claim by these sorted ids.
    pub async fn set(&mut self, uploader: &str, heir: &str, ids: &[FileId]) -> Result<()> {
        let name = format!("{uploader}-{heir}");
        let heirs = self.all.entry(uploader.to_owned()).or_default();
        let ids: Vec<u8> = ids.iter().flat_map(|id| id.0.to_be_bytes()).collect();
        if ids.is_empty() {
            timed(self.location.remove(&name)).await?;
            heirs.remove(heir);
        } else if heirs.get(heir).is_none_or(|known| *known != ids) {
            put(&self.location, &name, ids.clone()).await?;
            heirs.insert(heir.to_owned(), ids.into());
        }
        Ok(())
    }
}

fn is_after(origin: &str, after: u64) -> bool {
    split_origin(origin).is_some_and(|(_, group)| group > after)
}
