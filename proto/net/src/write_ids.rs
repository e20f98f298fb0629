//! Assignment of write ids, so that retried writes apply once: shared by the client library and the HTTP front end.
//!
//! A shard stores a bounded number of write outcomes per client id, until the client confirms that it has received them. So writes are
//! numbered in *client sessions*, each with a random client id. If one write is delayed while too many later ones complete, new
//! writes start another session, and the old one ends with its last write.

use crate::platform;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_proto::etcd::EtcdWrite;
use shkv_proto::kind::{Class, Deduplication};
use shkv_proto::message::{Batch, Change, RetryId, Write, WriteId};
use shkv_proto::{Frame, codec};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Maximum span of sequence numbers in a session, from the oldest write in flight to the newest write. It is half the number of outcomes
/// that a shard stores per client.
const SESSION_WRITES_MAX: usize = 2_048;

/// Assigns ids to the writes of a client.
#[derive(Debug)]
pub struct WriteIds {
    current: Mutex<Arc<ClientSession>>,
}

#[derive(Debug)]
struct ClientSession {
    client: u64,
    state: Mutex<OpenWrites>,
}

/// Invariant: `open` is empty or starts with `true`. So all writes up to `answered` are complete, and the next one is not.
#[derive(Debug, Default)]
struct OpenWrites {
    answered: u64,
    /// For each write after `answered`, whether it is in flight.
    open: VecDeque<bool>,
}

/// Write in flight. Dropping it marks the write as complete: it must not be retried afterwards.
#[derive(Debug)]
pub struct WriteTicket {
    session: Arc<ClientSession>,
    sequence: u64,
}

impl Default for WriteIds {
    fn default() -> Self {
        Self { current: Mutex::new(ClientSession::new()) }
    }
}

impl WriteIds {
    /// Starts a write.
    #[must_use]
    pub fn begin(&self) -> WriteTicket {
        let mut current = self.current.lock();
        if current.state.lock().open.len() >= SESSION_WRITES_MAX {
            *current = ClientSession::new();
        }
        let session = current.clone();
        let mut state = session.state.lock();
        state.open.push_back(true);
        let sequence = state.answered + state.open.len() as u64;
        drop(state);
        WriteTicket { session, sequence }
    }
}

/// Returns the id of a request, if it is a write that has one.
#[must_use]
pub fn retry_id_of(frame: &Frame) -> Option<RetryId> {
    let Class::Write(deduplication) = frame.header.kind.class() else { return None };
    match deduplication {
        Deduplication::IdInWrite => codec::decode_borrowed::<Write<'_>>(&frame.head).ok()?.id,
        Deduplication::IdInBatch => codec::decode_borrowed::<Batch<'_>>(&frame.head).ok()?.id,
        Deduplication::IdInChange => codec::decode_borrowed::<Change<'_>>(&frame.head).ok()?.id,
        Deduplication::IdInEtcdWrite => codec::decode_borrowed::<EtcdWrite<'_>>(&frame.head).ok()?.id,
        Deduplication::Idempotent | Deduplication::NotRepeated => None,
    }
}

impl ClientSession {
    fn new() -> Arc<Self> {
        Arc::new(Self { client: platform::rng().random_range(1..=u64::MAX), state: Mutex::default() })
    }
}

impl WriteTicket {
    /// Returns the write id for an attempt. `age` is the time since the first attempt, if an earlier attempt may have been applied.
    #[must_use]
    pub fn id(&self, age: Option<Duration>) -> WriteId {
        let age_ms = age.map_or(0, |age| age.as_millis().clamp(1, u128::from(u32::MAX)) as u32);
        let answered = self.session.state.lock().answered;
        WriteId { client: self.session.client, sequence: self.sequence, answered, age_ms }
    }
}

impl Drop for WriteTicket {
    fn drop(&mut self) {
        let mut state = self.session.state.lock();
        let at = (self.sequence - state.answered - 1) as usize; // no underflow: `answered` stays below writes in flight
        if let Some(open) = state.open.get_mut(at) {
            *open = false;
        }
        while state.open.front() == Some(&false) {
            state.open.pop_front();
            state.answered += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answered_covers_only_a_complete_prefix() {
        let write_ids = WriteIds::default();
        let tickets: Vec<WriteTicket> = (0..4).map(|_| write_ids.begin()).collect();
        let [first, second, third, fourth] = <[WriteTicket; 4]>::try_from(tickets).unwrap();
        assert_eq!([1, 2, 3, 4], [&first, &second, &third, &fourth].map(|ticket| ticket.id(None).sequence));
        drop(second);
        assert_eq!(fourth.id(None).answered, 0, "the first write is still in flight");
        drop(first);
        assert_eq!(fourth.id(None).answered, 2);
        drop(fourth);
        assert_eq!(third.id(None).answered, 2);
        drop(third);
        let next = write_ids.begin();
        assert_eq!((next.id(None).sequence, next.id(None).answered), (5, 4));
    }

    #[test]
    fn delayed_write_starts_another_session() {
        let write_ids = WriteIds::default();
        let delayed = write_ids.begin();
        for _ in 0..3 * SESSION_WRITES_MAX {
            let id = write_ids.begin().id(None);
            assert!(id.sequence > id.answered && id.sequence - id.answered <= SESSION_WRITES_MAX as u64);
        }
        let (old, new) = (delayed.id(None), write_ids.begin().id(None));
        assert_ne!(old.client, new.client);
        assert_eq!((old.sequence, old.answered), (1, 0));
    }

    #[test]
    fn first_attempt_has_age_zero() {
        let ticket = WriteIds::default().begin();
        assert_eq!(ticket.id(None).age_ms, 0);
        assert_eq!(ticket.id(Some(Duration::from_micros(3))).age_ms, 1);
        assert_eq!(ticket.id(Some(Duration::from_millis(250))).age_ms, 250);
        assert_ne!(ticket.id(None).client, 0);
    }
}
