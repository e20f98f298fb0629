//! Reads the requests of a native connection, within the member's [memory for requests](crate::intake).
//!
//! The client's deadline runs while a request waits for memory. After half of it the request is refused, and its
//! remaining bytes are discarded: if it started later, it would probably end with an unknown outcome.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::budget::FREE_BYTES;
use crate::flow_control::RETRY_AFTER_MS;
use crate::intake::{Held, Intake};
use crate::session::{FrameReader, SessionError};
use crate::tls::ReadHalf;
use bytes::BytesMut;
use shkv_proto::frame::HEADER_BYTES;
use shkv_proto::message::Failure;
use shkv_proto::{Frame, Header};
use tokio::time::{Instant, timeout_at};

/// The reading half of a connection at a server.
#[derive(Debug)]
pub struct RequestReader {
    reader: FrameReader<ReadHalf>,
    intake: Option<Intake>,
    /// When the incomplete request has started to wait for memory.
    waiting_since: Option<Instant>,
    /// Bytes of a refused request that have not arrived yet.
    refused_bytes: usize,
}

impl RequestReader {
    /// Creates a reader whose large frames are charged for as long as their heads exist.
    #[must_use]
    pub fn charged(reader: FrameReader<ReadHalf>) -> Self {
        Self { intake: Some(Intake::default()), ..Self::uncharged(reader) }
    }

    /// Creates a reader that never waits for memory.
    #[must_use]
    pub fn uncharged(reader: FrameReader<ReadHalf>) -> Self {
        Self { reader, intake: None, waiting_since: None, refused_bytes: 0 }
    }

    /// Like [`FrameReader::next_batch`]. `refuse` must respond to a request that has found no memory. Cancel-safe.
    ///
    /// # Errors
    /// [`SessionError`]; the connection cannot be used any more.
    pub async fn next_batch(
        &mut self,
        frames: &mut Vec<Frame>,
        refuse: impl Fn(Header, &Failure),
    ) -> Result<bool, SessionError> {
        let Self { reader, intake, waiting_since, refused_bytes } = self;
        let Some(intake) = intake else { return reader.next_batch(frames).await };
        loop {
            reader.decode(frames)?;
            frames.iter_mut().for_each(|frame| intake.pass_to(frame));
            intake.hold(Held { incomplete_bytes: reader.buffer.len(), complete_bytes: 0 });
            if let Some(Frame { header, .. }) = frames.first_mut() {
                if let Some(since) = waiting_since.take() {
                    header.deadline_ms = header.timeout().saturating_sub(since.elapsed()).as_millis().max(1) as u32;
                }
                return Ok(true);
            }
            let bytes_max = if *refused_bytes > 0 {
                FREE_BYTES.min(*refused_bytes)
            } else if !intake.must_wait() {
                intake.read_bytes_max()
            } else if let Some(header) = reader.buffer.first_chunk() {
                let header = Header::decode(header)?;
                let until = *waiting_since.get_or_insert_with(Instant::now) + header.timeout() / 2;
                let waited = timeout_at(until, intake.make_room(&reader.stream)).await;
                reader.partial_since = None; // the wait was not the peer's fault
                let Ok(has_room) = waited else {
                    *refused_bytes = reader.missing_bytes()?;
                    *waiting_since = None;
                    reader.buffer = BytesMut::new();
                    refuse(header, &no_memory());
                    continue;
                };
                has_room?;
                intake.read_bytes_max()
            } else {
                HEADER_BYTES - reader.buffer.len() // the wait needs its deadline
            };
            let read = intake.read(reader.read(bytes_max)).await?;
            if read == 0 {
                return Ok(false);
            }
            if *refused_bytes > 0 {
                *refused_bytes -= read;
                reader.buffer.clear();
            }
        }
    }
}

fn no_memory() -> Failure {
    let text = "other large requests use the member's memory; this one was not started".into();
    Failure::Busy { retry_after_ms: RETRY_AFTER_MS, text }
}
