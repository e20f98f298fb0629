//! XCLAIM and XAUTOCLAIM, which move pending entries to another consumer. Pure.

use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::stream::id::EntryId;
use crate::storage::stream::{self, Entry, PendingEntry, Stream, deliveries_max, first_of};
use crate::storage::tree;
use bytes::Bytes;

/// Number of entries that XAUTOCLAIM claims without the option COUNT.
const COUNT_DEFAULT: usize = 100;
/// Largest COUNT that Redis accepts.
const COUNT_MAX: usize = (i64::MAX / 16) as usize;
/// Number of pending entries that XAUTOCLAIM examines for each one that it may claim.
const SCAN_FACTOR: usize = 10;

/// The arguments that both commands have.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Claimant {
    group: Bytes,
    consumer: Bytes,
    idle_ms_min: u64,
    /// JUSTID: the reply has no fields, and the claim does not count as a delivery.
    is_ids_only: bool,
}

/// Arguments of XCLAIM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    claimant: Claimant,
    ids: Vec<EntryId>,
    delivered: DeliveryTime,
    /// RETRYCOUNT.
    deliveries: Option<u64>,
    /// FORCE: entries that are not pending are claimed too.
    is_forced: bool,
    /// LASTID: the group's last delivered id becomes at least this.
    last_id: EntryId,
}

/// The time of delivery that XCLAIM records. A time before 1970 or in the future means now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DeliveryTime {
    Ago { ms: i64 },
    At { unix_ms: i64 },
}

/// Arguments of XAUTOCLAIM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AutoClaim {
    claimant: Claimant,
    first: EntryId,
    count: usize,
}

fn integer_or_invalid(rest: &mut Arguments<'_>, what: &str) -> Result<i64, Reply> {
    integer(&rest.next()?).ok_or_else(|| Reply::error(format_args!("Invalid {what} argument for {}", rest.name)))
}

impl Claimant {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let (group, consumer) = (stream::name(rest)?, stream::name(rest)?);
        let idle_ms_min = integer_or_invalid(rest, "min-idle-time")?.max(0) as u64;
        Ok(Self { group, consumer, idle_ms_min, is_ids_only: false })
    }

    /// Returns the pending entry after a claim at the time `delivered_ms`.
    fn claimed(&self, before: &PendingEntry, delivered_ms: u64) -> PendingEntry {
        let deliveries = before.deliveries.saturating_add((!self.is_ids_only).into()).min(i64::MAX as u64);
        PendingEntry { id: before.id, consumer: self.consumer.clone(), delivered_ms, deliveries }
    }

    /// Records the command of the consumer, and returns the reply for the claimed entries.
    fn finish(&self, stream: &mut Stream<'_>, claimed: Vec<Entry>) -> Result<Reply, Reply> {
        stream.touch_consumer(&self.group, &self.consumer, !claimed.is_empty())?;
        if self.is_ids_only {
            Ok(Reply::Array(claimed.iter().map(|entry| entry.id.reply()).collect()))
        } else {
            Entry::replies(claimed)
        }
    }
}

impl Claim {
    /// Parses the arguments after the key.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let (claimant, words) = (Claimant::parse(rest)?, rest.all()?);
        let ids: Vec<EntryId> = words.iter().map_while(|word| EntryId::from_text(word)).collect();
        let rest = &mut Arguments::new(rest.name, &words[ids.len()..]);
        let delivered = DeliveryTime::Ago { ms: 0 };
        let mut claim = Self { claimant, ids, delivered, deliveries: None, is_forced: false, last_id: EntryId::MIN };
        while let Ok(word) = rest.next() {
            match (&word.to_ascii_uppercase()[..], rest.is_empty()) {
                (b"FORCE", _) => claim.is_forced = true,
                (b"JUSTID", _) => claim.claimant.is_ids_only = true,
                (b"IDLE", false) => {
                    claim.delivered = DeliveryTime::Ago { ms: integer_or_invalid(rest, "IDLE option")? }
                }
                (b"TIME", false) => {
                    claim.delivered = DeliveryTime::At { unix_ms: integer_or_invalid(rest, "TIME option")? };
                }
                (b"RETRYCOUNT", false) => {
                    claim.deliveries = u64::try_from(integer_or_invalid(rest, "RETRYCOUNT option")?).ok();
                }
                (b"LASTID", false) => claim.last_id = EntryId::parse(&rest.next()?)?,
                _ => {
                    let word = String::from_utf8_lossy(&word);
                    return Err(Reply::error(format_args!("Unrecognized XCLAIM option '{word:.128}'")));
                }
            }
        }
        Ok(claim)
    }

    pub(super) fn run(&self, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
        let mut group = stream.existing_group(&self.claimant.group, "")?;
        if self.last_id > group.last_id {
            group.last_id = self.last_id;
            stream.put(group.item())?;
        }
        let claimed = tree::all(self.ids.iter().map(|id| self.claim(stream, *id)))?;
        self.claimant.finish(stream, claimed.into_iter().flatten().collect())
    }

    /// Returns the entry if it was claimed. An entry that was removed from the stream stops being pending.
    fn claim(&self, stream: &mut Stream<'_>, id: EntryId) -> Result<Option<Entry>, Reply> {
        let (Claimant { group, idle_ms_min, .. }, now) = (&self.claimant, stream.now);
        let (entry, pending) = (stream.entry(id), stream.pending(group, id));
        let (entry, before) = match (entry?, pending?) {
            (None, Some(pending)) => return stream.remove_pending(group, &pending).map(|()| None),
            (Some(entry), Some(pending)) if pending.idle_ms(now) >= *idle_ms_min => (entry, pending),
            (Some(entry), None) if self.is_forced => {
                (entry, PendingEntry { id, consumer: Bytes::new(), delivered_ms: now, deliveries: 1 })
            }
            _ => return Ok(None),
        };
        let delivered_ms = match self.delivered {
            DeliveryTime::Ago { ms } => u64::try_from(ms).ok().and_then(|ms| now.checked_sub(ms)),
            DeliveryTime::At { unix_ms } => u64::try_from(unix_ms).ok().filter(|unix_ms| *unix_ms <= now),
        };
        let mut after = self.claimant.claimed(&before, delivered_ms.unwrap_or(now));
        after.deliveries = self.deliveries.unwrap_or(after.deliveries);
        stream.put_pending(group, &after)?;
        Ok(Some(entry))
    }
}

