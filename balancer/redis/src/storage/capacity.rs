//! The memory and the time that an evaluation gets.

use shkv_net::memory::Pool;
use std::time::Duration;

/// Memory for the state of a row in an evaluation, besides its value.
pub(crate) const ROW_STATE_BYTES: usize = 256;
/// Bytes of rows, and of pages, from which an evaluation reads no more itself. Further ones need reserved memory.
pub(crate) const AT_HAND_BYTES_MAX: usize = 512 << 10;
/// Maximum time that work gets for its size.
const SIZE_TIME_MAX: Duration = Duration::from_secs(30);
/// Extra time for each command of a transaction, and for each row.
const ROW_TIME: Duration = Duration::from_micros(100);
/// Bytes for which a transaction gets the time of one row. That is a second for 4 MB.
const BYTES_PER_ROW: usize = 400;

/// Where an evaluation runs. It starts with the least capacity, and is repeated with the next if that is not enough.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Capacity {
    /// On a thread that also serves connections, for a few milliseconds.
    #[default]
    Inline,
    /// On a thread of its own.
    Thread,
    /// On a thread of its own, with as much memory as a script may use. One such evaluation runs at a time.
    Large,
}

impl Capacity {
    /// The memory of [`Capacity::Inline`].
    pub(crate) const INLINE_BYTES: usize = 8 << 20;

    /// Returns the memory for the interpreter, the replies and the new values.
    pub(crate) fn memory_bytes(self) -> usize {
        match self {
            Self::Inline => Self::INLINE_BYTES,
            Self::Thread => 16 << 20,
            Self::Large => Pool::RedisLargeCommand.bytes() / 5 * 4, // the rest is for the rows that it reads,
        }
    }

    /// Returns the least capacity with this much memory, or else the greatest.
    pub(crate) fn for_bytes(bytes: usize) -> Self {
        [Self::Inline, Self::Thread].into_iter().find(|it| bytes <= it.memory_bytes()).unwrap_or(Self::Large)
    }

    /// Returns the capacity with more memory, if there is one.
    pub(crate) fn next(self) -> Option<Self> {
        match self {
            Self::Inline => Some(Self::Thread),
            Self::Thread => Some(Self::Large),
            Self::Large => None,
        }
    }
}

/// Returns the extra time for a transaction with this many commands and rows, which reads and writes this many bytes.
pub(crate) fn time_for_size(rows: usize, bytes: usize) -> Duration {
    let units = u32::try_from(rows + bytes / BYTES_PER_ROW).unwrap_or(u32::MAX);
    SIZE_TIME_MAX.min(ROW_TIME * units)
}

/// Returns the processor time of this thread.
pub(crate) fn thread_time() -> Duration {
    Duration::from_micros(shkv_net::platform::thread_us())
}
