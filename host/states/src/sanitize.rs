//! [`SanitizedImage`]: a view of a database in which the bytes of deleted rows are zeros. Every page keeps its number, so the
//! view shares most chunks with an earlier one, which a copy by VACUUM does not. Terms and offsets are those of
//! <https://www.sqlite.org/fileformat2.html>.
//!
//! | where deleted bytes remain | what is there instead |
//! |---|---|
//! | free pages, and the rest of the pages that list them | zeros |
//! | the gap, the free blocks and the fragments of a b-tree's page | zeros |
//! | the rest of a row's last overflow page | zeros |
//! | a key in a table's interior page, which may be the id of a deleted row | the highest id to its left, in as many bytes |

use std::{ops::Range, sync::Arc};

use telegraft_ports::{FaultKind, MachineFault};
use telegraft_sqlite::{
    Image,
    checksums::{header_has_checksums, seal_page},
};

use crate::throttle::IoThrottle;

/// Size of the file's header, with which page 1 begins.
const HEADER_BYTES: usize = 100;
/// Maximum depth of a b-tree. SQLite takes a deeper one for damaged too.
const DEPTH_MAX: usize = 20;
/// The first bytes of the pages of b-trees.
const INDEX_INTERIOR: u8 = 2;
const TABLE_INTERIOR: u8 = 5;
const INDEX_LEAF: u8 = 10;
const TABLE_LEAF: u8 = 13;

/// What a page is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageRole {
    /// No b-tree and no free list refers to the page, as with the lock-byte page. It is left unchanged.
    Unknown,
    /// A leaf of the free list. None of its bytes are in use.
    Free,
    /// An overflow page or a trunk of the free list, with the number of bytes at its start that are in use.
    Filled(usize),
    /// A page of a b-tree, with the highest row id in it or below it.
    Tree(Option<i64>),
}

/// A page of a b-tree.
struct TreePage {
    cells: Vec<Cell>,
    rightmost: Option<usize>,
    /// The headers, the pointers to the cells, and the heads of the free blocks.
    structure: Vec<Range<usize>>,
}

/// A cell of a b-tree's page: a row, an entry of an index, or a key with a pointer to a child page.
struct Cell {
    /// Where the cell lies in its page.
    bytes: Range<usize>,
    child: Option<usize>,
    row_id: Option<i64>,
    /// The first overflow page, and the bytes in all of them.
    overflow: Option<(usize, usize)>,
}

/// An image in which SQLite finds the same rows as in the underlying image, but that has no trace of deleted rows.
pub struct SanitizedImage {
    image: Arc<dyn Image>,
    page_bytes: usize,
    /// The bytes of a page without the reserved ones.
    usable_bytes: usize,
    has_checksums: bool,
    /// By the page's number, from 1.
    roles: Vec<PageRole>,
}

impl SanitizedImage {
    /// Reads all pages that are in use. `roots` has the root pages that `sqlite_schema` lists.
    ///
    /// # Errors
    ///
    /// If the image cannot be read, or is damaged.
    pub fn new(
        image: Arc<dyn Image>,
        roots: &[u32],
        throttle: &mut IoThrottle<'_>,
    ) -> Result<SanitizedImage, MachineFault> {
        let mut header = [0; HEADER_BYTES];
        image.read(0, &mut header)?;
        let page_bytes = number_at(&header, 16, 2).map_or(0, |bytes| if bytes == 1 { 1 << 16 } else { bytes });
        if page_bytes < 512 || !page_bytes.is_power_of_two() || !image.bytes().is_multiple_of(page_bytes as u64) {
            return Err(damaged_page(1));
        }
        let roles = vec![PageRole::Unknown; (image.bytes() / page_bytes as u64) as usize + 1];
        let usable = page_bytes - usize::from(header[20]);
        let has_checksums = header_has_checksums(&header);
        let mut sanitized = SanitizedImage { image, page_bytes, usable_bytes: usable, has_checksums, roles };
        for root in [1].iter().chain(roots) {
            sanitized.walk_tree(*root as usize, 0, throttle)?;
        }
        sanitized.walk_free_list(number_at(&header, 32, 4).unwrap_or(0), throttle)?;
        Ok(sanitized)
    }

    /// Records the role of a page, and fails as damaged if the page already has one. So a cycle of pointers cannot be
    /// followed forever, and a page that is in use cannot be mistaken for a free one.
    fn claim(&mut self, number: usize, role: PageRole) -> Result<(), MachineFault> {
        let unclaimed = self.roles.get_mut(number).filter(|known| number > 0 && **known == PageRole::Unknown);
        *unclaimed.ok_or_else(|| damaged_page(number))? = role;
        Ok(())
    }

