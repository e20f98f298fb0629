//! Parser of the commands for subscriptions and of `PUBSUB`. Pure.

use super::rows::{Message, TopicKind};
use crate::commands::table::{unknown_command, unknown_subcommand};
use crate::resp::arguments::wrong_argument_count;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use bytes::Bytes;
use shkv_proto::limits::VALUE_BYTES_MAX;

/// Maximum length of the name of a channel that has subscribers. It is part of a key.
const CHANNEL_BYTES_MAX: usize = 4_000;
/// Maximum length of the payload of a message.
const PAYLOAD_BYTES_MAX: usize = VALUE_BYTES_MAX;

/// A command for channels, except `PUBLISH` and `SPUBLISH`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ChannelCommand {
    /// `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`.
    Subscribe(TopicKind, Vec<Bytes>),
    /// `UNSUBSCRIBE`, `PUNSUBSCRIBE` or `SUNSUBSCRIBE`. Without names, it ends all subscriptions of the kind.
    Unsubscribe(TopicKind, Vec<Bytes>),
    /// `PUBSUB`.
    Query(ChannelQuery),
}

/// A subcommand of `PUBSUB`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ChannelQuery {
    /// `CHANNELS` or `SHARDCHANNELS`.
    Names(TopicKind, Option<Glob>),
    /// `NUMSUB` or `SHARDNUMSUB`.
    Subscribers(TopicKind, Vec<Bytes>),
    /// `NUMPAT`.
    Patterns,
}

impl ChannelCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` for other commands.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        if name == "PUBSUB" {
            return ChannelQuery::parse(arguments).map(|query| Some(Self::Query(query)));
        }
        let (kind, is_added) = match name {
            "SUBSCRIBE" => (TopicKind::Channel, true),
            "PSUBSCRIBE" => (TopicKind::Pattern, true),
            "SSUBSCRIBE" => (TopicKind::Shard, true),
            "UNSUBSCRIBE" => (TopicKind::Channel, false),
            "PUNSUBSCRIBE" => (TopicKind::Pattern, false),
            "SUNSUBSCRIBE" => (TopicKind::Shard, false),
            _ => return Ok(None),
        };
        // The arguments are slices of the read buffer, which a subscription must not keep in memory.
        let names = || arguments.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        if !is_added {
            return Ok(Some(Self::Unsubscribe(kind, names())));
        }
        if arguments.is_empty() {
            return Err(wrong_argument_count(name));
        }
        for name in arguments {
            if kind == TopicKind::Pattern { Glob::parse(name).map(drop) } else { check_channel_length(name) }?;
        }
        Ok(Some(Self::Subscribe(kind, names())))
    }

    /// Returns the reply to a command of a RESP2 client with subscriptions, or `None` if the command is executed as usual. Such a client
    /// could not tell other replies from messages. `name` is `first` in upper case.
    pub(crate) fn reply_while_subscribed(name: &str, first: &[u8], arguments: &[Bytes]) -> Option<Reply> {
        match (name, arguments) {
            ("PING", [] | [_]) => Some(Reply::Array(vec![
                Reply::text("pong"),
                Reply::Bulk(arguments.first().cloned().unwrap_or_default()),
            ])),
            ("PING" | "QUIT" | "RESET", _) => None,
            _ if name.ends_with("SUBSCRIBE") => None,
            ("", _) => Some(unknown_command(first, arguments)),
            _ => Some(Reply::error(format_args!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                name.to_lowercase()
            ))),
        }
    }
}

impl ChannelQuery {
    fn parse(arguments: &[Bytes]) -> Result<Self, Reply> {
        let Some((first, rest)) = arguments.split_first() else { return Err(wrong_argument_count("PUBSUB")) };
        let name = first.to_ascii_uppercase();
        let kind = if name.starts_with(b"SHARD") { TopicKind::Shard } else { TopicKind::Channel };
        match (&name[..], rest) {
            (b"CHANNELS" | b"SHARDCHANNELS", [] | [_]) => {
                Ok(Self::Names(kind, rest.first().map(|pattern| Glob::parse(pattern)).transpose()?))
            }
            (b"NUMSUB" | b"SHARDNUMSUB", _) => Ok(Self::Subscribers(kind, rest.to_vec())),
            (b"NUMPAT", []) => Ok(Self::Patterns),
            (b"CHANNELS" | b"SHARDCHANNELS" | b"NUMPAT", _) => {
                Err(wrong_argument_count(&format!("PUBSUB|{}", name.escape_ascii())))
            }
            _ => Err(unknown_subcommand("PUBSUB", first)),
        }
    }
}

impl Message {
    /// Parses the arguments of `PUBLISH` or `SPUBLISH`; `name` is in upper case.
    ///
    /// # Errors
    /// The arguments are invalid or too large.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Self, Reply> {
        let [channel, payload] = arguments else { return Err(wrong_argument_count(name)) };
        check_channel_length(channel)?;
        if payload.len() > PAYLOAD_BYTES_MAX {
            let bytes = payload.len();
            return Err(Reply::error(format_args!("the message is {bytes} bytes; the limit is {PAYLOAD_BYTES_MAX}")));
        }
        Ok(Self { is_sharded: name == "SPUBLISH", channel: channel.clone(), payload: payload.clone() })
    }
}

fn check_channel_length(name: &[u8]) -> Result<(), Reply> {
    match name.len() {
        0..=CHANNEL_BYTES_MAX => Ok(()),
        bytes => Err(Reply::error(format_args!("the channel name is {bytes} bytes; the limit is {CHANNEL_BYTES_MAX}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_refused() {
        let long = "x".repeat(CHANNEL_BYTES_MAX + 1);
        for (line, error) in [
            ("SUBSCRIBE", "ERR wrong number of arguments for 'subscribe' command"),
            ("PUBSUB", "ERR wrong number of arguments for 'pubsub' command"),
            ("PUBSUB numpat a", "ERR wrong number of arguments for 'pubsub|numpat' command"),
            ("PUBSUB x", "ERR unknown subcommand 'x' of PUBSUB"),
            (&format!("SSUBSCRIBE a {long}"), "ERR the channel name is 4001 bytes; the limit is 4000"),
            (&format!("PSUBSCRIBE {long}"), "ERR the pattern is 4001 bytes; the limit is 1024"),
        ] {
            let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
            let arguments: Vec<Bytes> = arguments.split_whitespace().map(|word| word.to_owned().into()).collect();
            assert_eq!(ChannelCommand::parse(name, &arguments), Err(Reply::Error(error.into())));
        }
        assert!(Message::parse("PUBLISH", &["a".into(), vec![0; PAYLOAD_BYTES_MAX + 1].into()]).is_err());
        assert!(Message::parse("PUBLISH", &["a".into()]).is_err());
    }
}
