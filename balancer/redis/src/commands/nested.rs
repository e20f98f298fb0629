//! Parses the commands between MULTI and EXEC, and the commands of scripts. Pure.

use super::blocking::BlockingCommand;
use super::command::Command;
use super::table;
use crate::resp::arguments::{not_an_integer, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::listing::{KeyListing, Listing};
use bytes::Bytes;

/// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is unknown or cannot be part of a transaction.
pub(crate) fn parse(name: &str, words: &[Bytes]) -> Result<Option<Command>, Reply> {
    if let Some(command) = Command::parse(name, words)? {
        return Ok(Some(command));
    }
    if let Some(blocking) = BlockingCommand::parse(name, words)? {
        return Ok(Some(blocking.command)); // a transaction never blocks
    }
    Ok(match (name, words) {
        ("PING", []) => Some(Command::Reply(Reply::Simple("PONG"))),
        ("PING" | "ECHO", [word]) => Some(Command::Reply(Reply::Bulk(word.clone()))),
        ("TIME", []) => Some(Command::Time),
        ("PING" | "ECHO" | "TIME", _) => return Err(wrong_argument_count(name)),
        ("PUBSUB", _) => Some(Command::Listing(Listing::Channels(words.to_vec()))),
        _ => KeyListing::parse(name, words)?.map(|listing| Command::Listing(Listing::Keys(listing))),
    })
}

/// Parses the arguments of SELECT in a transaction on `database`. Libraries add it unasked.
pub(crate) fn select(words: &[Bytes], database: usize) -> Result<Command, Reply> {
    let [number] = words else { return Err(wrong_argument_count("SELECT")) };
    match integer(number).ok_or_else(not_an_integer)? {
        number if number == database as i64 => Ok(Command::Reply(Reply::OK)),
        number => Err(Reply::error(format_args!(
            "a transaction or script in database {database} cannot use database {number}: select that one before it"
        ))),
    }
}

/// Parses a command of a script on `database`, including its name.
pub(crate) fn parse_words(words: &[Bytes], database: usize) -> Result<Command, Reply> {
    let (first, words) = words
        .split_first()
        .ok_or_else(|| Reply::error("Please specify at least one argument for this redis lib call"))?;
    let name = String::from_utf8_lossy(first).to_ascii_uppercase();
    if name == "SELECT" {
        return select(words, database);
    }
    parse(&name, words)?.ok_or_else(|| match table::is_known(&name) {
        true => Reply::error("This Redis command is not allowed from script"),
        false => Reply::error("Unknown Redis command called from script"),
    })
}

/// Returns the reply to COMMAND GETKEYS.
pub(crate) fn keys_of(words: &[Bytes]) -> Reply {
    let Some((first, words)) = words.split_first() else { return wrong_argument_count("COMMAND|GETKEYS") };
    let (name, mut keys) = (String::from_utf8_lossy(first).to_ascii_uppercase(), vec![]);
    match parse(&name, words) {
        Ok(Some(command)) => command.each_key(|key| keys.push(Reply::Bulk(key.clone()))),
        Ok(None) if name.starts_with("EVAL") || name.starts_with("FCALL") => {
            let count = words.get(1).and_then(|count| usize::try_from(integer(count)?).ok());
            let declared = count.and_then(|count| words[2..].get(..count)).unwrap_or_default();
            keys.extend(declared.iter().cloned().map(Reply::Bulk));
        }
        Ok(None) if table::is_known(&name) => {}
        Ok(None) => return Reply::error("Invalid command specified"),
        Err(_) => return Reply::error("Invalid arguments specified for command"),
    }
    if keys.is_empty() { Reply::error("The command has no key arguments") } else { Reply::Array(keys) }
}
