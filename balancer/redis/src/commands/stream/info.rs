//! XINFO, and the read counters and lags of groups that it reports. Pure.

use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::reply::Reply;
use crate::storage::stream::id::EntryId;
use crate::storage::stream::{self, ALL_IDS, Consumer, Entry, Group, Header, Stream, first_of};
use crate::storage::tree;
use bytes::Bytes;

/// The reply to XINFO HELP.
pub(super) const HELP: &[&str] = &[
    "XINFO <subcommand> [<argument> ...]. The subcommands are:",
    "STREAM <key> [FULL [COUNT <count>]]",
    "GROUPS <key>",
    "CONSUMERS <key> <group>",
];
/// Number of entries in each list of XINFO STREAM FULL without the option COUNT.
const FULL_COUNT_DEFAULT: usize = 10;
/// Number of entries for which XINFO STREAM reports one key of Redis's radix tree. Clients require that field.
const ENTRIES_PER_RADIX_KEY: usize = 100;

/// A subcommand of XINFO.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum InfoOp {
    Stream,
    /// STREAM FULL, with the maximum length of each list of entries.
    Full(usize),
    Groups,
    Consumers(Bytes),
}

/// What is needed to count the entries that a group has read. After XDEL that number is sometimes unknown, as in Redis.
pub(super) struct Progress {
    header: Header,
    /// `0-0` if the stream is empty.
    first_id: EntryId,
}

impl Progress {
    pub(super) fn of(stream: &Stream<'_>) -> Result<Self, Reply> {
        Ok(Self { header: stream.header, first_id: stream.first_entry()?.map_or(EntryId::MIN, |entry| entry.id) })
    }

    /// Returns whether no entry after `id` has been removed.
    fn is_complete_after(&self, id: EntryId) -> bool {
        id >= self.first_id && id > self.header.deleted_id_max
    }

    /// Returns the number of entries that were added up to an id, if the counters of the stream determine it.
    fn added_through(&self, id: EntryId) -> Option<u64> {
        let Header { last_id, deleted_id_max, length, added } = self.header;
        if added == 0 || id == last_id || (length == 0 && id < last_id) {
            return Some(added);
        }
        let has_gaps = deleted_id_max >= self.first_id;
        (id <= self.first_id && !has_gaps).then(|| added.saturating_sub(length as u64) + u64::from(id == self.first_id))
    }

    /// Moves a group to the next entry.
    pub(super) fn advance(&self, group: &mut Group, id: EntryId) {
        let counted = group.entries_read.filter(|_| self.is_complete_after(group.last_id));
        group.entries_read = counted.map(|read| read.saturating_add(1)).or_else(|| self.added_through(id));
        group.last_id = id;
    }

    /// Returns the number of entries that a group has not read.
    fn lag(&self, group: &Group) -> Reply {
        if self.header.length == 0 {
            return Reply::Int(0);
        }
        let counted = group.entries_read.filter(|_| self.is_complete_after(group.last_id));
        let read = counted.or_else(|| self.added_through(group.last_id));
        read.map_or(Reply::Null, |read| Reply::Int(self.header.added.wrapping_sub(read) as i64))
    }
}

fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::text(name), value)).collect())
}

fn count(count: usize) -> Reply {
    Reply::Int(count as i64)
}

