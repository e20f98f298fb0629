//! Drops the window updates of calls that start after a graceful shutdown has named its last call. Pure.
//!
//! h2 ignores the other frames of such a call, but takes that one for a protocol error. It then closes the connection
//! without the responses to earlier calls, whose writes take effect. gRPC's C library sends one with each call.

use super::frame::{ACK, FrameHead, GOAWAY, HEAD_BYTES, HEADERS, PING, WINDOW_UPDATE};
use bytes::Buf;

/// Bytes of the payload of a ping.
const PING_BYTES: usize = 8;

/// The stage of a graceful shutdown (RFC 9113, section 6.8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Serving,
    /// h2 has sent a `GOAWAY`. Its next ping belongs to that.
    Announced,
    /// The calls before the acknowledgement of this ping are the last that h2 serves.
    Pinged([u8; PING_BYTES]),
    Acknowledged,
}

/// The last call that h2 serves.
#[derive(Debug, Default)]
pub(super) struct LastCall {
    stream: u32,
    stage: Stage,
    /// The start of the frame that h2 is writing: its head, and the payload of a ping.
    sent_start: Vec<u8>,
    /// Bytes of the previous frame that h2 has yet to write.
    sent_rest_bytes: usize,
}

impl LastCall {
    /// Returns whether h2 must get a frame of the client.
    pub(super) fn admit(&mut self, head: FrameHead, payload: &[u8]) -> bool {
        match (head.kind, self.stage) {
            (WINDOW_UPDATE, Stage::Acknowledged) => return head.stream <= self.stream,
            (_, Stage::Acknowledged) => {}
            (HEADERS, _) => self.stream = self.stream.max(head.stream),
            (PING, Stage::Pinged(sent)) if head.flags & ACK != 0 && payload == sent => self.stage = Stage::Acknowledged,
            _ => {}
        }
        true
    }

    /// Follows the bytes that h2 has written, which can end anywhere within a frame.
    pub(super) fn record_sent(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && matches!(self.stage, Stage::Serving | Stage::Announced) {
            let skipped = self.sent_rest_bytes.min(bytes.len());
            self.sent_rest_bytes -= skipped;
            bytes.advance(skipped);
            self.sent_start.extend(bytes.split_off_first());
            let Some((head, payload)) = self.sent_start.split_first_chunk::<HEAD_BYTES>() else { continue };
            let (head, length) = FrameHead::parse(head);
            match (head.kind, self.stage) {
                (GOAWAY, _) => self.stage = Stage::Announced,
                (PING, Stage::Announced) if head.flags & ACK == 0 => {
                    self.stage = payload.try_into().map_or(Stage::Announced, Stage::Pinged);
                    continue;
                }
                _ => {}
            }
            self.sent_start.clear();
            self.sent_rest_bytes = length;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::DATA;
    use super::*;
    use bytes::BytesMut;

    #[test]
    fn ping_of_a_shutdown_is_learned_from_any_pieces() {
        let head = |kind, flags, stream| FrameHead { kind, flags, stream };
        let mut sent = BytesMut::new();
        head(PING, 0, 0).write(b"periodic", &mut sent);
        head(DATA, 0, 1).write(&[GOAWAY; 40], &mut sent);
        head(GOAWAY, 0, 0).write(&[0; 8], &mut sent);
        head(PING, ACK, 0).write(b"client's", &mut sent);
        head(PING, 0, 0).write(b"shutdown", &mut sent);
        head(DATA, 0, 1).write(b"", &mut sent);
        for piece_bytes in 1..=sent.len() {
            let mut last_call = LastCall::default();
            sent.chunks(piece_bytes).for_each(|piece| last_call.record_sent(piece));
            let admitted = [(b"periodic", 3), (b"shutdown", 5)].map(|(ping, stream)| {
                last_call.admit(head(PING, ACK, 0), ping);
                last_call.admit(head(HEADERS, 0, stream), b"");
                last_call.admit(head(WINDOW_UPDATE, 0, stream), b"")
            });
            assert_eq!(admitted, [true, false], "pieces of {piece_bytes}");
        }
    }
}
