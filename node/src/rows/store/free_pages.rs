//! Reads which pages are free from the last durable commit of a redb file. Pure, except for the file.
//!
//! redb has no call for this, but each of our commits stores its allocator, which redb itself trusts after a crash. This
//! module follows version 3 of redb's file format, and verifies the checksum of all that it reads. Anything unexpected
//! gives no result, never a wrong one.

use super::page_checksums::PAGE_BYTES;
use crate::disk::DiskFile;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_128;

/// The header has flags, the size of pages and regions, and two commit slots.
const FLAGS_AT: usize = 9;
const SECOND_SLOT_IS_PRIMARY: u8 = 1;
const TWO_PHASE_COMMIT: u8 = 4;
const PAGE_BYTES_AT: usize = 12;
const REGION_HEADER_PAGES_AT: usize = 16;
const REGION_PAGES_AT: usize = 20;
const SLOTS_AT: usize = 64;
const SLOT_BYTES: usize = 128;
/// A slot starts with the version of the format.
const VERSION: u8 = 3;
const SYSTEM_ROOT_AT: usize = 40;
const TRANSACTION_AT: usize = 104;
const SLOT_CHECKSUM_AT: usize = 112;
/// The first byte of a page.
const LEAF: u8 = 1;
pub(super) const BRANCH: u8 = 2;
/// The table of the allocator, and the position of its root in its definition.
const ALLOCATOR: &[u8] = b"allocator_state";
const TABLE_ROOT_AT: usize = 10;
/// Its keys are a kind and a u32.
const KEY_BYTES: usize = 5;
const REGION_KEY: u8 = 3;
const TRANSACTION_KEY: u8 = 5;
/// No page of these tables is larger than this many pages of the least size.
const PAGES_MAX: u64 = 1 << 12;

/// The pages of a file, which are numbered by their offset.
#[derive(Debug, Default)]
pub(super) struct FreePages {
    /// Disjoint ranges, the longest first. Some may lie beyond the end of the file.
    pub(super) ranges: Vec<Range<u64>>,
    /// Number of all other pages, without the header.
    pub(super) used: u64,
}

/// Returns the free pages; `None` if the last commit has no valid allocator.
pub(super) fn read(file: &dyn DiskFile) -> Option<FreePages> {
    let mut header = [0; SLOTS_AT + 2 * SLOT_BYTES];
    file.read_at(&mut header, 0).ok()?;
    let flags = header[FLAGS_AT];
    let slot = &header[SLOTS_AT + usize::from(flags & SECOND_SLOT_IS_PRIMARY) * SLOT_BYTES..][..SLOT_BYTES];
    require(flags & TWO_PHASE_COMMIT != 0 && slot[0] == VERSION)?;
    require(xxh3_128(&slot[..SLOT_CHECKSUM_AT]).to_le_bytes() == slot[SLOT_CHECKSUM_AT..])?;
    require(u32_at(&header, PAGE_BYTES_AT)? == PAGE_BYTES && u32_at(&header, REGION_HEADER_PAGES_AT)? == 0)?;
    let mut reader = TreeReader { file, region_pages: u32_at(&header, REGION_PAGES_AT)? as u64, visited: vec![] };
    require(reader.region_pages.is_power_of_two())?;

    let tables = reader.entries(PageRef::at(slot, SYSTEM_ROOT_AT)?, None)?;
    let (_, definition) = tables.iter().find(|(name, _)| name == ALLOCATOR)?;
    let entries = reader.entries(PageRef::at(definition, TABLE_ROOT_AT)?, Some(KEY_BYTES))?;
    let (_, transaction) = entries.iter().find(|(key, _)| key[0] == TRANSACTION_KEY)?;
    require(transaction[..] == slot[TRANSACTION_AT..SLOT_CHECKSUM_AT])?;

    let mut pages = FreePages::default();
    for (key, allocator) in entries.iter().filter(|(key, _)| key[0] == REGION_KEY) {
        pages.add_region(reader.first_page(u32_at(key, 1)? as u64), allocator)?;
    }
    // The allocator must know the pages in which it was found.
    pages.ranges.sort_unstable_by_key(|range| range.start);
    let next_free = |page: u64| pages.ranges.get(pages.ranges.partition_point(|range| range.end <= page));
    require(reader.visited.iter().all(|page| next_free(*page).is_none_or(|range| range.start > *page)))?;
    require(pages.used > 0 && pages.ranges.is_sorted_by(|range, next| range.end <= next.start))?;
    pages.ranges.sort_by_key(|range| std::cmp::Reverse(range.end - range.start));
    Some(pages)
}