    /// Records the roles of all pages of the b-tree below page `number`, including its overflow pages. Returns the
    /// highest row id in that subtree; `None` for an index or an empty table.
    fn walk_tree(
        &mut self,
        number: usize,
        depth: usize,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<Option<i64>, MachineFault> {
        self.claim(number, PageRole::Tree(None))?;
        throttle.record_read(self.page_bytes)?;
        let node = parse_tree_page(number, &self.read_verified_page(number)?).ok_or_else(|| damaged_page(number))?;
        if depth > DEPTH_MAX {
            return Err(damaged_page(number));
        }
        for (mut next_page, mut remaining_bytes) in node.cells.iter().filter_map(|cell| cell.overflow) {
            // An overflow page begins with the number of the next one, in four bytes.
            while remaining_bytes > 0 {
                let payload_bytes = remaining_bytes.min(self.usable_bytes - 4);
                self.claim(next_page, PageRole::Filled(4 + payload_bytes))?;
                throttle.record_read(self.page_bytes)?;
                next_page = number_at(&self.read_verified_page(next_page)?, 0, 4).unwrap_or(0);
                remaining_bytes -= payload_bytes;
            }
        }
        // Keys ascend from left to right, so the highest id is that of the last cell, or of the last child.
        let mut highest = node.cells.last().and_then(|cell| cell.row_id);
        for child in node.cells.iter().filter_map(|cell| cell.child).chain(node.rightmost) {
            highest = self.walk_tree(child, depth + 1, throttle)?;
        }
        self.roles[number] = PageRole::Tree(highest);
        Ok(highest)
    }

    /// Records the roles of the free list's pages. A trunk page has the number of the next trunk, a count, and that
    /// many numbers of leaf pages, in four bytes each.
    fn walk_free_list(&mut self, mut trunk: usize, throttle: &mut IoThrottle<'_>) -> Result<(), MachineFault> {
        while trunk != 0 {
            self.claim(trunk, PageRole::Free)?;
            throttle.record_read(self.page_bytes)?;
            let page = self.read_verified_page(trunk)?;
            let end = 8 + 4 * number_at(&page, 4, 4).unwrap_or(0);
            for leaf in page.get(8..end).ok_or_else(|| damaged_page(trunk))?.as_chunks().0 {
                self.claim(u32::from_be_bytes(*leaf) as usize, PageRole::Free)?;
            }
            self.roles[trunk] = PageRole::Filled(end);
            trunk = number_at(&page, 0, 4).unwrap_or(0);
        }
        Ok(())
    }

    fn read_original_page(&self, number: usize) -> Result<Vec<u8>, MachineFault> {
        let mut page = vec![0; self.page_bytes];
        self.image.read((number as u64 - 1) * self.page_bytes as u64, &mut page).map(|()| page)
    }

    /// Reads the usable bytes of a page, and verifies its checksum. The sanitized page gets a new checksum, which would
    /// otherwise make a damaged page look sound.
    fn read_verified_page(&self, number: usize) -> Result<Vec<u8>, MachineFault> {
        let mut page = self.read_original_page(number)?;
        let stored_checksum = page.last_chunk::<4>().copied();
        if self.has_checksums {
            seal_page(number as u64, &mut page);
        }
        if page.last_chunk() != stored_checksum.as_ref() {
            return Err(damaged_page(number));
        }
        page.truncate(self.usable_bytes);
        Ok(page)
    }

    /// Builds the page that readers of this image see: starts with zeros, and copies only the bytes that are in use.
    fn sanitized_page(&self, number: usize) -> Result<Vec<u8>, MachineFault> {
        let mut page = vec![0; self.page_bytes];
        match *self.roles.get(number).ok_or_else(|| damaged_page(number))? {
            PageRole::Unknown => return self.read_original_page(number),
            PageRole::Free => {}
            PageRole::Filled(bytes) => page[..bytes].copy_from_slice(&self.read_verified_page(number)?[..bytes]),
            PageRole::Tree(_) => {
                let original = self.read_verified_page(number)?;
                let TreePage { cells, structure, .. } =
                    parse_tree_page(number, &original).ok_or_else(|| damaged_page(number))?;
                for used in cells.iter().map(|cell| cell.bytes.clone()).chain(structure) {
                    page[used.clone()].copy_from_slice(&original[used]);
                }
                // A key of an interior page may be the id of a deleted row. The highest id that exists in the child
                // divides the rows in the same way, and reveals nothing.
                for Cell { bytes, child, row_id, .. } in cells {
                    if let Some(&PageRole::Tree(Some(highest))) = child.and_then(|child| self.roles.get(child))
                        && row_id.is_some_and(|key| highest < key)
                    {
                        put_key(&mut page[bytes.start + 4..bytes.end], highest);
                    }
                }
            }
        }
        if self.has_checksums {
            seal_page(number as u64, &mut page);
        }
        Ok(page)
    }
}

impl Image for SanitizedImage {
    fn bytes(&self) -> u64 {
        self.image.bytes()
    }

