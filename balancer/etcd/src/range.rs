//! Reads of ranges: joins the shard's pages of one revision, and filters, sorts and counts their keys.

use crate::budget::Reservation;
use crate::call::{Call, EtcdShard, bounded};
use crate::messages::{KeyValue, RangeRequest, RangeResponse};
use crate::status::Status;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_proto::KeyspaceId;
use shkv_proto::etcd::{Detail, EtcdQuery, Keys, Position};
use shkv_proto::keys::bound_after;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// Maximum number of cached counts: the number of lists that can be read in pages at the same time.
const COUNTS_MAX: usize = 256;
/// Values of [`RangeRequest::sort_order`] and [`RangeRequest::sort_target`].
const UNSORTED: i32 = 0;
const DESCENDING: i32 = 2;
const BY_KEY: i32 = 0;
const BY_VALUE: i32 = 4;

/// A range at a moment.
#[derive(PartialEq, Eq, Debug)]
struct CountedRange {
    keyspace: KeyspaceId,
    before: Position,
    key: Vec<u8>,
    end: Vec<u8>,
}

/// The numbers of keys that follow recent responses. Each response counts its whole range, so without them a list in
/// pages would take quadratic time.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<VecDeque<(CountedRange, u64)>>);

impl Counts {
    fn get(&self, range: &CountedRange) -> Option<u64> {
        self.0.lock().iter().rev().find(|(other, _)| other == range).map(|(_, count)| *count)
    }

    fn insert(&self, range: CountedRange, count: u64) {
        let mut counts = self.0.lock();
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back((range, count));
    }
}

/// Checks a request, also one of a transaction.
pub(crate) fn check(call: &Call, request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(Status::EMPTY_KEY);
    }
    if !(UNSORTED..=DESCENDING).contains(&request.sort_order) || !(BY_KEY..=BY_VALUE).contains(&request.sort_target) {
        return Err(Status::invalid("the sort order or the sort target is unknown"));
    }
    call.check(Keys { key: &request.key, end: &request.range_end }, false)
}

/// Answers a `Range` call.
pub(crate) async fn range(
    call: &Call,
    request: &RangeRequest,
    memory: &mut Reservation,
) -> Result<RangeResponse, Status> {
    check(call, request)?;
    let (response, revision) = read(&call.shard, request, None, memory).await?;
    Ok(RangeResponse { header: call.header(revision), ..response })
}

/// Reads a range. Returns the response without a header, and the current revision. `in_txn` is the position of the read
/// in a transaction, which has checked the request's revision.
pub(crate) async fn read(
    shard: &EtcdShard,
    request: &RangeRequest,
    in_txn: Option<Position>,
    memory: &mut Reservation,
) -> Result<(RangeResponse, i64), Status> {
    let keys = bounded(&request.key, &request.range_end);
    let mut before = (request.revision > 0).then(|| Position::after(request.revision)).or(in_txn);
    let mut selection = Selection::new(request, memory);
    let mut next = None::<Bytes>;
    let mut revision = None;
    let mut count = 0;
    let counted = |before, key| CountedRange { keyspace: shard.keyspace, before, key, end: keys.end.to_vec() };
    loop {
        let page_keys = Keys { key: next.as_deref().unwrap_or(keys.key), ..keys };
        let (detail, rows_max) = selection.next_page();
        let query = EtcdQuery::Range { keys: page_keys, before, detail, rows_max };
        let local =
            if request.serializable && in_txn.is_none() { Box::pin(shard.read_locally(query)).await } else { None };
        let (page, values) = match local {
            Some(page) => page,
            None => shard.read(query).await?,
        };
        if revision.is_none() && in_txn.is_none() && (1..page.compacted).contains(&request.revision) {
            return Err(Status::COMPACTED);
        }
        // The first page fixes the moment of all others.
        revision.get_or_insert(page.revision);
        let before = *before.get_or_insert(Position::after(page.revision));
        count += page.count;
        selection.add(KeyValue::all(page.rows, values))?;
        next = page.next_key;
        if next.is_none() {
            break;
        }
        if selection.is_complete()
            && let Some(cached) = shard.server.counts.get(&counted(before, keys.key.to_vec()))
        {
            count = cached;
            break;
        }
    }
    let is_in_key_order = selection.is_in_key_order();
    let (kvs, more) = selection.finish();
    if let (Some(before), Some(last)) = (before, kvs.last().filter(|_| more && is_in_key_order)) {
        shard
            .server
            .counts
            .insert(counted(before, bound_after(&last.key, false)), count.saturating_sub(kvs.len() as u64));
    }
    Ok((RangeResponse { header: None, kvs, more, count: count as i64 }, revision.unwrap_or_default()))
}

