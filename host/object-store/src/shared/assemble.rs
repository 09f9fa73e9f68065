//! Reads a recipe as the complete backup that it stands for. A pack or a module is fetched when its bytes are needed.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use telegraft_ports::Digest;
use telegraft_states::CHUNK_BYTES;
use tokio::task::spawn_blocking;

use super::recipe::{BackupContent, Chunk, Recipe};
use crate::{
    Content, Location, VirtualFile,
    names::{RECORDS_FOLDER, cluster_of_origin, module_file, packs_location, records_location},
};

/// Number of chunks that are fetched together, by one request for each of their packs: at most 32 MiB. The number
/// starts at the minimum and grows with the offset. A restore uploads these bytes to a host, whose time limit for the
/// upload grows with the bytes that it has received, so the first ones must arrive early.
const CHUNKS_MIN: usize = 64;
const CHUNKS_MAX: usize = 2048;
/// Number of these requests at a time.
pub(super) const PACKS_AT_ONCE: usize = 8;
/// Maximum size of a module's file; more than any module has.
const MODULE_BYTES_MAX: u64 = 1 << 30;

/// Explains why reading a backup needs other files than the one that the user has named.
const NEEDS_FOLDER: &str = "a scheduled backup needs other files of its `backups.folder` (to copy one away, use \
                            `telegraft backup NEW --from FILE` there)";

/// Opens a backup of any format. The content is that of a complete one.
///
/// # Errors
///
/// If the file cannot be read, or is a damaged recipe.
pub async fn open_backup(location: &Location, name: &str) -> anyhow::Result<Content> {
    let recipe = match Recipe::read_if_present(location.read(name).await?).await? {
        BackupContent::Other(content) => return Ok(*content),
        BackupContent::Damaged => bail!("the backup {name} is damaged or incomplete"),
        BackupContent::Recipe(recipe) => recipe,
    };
    let mut ends = Vec::new();
    let mut bytes = 0;
    for part in &recipe.parts {
        bytes += part.bytes;
        ends.push(bytes);
    }
    Ok(Content::from_virtual_file(
        bytes,
        Arc::new(AssembledBackup { location: location.clone(), recipe, part_ends: ends }),
    ))
}

/// Reads and checks a module that a backup or a segment of the machine with this location and origin names.
///
/// # Errors
///
/// If it cannot be read, or is damaged.
pub async fn read_module(machine: &Location, origin: &str, digest: Digest) -> anyhow::Result<Bytes> {
    let name = module_file(cluster_of_origin(origin), &digest.to_string());
    let mut content = records_location(&machine.parent()).read(&name).await;
    if content.is_err() && matches!(machine, Location::Folder(_)) {
        // The folder may be named by a link from outside the location.
        content = records_location(&machine.within("..")).read(&name).await.or(content);
    }
    let module = content.context(NEEDS_FOLDER)?.read_to_end(MODULE_BYTES_MAX).await?;
    let checked = spawn_blocking(move || (Digest::of(&module) == digest).then_some(module)).await?;
    checked.with_context(|| format!("{RECORDS_FOLDER}/{name} is damaged"))
}

/// Consecutive bytes of a pack.
pub(super) struct PackRange {
    /// The pack's name, for messages.
    name: String,
    /// The offset of `content` in the pack.
    pub start: u64,
    pub content: Bytes,
}

/// Reads the part of a pack that covers all `ranges`, with a single request. `pack` is a position in the recipe's
/// packs.
pub(super) async fn read_pack_range(
    location: &Location,
    recipe: &Recipe,
    pack: u32,
    ranges: Vec<Range<u64>>,
) -> anyhow::Result<PackRange> {
    let Some(pack) = recipe.packs.get(pack as usize) else {
        return Ok(PackRange { name: "its own file".to_owned(), start: 0, content: recipe.inline.clone() });
    };
    let start = ranges.iter().map(|range| range.start).min().unwrap_or(0);
    let end = ranges.iter().map(|range| range.end).max().unwrap_or(0);
    let name = pack.name();
    let content = packs_location(location, &recipe.origin).read_range(&name, start..end).await.context(NEEDS_FOLDER)?;
    Ok(PackRange { name, start, content })
}

