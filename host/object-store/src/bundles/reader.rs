//! Finds and reads the archived entries of a machine, whether they are in its segments or in bundles. Needs no host.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range, sync::Arc};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use tokio::sync::{Mutex, OnceCell};

use super::{
    format::{BundleKey, SECTION_BYTES_MAX, TableRow, decode_head},
    names::{BundleFile, KeyFile, bundles_location},
};
use crate::{
    Content, FailureKind, ListedFile, Location, VirtualFile,
    names::{SegmentFile, archive_location},
};

/// Number of tables that are read at a time.
const TABLES_AT_ONCE: usize = 16;
/// How often a machine's files are listed, if a host removes one of its keys each time before that is read.
const LISTINGS_MAX: usize = 4;

/// The rows of a bundle, or why they are damaged.
type Table = Result<Arc<[TableRow]>, String>;

/// One cluster's bundles, as they were listed. Each table is read once, when it is needed.
pub struct BundleFolder {
    /// Where the bundles are.
    pub location: Location,
    /// The files there that are no bundles.
    pub other_files: Vec<ListedFile>,
    tables: BTreeMap<BundleFile, OnceCell<Table>>,
}

impl BundleFolder {
    /// Lists a cluster's bundles, in the location of all machines.
    ///
    /// # Errors
    ///
    /// If they cannot be listed.
    pub async fn list(location: &Location, cluster: &str) -> anyhow::Result<Self> {
        let location = bundles_location(location, cluster);
        let listed = location.list_after("0").await?;
        let bundles = listed.iter().filter_map(|file| BundleFile::from_name(&file.name));
        let tables = bundles.map(|bundle| (bundle, OnceCell::new())).collect();
        let other_files = listed.into_iter().filter(|file| BundleFile::from_name(&file.name).is_none()).collect();
        Ok(Self { location, other_files, tables })
    }

    /// The bundles, sorted.
    pub fn bundles(&self) -> impl Iterator<Item = BundleFile> {
        self.tables.keys().copied()
    }

    /// The rows of a listed bundle, sorted by group. One that is gone has none. The inner error says that the bundle is
    /// damaged.
    ///
    /// # Errors
    ///
    /// If the location does not answer, or refuses.
    pub async fn table(&self, bundle: BundleFile) -> anyhow::Result<Table> {
        let name = bundle.name();
        let read = async {
            let head = 0..u64::from(bundle.head_bytes.clamp(1, SECTION_BYTES_MAX));
            let rows = self.read_section(&bundle, head).await?.map_or(Ok(Vec::new()), |head| decode_head(&head));
            anyhow::Ok(rows.map(Arc::from).map_err(|why| format!("the bundle {name} cannot be used: {why}")))
        };
        let table = self.tables.get(&bundle).context("the bundle was not listed")?;
        table.get_or_try_init(|| read).await.cloned()
    }

    /// The parts that a key of the machine `group` has encrypted, the oldest first. `archive` is the location of the
    /// key. Returns `None` if the key is gone. Adds the damage that it meets to `damage`.
    ///
    /// # Errors
    ///
    /// If the location does not answer, or refuses.
    pub async fn parts(
        &self,
        archive: &Location,
        group: u64,
        key_file: KeyFile,
        damage: &mut Vec<String>,
    ) -> anyhow::Result<Option<Vec<BundledPart>>> {
        let name = key_file.name();
        // One more byte shows a file that is too long.
        let file = match archive.read_range(&name, 0..BundleKey::FILE_BYTES + 1).await {
            Err(error) if FailureKind::of(&error) == FailureKind::Missing => return Ok(None),
            Err(error) if FailureKind::of(&error) == FailureKind::Unreadable => Bytes::new(),
            file => file?,
        };
        let Some(key) = BundleKey::decode(&file) else {
            damage.push(format!("the key {name} is damaged"));
            return Ok(Some(Vec::new()));
        };
        let bundles: Vec<BundleFile> = self.bundles().filter(|bundle| key_file.may_be_used_by(bundle)).collect();
        let reads: Vec<_> = bundles.iter().map(|bundle| self.table(*bundle)).collect();
        let tables: Vec<Table> = stream::iter(reads).buffered(TABLES_AT_ONCE).try_collect().await?;
        let mut parts = Vec::new();
        for (bundle, table) in bundles.into_iter().zip(tables) {
            let rows = table.unwrap_or_else(|why| {
                damage.push(why);
                Arc::default()
            });
            let row = rows.binary_search_by_key(&group, |row| row.group).ok().map(|at| &rows[at]);
            if let Some(row) = row.filter(|row| row.key(bundle.writer) == key_file) {
                parts.push(BundledPart { segment: row.segment(), bundle, range: row.range(&bundle), key });
            }
        }
        Ok(Some(parts))
    }

    /// Reads a part. Returns the file of its segment, or `None` if the part is gone or damaged.
    ///
    /// # Errors
    ///
    /// If the location does not answer, or refuses.
    pub async fn read(&self, part: &BundledPart) -> anyhow::Result<Option<Bytes>> {
        let encrypted = self.read_section(&part.bundle, part.range.clone()).await?;
        Ok(encrypted.and_then(|encrypted| part.key.decrypt(part.bundle.number, encrypted.into())))
    }

    /// Some bytes of a bundle; fewer if it ends before, or if the disk cannot read them. `None` if the bundle is gone.
    async fn read_section(&self, bundle: &BundleFile, range: Range<u64>) -> anyhow::Result<Option<Bytes>> {
        match self.location.read_range(&bundle.name(), range).await {
            Ok(section) => Ok(Some(section)),
            Err(error) if FailureKind::of(&error) == FailureKind::Missing => Ok(None),
            Err(error) if FailureKind::of(&error) == FailureKind::Unreadable => Ok(Some(Bytes::new())),
            Err(error) => Err(error),
        }
    }
}

