//! The pages that an evaluation can read, and the cache of pages that all evaluations share.

use super::page::{Item, Node, PageVersion, page_key, page_of};
use crate::storage::capacity::AT_HAND_BYTES_MAX;
use crate::storage::loader::{Loader, Needed};
use crate::storage::own_rows::OwnRows;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::collections::entries::Entries;
use shkv_net::cache::Cache;
use shkv_net::memory::page_cache_bytes;
use shkv_proto::KeyspaceId;
use shkv_proto::access::Caller;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Memory for an entry of a page, besides its key and value. Its vector may have twice the capacity that it needs.
const ENTRY_BYTES: usize = 2 * Entries::<Item>::SLOT_BYTES;
/// Maximum number of pages that are prefetched together. It bounds the reads beyond the end of a scan.
const PREFETCHED_PAGES_MAX: usize = 8_192;

/// A node, and the value of its row, whose memory it shares.
#[derive(Debug)]
pub(crate) struct Page {
    pub(super) node: Node,
    value: Bytes,
}

impl Page {
    /// Decodes the value of a row. Returns `None` if it is damaged or holds another version.
    pub(crate) fn decode(value: Bytes, version: PageVersion) -> Option<Self> {
        Some(Self { node: Node::of_page(value.clone(), version).ok()??, value })
    }

    /// Returns the page of a node that was just encoded at the end of `value`.
    pub(super) fn encoded(node: &Node, value: Bytes) -> Self {
        Self { node: node.in_encoding(&value), value }
    }

    /// Returns the size of its row's value.
    pub(crate) fn bytes(&self) -> usize {
        self.value.len()
    }
}

/// A page that a scan needs, unless the pages before it are large enough.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefetch {
    pub(crate) tree: u64,
    pub(crate) version: PageVersion,
    /// For the first page of each scan, the bytes that the scan still wants.
    pub(crate) wanted_bytes: Option<usize>,
}

/// A page in the cache. A root that was copied to another keyspace must not find the pages of the original.
type CacheKey = (KeyspaceId, PageVersion);

/// The last version of recently used pages. A version never changes, so nothing has to be invalidated. It replaces the
/// earlier one, because the versions of pages that are written often would displace all other pages.
#[derive(Debug)]
pub(crate) struct PageCache(Cache<(KeyspaceId, u64), (u64, Arc<Page>)>);

impl Default for PageCache {
    fn default() -> Self {
        Self(Cache::new(page_cache_bytes()))
    }
}

impl PageCache {
    fn get(&self, (keyspace, version): CacheKey) -> Option<Arc<Page>> {
        let (stamp, page) = self.0.get(&(keyspace, version.number))?;
        (stamp == version.stamp).then_some(page)
    }

    fn insert(&self, (keyspace, version): CacheKey, page: Arc<Page>) {
        let bytes = page.value.len() + page.node.width() * ENTRY_BYTES;
        self.0.insert((keyspace, version.number), (version.stamp, page), bytes);
    }
}

/// The pages of an evaluation. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages(Arc<Mutex<PageTable>>);

#[derive(Debug, Default)]
struct PageTable {
    cache: Option<(Arc<PageCache>, KeyspaceId)>,
    loaded: BTreeMap<PageVersion, Arc<Page>>,
    /// Size of the loaded pages that came from the cache, or were at hand.
    cached_bytes: usize,
    /// Pages that were needed but are not loaded, each with the id of its tree.
    missing: BTreeMap<PageVersion, u64>,
    /// The next pages of scans, in order.
    prefetches: Vec<Prefetch>,
    /// Pages that the evaluation has created.
    created: BTreeMap<PageVersion, Arc<Page>>,
    /// Hidden rows to write; `None` deletes the row.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// For each stored tree that was used, the key of its owner's hidden row, and the key of the row that held its root.
    owners: BTreeMap<Bytes, Bytes>,
    /// Size of the pages that were read, counted for each access.
    accessed_bytes: usize,
    loader: Option<Arc<Loader>>,
    own_rows: Option<Arc<OwnRows>>,
    /// Size of the pages that the evaluation has read from them.
    at_hand_bytes: usize,
}

impl PageTable {
    /// Returns a page from the cache, or puts it there if it is at hand.
    fn find(&mut self, tree: u64, version: PageVersion) -> Option<Arc<Page>> {
        let (cache, keyspace) = self.cache.as_ref()?;
        if let Some(page) = cache.get((*keyspace, version)) {
            return Some(page);
        }
        // The right to a collection's key includes its pages.
        let own_rows = self.own_rows.as_ref().filter(|_| self.at_hand_bytes < AT_HAND_BYTES_MAX)?;
        let row = own_rows.get(&page_key(tree, version.number), &Caller::Trusted)?.row?;
        self.at_hand_bytes += row.value.len();
        let page = Arc::new(Page::decode(row.value, version)?);
        cache.insert((*keyspace, version), page.clone());
        Some(page)
    }
}

impl Pages {
    /// Returns pages that are also looked up in a cache, if their keyspace exists.
    pub(crate) fn with_cache(cache: Arc<PageCache>, keyspace: Option<KeyspaceId>) -> Self {
        let cache = keyspace.map(|keyspace| (cache, keyspace));
        Self(Arc::new(Mutex::new(PageTable { cache, ..PageTable::default() })))
    }

    /// Sets whether commands wait for pages that are not loaded.
    pub(crate) fn set_loader(&self, loader: Option<Arc<Loader>>) {
        self.0.lock().loader = loader;
    }

    /// Sets where commands find pages that are not cached.
    pub(crate) fn set_own_rows(&self, own_rows: Option<Arc<OwnRows>>) {
        self.0.lock().own_rows = own_rows;
    }