impl FreePages {
    /// Adds the pages of a buddy allocator: its highest order, its number of pages, and a bitmap for each order. A bitmap
    /// has several levels, of which the last has its length and a 0 for each free range of 2^order pages.
    fn add_region(&mut self, first_page: u64, allocator: &[u8]) -> Option<()> {
        let orders = usize::from(*allocator.first()?) + 1;
        let pages = u32_at(allocator, 4)?;
        self.used += pages as u64;
        for order in 0..orders {
            let bitmap = part(allocator, 8, orders, order)?;
            let levels = u32_at(bitmap, 0)?;
            let last_level = part(bitmap, 4, levels, levels.checked_sub(1)?)?;
            let length = u32_at(last_level, 0)?;
            require(Some(length) == pages.checked_shr(order as u32))?;
            let bytes = last_level[4..].iter().enumerate().filter(|(_, byte)| **byte != u8::MAX);
            let zeroes =
                bytes.flat_map(|(at, byte)| (0..8).filter(|bit| *byte >> bit & 1 == 0).map(move |bit| 8 * at + bit));
            for index in zeroes.take_while(|index| *index < length) {
                let start = first_page + ((index as u64) << order);
                self.ranges.push(start..start + (1 << order));
                self.used = self.used.checked_sub(1 << order)?;
            }
        }
        Some(())
    }
}

/// A page of a B-tree. Its number has the order in the highest 5 bits, and region and index in the lowest 20 each.
#[derive(Clone, Copy)]
struct PageRef {
    number: u64,
    checksum: [u8; 16],
}

impl PageRef {
    fn at(bytes: &[u8], at: usize) -> Option<Self> {
        Some(Self { number: u64::from_le_bytes(array_at(bytes, at)?), checksum: array_at(bytes, at + 8)? })
    }
}

struct TreeReader<'a> {
    file: &'a dyn DiskFile,
    region_pages: u64,
    visited: Vec<u64>,
}

impl TreeReader<'_> {
    fn first_page(&self, region: u64) -> u64 {
        1 + region * self.region_pages
    }

    fn page(&mut self, number: u64) -> Option<Vec<u8>> {
        let order = number >> 59;
        require(1 << order <= PAGES_MAX)?;
        let first = self.first_page(number >> 20 & 0xf_ffff) + ((number & 0xf_ffff >> order) << order);
        self.visited.push(first);
        let mut page = vec![0; PAGE_BYTES << order];
        self.file.read_at(&mut page, first * PAGE_BYTES as u64).ok().map(|()| page)
    }

    /// Returns all keys and values of a tree. Without `key_bytes`, its pages list the end of each key.
    fn entries(&mut self, root: PageRef, key_bytes: Option<usize>) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
        let page = self.page(root.number)?;
        let keys = usize::from(u16::from_le_bytes(array_at(&page, 2)?));
        // A branch has the checksums and the numbers of its children before that list; a leaf has the ends of its values
        // after it. The keys and the values follow.
        let (ends_at, values) = match page[0] {
            LEAF => (4, keys),
            BRANCH => (8 + 24 * (keys + 1), 0),
            _ => return None,
        };
        let listed = values + if key_bytes.is_some() { 0 } else { keys };
        let keys_at = ends_at + 4 * listed;
        let mut bounds = vec![keys_at];
        bounds.extend(key_bytes.iter().flat_map(|bytes| (1..=keys).map(move |count| keys_at + count * bytes)));
        bounds.extend((0..listed).map(|at| u32_at(&page, ends_at + 4 * at)).collect::<Option<Vec<_>>>()?);
        require(xxh3_128(page.get(..*bounds.last()?)?).to_le_bytes() == root.checksum)?;

        if page[0] == LEAF {
            let item = |at: usize| page.get(bounds[at]..bounds[at + 1]).map(<[u8]>::to_vec);
            return (0..keys).map(|at| item(at).zip(item(keys + at))).collect();
        }
        let mut entries = Vec::new();
        for child in 0..=keys {
            let number = u64::from_le_bytes(array_at(&page, 8 + 16 * (keys + 1) + 8 * child)?);
            entries.extend(self.entries(PageRef { number, checksum: array_at(&page, 8 + 16 * child)? }, key_bytes)?);
        }
        Some(entries)
    }
}

/// Returns one of `count` parts that follow the list of their ends.
fn part(bytes: &[u8], ends_at: usize, count: usize, index: usize) -> Option<&[u8]> {
    let start = if index == 0 { ends_at + 4 * count } else { u32_at(bytes, ends_at + 4 * (index - 1))? };
    bytes.get(start..u32_at(bytes, ends_at + 4 * index)?)
}

fn array_at<const LENGTH: usize>(bytes: &[u8], at: usize) -> Option<[u8; LENGTH]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    array_at(bytes, at).map(|bytes| u32::from_le_bytes(bytes) as usize)
}

fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}
