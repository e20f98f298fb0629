//! Drops the window updates of calls that start after a graceful shutdown has named its last call. Pure.
//!
//! h2 ignores the other frames of such a call, but takes that one for a protocol error. It then closes the connection
//! without the responses to earlier calls, whose writes take effect. gRPC's C library sends one with each call.

use super::frame::{ACK, FrameHead, HEADERS, PING, WINDOW_UPDATE};

/// The payload of h2's ping at a shutdown. The calls before its acknowledgement are the last that h2 serves.
const SHUTDOWN_PING: &[u8] = b"\x0b\x7b\xa2\xf0\x8b\x9b\xfe\x54";

/// The last call that h2 serves.
#[derive(Debug, Default)]
pub(super) struct LastCall {
    stream: u32,
    is_final: bool,
}

impl LastCall {
    /// Returns whether h2 must get a frame.
    pub(super) fn admit(&mut self, head: FrameHead, payload: &[u8]) -> bool {
        match head.kind {
            HEADERS if !self.is_final => self.stream = self.stream.max(head.stream),
            PING if head.flags & ACK != 0 && payload == SHUTDOWN_PING => self.is_final = true,
            WINDOW_UPDATE => return !self.is_final || head.stream <= self.stream,
            _ => {}
        }
        true
    }
}
