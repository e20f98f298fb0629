//! Commands on a consumer group: XGROUP, XACK and XPENDING. Pure.

use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::reply::Reply;
use crate::storage::stream::id::EntryId;
use crate::storage::stream::{self, ALL_IDS, Group, Stream, first_of};
use crate::storage::tree::{self, ITEMS_MAX};
use bytes::Bytes;
use std::ops::RangeInclusive;

/// The reply to XGROUP HELP.
pub(super) const HELP: &[&str] = &[
    "XGROUP <subcommand> [<argument> ...]. The subcommands are:",
    "CREATE <key> <group> <id>|$ [MKSTREAM] [ENTRIESREAD <count>]",
    "SETID <key> <group> <id>|$ [ENTRIESREAD <count>]",
    "DESTROY <key> <group>",
    "CREATECONSUMER <key> <group> <consumer>",
    "DELCONSUMER <key> <group> <consumer>",
];
/// Factor by which XPENDING with IDLE enlarges each next part of its scan. Each part may need another evaluation to load its pages.
const SCAN_GROWTH: usize = 8;

/// An operation on a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum GroupOp {
    Create {
        position: Position,
        creates_stream: bool,
    },
    SetId(Position),
    Destroy,
    CreateConsumer(Bytes),
    RemoveConsumer(Bytes),
    Acknowledge(Vec<EntryId>),
    /// XPENDING without a range.
    PendingSummary,
    PendingRange(PendingRange),
}

/// The place of a group in its stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// `None` is `$`, the last id of the stream.
    last_id: Option<EntryId>,
    entries_read: Option<u64>,
}

/// Arguments of XPENDING with a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingRange {
    idle_ms_min: u64,
    ids: RangeInclusive<EntryId>,
    count: usize,
    consumer: Option<Bytes>,
}

impl GroupOp {
    /// Parses the arguments after the name of the group.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        Ok(match rest.name {
            "XGROUP|CREATE" | "XGROUP|SETID" => parse_position(rest)?,
            "XGROUP|DESTROY" => Self::Destroy,
            "XGROUP|CREATECONSUMER" => Self::CreateConsumer(stream::name(rest)?),
            "XGROUP|DELCONSUMER" => Self::RemoveConsumer(stream::name(rest)?),
            "XACK" => Self::Acknowledge(rest.all()?.iter().map(|id| EntryId::parse(id)).collect::<Result<_, _>>()?),
            "XPENDING" if rest.is_empty() => Self::PendingSummary,
            "XPENDING" => Self::PendingRange(PendingRange::parse(rest)?),
            _ => return Err(syntax_error()),
        })
    }

    pub(super) fn writes(&self) -> bool {
        !matches!(self, Self::PendingSummary | Self::PendingRange(_))
    }

    pub(super) fn run(&self, stream: &mut Stream<'_>, group: &Bytes) -> Result<Reply, Reply> {
        Ok(match self {
            Self::Acknowledge(ids) => {
                let removed = tree::all(ids.iter().map(|id| match stream.pending(group, *id)? {
                    Some(pending) => stream.remove_pending(group, &pending).map(|()| 1),
                    None => Ok(0),
                }))?;
                Reply::Int(removed.into_iter().sum())
            }
            Self::PendingSummary => pending_summary(stream, &stream.existing_group(group, "")?.name)?,
            Self::PendingRange(range) => range.run(stream, &stream.existing_group(group, "")?.name)?,
            Self::Create { position, creates_stream } => {
                require(stream.exists || *creates_stream)?;
                if stream.group(group)?.is_some() {
                    return Err(Reply::Error("BUSYGROUP Consumer Group name already exists".into()));
                }
                position.store(stream, group)?
            }
            Self::SetId(position) => {
                require(stream.exists)?;
                stream.administered_group(group)?;
                position.store(stream, group)?
            }
            Self::Destroy => {
                require(stream.exists)?;
                Reply::from_bool(stream.remove_group(group)?)
            }
            Self::CreateConsumer(name) => {
                require(stream.exists)?;
                stream.administered_group(group)?;
                let is_new = stream.consumer(group, name)?.is_none();
                if is_new {
                    stream.touch_consumer(group, name, false)?;
                }
                Reply::from_bool(is_new)
            }
            Self::RemoveConsumer(name) => {
                require(stream.exists)?;
                stream.administered_group(group)?;
                Reply::Int(stream.remove_consumer(group, name)? as i64)
            }
        })
    }
}

