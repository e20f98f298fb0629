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
use shkv_proto::message::{Consistency, Failure, GetMany, GetManyRow};

/// Handles a [`GetMany`]. Rows that cannot be returned at once are marked [`GetManyRow::Skipped`]. `values` is a scratch buffer.
pub fn get_many(shared: &Shared, frame: &Frame, mut reply: Reply, values: &mut Vec<u8>) {
    let head: GetMany<'_> = match codec::decode_borrowed(&frame.head) {
        Ok(head) => head,
        Err(error) => return reply.failed(&Failure::malformed(&error)),
    };
    if let Err(failure) = check_count(head.keys.len()) {
        return reply.failed(&failure);
    }
    reply.count = head.keys.len() as u32;
    let epoch = shared.epoch();
    let Some(replica_view) = shared.replica_view(frame.header.shard) else {
        return reply.failed(&Failure::WrongShard { epoch });
    };
    if let Err(failure) = head.keys.iter().try_for_each(|key| replica_view.check_owns_key(head.keyspace, key, epoch)) {
        return reply.failed(&failure);
    }
    let term = replica_view.term();
    let mut done = match replica_view.get_many_in_memory(&head.keys, values) {
        Ok(done) => done,
        Err(error) => return reply.failed(&read_failed(&error)),
    };
    if !Optimisation::GetMany.is_on()
        || !is_consistent(shared, &replica_view, Consistency::Linearizable, term, done.revision)
    {
        done.rows.fill(GetManyRow::Skipped);
        return reply.done(&done);
    }
    if let Err(failure) = replica_view.check_fence(frame.header.epoch) {
        return reply.failed(&failure);
    }
    #[cfg(debug_assertions)]
    faults::served_read(replica_view.shard, replica_view.replica, Consistency::Linearizable, faults::now_ms());
    if values.len() <= TAIL_COPY_BYTES_MAX {
        reply.done_copied(&done, values);
    } else {
        reply.rows(&done, std::mem::take(values).into());
    }
}
