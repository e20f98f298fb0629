//! XREAD and XREADGROUP. Pure.

use super::info::Progress;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::integer;
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::rows::RowSet;
use crate::storage::stream::id::EntryId;
use crate::storage::stream::{self, Entry, PageLimit, PendingEntry, Stream, deliveries_max, first_of, with_stream};
use crate::storage::tree;
use bytes::Bytes;
use std::time::Duration;

/// Longest timeout, in milliseconds. A client that sets a longer one blocks without a limit.
const TIMEOUT_MAX_MS: i64 = i32::MAX as i64 * 1_000;
/// The end of the error for an absent group.
const NO_GROUP_CONTEXT: &str = " in XREADGROUP with GROUP option";

/// Arguments of XREAD and XREADGROUP.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Read {
    streams: Vec<(Bytes, Start)>,
    member: Option<Member>,
    /// Maximum number of entries of each stream.
    count: usize,
    /// The option BLOCK. Zero means no limit.
    pub(crate) timeout: Option<Duration>,
    phase: Phase,
}

/// The consumer of XREADGROUP.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Member {
    group: Bytes,
    consumer: Bytes,
    /// Whether delivered entries become pending, which NOACK prevents.
    needs_ack: bool,
}

/// Where the read of a stream starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Start {
    /// After this id. XREADGROUP then reads the pending entries of its consumer.
    After(EntryId),
    /// `$`, and `>` of XREADGROUP.
    New,
    /// `+`.
    LastEntry,
}

/// The state of a client's read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// It does not block.
    Once,
    /// It blocks if it finds nothing. The reply is then an array with the last id of each stream, for [`Read::resume`].
    BeforeBlocking,
    /// It has found nothing before. An attempt that finds nothing again must not write, because that would wake the other readers.
    Blocked,
}

impl Read {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let is_group = rest.name == "XREADGROUP";
        let only_for_groups = |option| {
            Reply::error(format_args!("The {option} option is only supported by XREADGROUP. You called XREAD instead."))
        };
        let (mut names, mut needs_ack, mut count, mut timeout) = (None, true, usize::MAX, None);
        loop {
            match (rest.option().as_deref(), rest.count()) {
                (Some("STREAMS"), 1..) => break,
                (Some("COUNT"), 1..) => count = usize::try_from(rest.integer()?).ok().filter(|n| *n > 0).unwrap_or(!0),
                (Some("BLOCK"), 1..) => timeout = Some(parse_timeout(&rest.next()?)?),
                (Some("GROUP"), 2..) if is_group => names = Some((stream::name(rest)?, stream::name(rest)?)),
                (Some("NOACK"), _) if is_group => needs_ack = false,
                (Some(option @ "GROUP"), 2..) | (Some(option @ "NOACK"), _) => {
                    return Err(only_for_groups(option.to_owned()));
                }
                _ => return Err(syntax_error()),
            }
        }
        if rest.count() % 2 == 1 {
            let (name, new) = if is_group { ("xreadgroup", '>') } else { ("xread", '$') };
            return Err(Reply::error(format_args!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{new}' must be specified."
            )));
        }
        if is_group && names.is_none() {
            return Err(Reply::error("Missing GROUP option for XREADGROUP"));
        }
        let keys = (0..rest.count() / 2).map(|_| rest.key()).collect::<Result<Vec<_>, _>>()?;
        let streams = keys.into_iter().map(|key| Ok((key, Start::parse(&rest.next()?, is_group)?)));
        let count = names.as_ref().map_or(count, |(group, consumer)| count.min(deliveries_max(group, consumer)));
        let member = names.map(|(group, consumer)| Member { group, consumer, needs_ack });
        Ok(Self { streams: streams.collect::<Result<_, Reply>>()?, member, count, timeout, phase: Phase::Once })
    }

    pub(super) fn keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.streams.iter().map(|(key, _)| key)
    }

    /// Returns the name of the group of XREADGROUP.
    pub(crate) fn group(&self) -> Option<&Bytes> {
        self.member.as_ref().map(|member| &member.group)
    }

    pub(super) fn writes(&self) -> bool {
        self.member.is_some()
    }

    /// Makes this the first attempt of a blocking client. The reply of each attempt must be passed through [`Read::resume`].
    pub(crate) fn begin_blocking(&mut self) {
        self.phase = Phase::BeforeBlocking;
    }

    /// Prepares the next attempt of a blocking client. Returns the reply for the client, which is null if it has to wait.
    pub(crate) fn resume(&mut self, reply: Reply) -> Reply {
        let Reply::Array(last_ids) = reply else { return reply };
        self.phase = Phase::Blocked;
        for ((_, start), last_id) in self.streams.iter_mut().zip(last_ids) {
            if let (None, Start::New | Start::LastEntry, Reply::Bulk(text)) = (&self.member, *start, last_id) {
                *start = Start::After(EntryId::from_text(&text).expect("the reply consists of ids"));
            }
        }
        Reply::Null
    }

    pub(super) fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        if let Some(Member { group, .. }) = &self.member {
            // Nothing is delivered if one of the streams fails.
            let check = |key| with_stream(rows, key, |stream| stream.existing_group(group, NO_GROUP_CONTEXT));
            tree::all(self.keys().map(check))?;
        }
        let limit = PageLimit { count: self.count, bytes: tree::SCAN_BYTES / self.streams.len() };
        let results = tree::all(self.streams.iter().map(|(key, start)| {
            match with_stream(rows, key, |stream| Ok((self.read(stream, *start, limit)?, stream.header.last_id))) {
                // The key may become a stream again.
                Err(error) if self.phase == Phase::Blocked && error == wrong_type() => Ok((None, EntryId::MIN)),
                result => result,
            }
        }))?;
        let (entries, last_ids): (Vec<_>, Vec<_>) = results.into_iter().unzip();
        let found: Vec<_> =
            self.keys().zip(entries).filter_map(|(key, entries)| Some((Reply::Bulk(key.clone()), entries?))).collect();
        Ok(match self.phase {
            _ if !found.is_empty() => Reply::Keyed(found),
            Phase::BeforeBlocking => Reply::Array(last_ids.into_iter().map(EntryId::reply).collect()),
            Phase::Once | Phase::Blocked => Reply::NullArray,
        })
    }

    /// Returns the entries of one stream, or `None` if the reply omits the stream.
    fn read(&self, stream: &mut Stream<'_>, start: Start, limit: PageLimit) -> Result<Option<Reply>, Reply> {
        let entries = match (&self.member, start) {
            // A client that neither blocks nor limits the count may take the reply for the whole stream.
            (None, Start::After(id)) if self.count == usize::MAX && self.timeout.is_none() => {
                stream.entries_after(id, self.count)?
            }
            (None, Start::After(id)) => stream.page_after(id, limit)?,
            (None, Start::New) => vec![],
            (None, Start::LastEntry) => stream.last_entry()?.into_iter().collect(),
            (Some(member), Start::After(id)) => return member.redeliver(stream, id, limit).map(Some),
            (Some(member), Start::New | Start::LastEntry) => {
                let entries = member.deliver(stream, limit)?;
                if !entries.is_empty() || self.phase != Phase::Blocked {
                    stream.touch_consumer(&member.group, &member.consumer, !entries.is_empty() && member.needs_ack)?;
                }
                entries
            }
        };
        (!entries.is_empty()).then(|| Entry::replies(entries)).transpose()
    }
}

