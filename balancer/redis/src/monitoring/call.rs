//! The record of a command between its parsing and its reply. Pure.

use crate::commands::table::CommandId;
use bytes::Bytes;
use shkv_proto::access::{AccessId, Caller};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of words in an entry of the slow log, as in Redis.
pub(super) const WORDS_MAX: usize = 32;

/// A command in flight. The default is a request that could not be parsed.
#[derive(Debug, Default)]
pub(crate) struct Call {
    /// `None` if the command is unknown.
    pub(super) command: Option<CommandId>,
    /// The first words, including the name; none if the slow log omits the command.
    pub(super) words: Vec<Bytes>,
    pub(super) word_count: usize,
    /// The access token of the client.
    pub(super) owner: Option<AccessId>,
    /// `None` while it waits for earlier commands of its connection.
    pub(crate) started: Option<Instant>,
    /// The part of its time that it has caused itself, for the slow log; `None` for all of it.
    pub(crate) work: Option<Duration>,
}

impl Call {
    /// Keeps the parser's words, so that a fast command costs no copy.
    pub(crate) fn new(mut words: Vec<Bytes>, caller: Option<&Caller>) -> Self {
        let word_count = words.len();
        if word_count > WORDS_MAX {
            words = words[..WORDS_MAX - 1].to_vec(); // the log adds a word with the number of the others
        }
        let owner = match caller {
            Some(Caller::Token(grant)) => Some(grant.id),
            Some(Caller::Trusted) | None => None,
        };
        Self { command: CommandId::find(&words[0]), words, word_count, owner, started: None, work: None }
    }

    /// Frees the words, and thereby the read buffer. The slow log omits a call without words.
    pub(crate) fn forget_words(&mut self) {
        self.words = Vec::new();
    }
}

/// The connection that has sent a command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origin {
    pub(crate) addr: Option<SocketAddr>,
    pub(crate) name: Bytes,
}
