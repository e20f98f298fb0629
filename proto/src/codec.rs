//! Encoding of message heads: bincode 2 with `standard()` (little-endian, variable-length integers) and a size limit.
//!
//! This is the only file of the workspace that names bincode. Encoded types must not be recursive, because a small message could then
//! overflow the stack, and must not contain sequences of zero-sized elements, because a small message could then claim billions of them.
//! Enums and structs are append-only, because bincode encodes a variant as its index and a field by its position.

use crate::limits::{HEAD_BYTES_MAX, LARGE_BATCH_OPS_MAX};
use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::{Serialize, Serializer, de::DeserializeOwned};

/// Maximum size of the numbers, lengths and variants of a batch's operation, each at the full width of its type.
const OP_NUMBER_BYTES_MAX: usize = 40;
/// The decoder's limit, which bounds the memory of a result. It counts numbers at their full width, whereas the encoder
/// counts the few bytes that they take in a head. So it has room for the largest batch's numbers.
const DECODED_BYTES_MAX: usize = HEAD_BYTES_MAX + LARGE_BATCH_OPS_MAX * OP_NUMBER_BYTES_MAX;
/// The decoder's limit before [`crate::Feature::FullHeads`], less what a coordinator adds to a batch.
const NARROW_BYTES_MAX: usize = HEAD_BYTES_MAX - (64 << 10);

const CONFIG: Configuration<LittleEndian, Varint, Limit<DECODED_BYTES_MAX>> = bincode::config::standard().with_limit();

/// Error of encoding or decoding a value.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes are not a value of the expected type.
    #[error("malformed body: {0}")]
    Malformed(String),
    /// The value is followed by further bytes.
    #[error("malformed body: {extra} bytes after its end")]
    Trailing {
        /// Number of bytes after the value.
        extra: usize,
    },
    /// The value exceeds the size limit of a head.
    #[error("the head is {bytes} bytes; the limit is {HEAD_BYTES_MAX}")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// [`CodecError::TooLarge`] above [`HEAD_BYTES_MAX`]; `out` is then unchanged.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
    encode_within(value, HEAD_BYTES_MAX, out)
}

fn encode_within<T: Serialize + ?Sized>(value: &T, bytes_max: usize, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let before = out.len();
    let written = bincode::serde::encode_into_std_write(value, out, CONFIG)
        .map_err(|error| CodecError::Malformed(error.to_string()));
    match written {
        Ok(bytes) if bytes > bytes_max => {
            out.truncate(before);
            Err(CodecError::TooLarge { bytes })
        }
        Ok(_) => Ok(()),
        Err(error) => {
            out.truncate(before);
            Err(error)
        }
    }
}

/// Like [`encode`], for a stored record that may contain a whole head as bytes.
///
/// # Errors
/// [`CodecError::TooLarge`] above the decoder's limit.
pub fn encode_record<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::with_capacity(64);
    encode_within(value, DECODED_BYTES_MAX, &mut out)?;
    Ok(out)
}

/// Returns the encoding of `value`.
///
/// # Errors
/// [`CodecError::TooLarge`] above [`HEAD_BYTES_MAX`].
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::with_capacity(64);
    encode_into(value, &mut out)?;
    Ok(out)
}

/// Serializes a byte slice in one call. The derived [`Serialize`] gives the same encoding, but one byte at a time.
///
/// # Errors
/// Errors of the serializer.
pub fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Serializes a list of byte slices like [`as_bytes`].
///
/// # Errors
/// Errors of the serializer.
pub fn each_as_bytes<S: Serializer>(all: &[&[u8]], serializer: S) -> Result<S::Ok, S::Error> {
    struct AsBytes<'a>(&'a [u8]);
    impl Serialize for AsBytes<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            as_bytes(self.0, serializer)
        }
    }
    serializer.collect_seq(all.iter().map(|bytes| AsBytes(bytes)))
}

/// Decodes a value that fills `bytes` exactly.
///
/// # Errors
/// [`CodecError::Malformed`] or [`CodecError::Trailing`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = decode_prefix(bytes)?;
    check_consumed(value, used, bytes)
}

/// Decodes the value at the start of `bytes`, and returns it with its encoded length.
///
/// # Errors
/// [`CodecError::Malformed`].
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    bincode::serde::decode_from_slice(bytes, CONFIG).map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Decodes a value that fills `bytes` exactly. The value borrows from `bytes`.
///
/// # Errors
/// [`CodecError::Malformed`] or [`CodecError::Trailing`].
pub fn decode_borrowed<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    let (value, used) = decode_borrowed_prefix(bytes)?;
    check_consumed(value, used, bytes)
}

/// Decodes the value at the start of `bytes`, and returns it with its encoded length. The value borrows from `bytes`.
///
/// # Errors
/// [`CodecError::Malformed`].
pub fn decode_borrowed_prefix<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, usize), CodecError> {
    bincode::serde::borrow_decode_from_slice(bytes, CONFIG).map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Returns whether a member without [`Feature::FullHeads`](crate::Feature::FullHeads) can decode a head.
#[must_use]
pub fn is_narrow<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> bool {
    bincode::serde::borrow_decode_from_slice::<T, _>(bytes, CONFIG.with_limit::<NARROW_BYTES_MAX>()).is_ok()
}

fn check_consumed<T>(value: T, used: usize, bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.len() - used {
        0 => Ok(value),
        extra => Err(CodecError::Trailing { extra }),
    }
}