    /// Returns a page, or records that it is missing.
    pub(super) fn get(&self, tree: u64, version: PageVersion) -> Option<Arc<Page>> {
        if let Some(page) = self.get_loaded(tree, version) {
            return Some(page);
        }
        let loader = self.0.lock().loader.clone()?;
        self.load(version, loader.wait(|sender| Needed::Page(tree, version, sender))?);
        self.get_loaded(tree, version)
    }

    fn get_loaded(&self, tree: u64, version: PageVersion) -> Option<Arc<Page>> {
        let table = &mut *self.0.lock();
        table.accessed_bytes += super::PAGE_BYTES / 4; // most accesses are searches, which do not read the whole page
        if let Some(page) = table.loaded.get(&version).or_else(|| table.created.get(&version)) {
            return Some(page.clone());
        }
        let cached = table.find(tree, version);
        table.cached_bytes += cached.as_ref().map_or(0, |page| page.bytes());
        match &cached {
            Some(page) => drop(table.loaded.insert(version, page.clone())),
            None => drop(table.missing.insert(version, tree)),
        }
        cached
    }

    /// Adds a page that was read from its row.
    pub(crate) fn load(&self, version: PageVersion, page: Page) {
        let (mut table, page) = (self.0.lock(), Arc::new(page));
        table.cache.iter().for_each(|(cache, keyspace)| cache.insert((*keyspace, version), page.clone()));
        table.missing.remove(&version);
        table.loaded.insert(version, page);
    }

    /// Records that a scan needs the first of these pages that reach `bytes`. The first one must be missing.
    pub(super) fn prefetch(&self, tree: u64, versions: impl Iterator<Item = PageVersion>, bytes: usize) {
        let PageTable { loaded, created, prefetches, .. } = &mut *self.0.lock();
        let versions = versions.filter(|version| !loaded.contains_key(version) && !created.contains_key(version));
        let versions = Vec::from_iter(versions.take(PREFETCHED_PAGES_MAX - prefetches.len()));
        // A single page is read with the other missing ones. Equal scans of one round share their pages.
        if versions.len() > 1 && prefetches.iter().all(|other| other.version != versions[0]) {
            let mut wanted_bytes = Some(bytes);
            for version in versions {
                prefetches.push(Prefetch { tree, version, wanted_bytes: wanted_bytes.take() });
            }
        }
    }

    /// Removes and returns the next pages of scans.
    pub(crate) fn take_prefetches(&self) -> Vec<Prefetch> {
        std::mem::take(&mut self.0.lock().prefetches)
    }

    /// Adds a page that the evaluation has created.
    pub(super) fn create(&self, version: PageVersion, page: Page) {
        self.0.lock().created.insert(version, Arc::new(page));
    }

    /// Adds a write of a hidden row; `None` deletes the row.
    pub(super) fn write(&self, key: Bytes, value: Option<Bytes>) {
        self.0.lock().writes.insert(key, value);
    }

    /// Records that the row `key` claims to own a tree, unless the evaluation has given the tree its owner.
    pub(super) fn note_owner(&self, owner_row: Bytes, key: &[u8]) {
        let mut table = self.0.lock();
        if !table.writes.contains_key(&owner_row) {
            table.owners.entry(owner_row).or_insert_with(|| Bytes::copy_from_slice(key));
        }
    }

    /// Removes and returns the keys of the rows that name owners, each with the value that it must have.
    pub(crate) fn take_owners(&self) -> BTreeMap<Bytes, Bytes> {
        std::mem::take(&mut self.0.lock().owners)
    }

    /// Returns whether a page was needed that is not loaded.
    pub(crate) fn is_incomplete(&self) -> bool {
        !self.0.lock().missing.is_empty()
    }

    /// Returns the approximate number of bytes that were processed since the last reset.
    pub(crate) fn accessed_bytes(&self) -> usize {
        self.0.lock().accessed_bytes
    }

    /// Returns the size of the pages that all evaluations so far have loaded themselves.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.0.lock().cached_bytes
    }

    /// Removes and returns the missing pages, each with the id of its tree.
    pub(crate) fn take_missing(&self) -> BTreeMap<PageVersion, u64> {
        std::mem::take(&mut self.0.lock().missing)
    }

    /// Removes and returns the writes of hidden rows.
    pub(crate) fn take_writes(&self) -> BTreeMap<Bytes, Option<Bytes>> {
        std::mem::take(&mut self.0.lock().writes)
    }

    /// Returns the value of a page's row before the evaluation, if it was loaded.
    pub(crate) fn stored_value(&self, key: &[u8]) -> Option<Bytes> {
        let (_, number) = page_of(key)?;
        let versions = PageVersion { number, stamp: 0 }..=PageVersion { number, stamp: u64::MAX };
        self.0.lock().loaded.range(versions).next().map(|(_, page)| page.value.clone())
    }

    /// Moves the created pages to the cache, after their writes are committed.
    pub(crate) fn cache_created(&self) {
        let table = &mut *self.0.lock();
        for (version, page) in std::mem::take(&mut table.created) {
            table.cache.iter().for_each(|(cache, keyspace)| cache.insert((*keyspace, version), page.clone()));
        }
    }

    /// Discards the results of an evaluation, and keeps the loaded pages.
    pub(crate) fn reset(&self) {
        let table = &mut *self.0.lock();
        *table = PageTable {
            cache: table.cache.take(),
            loaded: std::mem::take(&mut table.loaded),
            cached_bytes: table.cached_bytes,
            ..PageTable::default()
        };
    }
}