    fn read(&self, mut offset: u64, mut to: &mut [u8]) -> Result<(), MachineFault> {
        while !to.is_empty() {
            let page = self.sanitized_page((offset / self.page_bytes as u64) as usize + 1)?;
            let rest = &page[(offset % self.page_bytes as u64) as usize..];
            let part;
            (part, to) = to.split_at_mut(to.len().min(rest.len()));
            part.copy_from_slice(&rest[..part.len()]);
            offset += part.len() as u64;
        }
        Ok(())
    }
}

/// Parses the usable bytes of a b-tree's page; `None` if they are malformed. All ranges of the result lie in `page`.
fn parse_tree_page(number: usize, page: &[u8]) -> Option<TreePage> {
    let head = if number == 1 { HEADER_BYTES } else { 0 };
    let kind = *page.get(head)?;
    let (pointers, rightmost) = match kind {
        INDEX_INTERIOR | TABLE_INTERIOR => (head + 12, Some(number_at(page, head + 8, 4)?)),
        INDEX_LEAF | TABLE_LEAF => (head + 8, None),
        _ => return None,
    };
    let end = pointers + 2 * number_at(page, head + 3, 2)?;
    let starts = page.get(pointers..end)?.as_chunks().0.iter();
    let cells = starts.map(|start| parse_cell(page, kind, u16::from_be_bytes(*start).into())).collect::<Option<_>>()?;
    // Free blocks form a list in ascending order. Only their four-byte heads are kept.
    let mut structure = Vec::new();
    let mut block = number_at(page, head + 1, 2)?;
    while block != 0 {
        structure.push(block..block + 4);
        block = number_at(page.get(block..block + 4)?, 0, 2).filter(|next| *next == 0 || *next > block)?;
    }
    structure.push(0..end);
    Some(TreePage { cells, rightmost, structure })
}

/// Parses the cell at offset `start` of a page of this `kind`; `None` if the cell is malformed.
fn parse_cell(page: &[u8], kind: u8, start: usize) -> Option<Cell> {
    let child = if matches!(kind, INDEX_INTERIOR | TABLE_INTERIOR) { Some(number_at(page, start, 4)?) } else { None };
    let mut at = start + child.map_or(0, |_| 4);
    let payload = if kind == TABLE_INTERIOR { 0 } else { u32::try_from(take_varint(page, &mut at)?).ok()? as usize };
    let row_id = if matches!(kind, TABLE_INTERIOR | TABLE_LEAF) { Some(take_varint(page, &mut at)?) } else { None };
    let usable = page.len();
    let local_max = if kind == TABLE_LEAF { usable - 35 } else { (usable - 12) * 64 / 255 - 23 };
    if payload <= local_max {
        return (at + payload <= usable).then_some(Cell { bytes: start..at + payload, child, row_id, overflow: None });
    }
    // The payload spills to overflow pages. The file format prescribes how much of it stays in the cell.
    let local_min = (usable - 12) * 32 / 255 - 23;
    let filling = local_min + (payload - local_min) % (usable - 4);
    let local = if filling <= local_max { filling } else { local_min };
    let overflow = Some((number_at(page, at + local, 4)?, payload - local));
    Some(Cell { bytes: start..at + local + 4, child, row_id, overflow })
}

/// A big-endian number of this many bytes.
fn number_at(page: &[u8], at: usize, bytes: usize) -> Option<usize> {
    Some(page.get(at..at + bytes)?.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte)))
}

/// Reads one of SQLite's varints, and advances `at` past it. Its ninth byte, if any, contributes all eight bits.
fn take_varint(page: &[u8], at: &mut usize) -> Option<i64> {
    let mut value = 0;
    for (count, byte) in page.get(*at..)?.iter().enumerate() {
        *at += 1;
        if count == 8 {
            return Some((value << 8) | i64::from(*byte));
        }
        value = (value << 7) | i64::from(byte & 0x7f);
        if *byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Overwrites the varint of a higher key with `key`, padded to the same length. A negative key needs nine bytes. If the
/// varint is shorter, 0 is written instead, which divides the rows in the same way.
fn put_key(varint: &mut [u8], key: i64) {
    let mut rest = if varint.len() == 9 { key } else { key.max(0) };
    let last = varint.len() - 1;
    for (at, byte) in varint.iter_mut().enumerate().rev() {
        if at == 8 {
            *byte = rest as u8;
            rest >>= 8;
        } else {
            let continuation_bit = if at == last { 0 } else { 0x80 };
            *byte = (rest as u8 & 0x7f) | continuation_bit;
            rest >>= 7;
        }
    }
}

fn damaged_page(number: usize) -> MachineFault {
    MachineFault::new(format!("page {number} of a database is damaged")).with_kind(FaultKind::Damaged)
}