impl InfoOp {
    /// Parses the arguments after the key.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        match rest.name {
            "XINFO|GROUPS" => return Ok(Self::Groups),
            "XINFO|CONSUMERS" => return Ok(Self::Consumers(stream::name(rest)?)),
            _ => {}
        }
        Ok(match (rest.option().as_deref(), rest.option().as_deref(), rest.count()) {
            (None, ..) => Self::Stream,
            (Some("FULL"), None, _) => Self::Full(FULL_COUNT_DEFAULT),
            (Some("FULL"), Some("COUNT"), 1) => Self::Full(match rest.integer()? {
                ..0 => FULL_COUNT_DEFAULT,
                0 => usize::MAX,
                count => count as usize,
            }),
            _ => return Err(syntax_error()),
        })
    }

    pub(super) fn run(&self, stream: &Stream<'_>) -> Result<Reply, Reply> {
        if !stream.exists {
            return Err(Reply::error("no such key"));
        }
        let progress = Progress::of(stream)?;
        Ok(match self {
            Self::Stream => {
                let entry = |entry: Option<Entry>| entry.map_or(Ok(Reply::Null), Entry::reply);
                map(counters(&progress).into_iter().chain([
                    ("groups", count(stream.group_indexes()?.len())),
                    ("first-entry", entry(stream.first_entry()?)?),
                    ("last-entry", entry(stream.last_entry()?)?),
                ]))
            }
            Self::Full(count_max) => {
                let entries = stream.entries(0..*count_max);
                let groups = stream.groups()?;
                let groups = tree::all(groups.iter().map(|group| full_group(stream, &progress, group, *count_max)))?;
                let lists = [("entries", Entry::replies(entries?)?), ("groups", Reply::Array(groups))];
                map(counters(&progress).into_iter().chain(lists))
            }
            Self::Groups => Reply::Array(tree::all(stream.groups()?.iter().map(|group| {
                let sizes = [
                    ("name", Reply::Bulk(group.name.clone())),
                    ("consumers", count(stream.consumer_indexes(&group.name)?.len())),
                    ("pending", count(stream.pending_indexes(&group.name, None, ALL_IDS)?.len())),
                ];
                Ok(map(sizes.into_iter().chain(position(&progress, group))))
            }))?),
            Self::Consumers(group) => {
                stream.administered_group(group)?;
                let since = |ms: u64| stream.now.saturating_sub(ms) as i64;
                Reply::Array(tree::all(stream.consumers(group)?.iter().map(|consumer| {
                    Ok(map([
                        ("name", Reply::Bulk(consumer.name.clone())),
                        ("pending", count(stream.pending_indexes(group, Some(&consumer.name), ALL_IDS)?.len())),
                        ("idle", Reply::Int(since(consumer.seen_ms))),
                        ("inactive", Reply::Int(consumer.active_ms.map_or(-1, since))),
                    ]))
                }))?)
            }
        })
    }
}

fn counters(Progress { header, first_id }: &Progress) -> [(&'static str, Reply); 7] {
    let radix_keys = header.length.div_ceil(ENTRIES_PER_RADIX_KEY);
    [
        ("length", count(header.length)),
        ("radix-tree-keys", count(radix_keys)),
        ("radix-tree-nodes", count(radix_keys + 1)),
        ("last-generated-id", header.last_id.reply()),
        ("max-deleted-entry-id", header.deleted_id_max.reply()),
        ("entries-added", Reply::Int(header.added as i64)),
        ("recorded-first-entry-id", first_id.reply()),
    ]
}

fn position(progress: &Progress, group: &Group) -> [(&'static str, Reply); 3] {
    [
        ("last-delivered-id", group.last_id.reply()),
        ("entries-read", group.entries_read.map_or(Reply::Null, |read| Reply::Int(read as i64))),
        ("lag", progress.lag(group)),
    ]
}

fn full_group(stream: &Stream<'_>, progress: &Progress, group: &Group, count_max: usize) -> Result<Reply, Reply> {
    let pending = pending_fields(stream, &group.name, None, count_max);
    let consumers = tree::all(stream.consumers(&group.name)?.into_iter().map(|consumer| {
        let Consumer { name, seen_ms, active_ms } = consumer;
        let pending = pending_fields(stream, &group.name, Some(&name), count_max)?;
        let times = [
            ("name", Reply::Bulk(name)),
            ("seen-time", Reply::Int(seen_ms as i64)),
            ("active-time", Reply::Int(active_ms.map_or(-1, |ms| ms as i64))),
        ];
        Ok(map(times.into_iter().chain(pending)))
    }))?;
    let start = [("name", Reply::Bulk(group.name.clone()))].into_iter().chain(position(progress, group));
    Ok(map(start.chain(pending?).chain([("consumers", Reply::Array(consumers))])))
}

/// Returns the number of pending entries of a group or a consumer, and the first of them.
fn pending_fields(
    stream: &Stream<'_>,
    group: &[u8],
    consumer: Option<&[u8]>,
    count_max: usize,
) -> Result<[(&'static str, Reply); 2], Reply> {
    let indexes = stream.pending_indexes(group, consumer, ALL_IDS)?;
    let list = stream.pending_at(first_of(indexes.clone(), count_max))?.into_iter().map(|pending| {
        let owner = consumer.is_none().then_some(Reply::Bulk(pending.consumer));
        let numbers = [pending.delivered_ms, pending.deliveries].map(|number| Reply::Int(number as i64));
        Reply::Array([pending.id.reply()].into_iter().chain(owner).chain(numbers).collect())
    });
    Ok([("pel-count", count(indexes.len())), ("pending", Reply::Array(list.collect()))])
}
