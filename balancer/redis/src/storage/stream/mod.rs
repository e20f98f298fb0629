//! The stored format of a stream. Pure.
//!
//! A stream is one [`Tree`]. Its header holds the last id, the greatest deleted id, the number of entries, and the number of entries that
//! were ever added. The items, in the order of their keys, are:
//!
//! | key | value |
//! |---|---|
//! | `e` id | an entry: its field names and values, alternating, each prefixed with its length |
//! | `g` group | a group: the last delivered id, and the optional number of entries read |
//! | `m` *group* `c` consumer | a consumer: the time of its last command, and the optional time of its last delivery |
//! | `m` *group* `p` id | a pending entry: the time of its last delivery, the number of deliveries, and the consumer |
//! | `m` *group* `q` *consumer* id | a copy of that item, to find it by its consumer |
//!
//! An id has 16 bytes, big-endian. A *name* in italics is prefixed with its length. Lengths, counts and times (milliseconds since 1970) are
//! LEB128 varints. An optional number is stored plus 1, or as 0 if it is absent.

pub(crate) mod dump;
pub(crate) mod id;

use crate::resp::arguments::Arguments;
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::collections::contents::{Contents, OpResult};
use crate::storage::encoding::{CollectionType, Damaged, put_item, put_varint, take_item, take_varint};
use crate::storage::rows::RowSet;
use crate::storage::tree::{self, Item, Tree};
use bytes::{BufMut, Bytes, BytesMut};
use id::EntryId;
use shkv_client::collections::whole::STREAM_ENTRY as ENTRY;
use std::ops::{Range, RangeInclusive};

/// Maximum length of the name of a group or a consumer. Each pending entry repeats both names.
pub(crate) const NAME_BYTES_MAX: usize = 1 << 10;
/// Maximum number of entries of a stream that one call of XREADGROUP or XAUTOCLAIM delivers.
const DELIVERIES_MAX: usize = 10_000;
/// Maximum size of the pending entries that such a call writes. With long names, their pages are twice as large.
const DELIVERY_BYTES_MAX: usize = 3 << 20;
/// Size of both items of a pending entry, without the names.
const PENDING_BYTES: usize = 64;
/// Age from which a command that delivers nothing updates the time of a consumer's last command. Otherwise each poll would be a write.
const SEEN_PRECISION_MS: u64 = 1_000;
/// All ids.
pub(crate) const ALL_IDS: RangeInclusive<EntryId> = EntryId::MIN..=EntryId::MAX;

const GROUP: u8 = b'g';
const IN_GROUP: u8 = b'm';
const CONSUMER: u8 = b'c';
const PENDING: u8 = b'p';
const PENDING_BY_CONSUMER: u8 = b'q';

/// Where a page of entries ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLimit {
    pub(crate) count: usize,
    /// The last entry may exceed it.
    pub(crate) bytes: usize,
}

/// The counters of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Header {
    /// A new entry must have a greater id.
    pub(crate) last_id: EntryId,
    /// The greatest id that XDEL has removed.
    pub(crate) deleted_id_max: EntryId,
    /// Number of entries. They are the first items of the tree.
    pub(crate) length: usize,
    /// Number of entries that were ever added.
    pub(crate) added: u64,
}

/// An entry with its encoded fields.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) id: EntryId,
    pub(crate) fields: Bytes,
}

/// A consumer group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Group {
    pub(crate) name: Bytes,
    /// The last delivered id.
    pub(crate) last_id: EntryId,
    /// Number of entries that were added up to `last_id`; `None` if unknown.
    pub(crate) entries_read: Option<u64>,
}

/// A member of a group.
#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    pub(crate) name: Bytes,
    /// Time of its last command.
    pub(crate) seen_ms: u64,
    /// Time at which it last received an entry.
    pub(crate) active_ms: Option<u64>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Debug)]
pub struct PendingEntry {
    /// Id of the entry.
    pub id: EntryId,
    /// Name of the consumer that owns it.
    pub consumer: Bytes,
    /// Time of the last delivery, in milliseconds since 1970.
    pub delivered_ms: u64,
    /// Number of deliveries.
    pub deliveries: u64,
}

/// A stream during one operation. Reads and writes fail while a page is missing; see [`crate::storage::tree`].
pub(crate) struct Stream<'a> {
    pub(crate) key: &'a Bytes,
    pub(crate) header: Header,
    /// Whether the stream existed before the operation. Any change creates it.
    pub(crate) exists: bool,
    /// Time of the operation, in milliseconds since 1970.
    pub(crate) now: u64,
    tree: &'a mut Tree,
    is_changed: bool,
}

