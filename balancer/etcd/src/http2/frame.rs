//! The head of an HTTP/2 frame (RFC 9113, section 4.1). Pure.

use bytes::{BufMut, BytesMut};

pub(super) const HEAD_BYTES: usize = 9;
/// The protocol's default, which every peer accepts.
pub(super) const PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// Values of [`FrameHead::kind`].
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

/// Bits of [`FrameHead::flags`].
pub(super) const ACK: u8 = 0x01;
pub(super) const END_STREAM: u8 = 0x01;
pub(super) const END_HEADERS: u8 = 0x04;
pub(super) const PADDED: u8 = 0x08;
pub(super) const PRIORITY: u8 = 0x20;

/// The head of a frame, without its length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FrameHead {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl FrameHead {
    /// Returns the head, and the length of the payload.
    pub(super) fn parse(bytes: &[u8; HEAD_BYTES]) -> (Self, usize) {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes;
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        (Self { kind, flags, stream }, u32::from_be_bytes([0, high, middle, low]) as usize)
    }

    /// Appends a frame with this head.
    pub(super) fn write(self, payload: &[u8], output: &mut BytesMut) {
        output.put_uint(payload.len() as u64, 3);
        output.put_slice(&[self.kind, self.flags]);
        output.put_u32(self.stream);
        output.put_slice(payload);
    }
}
