//! Commands that block until an item arrives: BLPOP, BLMOVE, XREAD BLOCK and so on. Each is a non-blocking counterpart and a timeout. Pure.

use super::collections::{CollectionCommand, MultiKeyCommand};
use super::command::Command;
use super::stream::StreamCommand;
use super::table;
use crate::blocked::Awaited;
use crate::resp::arguments::{Arguments, wrong_argument_count};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::time::Duration;

/// Longest timeout that a client may set, in seconds.
const TIMEOUT_MAX_S: f64 = i32::MAX as f64;

/// A command that blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BlockingCommand {
    /// The non-blocking counterpart.
    pub(crate) command: Command,
    /// Maximum time to block; `None` means no limit.
    pub(crate) timeout: Option<Duration>,
}

impl BlockingCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is not a blocking command.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        let counterpart = match name {
            "BLPOP" | "BRPOP" | "BZPOPMIN" | "BZPOPMAX" => "",
            "BLMOVE" => "LMOVE",
            "BRPOPLPUSH" => "RPOPLPUSH",
            "BLMPOP" => "LMPOP",
            "BZMPOP" => "ZMPOP",
            "XREAD" | "XREADGROUP" => return Ok(StreamCommand::parse(name, arguments)?.and_then(Self::of_stream)),
            _ => return Ok(None),
        };
        if !table::arity(name).is_some_and(|arity| arity.fits(arguments.len())) {
            return Err(wrong_argument_count(name));
        }
        // The timeout is the first argument of BLMPOP and BZMPOP, and the last argument of the other commands.
        let split = if name.ends_with("MPOP") { arguments.split_first() } else { arguments.split_last() };
        let (timeout, rest) = split.ok_or_else(|| wrong_argument_count(name))?;
        let timeout =
            Arguments::new(name, std::slice::from_ref(timeout)).float("timeout is not a float or out of range")?;
        if timeout < 0.0 {
            return Err(Reply::error("timeout is negative"));
        }
        if timeout > TIMEOUT_MAX_S {
            return Err(Reply::error("timeout is out of range"));
        }
        let command = match counterpart {
            "" => {
                let keys = Arguments::new(name, rest).keys()?;
                Some(CollectionCommand::MultiKey(MultiKeyCommand::pop_one(name, keys)))
            }
            counterpart => CollectionCommand::parse(counterpart, rest)?,
        };
        let timeout = (timeout > 0.0).then(|| Duration::from_secs_f64(timeout));
        Ok(command.map(|command| Self { command: Command::Collection(command), timeout }))
    }

    fn of_stream(command: StreamCommand) -> Option<Self> {
        let StreamCommand::Read(read) = &command else { return None };
        let timeout = Some(read.timeout?).filter(|timeout| !timeout.is_zero());
        Some(Self { command: Command::Stream(command), timeout })
    }

    /// Returns the command of the first attempt. The reply of each attempt must be passed through [`resume`].
    pub(crate) fn into_first_attempt(mut self) -> Command {
        if let Command::Stream(StreamCommand::Read(read)) = &mut self.command {
            read.begin_blocking();
        }
        self.command
    }

    /// Returns the keys whose writes may unblock the client, and what it waits for.
    pub(crate) fn awaited(&self) -> (Vec<Bytes>, Awaited) {
        let mut keys = Vec::new();
        self.command.each_key(|key| keys.push(key.clone()));
        let awaited = match &self.command {
            Command::Collection(CollectionCommand::MultiKey(command)) => {
                keys.truncate(command.source_key_count()); // a write to the destination does not unblock the client
                if matches!(command, MultiKeyCommand::PopMembers { .. }) { Awaited::Member } else { Awaited::Item }
            }
            Command::Stream(StreamCommand::Read(read)) if let Some(group) = read.group() => {
                Awaited::Delivery(group.clone())
            }
            _ => Awaited::Entry,
        };
        (keys, awaited)
    }

    /// Returns the reply after the timeout.
    pub(crate) fn timed_out(&self) -> Reply {
        match &self.command {
            Command::Collection(CollectionCommand::MultiKey(MultiKeyCommand::MoveItem { .. })) => Reply::Null,
            _ => Reply::NullArray,
        }
    }
}

/// Prepares a command for its next attempt. Returns the reply for the client, or [`Reply::Null`] if the client has to wait.
pub(crate) fn resume(command: &mut Command, reply: Reply) -> Reply {
    match (command, reply) {
        (_, Reply::NullArray) => Reply::Null,
        (Command::Stream(StreamCommand::Read(read)), reply) => read.resume(reply),
        (_, reply) => reply,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Option<BlockingCommand>, Reply> {
        let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        BlockingCommand::parse(std::str::from_utf8(&words[0]).unwrap(), &words[1..])
    }

    #[test]
    fn blocking_command_wraps_its_counterpart() {
        let timeout = |line| parsed(line).unwrap().unwrap().timeout;
        assert_eq!((timeout("BLPOP a b 0"), timeout("BRPOP a 0.5")), (None, Some(Duration::from_millis(500))));
        let same = |line, plain: &str| {
            let plain = super::super::command::tests::parsed(plain).unwrap();
            assert_eq!(parsed(line).unwrap().map(|blocking| blocking.command), plain, "{line}");
        };
        same("BLMOVE a b LEFT RIGHT 1", "LMOVE a b LEFT RIGHT");
        same("BRPOPLPUSH a b 1", "RPOPLPUSH a b");
        same("BLMPOP 1 2 a b LEFT COUNT 2", "LMPOP 2 a b LEFT COUNT 2");
        same("BZMPOP 1 1 a MIN", "ZMPOP 1 a MIN");
        for (line, error) in [
            ("BLPOP a x", "ERR timeout is not a float or out of range"),
            ("BLPOP a -1", "ERR timeout is negative"),
            ("BLPOP a 1e300", "ERR timeout is out of range"),
            ("BLPOP a", "ERR wrong number of arguments for 'blpop' command"),
            ("BLMPOP 1 1 a UP", "ERR syntax error"),
        ] {
            assert_eq!(parsed(line), Err(Reply::Error(error.into())), "{line}");
        }
        assert_eq!(parsed("LPOP a"), Ok(None));
    }
}