/// Removes and returns the next argument as the name of a group or a consumer.
pub(crate) fn name(rest: &mut Arguments<'_>) -> Result<Bytes, Reply> {
    let name = rest.next()?;
    match name.len() {
        0..=NAME_BYTES_MAX => Ok(name),
        bytes => Err(Reply::error(format_args!("the name is {bytes} bytes; the limit is {NAME_BYTES_MAX}"))),
    }
}

/// Returns the maximum number of entries that one call delivers to a consumer, so that its writes fit into one commit.
pub(crate) fn deliveries_max(group: &[u8], consumer: &[u8]) -> usize {
    DELIVERIES_MAX.min(DELIVERY_BYTES_MAX / (PENDING_BYTES + 2 * group.len() + 3 * consumer.len()))
}

/// Runs an operation on a stream. An absent row is an empty stream. The operation must return its own errors before its first change.
pub(crate) fn with_stream<T>(
    rows: &mut RowSet,
    key: &Bytes,
    operation: impl FnOnce(&mut Stream<'_>) -> Result<T, Reply>,
) -> Result<T, Reply> {
    let now = rows.now;
    rows.with_contents(key, CollectionType::Stream, |contents| {
        let Contents::Stream(tree) = contents else { return Err(wrong_type()) };
        let exists = !tree.header.is_empty();
        let header = if exists { Header::decode(tree.header.clone())? } else { Header::default() };
        let mut stream = Stream { key, header, exists, now, tree, is_changed: false };
        let reply = operation(&mut stream)?;
        let is_changed = stream.is_changed || stream.header != header;
        if is_changed {
            stream.tree.header = stream.header.encode();
        }
        Ok(OpResult::changed(reply, is_changed))
    })
}

fn put_optional(number: Option<u64>, out: &mut BytesMut) {
    put_varint(number.map_or(0, |number| number.saturating_add(1)), out);
}

fn take_optional(rest: &mut Bytes) -> Result<Option<u64>, Damaged> {
    Ok(take_varint(rest)?.checked_sub(1))
}

fn entry_key(id: EntryId) -> Bytes {
    [&[ENTRY][..], &id.to_bytes()].concat().into()
}

fn group_key(group: &[u8]) -> Bytes {
    [&[GROUP], group].concat().into()
}

/// Returns the common prefix of one kind of a group's items.
fn group_prefix(group: &[u8], kind: u8) -> BytesMut {
    let mut key = BytesMut::with_capacity(group.len() + 64);
    key.put_u8(IN_GROUP);
    put_item(group, &mut key);
    key.put_u8(kind);
    key
}

fn consumer_key(group: &[u8], consumer: &[u8]) -> Bytes {
    [&group_prefix(group, CONSUMER)[..], consumer].concat().into()
}

/// Returns the key of a pending entry, or of its copy for a consumer.
fn pending_key(group: &[u8], consumer: Option<&[u8]>, id: EntryId) -> BytesMut {
    let mut key = group_prefix(group, if consumer.is_some() { PENDING_BY_CONSUMER } else { PENDING });
    consumer.into_iter().for_each(|consumer| put_item(consumer, &mut key));
    key.put_slice(&id.to_bytes());
    key
}

impl Header {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(48);
        out.put_slice(&self.last_id.to_bytes());
        out.put_slice(&self.deleted_id_max.to_bytes());
        put_varint(self.length as u64, &mut out);
        put_varint(self.added, &mut out);
        out.freeze()
    }

    fn decode(mut rest: Bytes) -> Result<Self, Damaged> {
        let (last_id, deleted_id_max) = (EntryId::take(&mut rest)?, EntryId::take(&mut rest)?);
        let length = isize::try_from(take_varint(&mut rest)?).map_err(|_| Damaged)? as usize;
        Ok(Self { last_id, deleted_id_max, length, added: take_varint(&mut rest)? })
    }
}

impl Entry {
    /// Encodes the names and values of an entry's fields.
    pub(crate) fn encode_fields(words: &[Bytes]) -> Bytes {
        let mut out = BytesMut::with_capacity(words.iter().map(|word| word.len() + 2).sum());
        words.iter().for_each(|word| put_item(word, &mut out));
        out.freeze()
    }

    pub(crate) fn item(self) -> Item {
        Item { key: entry_key(self.id), value: self.fields }
    }

