//! [`PackRepair`]: writes lost chunks again into their packs, from other backups that have the same data.
//!
//! A recipe has each chunk's key and place, and compression and encryption are deterministic. So the plain bytes of a
//! chunk give the very bytes that were lost, and one repaired pack mends all backups that name it, unchanged. Only chunks
//! that a recipe names are written, so a repair brings back no deleted data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::task::spawn_blocking;

use super::{
    assemble::read_pack_range,
    recipe::{Chunk, Pack, Recipe},
};
use crate::{FailureKind, Location, names::packs_location};

/// The repair of one machine's packs.
pub struct PackRepair {
    /// The location of the machine's backups.
    location: Location,
    /// The packs that may have lost chunks, by their names.
    packs: BTreeMap<String, SuspectPack>,
}

struct SuspectPack {
    bytes: u64,
    /// The chunks that recipes name in it, by their offsets. Those that were found sound are removed.
    chunks: BTreeMap<u64, Chunk>,
}

impl PackRepair {
    /// Begins a repair in the location of a machine.
    pub fn new(location: Location) -> Self {
        Self { location, packs: BTreeMap::new() }
    }

    /// Notes the chunks that a backup needs of the packs with the `suspect` names.
    pub fn add_needs(&mut self, recipe: &Recipe, suspect: &BTreeSet<String>) {
        let names: Vec<String> = recipe.packs.iter().map(Pack::name).collect();
        for chunk in &recipe.chunks {
            let Some(name) = names.get(chunk.pack as usize).filter(|name| suspect.contains(*name)) else { continue };
            let bytes = recipe.packs[chunk.pack as usize].bytes;
            let pack = self.packs.entry(name.clone()).or_insert(SuspectPack { bytes, chunks: BTreeMap::new() });
            // Recipes are not trusted to agree on the size of a pack.
            if pack.bytes == bytes {
                pack.chunks.insert(chunk.range().start, chunk.clone());
            }
        }
    }

    /// The names of the packs that may still have lost chunks.
    pub fn open_packs(&self) -> Vec<String> {
        self.packs.keys().cloned().collect()
    }

    /// The content of a pack with all lost chunks that the `donor` has. The caller writes it under the pack's name.
    /// `None` if the donor has none of them, or if the pack is in a cold storage class.
    ///
    /// # Errors
    ///
    /// If the location cannot be read.
    pub async fn mend(&mut self, name: &str, donor: &Donor) -> anyhow::Result<Option<Bytes>> {
        let Some(SuspectPack { bytes, chunks }) = self.packs.remove(name) else { return Ok(None) };
        let has_offer = chunks.values().any(|chunk| donor.copy_of(chunk, name).is_some());
        if !has_offer {
            self.packs.insert(name.to_owned(), SuspectPack { bytes, chunks });
            return Ok(None);
        }
        let Some(mut content) = self.read_remains(name, bytes, &donor.recipe.origin).await? else { return Ok(None) };
        let find_lost = move || {
            let lost: BTreeMap<_, _> = chunks.into_iter().filter(|(_, it)| it.load(&content, 0).is_none()).collect();
            (lost, std::mem::take(&mut content))
        };
        let (mut lost, mut content) = spawn_blocking(find_lost).await?;
        let lost_count = lost.len();

        let mut by_donor_pack = BTreeMap::<u32, Vec<(Chunk, Chunk)>>::new();
        for chunk in lost.values() {
            if let Some(copy) = donor.copy_of(chunk, name) {
                by_donor_pack.entry(copy.pack).or_default().push((chunk.clone(), copy.clone()));
            }
        }
        for (position, pairs) in by_donor_pack {
            let ranges = pairs.iter().map(|(_, copy)| copy.range()).collect();
            let range = match read_pack_range(&self.location, &donor.recipe, position, ranges).await {
                Ok(range) => range,
                Err(error) if FailureKind::of(&error).is_about_file() => continue,
                Err(error) => return Err(error),
            };
            let store_again = move |(chunk, copy): (Chunk, Chunk)| {
                Some((chunk.range().start, chunk.stored_form(&copy.load(&range.content, range.start)?)?))
            };
            let mended: Vec<_> = spawn_blocking(move || pairs.into_iter().filter_map(store_again).collect()).await?;
            for (offset, stored) in mended {
                content[offset as usize..][..stored.len()].copy_from_slice(&stored);
                lost.remove(&offset);
            }
        }
        let has_changed = lost.len() < lost_count;
        if !lost.is_empty() {
            self.packs.insert(name.to_owned(), SuspectPack { bytes, chunks: lost });
        }
        Ok(has_changed.then(|| content.into()))
    }

