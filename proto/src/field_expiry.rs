//! The one property of a Redis collection that nodes read: when the first field of a hash expires. Pure.

/// Start of a value that holds the root of a hash's tree.
const HASH_TREE: &[u8] = b"\xffshkv\x11";
/// Bytes of the root before the length of its header.
const ROOT_FIXED_BYTES: usize = 16;
/// Length of the header of a hash with expiring fields: four big-endian numbers, of which the second is read here.
const HEADER_BYTES: u8 = 32;

/// Returns the earliest expiry of a field if a value is a hash with such fields.
#[must_use]
pub fn first_field_expiry(value: &[u8]) -> Option<u64> {
    let header = value.strip_prefix(HASH_TREE)?.get(ROOT_FIXED_BYTES..)?.strip_prefix(&[HEADER_BYTES])?;
    let (numbers, _) = header.get(..HEADER_BYTES.into())?.as_chunks();
    Some(u64::from_be_bytes(numbers[1]))
}
