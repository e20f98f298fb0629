//! Rows as reads return them.

use bytes::Bytes;

/// An owned copy of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnedRow {
    /// Revision of the write.
    pub version: u64,
    /// Expiry time in milliseconds since 1970, or [`NEVER`](shkv_proto::message::NEVER).
    pub expires: u64,
    /// The value.
    pub value: Bytes,
}

/// A row without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowHead {
    pub version: u64,
    pub expires: u64,
}

/// The result of `View::get_if_fast`: version, expiry time, and the value unless it was appended to the caller's buffer.
pub type FastGetResult = Option<(u64, u64, Option<Bytes>)>;

/// The result of a get: version and value of the row; `None` if it is missing.
pub type GetResult = Option<(u64, Bytes)>;