/// The keys of a response while the pages are read.
struct Selection<'a> {
    request: &'a RangeRequest,
    kvs: Vec<KeyValue>,
    /// The limit of the request and one more key, which shows whether there are more.
    wanted: usize,
    memory: &'a mut Reservation,
    /// What `memory` held before.
    other_bytes: usize,
}

impl<'a> Selection<'a> {
    fn new(request: &'a RangeRequest, memory: &'a mut Reservation) -> Self {
        let wanted = if request.limit > 0 { request.limit as usize + 1 } else { usize::MAX };
        Self { request, kvs: Vec::new(), wanted, other_bytes: memory.bytes(), memory }
    }

    fn is_filtered(&self) -> bool {
        let it = self.request;
        [it.min_mod_revision, it.max_mod_revision, it.min_create_revision, it.max_create_revision] != [0; 4]
    }

    /// Returns whether the response is the start of the range.
    fn is_in_key_order(&self) -> bool {
        self.request.sort_target == BY_KEY && self.request.sort_order != DESCENDING && !self.is_filtered()
    }

    /// Returns whether only the first keys are candidates. Without a sort order, etcd sorts only these by the target.
    fn takes_first_keys(&self) -> bool {
        self.is_in_key_order() || (self.request.sort_order == UNSORTED && !self.is_filtered())
    }

    /// Returns whether the remaining keys must only be counted.
    fn is_complete(&self) -> bool {
        self.request.count_only || (self.takes_first_keys() && self.kvs.len() >= self.wanted)
    }

    /// Returns what the next page needs of each key, and its maximum number of keys or 0.
    fn next_page(&self) -> (Detail, u32) {
        if self.is_complete() {
            return (Detail::Count, 0);
        }
        let needs_values = !self.request.keys_only || self.request.sort_target == BY_VALUE;
        let missing = if self.takes_first_keys() { self.wanted - self.kvs.len() } else { 0 };
        // Deleted keys count towards a page, so very small pages could take many requests to skip them.
        let rows_max = if missing == 0 { 0 } else { u32::try_from(missing.max(64)).unwrap_or(0) };
        (if needs_values { Detail::Values } else { Detail::Keys }, rows_max)
    }

    fn add(&mut self, page: impl Iterator<Item = KeyValue>) -> Result<(), Status> {
        let it = self.request;
        let is_within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
        let passes = |kv: &KeyValue| {
            is_within(kv.mod_revision, it.min_mod_revision, it.max_mod_revision)
                && is_within(kv.create_revision, it.min_create_revision, it.max_create_revision)
        };
        let count_before = self.kvs.len();
        let room = if self.takes_first_keys() { self.wanted - count_before } else { usize::MAX };
        self.kvs.extend(page.filter(passes).take(room));
        if !self.takes_first_keys() {
            // A value is a slice of its page. The few that stay must not keep all pages in memory.
            self.kvs[count_before..].iter_mut().for_each(|kv| kv.value = Bytes::copy_from_slice(&kv.value));
        }
        let mut bytes = self.memory.bytes() + self.kvs[count_before..].iter().map(KeyValue::bytes).sum::<usize>();
        if self.kvs.len() / 2 > self.wanted {
            self.sort();
            self.kvs.truncate(self.wanted);
            bytes = self.other_bytes + self.kvs.iter().map(KeyValue::bytes).sum::<usize>();
        }
        self.memory.resize(bytes)
    }

    /// Sorts by the target. Equal keys stay in ascending order.
    fn sort(&mut self) {
        let compare: fn(&KeyValue, &KeyValue) -> Ordering = match self.request.sort_target {
            BY_KEY => |a, b| a.key.cmp(&b.key),
            1 => |a, b| a.version.cmp(&b.version),
            2 => |a, b| a.create_revision.cmp(&b.create_revision),
            3 => |a, b| a.mod_revision.cmp(&b.mod_revision),
            _ => |a, b| a.value.cmp(&b.value),
        };
        let is_descending = self.request.sort_order == DESCENDING;
        self.kvs.sort_by(|a, b| if is_descending { compare(b, a) } else { compare(a, b) });
    }

    /// Returns the keys, and whether the limit has cut off others.
    fn finish(mut self) -> (Vec<KeyValue>, bool) {
        if !self.is_in_key_order() {
            self.sort();
        }
        let more = self.kvs.len() >= self.wanted;
        self.kvs.truncate(self.wanted - 1);
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        (self.kvs, more)
    }
}