    /// What is left of a pack, filled up with zeros to its size. `None` if it is cold, and so may be sound.
    async fn read_remains(&self, name: &str, bytes: u64, origin: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let mut content = match packs_location(&self.location, origin).read_range(name, 0..bytes).await {
            Ok(content) => content.to_vec(),
            Err(error) => match FailureKind::of(&error) {
                FailureKind::Missing | FailureKind::Unreadable => Vec::new(),
                FailureKind::Cold => return Ok(None),
                FailureKind::Refused | FailureKind::Other => return Err(error),
            },
        };
        content.resize(bytes as usize, 0);
        Ok(Some(content))
    }
}

/// A backup from which lost chunks are copied.
pub struct Donor {
    recipe: Recipe,
    pack_names: Vec<String>,
}

impl Donor {
    /// Prepares the search for a backup's chunks. Blocks, because it sorts them.
    #[must_use]
    pub fn new(mut recipe: Recipe) -> Self {
        // The parts refer to the chunks by their positions, and are not needed.
        recipe.parts.clear();
        recipe.chunks.sort_unstable_by(|one, other| one.hash.cmp(&other.hash));
        Self { pack_names: recipe.packs.iter().map(Pack::name).collect(), recipe }
    }

    /// Its chunk with the same content as `chunk`, unless that is in the pack `name` too.
    fn copy_of(&self, chunk: &Chunk, name: &str) -> Option<&Chunk> {
        let chunks = &self.recipe.chunks;
        let copy = &chunks[chunks.binary_search_by(|other| other.hash.cmp(&chunk.hash)).ok()?];
        self.pack_names.get(copy.pack as usize).is_none_or(|its_pack| its_pack != name).then_some(copy)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use telegraft_states::{CHUNK_BYTES, chunk};

    use super::*;

    /// Writes a pack with a chunk for each of the `fillings`. Returns a recipe that names them, and the pack's content.
    fn write_pack(folder: &Path, fillings: &[u8]) -> (Recipe, Vec<u8>) {
        let mut recipe = Recipe { origin: "a.1".to_owned(), ..Recipe::default() };
        let mut content = Vec::new();
        for filling in fillings {
            let plain = vec![*filling; CHUNK_BYTES];
            recipe.chunks.push(Chunk::store(&plain, &chunk::hash(&plain), 0, &mut content).unwrap());
        }
        recipe.packs.push(Pack::from_content(&content));
        fs::create_dir_all(folder.join("chunks-a.1")).unwrap();
        fs::write(folder.join("chunks-a.1").join(recipe.packs[0].name()), &content).unwrap();
        (recipe, content)
    }

    #[tokio::test]
    async fn a_missing_pack_is_put_together_from_several_backups_as_it_was() {
        let folder = tempfile::tempdir().unwrap();
        let (damaged, content) = write_pack(folder.path(), &[1, 2, 3]);
        let name = damaged.packs[0].name();
        let path = folder.path().join("chunks-a.1").join(&name);
        fs::remove_file(&path).unwrap();
        let mut repair = PackRepair::new(Location::Folder(folder.path().to_owned()));
        repair.add_needs(&damaged, &BTreeSet::from([name.clone()]));
        assert_eq!(repair.mend(&name, &Donor::new(damaged)).await.unwrap(), None, "it is no donor to itself");
        for fillings in [[9, 3], [2, 1]] {
            assert_eq!(repair.open_packs().len(), 1);
            let donor = Donor::new(write_pack(folder.path(), &fillings).0);
            fs::write(&path, repair.mend(&name, &donor).await.unwrap().unwrap()).unwrap();
        }
        assert!(repair.open_packs().is_empty());
        assert_eq!(fs::read(path).unwrap(), content);
    }
}