impl AutoClaim {
    /// Parses the arguments after the key.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let (mut claimant, first) = (Claimant::parse(rest)?, EntryId::parse_first(&rest.next()?)?);
        let mut count = COUNT_DEFAULT;
        while let Some(option) = rest.option() {
            match &option[..] {
                "JUSTID" => claimant.is_ids_only = true,
                "COUNT" if !rest.is_empty() => match rest.count_or("COUNT must be > 0")? {
                    number @ 1..=COUNT_MAX => count = number.min(deliveries_max(&claimant.group, &claimant.consumer)),
                    _ => return Err(Reply::error("COUNT must be > 0")),
                },
                _ => return Err(syntax_error()),
            }
        }
        Ok(Self { claimant, first, count })
    }

    /// Returns the id at which the scan continues, the claimed entries, and the pending ids whose entries no longer exist.
    pub(super) fn run(&self, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
        let (Claimant { group, idle_ms_min, .. }, now) = (&self.claimant, stream.now);
        stream.existing_group(group, "")?;
        let indexes = stream.pending_indexes(group, None, self.first..=EntryId::MAX)?;
        let scanned = stream.pending_at(first_of(indexes, self.count * SCAN_FACTOR + 1))?;
        // Only trimming and XDEL remove entries. Looking up the others would read all their fields.
        let (first_id, deleted_id_max) = (stream.first_entry()?.map(|entry| entry.id), stream.header.deleted_id_max);
        // The scan ends before the first entry that it would read beyond its bytes.
        let mut idle = 0;
        let mut read_ids = Vec::new();
        for pending in &scanned {
            let is_idle = pending.idle_ms(now) >= *idle_ms_min;
            if idle < self.count && (is_idle || pending.id <= deleted_id_max) {
                read_ids.push(pending.id);
            }
            idle += usize::from(is_idle);
        }
        let end = read_ids.get(stream.ids_within(read_ids.iter().copied(), tree::SCAN_BYTES)?);
        let examined_max = scanned.partition_point(|pending| end.is_none_or(|end| pending.id < *end));
        let is_removed = |id| {
            // After a missing page the scan continues, to find the other missing pages.
            first_id.is_none_or(|first| id < first) || (id <= deleted_id_max && matches!(stream.entry(id), Ok(None)))
        };
        let (mut selected, mut examined) = (Vec::new(), 0);
        while examined < examined_max.min(self.count * SCAN_FACTOR) && selected.len() < self.count {
            let pending = &scanned[examined];
            examined += 1;
            if pending.idle_ms(now) >= *idle_ms_min || is_removed(pending.id) {
                selected.push(pending);
            }
        }
        let (mut claimed, mut removed) = (Vec::new(), Vec::new());
        tree::all(selected.into_iter().map(|pending| match stream.entry(pending.id)? {
            Some(entry) => {
                claimed.push(entry);
                stream.put_pending(group, &self.claimant.claimed(pending, now))
            }
            None => {
                removed.push(pending.id.reply());
                stream.remove_pending(group, pending)
            }
        }))?;
        let next = scanned.get(examined).map_or(EntryId::MIN, |pending| pending.id);
        Ok(Reply::Array(vec![next.reply(), self.claimant.finish(stream, claimed)?, Reply::Array(removed)]))
    }
}
