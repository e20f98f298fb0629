//! The frame: a fixed header, a bincode head, and a raw tail that needs no encoding.
//!
//! ```text
//! offset size
//!  0      4   length      bytes after this field
//!  4      4   check       low half of xxh3-64 over everything after this field
//!  8      1   version     of the protocol
//!  9      1   kind
//! 10      2   reserved    zero
//! 12      4   shard
//! 16      8   epoch       of the shard map that the sender routed by
//! 24      8   request     id that the response repeats
//! 32      4   deadline    remaining milliseconds, 0 = the receiver's default
//! 36      4   head length
//! 40      …   head, then tail
//! ```
//! All numbers are little-endian. This file performs no I/O.

use crate::hashing::frame_checksum;
use crate::ids::{Epoch, ShardId};
pub use crate::kind::Kind;
use crate::limits::{DEADLINE_MS_MAX, FRAME_BYTES_MAX, HEAD_BYTES_MAX};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::time::Duration;

/// Length of the header.
pub const HEADER_BYTES: usize = 40;
/// Newest protocol version that this build supports, and the one that it sends.
pub const VERSION: u8 = 1;
/// Oldest protocol version that this build supports.
pub const VERSION_MIN: u8 = 1;
/// Bytes of the header after the length field.
const HEADER_BYTES_AFTER_LENGTH: usize = HEADER_BYTES - 4;
/// Timeout of a request without a deadline.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Header of a frame, without its length fields and its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Type of the frame.
    pub kind: Kind,
    /// Protocol version of the body.
    pub version: u8,
    /// The addressed shard.
    pub shard: ShardId,
    /// Epoch of the map that the sender used for routing.
    pub epoch: Epoch,
    /// Chosen by the requesting side and repeated in the response.
    pub request: u64,
    /// Milliseconds until the requesting side stops waiting; 0 for the receiver's default.
    pub deadline_ms: u32,
}

impl Header {
    /// Creates a header of the current protocol version, without a shard.
    #[must_use]
    pub fn new(kind: Kind) -> Self {
        Self { kind, version: VERSION, shard: ShardId::UNROUTED, epoch: Epoch::NONE, request: 0, deadline_ms: 0 }
    }

    /// Returns the header of a response to this request.
    #[must_use]
    pub fn answer(&self, kind: Kind) -> Self {
        Self { kind, deadline_ms: 0, ..*self }
    }

    /// Returns the time for which the requesting side waits.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        match self.deadline_ms {
            0 => TIMEOUT_DEFAULT,
            ms => Duration::from_millis(ms.into()),
        }
    }

    /// Decodes the first bytes of a frame. Only the whole frame has a checksum.
    ///
    /// # Errors
    /// [`FrameError`] if a field is invalid.
    #[inline]
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let mut fields = &bytes[8..];
        let version = fields.get_u8();
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return Err(FrameError::Version(version));
        }
        let kind = Kind::from_number(fields.get_u8());
        let reserved = fields.get_u16_le();
        if reserved != 0 {
            return Err(FrameError::Reserved(reserved));
        }
        let shard = ShardId(fields.get_u32_le());
        let epoch = Epoch(fields.get_u64_le());
        let request = fields.get_u64_le();
        let deadline_ms = fields.get_u32_le();
        if deadline_ms > DEADLINE_MS_MAX {
            return Err(FrameError::Deadline(deadline_ms));
        }
        Ok(Self { kind, version, shard, epoch, request, deadline_ms })
    }
}

/// Protocol frame. Cloning it copies no bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The header.
    pub header: Header,
    /// The bincode-encoded message.
    pub head: Bytes,
    /// Raw bytes, such as values.
    pub tail: Bytes,
}