/// One machine's part of one bundle.
#[derive(Clone, Debug)]
pub struct BundledPart {
    /// The entries in it.
    pub segment: SegmentFile,
    bundle: BundleFile,
    range: Range<u64>,
    key: BundleKey,
}

/// The bundles of one location, by cluster. Readers of many machines share it, so that they list the bundles once.
#[derive(Default)]
pub struct BundleCache(Mutex<BTreeMap<String, Arc<BundleFolder>>>);

impl BundleCache {
    /// The bundles of a cluster, beside the location of one of its machines.
    async fn beside(&self, machine: &Location, cluster: &str) -> anyhow::Result<Arc<BundleFolder>> {
        let mut folders = self.0.lock().await;
        if let Some(folder) = folders.get(cluster) {
            return Ok(folder.clone());
        }
        let mut folder = BundleFolder::list(&machine.parent(), cluster).await?;
        if folder.tables.is_empty() && matches!(machine, Location::Folder(_)) {
            // The machine's folder may be named by a link from outside the location.
            folder = BundleFolder::list(&machine.within(".."), cluster).await?;
        }
        Ok(folders.entry(cluster.to_owned()).or_insert(Arc::new(folder)).clone())
    }
}

/// One place that has some entries of a machine.
#[derive(Clone)]
pub enum SegmentCopy {
    /// A segment in the machine's folder.
    File(SegmentFile),
    /// A part of a bundle.
    Part(Arc<BundleFolder>, BundledPart),
}

impl SegmentCopy {
    /// The entries in it.
    pub fn segment(&self) -> SegmentFile {
        match self {
            Self::File(segment) => *segment,
            Self::Part(_, part) => part.segment,
        }
    }

    /// Its name, for messages. No two copies of one machine have the same.
    pub fn name(&self) -> String {
        match self {
            Self::File(segment) => segment.name(),
            Self::Part(_, part) => format!("in the bundle {}", part.bundle.name()),
        }
    }
}

/// The archived entries of one machine, as they were listed. Cheap to clone.
#[derive(Clone)]
pub struct ArchivedLog {
    archive: Location,
    /// All copies, sorted by their entries. They may overlap.
    pub copies: Arc<[SegmentCopy]>,
    /// Describes the damaged keys and bundles that may hide further entries.
    pub damage: Vec<String>,
}

impl ArchivedLog {
    /// Lists the entries of one origin, in the location of its machine. Looks at bundles only if the machine has a key.
    ///
    /// # Errors
    ///
    /// If the location does not answer, or refuses.
    pub async fn list(machine: &Location, origin: &str, bundles: &BundleCache) -> anyhow::Result<Self> {
        for _ in 0..LISTINGS_MAX {
            if let Some(log) = Self::list_once(machine, origin, bundles).await? {
                return Ok(log);
            }
        }
        bail!("the archive of {origin} changes faster than it can be read")
    }

    /// Returns `None` if a key was removed meanwhile. A new segment then has its entries.
    async fn list_once(machine: &Location, origin: &str, bundles: &BundleCache) -> anyhow::Result<Option<Self>> {
        let archive = archive_location(machine, origin);
        let listed = archive.list_after("0").await?;
        let segments = listed.iter().filter_map(|file| SegmentFile::from_name(&file.name));
        let mut copies: Vec<SegmentCopy> = segments.map(SegmentCopy::File).collect();
        let mut keys: Vec<KeyFile> = listed.iter().filter_map(|file| KeyFile::from_name(&file.name)).collect();
        // A writer makes a new key only when segments have the entries of its earlier one. That one may stay for weeks in
        // a bucket that locks its objects.
        keys.sort_by_key(|key| (key.writer, Reverse(key.number)));
        keys.dedup_by_key(|key| key.writer);
        let mut damage = Vec::new();
        for key_file in keys {
            let Some((cluster, Ok(group))) = origin.split_once('.').map(|(id, group)| (id, group.parse())) else {
                break;
            };
            let folder = bundles.beside(machine, cluster).await?;
            let Some(parts) = folder.parts(&archive, group, key_file, &mut damage).await? else { return Ok(None) };
            copies.extend(parts.into_iter().map(|part| SegmentCopy::Part(folder.clone(), part)));
        }
        copies.sort_by_key(SegmentCopy::segment);
        damage.sort_unstable();
        damage.dedup();
        Ok(Some(Self { archive, copies: copies.into(), damage }))
    }

    /// The entries of each copy, sorted.
    pub fn segments(&self) -> Vec<SegmentFile> {
        self.copies.iter().map(SegmentCopy::segment).collect()
    }

    /// Opens the file of a segment. The caller checks its content.
    ///
    /// # Errors
    ///
    /// If it cannot be read, or is a damaged part of a bundle.
    pub async fn open(&self, copy: &SegmentCopy) -> anyhow::Result<Content> {
        match copy {
            SegmentCopy::File(segment) => self.archive.read(&segment.name()).await,
            SegmentCopy::Part(folder, part) => {
                let file = folder.read(part).await?.context("it is damaged or missing")?;
                Ok(Content::from_virtual_file(file.len() as u64, Arc::new(FileInMemory(file))))
            }
        }
    }
}

/// A part that was decrypted.
#[derive(Debug)]
struct FileInMemory(Bytes);

impl VirtualFile for FileInMemory {
    fn read_at(&self, offset: u64) -> BoxFuture<'_, anyhow::Result<Bytes>> {
        let start = usize::try_from(offset).map_or(self.0.len(), |start| start.min(self.0.len()));
        Box::pin(std::future::ready(Ok(self.0.slice(start..))))
    }
}