    /// Returns the id and the fields.
    pub(crate) fn reply(mut self) -> Result<Reply, Reply> {
        let mut words = Vec::new();
        while !self.fields.is_empty() {
            words.push(Reply::Bulk(take_item(&mut self.fields)?));
        }
        Ok(Reply::Array(vec![self.id.reply(), Reply::Array(words)]))
    }

    /// Returns an array of entries.
    pub(crate) fn replies(entries: Vec<Self>) -> Result<Reply, Reply> {
        entries.into_iter().map(Self::reply).collect::<Result<_, _>>().map(Reply::Array)
    }
}

impl Group {
    pub(crate) fn item(&self) -> Item {
        let mut value = BytesMut::from(&self.last_id.to_bytes()[..]);
        put_optional(self.entries_read, &mut value);
        Item { key: group_key(&self.name), value: value.freeze() }
    }

    fn decode(name: Bytes, mut value: Bytes) -> Result<Self, Damaged> {
        Ok(Self { name, last_id: EntryId::take(&mut value)?, entries_read: take_optional(&mut value)? })
    }
}

impl Consumer {
    pub(crate) fn item(&self, group: &[u8]) -> Item {
        let mut value = BytesMut::new();
        put_varint(self.seen_ms, &mut value);
        put_optional(self.active_ms, &mut value);
        Item { key: consumer_key(group, &self.name), value: value.freeze() }
    }

    fn decode(name: Bytes, mut value: Bytes) -> Result<Self, Damaged> {
        Ok(Self { name, seen_ms: take_varint(&mut value)?, active_ms: take_optional(&mut value)? })
    }
}

impl PendingEntry {
    fn keys(&self, group: &[u8]) -> [Bytes; 2] {
        [None, Some(&self.consumer[..])].map(|consumer| pending_key(group, consumer, self.id).freeze())
    }

    pub(crate) fn items(&self, group: &[u8]) -> [Item; 2] {
        let mut value = BytesMut::with_capacity(self.consumer.len() + 8);
        put_varint(self.delivered_ms, &mut value);
        put_varint(self.deliveries, &mut value);
        value.put_slice(&self.consumer);
        let value = value.freeze();
        self.keys(group).map(|key| Item { key, value: value.clone() })
    }

    fn decode(id: EntryId, mut value: Bytes) -> Result<Self, Damaged> {
        Ok(Self { id, delivered_ms: take_varint(&mut value)?, deliveries: take_varint(&mut value)?, consumer: value })
    }

    /// Returns the milliseconds since the last delivery.
    pub(crate) fn idle_ms(&self, now: u64) -> u64 {
        now.saturating_sub(self.delivered_ms)
    }
}

/// Returns up to `count` indexes from the start of a range.
pub(crate) fn first_of(indexes: Range<usize>, count: usize) -> Range<usize> {
    indexes.start..indexes.end.min(indexes.start.saturating_add(count))
}

