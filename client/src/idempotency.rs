//! Idempotency keys of the library's writes. Pure.

use crate::connection::{Request, RequestTarget};
use crate::{Batch, Change, Delete, Put, Txn};
use shkv_proto::hashing::key_hash;
use shkv_proto::idempotency::{KEY_BYTES_MAX, RequestKey};
use shkv_proto::message::{BatchOp, Consistency, Failure, RefusalCode};

/// Defines the method that sets the key.
macro_rules! with_key {
    ($type:ty, $example:literal, $($keyspace:ident).+) => {
        impl $type {
            /// Makes a repetition of the call take no further effect, and return the first result, also
            /// [`Error::Condition`](crate::Error::Condition). Any process can repeat it, for 30 minutes.
            ///
            /// The key has 1 to 255 bytes, and belongs to the rows that the call names. A different write of the same
            /// rows with the same key is refused; a write of other rows is independent of it.
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            #[doc = concat!("let write = client.", $example, ".idempotency_key(\"order-4711\");")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn idempotency_key(mut self, key: impl AsRef<[u8]>) -> Self {
                self.$($keyspace).+.idempotency_key = Some(key.as_ref().into());
                self
            }
        }
    };
}

with_key!(Put, "put(\"k\", \"v\")", keyspace);
with_key!(Delete, "delete(\"k\")", keyspace);
with_key!(Change, "change(\"paid\").add(10)", keyspace);
with_key!(Txn, "txn().put(\"order/4711\", \"\").add(\"orders\", 1)", keyspace);
with_key!(Batch, "batch().put(\"a\", \"1\").delete(\"b\")", txn.keyspace);

/// Returns the id of a write with a caller's key. Only the shards of a write know its key, so the hash includes the
/// rows: whether a key counts as used then does not depend on their placement.
pub(crate) fn request_key(key: &[u8], request: &Request<'_>) -> Result<RequestKey, Failure> {
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        let text = format!("the idempotency key is {} bytes; expected 1 to {KEY_BYTES_MAX}, such as a UUID", key.len());
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    let mut rows = match request.target {
        RequestTarget::Key(row) => vec![row],
        RequestTarget::Ops(ops) => ops.iter().map(BatchOp::key).collect(),
        RequestTarget::Range(_) | RequestTarget::Shard(_) | RequestTarget::Keyspaces(_) => vec![],
    };
    rows.sort_unstable();
    rows.dedup();
    let frame = request.frame(Consistency::Linearizable, None)?;
    let fingerprint = hash_of([&[request.kind as u8][..], &frame.head, &frame.tail]);
    Ok(RequestKey { hash: hash_of([key].into_iter().chain(rows)), fingerprint })
}

fn hash_of<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    key_hash(&Vec::from_iter(parts.into_iter().flat_map(|part| key_hash(part).to_le_bytes())))
}
