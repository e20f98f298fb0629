//! What the holder of a lock tells the supervisor of its job, through a pipe.

use rustix::process::Signal;
use std::io::{Read, Write};
use std::time::Duration;

/// An order to the supervisor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    /// The lock is held until this boot time.
    RunUntil(Duration),
    /// The lock is lost, or its holder has ended.
    Stop,
    /// The holder has received a signal, and the job has not.
    PassOn(Signal),
    /// The process group of the holder has received a signal.
    GroupHas(Signal),
}

impl Order {
    /// Writes the order. A failure means that the supervisor has ended.
    pub(super) fn send(self, mut pipe: impl Write) {
        let (kind, number) = match self {
            Self::RunUntil(time) => (0, time.as_millis() as u64),
            Self::PassOn(signal) => (1, signal.as_raw() as u64),
            Self::GroupHas(signal) => (2, signal.as_raw() as u64),
            Self::Stop => (3, 0),
        };
        let _ = pipe.write_all(&[&[kind][..], &number.to_le_bytes()].concat());
    }

    /// Waits for the next order. The end of the pipe is [`Order::Stop`].
    pub(super) fn receive(mut pipe: impl Read) -> Self {
        let mut bytes = [0; 9];
        let is_read = pipe.read_exact(&mut bytes).is_ok();
        let [kind, number @ ..] = bytes;
        let number = u64::from_le_bytes(number);
        match (is_read, kind, Signal::from_named_raw(number as i32)) {
            (true, 0, _) => Self::RunUntil(Duration::from_millis(number)),
            (true, 1, Some(signal)) => Self::PassOn(signal),
            (true, 2, Some(signal)) => Self::GroupHas(signal),
            _ => Self::Stop,
        }
    }
}
