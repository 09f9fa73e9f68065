//! [`ChunkReader`]: reads single chunks of a backup for a rebuild. The backup may be damaged elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use telegraft_states::chunk::{ChunkCopy, ChunkId};
use tokio::task::spawn_blocking;

use super::{
    assemble::{PACKS_AT_ONCE, read_pack_range},
    recipe::{BackupContent, Chunk, Pack, Recipe},
};
use crate::Location;

/// Reads single chunks of one backup.
pub struct ChunkReader {
    location: Location,
    recipe: Recipe,
}

/// Identifies the reading of one stored chunk for one wanted chunk. It is equal in backups that share the stored chunk.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkRead {
    wanted_id: ChunkId,
    /// `None` if the chunk is stored in the backup's own file.
    pack_name: Option<String>,
    stored_hash: Vec<u8>,
}

/// The result of [`ChunkReader::fetch`].
#[derive(Default)]
pub struct FetchedCopies {
    /// The chunks that were read and are not damaged.
    pub copies: Vec<ChunkCopy>,
    /// The reads that were answered, even if with damaged bytes. Repeating them would give the same bytes.
    pub finished_reads: Vec<ChunkRead>,
    /// Whether a request has failed, so that another attempt may find more.
    pub has_failed_request: bool,
}

/// A stored chunk that may have the content of a wanted one.
struct Candidate {
    read: ChunkRead,
    stored: Chunk,
}

impl ChunkReader {
    /// Opens a backup. `None` if its recipe is damaged, or if it is a complete file: that has its rows in other pages.
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub async fn open(location: &Location, name: &str) -> anyhow::Result<Option<Self>> {
        let BackupContent::Recipe(recipe) = Recipe::read_if_present(location.read(name).await?).await? else {
            return Ok(None);
        };
        Ok(Some(Self { location: location.clone(), recipe }))
    }

    /// Fetches what the backup's databases have at the places of these chunks. Skips the `finished_reads`.
    ///
    /// It does not compare hashes. A backup has zeros in unused space, so often only some pages of its chunk are the
    /// wanted ones.
    pub async fn fetch(&self, ids: &[ChunkId], finished_reads: &BTreeSet<ChunkRead>) -> FetchedCopies {
        let candidates = self.candidates(ids, finished_reads);
        let requests: Vec<Vec<Candidate>> = match self.location {
            // A bucket charges for each request.
            Location::Bucket(_) => group_by_pack(candidates),
            // Reads from a folder are free, and one bad sector would fail the read of a whole pack.
            Location::Folder(_) => candidates.into_iter().map(|candidate| vec![candidate]).collect(),
        };
        let requests: Vec<_> = requests.into_iter().map(|candidates| self.fetch_from_pack(candidates)).collect();
        let mut answers = stream::iter(requests).buffer_unordered(PACKS_AT_ONCE);
        let mut fetched = FetchedCopies::default();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) => {
                    fetched.copies.extend(answer.copies);
                    fetched.finished_reads.extend(answer.finished_reads);
                }
                Err(_) => fetched.has_failed_request = true,
            }
        }
        fetched
    }

    /// The stored chunks at the places of `ids`, without those that have been read.
    fn candidates(&self, ids: &[ChunkId], finished_reads: &BTreeSet<ChunkRead>) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for id in ids {
            let positions: BTreeSet<u32> =
                self.recipe.parts.iter().filter_map(|part| part.chunks.get(id.number).copied()).collect();
            for position in positions {
                let stored = &self.recipe.chunks[position as usize];
                let pack_name = self.recipe.packs.get(stored.pack as usize).map(Pack::name);
                let read = ChunkRead { wanted_id: *id, pack_name, stored_hash: stored.hash.clone() };
                if !finished_reads.contains(&read) {
                    candidates.push(Candidate { read, stored: stored.clone() });
                }
            }
        }
        candidates
    }

    /// Fetches one or more chunks of the same pack with a single request.
    async fn fetch_from_pack(&self, candidates: Vec<Candidate>) -> anyhow::Result<FetchedCopies> {
        let pack = candidates[0].stored.pack;
        let ranges = candidates.iter().map(|candidate| candidate.stored.range()).collect();
        let range = read_pack_range(&self.location, &self.recipe, pack, ranges).await?;
        let decode = move || {
            let mut fetched = FetchedCopies::default();
            for Candidate { read, stored } in candidates {
                if let Some(content) = stored.load(&range.content, range.start) {
                    fetched.copies.push(ChunkCopy { id: read.wanted_id, content });
                }
                fetched.finished_reads.push(read);
            }
            fetched
        };
        Ok(spawn_blocking(decode).await?)
    }
}

