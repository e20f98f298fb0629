//! Reads commands ahead while a client does not read its replies. Most clients write a whole pipeline before they read, so without this
//! both sides would wait for each other once the socket buffers are full.

use bytes::BytesMut;
use shkv_net::memory::Pool;
use shkv_net::outbox::Outbox;
use shkv_net::tls::ReadHalf;
use shkv_proto::limits::OUTBOX_BYTES_SOFT;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Unit in which memory is reserved.
const STEP_BYTES: usize = 1 << 20;
/// Maximum bytes that are read ahead on a connection.
const CONNECTION_BYTES_MAX: usize = 128 << 20;

/// The memory that the connections of a listener share, with a permit for each [`STEP_BYTES`].
#[derive(Debug)]
pub(crate) struct ReadAheadBudget(Arc<Semaphore>);

impl Default for ReadAheadBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(Pool::RedisPipelines.bytes() / STEP_BYTES)))
    }
}

/// The memory that a connection has reserved.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead(Vec<OwnedSemaphorePermit>);

impl ReadAhead {
    /// Reads into `buffer` until the outbox is below its soft limit. At a limit or at the end of the stream it only waits. Cancel-safe.
    pub(crate) async fn until_drained(
        &mut self,
        budget: &ReadAheadBudget,
        outbox: &Outbox,
        half: &mut ReadHalf,
        buffer: &mut BytesMut,
    ) -> io::Result<()> {
        let read = async {
            while buffer.len() < CONNECTION_BYTES_MAX {
                if buffer.len() >= self.0.len() * STEP_BYTES {
                    self.0.extend(budget.0.clone().acquire_owned().await);
                    continue;
                }
                let room = self.0.len() * STEP_BYTES - buffer.len();
                if buffer.capacity() == buffer.len() {
                    buffer.reserve(room.max(buffer.len() / 2)); // growing may copy the buffer
                }
                if (&mut *half).take(room as u64).read_buf(buffer).await? == 0 {
                    break;
                }
            }
            std::future::pending().await
        };
        tokio::select! { // cancel-safe: bytes that were read are in the buffer
            biased;
            () = outbox.drained_to(OUTBOX_BYTES_SOFT) => Ok(()),
            failed = read => failed,
        }
    }

    /// Frees the memory once `buffer` has no complete command left.
    pub(crate) fn release(&mut self, buffer: &mut BytesMut) {
        if !self.0.is_empty() {
            *buffer = BytesMut::from(&buffer[..]);
            self.0.clear();
        }
    }
}