fn parse_timeout(text: &[u8]) -> Result<Duration, Reply> {
    match integer(text).ok_or_else(|| Reply::error("timeout is not an integer or out of range"))? {
        ..0 => Err(Reply::error("timeout is negative")),
        ms @ 0..=TIMEOUT_MAX_MS => Ok(Duration::from_millis(ms as u64)),
        _ => Ok(Duration::ZERO),
    }
}

impl Start {
    fn parse(text: &[u8], is_group: bool) -> Result<Self, Reply> {
        match (text, is_group) {
            (b"$", false) | (b">", true) => Ok(Self::New),
            (b"+", false) => Ok(Self::LastEntry),
            (b"$" | b"+", true) => Err(Reply::error(format_args!(
                "The {} ID is meaningless in the context of XREADGROUP: use > for new entries, or an ID for pending ones",
                text.escape_ascii()
            ))),
            (b">", false) => Err(Reply::error(
                "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            )),
            _ => EntryId::parse(text).map(Self::After),
        }
    }
}

impl Member {
    /// Returns a page of the entries that the group has not delivered, and advances the group.
    fn deliver(&self, stream: &mut Stream<'_>, limit: PageLimit) -> Result<Vec<Entry>, Reply> {
        let mut group = stream.existing_group(&self.group, NO_GROUP_CONTEXT)?;
        let entries = stream.page_after(group.last_id, limit)?;
        if entries.is_empty() {
            return Ok(entries);
        }
        let (progress, delivered_ms) = (Progress::of(stream), stream.now);
        tree::all(entries.iter().filter(|_| self.needs_ack).map(|entry| {
            let pending = PendingEntry { id: entry.id, consumer: self.consumer.clone(), delivered_ms, deliveries: 1 };
            stream.put_pending(&self.group, &pending)
        }))?;
        let progress = progress?;
        entries.iter().for_each(|entry| progress.advance(&mut group, entry.id));
        stream.put(group.item())?;
        Ok(entries)
    }

    /// Returns a page of the pending entries of the consumer after an id. Entries that were removed from the stream
    /// have no fields.
    fn redeliver(&self, stream: &mut Stream<'_>, after: EntryId, limit: PageLimit) -> Result<Reply, Reply> {
        let indexes = match after.next() {
            Some(first) => stream.pending_indexes(&self.group, Some(&self.consumer), first..=EntryId::MAX)?,
            None => 0..0,
        };
        let mut page = stream.pending_at(first_of(indexes, limit.count))?;
        page.truncate(stream.ids_within(page.iter().map(|pending| pending.id), limit.bytes)?);
        let replies = tree::all(page.into_iter().map(|mut pending| {
            let Some(entry) = stream.entry(pending.id)? else {
                return Ok(Reply::Array(vec![pending.id.reply(), Reply::NullArray]));
            };
            pending.delivered_ms = stream.now;
            pending.deliveries = pending.deliveries.saturating_add(1).min(i64::MAX as u64);
            stream.put_pending(&self.group, &pending)?;
            entry.reply()
        }))?;
        stream.touch_consumer(&self.group, &self.consumer, false)?;
        Ok(Reply::Array(replies))
    }
}