/// Error in the bytes of a frame. The connection cannot be used any more.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is too short for a header, or above the limit.
    #[error("frame length {length} is not between {HEADER_BYTES_AFTER_LENGTH} and {max}")]
    Length {
        /// The received length.
        length: usize,
        /// The current limit.
        max: usize,
    },
    /// The checksum does not match: the bytes were corrupted.
    #[error("frame check {found:08x} should be {expected:08x}")]
    Checksum {
        /// Checksum of the received bytes.
        expected: u32,
        /// Checksum in the header.
        found: u32,
    },
    /// The protocol version is not supported.
    #[error("protocol version {0} is not between {VERSION_MIN} and {VERSION}")]
    Version(u8),
    /// Reserved bytes are not zero.
    #[error("reserved bytes are {0:#06x}, not zero")]
    Reserved(u16),
    /// The head exceeds the frame or its own limit.
    #[error("head length {0} is over the frame's end or over {HEAD_BYTES_MAX}")]
    Head(usize),
    /// The deadline exceeds the limit.
    #[error("deadline is {0} ms; the limit is {DEADLINE_MS_MAX} ms")]
    Deadline(u32),
}

impl Frame {
    /// Creates a frame.
    #[must_use]
    pub fn new(header: Header, head: impl Into<Bytes>, tail: impl Into<Bytes>) -> Self {
        Self { header, head: head.into(), tail: tail.into() }
    }

    /// Returns the length of the encoded frame.
    #[must_use]
    pub fn wire_bytes(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.tail.len()
    }

    /// Returns whether the frame is within the limits that every receiver enforces.
    #[must_use]
    pub fn fits(&self) -> bool {
        self.wire_bytes() - 4 <= FRAME_BYTES_MAX && self.head.len() <= HEAD_BYTES_MAX
    }

    /// Appends the encoded frame to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        encode_parts(&self.header, &self.head, &self.tail, out);
    }

    /// Removes the first frame from `buffer`; returns `None` while it is incomplete. The frame shares the memory of `buffer`.
    ///
    /// # Errors
    /// [`FrameError`] as soon as the bytes cannot become a frame of at most `bytes_max` bytes.
    pub fn decode(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Self>, FrameError> {
        let Some(length) = peek_length(buffer, bytes_max)? else { return Ok(None) };
        if buffer.len() < 4 + length {
            return Ok(None);
        }
        let mut body = buffer.split_to(4 + length).freeze();
        let found = (&body[4..]).get_u32_le();
        let expected = frame_checksum(&body[8..]);
        if found != expected {
            return Err(FrameError::Checksum { expected, found });
        }
        let header = Header::decode(body.first_chunk().expect("the length was checked"))?;
        body.advance(HEADER_BYTES - 4);
        let head_bytes = body.get_u32_le() as usize;
        if head_bytes > body.len() || head_bytes > HEAD_BYTES_MAX {
            return Err(FrameError::Head(head_bytes));
        }
        let head = body.split_to(head_bytes);
        Ok(Some(Self { header, head, tail: body }))
    }
}

/// Appends the encoding of a frame, given as its parts.
pub fn encode_parts(header: &Header, head: &[u8], tail: &[u8], out: &mut BytesMut) {
    out.reserve(HEADER_BYTES + head.len() + tail.len());
    let start = out.len();
    out.put_slice(&encode_header(header, head.len(), tail.len()));
    out.put_slice(head);
    out.put_slice(tail);
    let checksum = frame_checksum(&out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the frame length in the first four bytes of `buffer`, or `None` if there are fewer.
///
/// # Errors
/// [`FrameError::Length`] if no valid frame has this length.
pub fn peek_length(buffer: &[u8], bytes_max: usize) -> Result<Option<usize>, FrameError> {
    let Some(bytes) = buffer.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_le_bytes(*bytes) as usize;
    if !(HEADER_BYTES_AFTER_LENGTH..=bytes_max).contains(&length) {
        return Err(FrameError::Length { length, max: bytes_max });
    }
    Ok(Some(length))
}

fn encode_header(header: &Header, head: usize, tail: usize) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    let mut fields = &mut bytes[..];
    fields.put_u32_le((HEADER_BYTES_AFTER_LENGTH + head + tail) as u32);
    fields.put_u32_le(0); // checksum; the caller fills it in once the body is written
    fields.put_u8(header.version);
    fields.put_u8(header.kind as u8);
    fields.put_u16_le(0);
    fields.put_u32_le(header.shard.0);
    fields.put_u64_le(header.epoch.0);
    fields.put_u64_le(header.request);
    fields.put_u32_le(header.deadline_ms);
    fields.put_u32_le(head as u32);
    bytes
}
