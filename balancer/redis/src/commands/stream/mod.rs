//! Commands on streams and their consumer groups. [`crate::storage::stream`] describes the stored format. Pure.

mod claim;
mod entries;
mod groups;
mod info;
mod read;

use crate::commands::table;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;
use crate::storage::stream::{self, with_stream};
use bytes::Bytes;
use claim::{AutoClaim, Claim};
use entries::EntryOp;
use groups::GroupOp;
use info::InfoOp;
pub(crate) use read::Read;
use shkv_proto::message::Effect;

/// A command on streams.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StreamCommand {
    /// A command on one stream.
    Single(Bytes, Box<StreamOp>),
    /// XREAD, XREADGROUP.
    Read(Box<Read>),
    /// The subcommand HELP, with the lines of its reply.
    Help(&'static [&'static str]),
}

/// An operation on one stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StreamOp {
    Entries(EntryOp),
    /// An operation on the group with this name.
    Group(Bytes, GroupOp),
    Claim(Claim),
    AutoClaim(AutoClaim),
    Info(InfoOp),
}

impl StreamCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    ///
    /// # Errors
    /// The arguments are invalid. Errors that Redis also has use its text.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        match name.starts_with('X').then(|| table::arity(name)).flatten() {
            None => return Ok(None),
            Some(arity) if arity.fits(arguments.len()) => {}
            Some(_) => return Err(wrong_argument_count(name)),
        }
        let rest = &mut Arguments::new(name, arguments);
        let (key, op) = match name {
            "XREAD" | "XREADGROUP" => return Ok(Some(Self::Read(Box::new(Read::parse(rest)?)))),
            "XGROUP" | "XINFO" => return Self::parse_subcommand(name, arguments).map(Some),
            "XACK" | "XPENDING" => (rest.key()?, StreamOp::Group(stream::name(rest)?, GroupOp::parse(rest)?)),
            "XCLAIM" => (rest.key()?, StreamOp::Claim(Claim::parse(rest)?)),
            "XAUTOCLAIM" => (rest.key()?, StreamOp::AutoClaim(AutoClaim::parse(rest)?)),
            _ => (rest.key()?, StreamOp::Entries(EntryOp::parse(rest)?)),
        };
        if rest.is_empty() { Ok(Some(Self::Single(key, Box::new(op)))) } else { Err(syntax_error()) }
    }

    fn parse_subcommand(name: &str, arguments: &[Bytes]) -> Result<Self, Reply> {
        let (first, arguments) = arguments.split_first().ok_or_else(|| wrong_argument_count(name))?;
        let full_name = format!("{name}|{}", String::from_utf8_lossy(first).to_ascii_uppercase());
        let rest = &mut Arguments::new(&full_name, arguments);
        let command = match &full_name[..] {
            "XGROUP|HELP" => Self::Help(groups::HELP),
            "XINFO|HELP" => Self::Help(info::HELP),
            "XGROUP|CREATE" | "XGROUP|SETID" | "XGROUP|DESTROY" | "XGROUP|CREATECONSUMER" | "XGROUP|DELCONSUMER" => {
                Self::Single(rest.key()?, Box::new(StreamOp::Group(stream::name(rest)?, GroupOp::parse(rest)?)))
            }
            "XINFO|STREAM" | "XINFO|GROUPS" | "XINFO|CONSUMERS" => {
                Self::Single(rest.key()?, Box::new(StreamOp::Info(InfoOp::parse(rest)?)))
            }
            _ => return Err(table::unknown_subcommand(name, first)),
        };
        if rest.is_empty() { Ok(command) } else { Err(wrong_argument_count(&full_name)) }
    }

    /// Returns whether the command has the option BLOCK.
    pub(crate) fn blocks(&self) -> bool {
        matches!(self, Self::Read(read) if read.timeout.is_some())
    }

    /// Returns the key if the command has exactly one.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Single(key, _) => Some(key),
            Self::Read(read) => read.keys().next().filter(|_| read.keys().len() == 1),
            Self::Help(_) => None,
        }
    }

    /// Calls `visit` with each key.
    pub(crate) fn each_key(&self, mut visit: impl FnMut(&Bytes)) {
        match self {
            Self::Single(key, _) => visit(key),
            Self::Read(read) => read.keys().for_each(visit),
            Self::Help(_) => {}
        }
    }

    /// Returns whether the command may change a row.
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Single(_, op) => match &**op {
                StreamOp::Entries(op) => op.writes(),
                StreamOp::Group(_, op) => op.writes(),
                StreamOp::Claim(_) | StreamOp::AutoClaim(_) => true,
                StreamOp::Info(_) => false,
            },
            Self::Read(read) => read.writes(),
            Self::Help(_) => false,
        }
    }

    /// Returns the effect of a command that writes. Deliveries and claims add consumers and pending entries, which workers need.
    pub(super) fn effect(&self) -> Effect {
        let Self::Single(_, op) = self else { return Effect::Maintains };
        match &**op {
            StreamOp::Entries(EntryOp::Trim(_) | EntryOp::Remove(_))
            | StreamOp::Group(_, GroupOp::Destroy | GroupOp::RemoveConsumer(_) | GroupOp::Acknowledge(_))
            | StreamOp::Info(_) => Effect::Frees,
            StreamOp::Group(_, GroupOp::SetId(_) | GroupOp::CreateConsumer(_))
            | StreamOp::Entries(EntryOp::SetId { .. })
            | StreamOp::Claim(_)
            | StreamOp::AutoClaim(_) => Effect::Maintains,
            StreamOp::Entries(_) | StreamOp::Group(..) => Effect::Grows,
        }
    }

    /// Executes the command.
    ///
    /// # Errors
    /// The error is the reply to the command.
    pub(crate) fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        match self {
            Self::Single(key, op) => with_stream(rows, key, |stream| match &**op {
                StreamOp::Entries(op) => op.run(stream),
                StreamOp::Group(name, op) => op.run(stream, name),
                StreamOp::Claim(claim) => claim.run(stream),
                StreamOp::AutoClaim(claim) => claim.run(stream),
                StreamOp::Info(op) => op.run(stream),
            }),
            Self::Read(read) => read.run(rows),
            Self::Help(lines) => Ok(Reply::Array(lines.iter().map(|line| Reply::Simple(line)).collect())),
        }
    }
}

#[cfg(test)]
mod tests;
