//! Joins the small `DATA` frames of a call that does not keep up with its requests.
//!
//! h2 closes a connection on which about 16,000 small frames wait, long before flow control would stop their sender. So
//! while a small frame of a stream waits in h2, the following ones are held back here, until they make a large frame, or
//! the call has read everything else. A call that keeps up is not delayed.

use super::frame::{DATA, FrameHead, HEADERS, RST_STREAM};
use super::headers::STREAM_FIELD;
use bytes::BytesMut;
use hyper::HeaderMap;
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// Length from which a frame is not held back. h2 counts frames below 256 bytes, and lets longer ones make up for them.
const LARGE_BYTES_MIN: usize = 1 << 10;
/// Maximum number of streams with a backlog. Only a client that abandons streams without closing them reaches it.
const STREAMS_MAX: usize = 10_000;

/// The backlogs of a connection's streams.
#[derive(Clone, Default)]
pub(crate) struct Backlogs(Arc<Mutex<BacklogState>>);

/// # Invariants
/// * A stream in `held` is also in `due`, or h2 has received a frame of it after which its call has not yet reported that
///   it waits. So held bytes are always released while the call runs.
#[derive(Default)]
struct BacklogState {
    /// For each stream of which a small frame may wait in h2, the bytes that follow; fewer than [`LARGE_BYTES_MIN`].
    held: BTreeMap<u32, Vec<u8>>,
    /// The streams whose calls wait for their held bytes.
    due: BTreeSet<u32>,
    connection: Option<Waker>,
}

impl Backlogs {
    /// Returns whether a frame is to be passed on, after the bytes that this call appends. If not, it keeps the payload.
    pub(super) fn admit(&self, head: FrameHead, payload: &[u8], output: &mut BytesMut) -> bool {
        if !matches!(head.kind, DATA | HEADERS | RST_STREAM) {
            return true;
        }
        let held = &mut self.0.lock().held;
        let is_small = head.kind == DATA && head.flags == 0 && (1..LARGE_BYTES_MIN).contains(&payload.len());
        let has_room = held.len() < STREAMS_MAX;
        match (held.entry(head.stream), is_small) {
            (Entry::Occupied(mut bytes), true) => {
                bytes.get_mut().extend_from_slice(payload);
                if bytes.get().len() >= LARGE_BYTES_MIN {
                    flush(head.stream, bytes.get_mut(), output);
                }
                return false;
            }
            (Entry::Occupied(bytes), false) => flush(head.stream, &mut bytes.remove(), output),
            (Entry::Vacant(bytes), true) if has_room => drop(bytes.insert(Vec::new())),
            (Entry::Vacant(_), _) => {}
        }
        true
    }

    /// Appends the bytes for which calls wait. `connection` is woken when there are more.
    pub(super) fn release(&self, connection: &Waker, output: &mut BytesMut) {
        let state = &mut *self.0.lock();
        for stream in std::mem::take(&mut state.due) {
            if let Some(bytes) = state.held.get_mut(&stream) {
                flush(stream, bytes, output);
            }
        }
        if state.connection.as_ref().is_none_or(|waker| !waker.will_wake(connection)) {
            state.connection = Some(connection.clone());
        }
    }

    /// Returns the handle of a request of HTTP/2.
    pub(crate) fn progress_of(&self, headers: &HeaderMap) -> Option<BodyProgress> {
        // The client may have sent a field of this name too.
        let stream = headers.get_all(STREAM_FIELD).iter().next_back()?.to_str().ok()?.parse().ok()?;
        Some(BodyProgress { backlogs: self.clone(), stream })
    }
}

fn flush(stream: u32, bytes: &mut Vec<u8>, output: &mut BytesMut) {
    if !bytes.is_empty() {
        FrameHead { kind: DATA, flags: 0, stream }.write(&std::mem::take(bytes), output);
    }
}

/// The handle by which the reader of a request's body receives the bytes that were held back.
pub(crate) struct BodyProgress {
    backlogs: Backlogs,
    stream: u32,
}

impl BodyProgress {
    /// Reports that h2 has no further frame of the body.
    pub(crate) fn report_drained(&self) {
        let state = &mut *self.backlogs.0.lock();
        let Entry::Occupied(bytes) = state.held.entry(self.stream) else { return };
        if bytes.get().is_empty() {
            bytes.remove();
        } else if state.due.insert(self.stream) {
            state.connection.iter().for_each(Waker::wake_by_ref);
        }
    }
}

impl Drop for BodyProgress {
    /// Held bytes count against the connection's window until h2 has seen them.
    fn drop(&mut self) {
        self.report_drained();
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::{END_STREAM, HEAD_BYTES};
    use super::*;

    const SMALL: FrameHead = FrameHead { kind: DATA, flags: 0, stream: 1 };

    #[test]
    fn call_that_keeps_up_gets_each_frame_at_once() {
        let backlogs = Backlogs::default();
        let progress = BodyProgress { backlogs: backlogs.clone(), stream: 1 };
        for _ in 0..3 {
            assert!(backlogs.admit(SMALL, b"a", &mut BytesMut::new()));
            progress.report_drained();
        }
    }

    #[test]
    fn frames_behind_a_waiting_one_are_joined() {
        let backlogs = Backlogs::default();
        let mut output = BytesMut::new();
        let passed = (0..LARGE_BYTES_MIN + 3).filter(|_| backlogs.admit(SMALL, b"a", &mut output)).count();
        assert_eq!(passed, 1);
        assert_eq!(output.split().len(), HEAD_BYTES + LARGE_BYTES_MIN);
        assert!(backlogs.admit(FrameHead { stream: 3, ..SMALL }, b"b", &mut output));

        backlogs.release(Waker::noop(), &mut output);
        assert!(output.is_empty());
        BodyProgress { backlogs: backlogs.clone(), stream: 1 }.report_drained();
        backlogs.release(Waker::noop(), &mut output);
        assert_eq!(&output[HEAD_BYTES..], b"aa");
    }

    #[test]
    fn held_bytes_precede_the_end_of_their_stream() {
        let backlogs = Backlogs::default();
        let mut output = BytesMut::new();
        assert_eq!([b"a", b"b"].map(|payload| backlogs.admit(SMALL, payload, &mut output)), [true, false]);
        assert!(backlogs.admit(FrameHead { flags: END_STREAM, ..SMALL }, b"c", &mut output));
        assert_eq!(&output[HEAD_BYTES..], b"b");
        assert!(backlogs.0.lock().held.is_empty());
    }
}
