//! The latest slow commands of a listener, and `SLOWLOG`.

use super::call::{Call, Origin, WORDS_MAX};
use crate::commands::config::SlowLogSetting;
use crate::commands::table::{CommandId, unknown_subcommand};
use crate::resp::arguments::wrong_argument_count;
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_net::platform;
use shkv_proto::access::{AccessId, Caller, Rights};
use std::collections::VecDeque;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

// These are the values of Redis.
const THRESHOLD_US_DEFAULT: i64 = 10_000;
const ENTRIES_DEFAULT: i64 = 128;
const REPLY_ENTRIES_DEFAULT: usize = 10;
const WORD_BYTES_MAX: usize = 128;
const REDACTED: &str = "(redacted)";

/// The slow commands. Arguments that can be passwords are never stored.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// Negative if the log is off.
    threshold_us: AtomicI64,
    entries_max: AtomicI64,
    next_id: AtomicI64,
    /// The newest first.
    entries: Mutex<VecDeque<SlowCommand>>,
}

#[derive(Clone, Debug, Default)]
struct SlowCommand {
    id: i64,
    unix_s: u64,
    duration_us: u64,
    owner: Option<AccessId>,
    origin: Origin,
    /// The first [`WORD_BYTES_MAX`] bytes of each stored word, concatenated.
    bytes: Vec<u8>,
    /// The original lengths of these words.
    lengths: Vec<usize>,
    word_count: usize,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self {
            threshold_us: THRESHOLD_US_DEFAULT.into(),
            entries_max: ENTRIES_DEFAULT.into(),
            next_id: 0.into(),
            entries: Mutex::default(),
        }
    }
}

impl SlowLog {
    pub(crate) fn is_slow(&self, duration_us: u64) -> bool {
        u64::try_from(self.threshold_us.load(Relaxed)).is_ok_and(|threshold_us| duration_us >= threshold_us)
    }

    pub(super) fn add(&self, call: &Call, duration_us: u64, origin: &Origin) {
        let public_words = match call.command.map(CommandId::name) {
            Some("auth" | "hello") => 1,
            Some("acl" | "command" | "config") => 2, // as in CONFIG SET requirepass, although that fails
            _ => WORDS_MAX,
        };
        let unix_s = platform::unix_time().as_secs();
        let mut entries = self.entries.lock();
        let entries_max = self.entries_max.load(Relaxed) as usize;
        // Under overload every command is slow, so the buffers of the oldest entry are reused.
        let oldest = if entries.len() >= entries_max { entries.pop_back() } else { None };
        let SlowCommand { mut bytes, mut lengths, .. } = oldest.unwrap_or_default();
        bytes.clear();
        lengths.clear();
        for (at, word) in call.words.iter().enumerate() {
            let word = if at < public_words { word } else { REDACTED.as_bytes() };
            bytes.extend_from_slice(&word[..word.len().min(WORD_BYTES_MAX)]);
            lengths.push(word.len());
        }
        let Call { owner, word_count, .. } = *call;
        let id = self.next_id.fetch_add(1, Relaxed);
        let origin = origin.clone();
        entries.push_front(SlowCommand { id, unix_s, duration_us, owner, origin, bytes, lengths, word_count });
        entries.truncate(entries_max);
    }

    pub(crate) fn get(&self, setting: SlowLogSetting) -> i64 {
        self.value_of(setting).load(Relaxed)
    }

    pub(crate) fn set(&self, setting: SlowLogSetting, value: i64) {
        self.value_of(setting).store(value, Relaxed);
        self.entries.lock().truncate(self.entries_max.load(Relaxed) as usize);
    }

    fn value_of(&self, setting: SlowLogSetting) -> &AtomicI64 {
        match setting {
            SlowLogSetting::ThresholdUs => &self.threshold_us,
            SlowLogSetting::EntriesMax => &self.entries_max,
        }
    }

    /// Executes `SLOWLOG`.
    pub(crate) fn execute(&self, arguments: &[Bytes], viewer: &Caller) -> Reply {
        let Some((first, rest)) = arguments.split_first() else { return wrong_argument_count("SLOWLOG") };
        let newest = |count: usize| {
            let entries = Vec::from_iter(self.entries.lock().iter().take(count).cloned());
            Reply::Array(entries.iter().map(|entry| entry.reply(viewer)).collect())
        };
        match (&first.to_ascii_uppercase()[..], rest) {
            (b"GET", []) => newest(REPLY_ENTRIES_DEFAULT),
            (b"GET", [count]) => match integer(count) {
                Some(count @ -1..) => newest(usize::try_from(count).unwrap_or(usize::MAX)),
                _ => Reply::error("count should be greater than or equal to -1"),
            },
            (b"LEN", []) => Reply::Int(self.entries.lock().len() as i64),
            (b"RESET", []) => {
                self.entries.lock().retain(|entry| !entry.belongs_to(viewer));
                Reply::OK
            }
            _ => unknown_subcommand("SLOWLOG", first),
        }
    }
}

impl SlowCommand {
    /// Returns whether `viewer` has admin rights, or the same access token. Rights to keys would not be enough: any
    /// argument of a script can be a key.
    fn belongs_to(&self, viewer: &Caller) -> bool {
        match viewer {
            Caller::Trusted => true,
            Caller::Token(grant) => grant.rights == Rights::Admin || self.owner == Some(grant.id),
        }
    }

    fn words(&self) -> impl Iterator<Item = Bytes> {
        let mut rest = &self.bytes[..];
        let stored = self.lengths.iter().map(move |length| {
            let word = rest.split_off(..WORD_BYTES_MAX.min(*length)).expect("each length has its bytes");
            match length - word.len() {
                0 => Bytes::copy_from_slice(word),
                omitted => [word, format!("... ({omitted} more bytes)").as_bytes()].concat().into(),
            }
        });
        let omitted = self.word_count - self.lengths.len();
        stored.chain((omitted > 0).then(|| format!("... ({omitted} more arguments)").into()))
    }

    fn reply(&self, viewer: &Caller) -> Reply {
        let (words, origin) = match self.belongs_to(viewer) {
            true => (Reply::bulks(self.words()), self.origin.clone()),
            false => (Reply::bulks(self.words().take(1).chain([REDACTED.into()])), Origin::default()),
        };
        Reply::Array(vec![
            Reply::Int(self.id),
            Reply::Int(self.unix_s as i64),
            Reply::Int(self.duration_us as i64),
            words,
            Reply::Bulk(origin.addr.map(|addr| addr.to_string()).unwrap_or_default().into()),
            Reply::Bulk(origin.name),
        ])
    }
}