fn group_by_pack(candidates: Vec<Candidate>) -> Vec<Vec<Candidate>> {
    let mut by_pack = BTreeMap::<u32, Vec<Candidate>>::new();
    for candidate in candidates {
        by_pack.entry(candidate.stored.pack).or_default().push(candidate);
    }
    by_pack.into_values().collect()
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        path::{Path, PathBuf},
    };

    use telegraft_states::{CHUNK_BYTES, chunk};

    use super::{super::recipe::Part, *};

    /// A backup of three chunks in one pack, of which the first is damaged.
    struct TestBackup {
        reader: ChunkReader,
        ids: Vec<ChunkId>,
        pack_path: PathBuf,
    }

    fn write_backup(folder: &Path) -> TestBackup {
        let mut recipe = Recipe { origin: "a.1".to_owned(), ..Recipe::default() };
        let mut content = Vec::new();
        let mut ids = Vec::new();
        for number in 0..3 {
            let plain = vec![number as u8; CHUNK_BYTES];
            let hash = chunk::hash(&plain);
            recipe.chunks.push(Chunk::store(&plain, &hash, 0, &mut content).unwrap());
            ids.push(ChunkId { number, bytes: CHUNK_BYTES, hash });
        }
        recipe.parts.push(Part { chunks: vec![0, 1, 2], ..Part::default() });
        recipe.packs.push(Pack::from_content(&content));
        content[0] ^= 1;
        fs::create_dir(folder.join("chunks-a.1")).unwrap();
        let pack_path = folder.join("chunks-a.1").join(recipe.packs[0].name());
        fs::write(&pack_path, content).unwrap();
        TestBackup { reader: ChunkReader { location: Location::Folder(folder.to_owned()), recipe }, ids, pack_path }
    }

    #[tokio::test]
    async fn one_request_gives_the_sound_chunks_of_a_damaged_pack() {
        let folder = tempfile::tempdir().unwrap();
        let TestBackup { reader, ids, .. } = write_backup(folder.path());
        let mut requests = group_by_pack(reader.candidates(&ids, &BTreeSet::new()));
        assert_eq!(requests.len(), 1);
        let fetched = reader.fetch_from_pack(requests.remove(0)).await.unwrap();
        let sound_ids: Vec<ChunkId> = fetched.copies.iter().map(|copy| copy.id).collect();
        assert_eq!(sound_ids, ids[1..]);
    }

    #[tokio::test]
    async fn a_read_is_repeated_only_if_its_request_has_failed() {
        let folder = tempfile::tempdir().unwrap();
        let TestBackup { reader, ids, pack_path } = write_backup(folder.path());
        let away = folder.path().join("away");
        fs::rename(&pack_path, &away).unwrap();
        let failed = reader.fetch(&ids, &BTreeSet::new()).await;
        assert!(failed.has_failed_request && failed.finished_reads.is_empty());

        fs::rename(&away, &pack_path).unwrap();
        let answered = reader.fetch(&ids, &BTreeSet::new()).await;
        assert!(!answered.has_failed_request && answered.copies.len() == 2);
        let finished_reads = answered.finished_reads.into_iter().collect();
        assert!(reader.candidates(&ids, &finished_reads).is_empty(), "not even the damaged chunk is read again");
    }
}