/// Returns the error of XGROUP for an absent stream, unless `has_stream` is set.
fn require(has_stream: bool) -> Result<(), Reply> {
    let text = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an \
                empty stream automatically.";
    if has_stream { Ok(()) } else { Err(Reply::error(text)) }
}

fn parse_position(rest: &mut Arguments<'_>) -> Result<GroupOp, Reply> {
    let is_create = rest.name == "XGROUP|CREATE";
    let last_id = match &rest.next()?[..] {
        b"$" => None,
        text if is_create => Some(EntryId::parse(text)?),
        text => Some(EntryId::parse_bound(text, 0)?),
    };
    let (mut position, mut creates_stream) = (Position { last_id, entries_read: None }, false);
    while let Some(option) = rest.option() {
        match &option[..] {
            "MKSTREAM" if is_create => creates_stream = true,
            "ENTRIESREAD" if !rest.is_empty() => match rest.integer()? {
                ..-1 => return Err(Reply::error("value for ENTRIESREAD must be positive or -1")),
                count => position.entries_read = u64::try_from(count).ok(),
            },
            _ => return Err(syntax_error()),
        }
    }
    Ok(if is_create { GroupOp::Create { position, creates_stream } } else { GroupOp::SetId(position) })
}

impl Position {
    fn store(self, stream: &mut Stream<'_>, group: &Bytes) -> Result<Reply, Reply> {
        let last_id = self.last_id.unwrap_or(stream.header.last_id);
        stream.put(Group { name: group.clone(), last_id, entries_read: self.entries_read }.item())?;
        Ok(Reply::OK)
    }
}

/// Returns the number of pending entries, their smallest and greatest id, and their number for each consumer that has some.
fn pending_summary(stream: &Stream<'_>, group: &[u8]) -> Result<Reply, Reply> {
    let all = stream.pending_indexes(group, None, ALL_IDS)?;
    if all.is_empty() {
        return Ok(Reply::Array(vec![Reply::Int(0), Reply::Null, Reply::Null, Reply::NullArray]));
    }
    let id_at = |at| Ok::<_, Reply>(stream.pending_at(at..at + 1)?.pop().map_or(Reply::Null, |it| it.id.reply()));
    let (first, last) = (id_at(all.start), id_at(all.end - 1));
    let counts = tree::all(stream.consumers(group)?.into_iter().map(|consumer| {
        let count = stream.pending_indexes(group, Some(&consumer.name), ALL_IDS)?.len();
        Ok((count > 0).then(|| Reply::bulks([consumer.name, count.to_string().into()].into_iter())))
    }))?;
    let counts = Reply::Array(counts.into_iter().flatten().collect());
    Ok(Reply::Array(vec![Reply::Int(all.len() as i64), first?, last?, counts]))
}

impl PendingRange {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let mut idle_ms_min = 0;
        if rest.count() > 2 && rest.peek().as_deref() == Some("IDLE") {
            rest.option();
            idle_ms_min = rest.integer()?.max(0) as u64;
        }
        if rest.count() < 3 {
            return Err(syntax_error());
        }
        let ids = EntryId::parse_first(&rest.next()?)?..=EntryId::parse_last(&rest.next()?)?;
        let count = rest.integer()?.max(0) as usize;
        Ok(Self { idle_ms_min, ids, count, consumer: (!rest.is_empty()).then(|| stream::name(rest)).transpose()? })
    }

    fn run(&self, stream: &Stream<'_>, group: &[u8]) -> Result<Reply, Reply> {
        let mut rest = stream.pending_indexes(group, self.consumer.as_deref(), self.ids.clone())?;
        let (mut found, mut step) = (Vec::new(), self.count.min(ITEMS_MAX));
        while found.len() < self.count && !rest.is_empty() {
            let part = first_of(rest.clone(), step);
            (rest.start, step) = (part.end, (step * SCAN_GROWTH).min(ITEMS_MAX));
            let idle = stream.pending_at(part)?.into_iter().filter(|it| it.idle_ms(stream.now) >= self.idle_ms_min);
            found.extend(idle.take(self.count - found.len()).map(|pending| {
                let (idle, deliveries) = (pending.idle_ms(stream.now) as i64, pending.deliveries as i64);
                let (id, consumer) = (pending.id.reply(), Reply::Bulk(pending.consumer));
                Reply::Array(vec![id, consumer, Reply::Int(idle), Reply::Int(deliveries)])
            }));
        }
        Ok(Reply::Array(found))
    }
}