/// A complete backup, assembled on demand from its recipe.
#[derive(Debug)]
struct AssembledBackup {
    location: Location,
    recipe: Recipe,
    /// For each part of the recipe, the offset in the complete backup at which it ends.
    part_ends: Vec<u64>,
}

impl VirtualFile for AssembledBackup {
    fn read_at(&self, offset: u64) -> BoxFuture<'_, anyhow::Result<Bytes>> {
        Box::pin(async move {
            let part_index = self.part_ends.partition_point(|end| *end <= offset);
            let Some(part) = self.recipe.parts.get(part_index) else { return Ok(Bytes::new()) };
            let offset_in_part = (offset + part.bytes - self.part_ends[part_index]) as usize;
            // The part is a module, literal bytes, or a list of chunks, of which one batch is fetched.
            if let Ok(digest) = Digest::try_from(&*part.module) {
                let module = read_module(&self.location, &self.recipe.origin, digest).await?;
                ensure!(module.len() as u64 == part.bytes, "the module {digest} has another size than the backup says");
                return Ok(module.slice(offset_in_part..));
            }
            if part.chunks.is_empty() {
                return Ok(part.literal.slice(offset_in_part..));
            }
            let first_chunk = offset_in_part / CHUNK_BYTES;
            let bytes = (part.bytes as usize - first_chunk * CHUNK_BYTES)
                .min(first_chunk.clamp(CHUNKS_MIN, CHUNKS_MAX) * CHUNK_BYTES);
            let plain = self.fetch_chunks(&part.chunks[first_chunk..first_chunk + bytes.div_ceil(CHUNK_BYTES)]).await?;
            ensure!(plain.len() == bytes, "a chunk has another size than the backup says");
            Ok(plain.slice(offset_in_part % CHUNK_BYTES..))
        })
    }
}

impl AssembledBackup {
    /// Fetches the chunks at these positions of the recipe, and returns their plain bytes, concatenated.
    async fn fetch_chunks(&self, positions: &[u32]) -> anyhow::Result<Bytes> {
        let mut by_pack = BTreeMap::<u32, Vec<(usize, Chunk)>>::new();
        for (number, at) in positions.iter().enumerate() {
            let chunk = &self.recipe.chunks[*at as usize];
            by_pack.entry(chunk.pack).or_default().push((number, chunk.clone()));
        }
        let fetches: Vec<_> = by_pack.into_iter().map(|(pack, chunks)| self.fetch_from_pack(pack, chunks)).collect();
        let mut fetches = stream::iter(fetches).buffer_unordered(PACKS_AT_ONCE);
        let mut plain = vec![Vec::new(); positions.len()];
        while let Some(fetched) = fetches.next().await {
            fetched?.into_iter().for_each(|(number, chunk)| plain[number] = chunk);
        }
        Ok(plain.concat().into())
    }

    /// Fetches chunks of one pack with a single request, and decodes them. Each chunk comes with its place in the
    /// caller's result, which is returned with its plain bytes.
    async fn fetch_from_pack(&self, pack: u32, chunks: Vec<(usize, Chunk)>) -> anyhow::Result<Vec<(usize, Vec<u8>)>> {
        let PackRange { name, start, content } = read_pack_range(
            &self.location,
            &self.recipe,
            pack,
            chunks.iter().map(|(_, chunk)| chunk.range()).collect(),
        )
        .await?;
        let load = move |(number, chunk): (usize, Chunk)| Some((number, chunk.load(&content, start)?));
        let loaded = spawn_blocking(move || chunks.into_iter().map(load).collect::<Option<Vec<_>>>()).await?;
        loaded.with_context(|| format!("a chunk of the backup is damaged, in {name}"))
    }
}
