//! A command for Redis, and the ways in which it can fail. Pure.

use crate::load::sources::resp_value::Value;
use crate::terminal::outcome::CliError;
use bytes::Bytes;
use shkv_proto::slots;

/// Number of slots of a Redis Cluster.
pub const SLOTS: usize = slots::SLOTS as usize;
/// Maximum number of bytes of a name in a message.
const SHOWN_BYTES_MAX: usize = 200;

/// A failure, by its remedy.
#[derive(Debug)]
pub enum Failure {
    /// The server is overloaded or has no leader: copy the same keys again.
    Busy(String),
    /// Changes may have been missed: connect again, and start another pass.
    Lost(String),
    /// A retry would fail again.
    Fatal(String),
}

impl Failure {
    pub fn text(&self) -> &str {
        let (Self::Busy(text) | Self::Lost(text) | Self::Fatal(text)) = self;
        text
    }
}

pub type Result<T> = std::result::Result<T, Failure>;

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Busy(text) | Failure::Lost(text) => Self::Unavailable(text),
            Failure::Fatal(text) => Self::Failed(text),
        }
    }
}

/// Returns the parsed form of a reply, or an error if it has none.
pub fn well_formed<T>(parsed: Option<T>) -> Result<T> {
    parsed.ok_or_else(|| Failure::Fatal("a reply of Redis is malformed".into()))
}

/// Returns a key or another name in quotes, with escapes.
pub fn quoted(name: &[u8]) -> String {
    format!("\"{}\"", name[..name.len().min(SHOWN_BYTES_MAX)].escape_ascii())
}

#[derive(Clone)]
pub struct Command {
    pub words: Vec<Bytes>,
    name: &'static str,
    key: Option<Bytes>,
    /// Starts of the errors that are returned as replies.
    expected_errors: &'static [&'static str],
}

impl Command {
    /// Creates a command without a key from words that are separated by spaces.
    pub fn new(name: &'static str) -> Self {
        Self { words: vec![], name, key: None, expected_errors: &[] }.with(name)
    }

    pub fn on(name: &'static str, key: &Bytes) -> Self {
        Self { key: Some(key.clone()), ..Self::new(name) }.args([key])
    }

    /// Creates a command without a key that goes to the same master as this one.
    pub fn beside(&self, name: &'static str) -> Self {
        Self { key: self.key.clone(), ..Self::new(name) }
    }

    pub fn key(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    /// Appends words that are separated by spaces.
    pub fn with(mut self, words: &'static str) -> Self {
        self.words.extend(words.split(' ').map(Bytes::from));
        self
    }

    pub fn args<'a>(mut self, words: impl IntoIterator<Item = &'a Bytes>) -> Self {
        self.words.extend(words.into_iter().cloned());
        self
    }

    pub fn number(mut self, number: impl ToString + Copy) -> Self {
        self.words.push(number.to_string().into());
        self
    }

    pub fn expecting(self, expected_errors: &'static [&'static str]) -> Self {
        Self { expected_errors, ..self }
    }

    /// Accepts that the server lacks or forbids the command.
    pub fn optional(self) -> Self {
        self.expecting(&["ERR", "NOPERM"])
    }

    /// Returns the slot of the key: the CRC-16 of its hash tag.
    pub fn slot(&self) -> usize {
        slots::slot_of(self.key.as_deref().unwrap_or_default()).into()
    }

    /// Converts an unexpected error of `server`.
    pub fn check(&self, reply: Value, server: &str) -> Result<Value> {
        let error = match &reply {
            Value::Error(error) if !self.expected_errors.iter().any(|start| error.starts_with(start)) => error,
            _ => return Ok(reply),
        };
        let key = self.key.as_ref().map(|key| format!(" {}", quoted(key))).unwrap_or_default();
        let text = format!("{server}: {}{key}: {error}", self.name);
        Err(match error.split(' ').next() {
            Some("TRYAGAIN" | "UNKNOWN" | "BUSY") => Failure::Busy(text),
            Some("LOADING" | "MOVED" | "ASK" | "CLUSTERDOWN" | "MASTERDOWN" | "READONLY") => Failure::Lost(text),
            _ => Failure::Fatal(text),
        })
    }
}
