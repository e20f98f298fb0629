//! Reads several rows of a shard in one request. Replies at once with the rows that can be read without delay. The client requests the
//! other rows one by one, so that a row that must be read from a slow disk does not delay the rest.

use super::is_consistent;
use super::steps::check_count;
use crate::optimisation::Optimisation;
use crate::replica_view::read_failed;
use crate::reply::Reply;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::Frame;
use shkv_proto::codec;
use shkv_proto::message::{Consistency, Failure, GetMany, GetManyDone, GetManyRow};

/// Handles a [`GetMany`]. Rows that cannot be returned at once are marked [`GetManyRow::Skipped`]. `values` is a scratch buffer.
pub fn get_many(shared: &Shared, frame: &Frame, mut reply: Reply, values: &mut Vec<u8>) {
    match read(shared, frame, &mut reply.count, values) {
        Err(failure) => reply.failed(&failure),
        Ok(done) if values.len() <= TAIL_COPY_BYTES_MAX => reply.done_copied(&done, values),
        Ok(done) => reply.rows(&done, std::mem::take(values).into()),
    }
}

/// Returns the head of the response, and replaces `values` by its tail. Sets `count` to the number of keys.
#[inline]
pub(super) fn read(
    shared: &Shared,
    frame: &Frame,
    count: &mut u32,
    values: &mut Vec<u8>,
) -> Result<GetManyDone, Failure> {
    let head: GetMany<'_> = codec::decode_borrowed(&frame.head).map_err(|error| Failure::malformed(&error))?;
    check_count(head.keys.len())?;
    *count = head.keys.len() as u32;
    let epoch = shared.epoch();
    let replica_view = shared.replica_view(frame.header.shard).ok_or(Failure::WrongShard { epoch })?;
    head.keys.iter().try_for_each(|key| replica_view.check_owns_key(head.keyspace, key, epoch))?;
    let term = replica_view.term();
    let mut done = replica_view.get_many_in_memory(&head.keys, values).map_err(|error| read_failed(&error))?;
    if !Optimisation::GetMany.is_on()
        || !is_consistent(shared, &replica_view, Consistency::Linearizable, term, done.revision)
    {
        done.rows.fill(GetManyRow::Skipped);
        values.clear();
        return Ok(done);
    }
    replica_view.check_fence(frame.header.epoch)?;
    #[cfg(debug_assertions)]
    faults::served_read(replica_view.shard, replica_view.replica, Consistency::Linearizable, faults::now_ms());
    Ok(done)
}