impl Stream<'_> {
    /// Returns the indexes of the keys from `start` to `end`, exclusive.
    fn between(&self, start: &[u8], end: &[u8]) -> Result<Range<usize>, Reply> {
        let (start, end) = (self.tree.rank(start), self.tree.rank(end));
        let start = start?;
        Ok(start..end?.max(start))
    }

    fn decode_all<T>(
        &self,
        indexes: Range<usize>,
        decode: impl Fn(Item) -> Result<T, Damaged>,
    ) -> Result<Vec<T>, Reply> {
        Ok(self.tree.items(indexes)?.into_iter().map(decode).collect::<Result<_, _>>()?)
    }

    /// Adds or replaces an item.
    pub(crate) fn put(&mut self, Item { key, value }: Item) -> Result<(), Reply> {
        self.is_changed = true;
        self.tree.insert(key, value).map(drop)
    }

    fn remove(&mut self, key: &[u8]) -> Result<bool, Reply> {
        let existed = self.tree.remove(key)?.is_some();
        self.is_changed |= existed;
        Ok(existed)
    }

    /// Returns the number of entries whose id is less than `id`.
    pub(crate) fn count_before(&self, id: EntryId) -> Result<usize, Reply> {
        match id {
            EntryId::MIN => Ok(0),
            _ if id > self.header.last_id => Ok(self.header.length),
            _ => self.tree.rank(&entry_key(id)),
        }
    }

    /// Returns the number of entries whose id is not greater than `id`.
    pub(crate) fn count_through(&self, id: EntryId) -> Result<usize, Reply> {
        id.next().map_or(Ok(self.header.length), |next| self.count_before(next))
    }

    /// Returns up to `count` entries whose id is greater than `id`.
    pub(crate) fn entries_after(&self, id: EntryId, count: usize) -> Result<Vec<Entry>, Reply> {
        self.entries(first_of(self.count_through(id)?..self.header.length, count))
    }

    /// Like [`Stream::entries_after`], but also limited by bytes.
    pub(crate) fn page_after(&self, id: EntryId, limit: PageLimit) -> Result<Vec<Entry>, Reply> {
        let indexes = first_of(self.count_through(id)?..self.header.length, limit.count.min(tree::ITEMS_MAX));
        self.entries(self.tree.indexes_within(&entry_key(id), indexes, limit.bytes)?)
    }

    /// Returns the number of the first ids whose entries reach `bytes`. The ids must be sorted.
    pub(crate) fn ids_within(&self, ids: impl Iterator<Item = EntryId>, bytes: usize) -> Result<usize, Reply> {
        self.tree.keys_within(ids.map(entry_key), bytes)
    }

    /// Returns the entries at a range of indexes. Indexes beyond the last entry are ignored.
    pub(crate) fn entries(&self, indexes: Range<usize>) -> Result<Vec<Entry>, Reply> {
        let indexes = indexes.start..indexes.end.min(self.header.length);
        self.decode_all(indexes, |item| Ok(Entry { id: EntryId::in_key(&item.key)?, fields: item.value }))
    }

    pub(crate) fn first_entry(&self) -> Result<Option<Entry>, Reply> {
        Ok(self.entries(0..1)?.pop())
    }

    pub(crate) fn last_entry(&self) -> Result<Option<Entry>, Reply> {
        Ok(self.entries(self.header.length.saturating_sub(1)..self.header.length)?.pop())
    }

    pub(crate) fn entry(&self, id: EntryId) -> Result<Option<Entry>, Reply> {
        Ok(self.tree.get(&entry_key(id))?.map(|fields| Entry { id, fields }))
    }

    /// Adds an entry whose id is greater than the last one.
    pub(crate) fn append(&mut self, entry: Entry) -> Result<(), Reply> {
        debug_assert!(entry.id > self.header.last_id);
        self.header.last_id = entry.id;
        self.header.length += 1;
        self.header.added = self.header.added.saturating_add(1);
        self.put(entry.item())
    }

    /// Removes an entry. Returns whether it existed. It stays pending in its groups.
    pub(crate) fn remove_entry(&mut self, id: EntryId) -> Result<bool, Reply> {
        let existed = self.remove(&entry_key(id))?;
        if existed {
            self.header.length = self.header.length.saturating_sub(1);
            self.header.deleted_id_max = self.header.deleted_id_max.max(id);
        }
        Ok(existed)
    }

    /// Removes the oldest entries.
    pub(crate) fn remove_first(&mut self, count: usize) -> Result<(), Reply> {
        self.header.length = self.header.length.saturating_sub(count);
        self.tree.remove_range(0..count)
    }

    pub(crate) fn group(&self, name: &Bytes) -> Result<Option<Group>, Reply> {
        Ok(self.tree.get(&group_key(name))?.map(|value| Group::decode(name.clone(), value)).transpose()?)
    }

    /// Returns a group, or the error `NOGROUP`, which ends with `context`.
    pub(crate) fn existing_group(&self, name: &Bytes, context: &str) -> Result<Group, Reply> {
        self.group(name)?.ok_or_else(|| {
            let (key, name) = (String::from_utf8_lossy(self.key), String::from_utf8_lossy(name));
            Reply::Error(format!("NOGROUP No such key '{key}' or consumer group '{name}'{context}"))
        })
    }

    /// Returns a group, or the error `NOGROUP` in the form that XGROUP and XINFO use.
    pub(crate) fn administered_group(&self, name: &Bytes) -> Result<Group, Reply> {
        self.group(name)?.ok_or_else(|| {
            let (key, name) = (String::from_utf8_lossy(self.key), String::from_utf8_lossy(name));
            Reply::Error(format!("NOGROUP No such consumer group '{name}' for key name '{key}'"))
        })
    }

    /// Returns the indexes of the groups.
    pub(crate) fn group_indexes(&self) -> Result<Range<usize>, Reply> {
        self.between(&[GROUP], &[GROUP + 1])
    }

    /// Returns all groups, sorted by name.
    pub(crate) fn groups(&self) -> Result<Vec<Group>, Reply> {
        self.decode_all(self.group_indexes()?, |item| Group::decode(suffix(&item.key, 1), item.value))
    }

    /// Removes a group with its consumers and pending entries. Returns whether it existed.
    pub(crate) fn remove_group(&mut self, group: &[u8]) -> Result<bool, Reply> {
        let indexes = self.between(&group_prefix(group, 0), &group_prefix(group, u8::MAX))?;
        self.tree.remove_range(indexes)?;
        self.remove(&group_key(group))
    }

    pub(crate) fn consumer(&self, group: &[u8], name: &Bytes) -> Result<Option<Consumer>, Reply> {
        let value = self.tree.get(&consumer_key(group, name))?;
        Ok(value.map(|value| Consumer::decode(name.clone(), value)).transpose()?)
    }

    /// Returns the indexes of the consumers of a group.
    pub(crate) fn consumer_indexes(&self, group: &[u8]) -> Result<Range<usize>, Reply> {
        self.between(&group_prefix(group, CONSUMER), &group_prefix(group, CONSUMER + 1))
    }

    /// Returns the consumers of a group, sorted by name.
    pub(crate) fn consumers(&self, group: &[u8]) -> Result<Vec<Consumer>, Reply> {
        let at = group_prefix(group, CONSUMER).len();
        self.decode_all(self.consumer_indexes(group)?, |item| Consumer::decode(suffix(&item.key, at), item.value))
    }

    /// Records a command of a consumer, and creates the consumer if it is new. Set `is_active` if it has received an entry.
    pub(crate) fn touch_consumer(&mut self, group: &[u8], name: &Bytes, is_active: bool) -> Result<(), Reply> {
        let active_ms = match self.consumer(group, name)? {
            _ if is_active => Some(self.now),
            Some(before) if self.now.saturating_sub(before.seen_ms) < SEEN_PRECISION_MS => return Ok(()),
            before => before.and_then(|before| before.active_ms),
        };
        self.put(Consumer { name: name.clone(), seen_ms: self.now, active_ms }.item(group))
    }

    /// Removes a consumer and its pending entries. Returns their number.
    pub(crate) fn remove_consumer(&mut self, group: &[u8], name: &[u8]) -> Result<usize, Reply> {
        let pending = self.pending_at(self.pending_indexes(group, Some(name), ALL_IDS)?)?;
        tree::all(pending.iter().map(|pending| self.remove_pending(group, pending)))?;
        self.remove(&consumer_key(group, name))?;
        Ok(pending.len())
    }

    pub(crate) fn pending(&self, group: &[u8], id: EntryId) -> Result<Option<PendingEntry>, Reply> {
        Ok(self.tree.get(&pending_key(group, None, id))?.map(|value| PendingEntry::decode(id, value)).transpose()?)
    }

    /// Returns the indexes of the pending entries of a group, or of one of its consumers, within a range of ids.
    pub(crate) fn pending_indexes(
        &self,
        group: &[u8],
        consumer: Option<&[u8]>,
        ids: RangeInclusive<EntryId>,
    ) -> Result<Range<usize>, Reply> {
        let mut end = pending_key(group, consumer, *ids.end());
        end.put_u8(0);
        self.between(&pending_key(group, consumer, *ids.start()), &end)
    }

    /// Returns the pending entries at some of the indexes that [`Stream::pending_indexes`] has returned.
    pub(crate) fn pending_at(&self, indexes: Range<usize>) -> Result<Vec<PendingEntry>, Reply> {
        self.decode_all(indexes, |item| PendingEntry::decode(EntryId::in_key(&item.key)?, item.value))
    }

    /// Adds or replaces a pending entry, which may have had another consumer.
    pub(crate) fn put_pending(&mut self, group: &[u8], pending: &PendingEntry) -> Result<(), Reply> {
        let removed = match self.pending(group, pending.id) {
            Ok(Some(before)) if before.consumer != pending.consumer => {
                self.remove(&pending_key(group, Some(&before.consumer), pending.id)).map(drop)
            }
            result => result.map(drop),
        };
        tree::all(pending.items(group).into_iter().map(|item| self.put(item))).and(removed)
    }

    pub(crate) fn remove_pending(&mut self, group: &[u8], pending: &PendingEntry) -> Result<(), Reply> {
        tree::all(pending.keys(group).iter().map(|key| self.remove(key))).map(drop)
    }
}

fn suffix(key: &Bytes, at: usize) -> Bytes {
    key.slice(at.min(key.len())..)
}
