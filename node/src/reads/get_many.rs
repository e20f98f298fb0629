//! Reads several rows of a shard in one request. Replies with the rows that are in memory, which includes the system's
//! cache. The client requests the other rows one by one, so that rows on a slow disk do not delay the rest.

use super::is_consistent;
use super::steps::check_count;
use crate::optimisation::Optimisation;
use crate::replica_view::{ReplicaView, read_failed};
use crate::reply::Reply;
use crate::rows::store::{disk_waits, has_large_rows, readers};
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::Frame;
use shkv_proto::codec;
use shkv_proto::message::{Consistency, Failure, GetMany, GetManyDone, GetManyRow};
use std::sync::Arc;

/// Handles a [`GetMany`]. Rows that cannot be returned at once are marked [`GetManyRow::Skipped`]. `values` is a scratch buffer.
pub fn get_many(shared: &Arc<Shared>, frame: &Frame, mut reply: Reply, values: &mut Vec<u8>) {
    match read(shared, frame, &mut reply.count, values) {
        Ok(done) if is_worth_loading(shared, frame, &done) && !readers::is_waiting() => {
            let shared = shared.clone();
            let frame = frame.clone();
            readers::submit(move || {
                load_skipped(&shared, &frame, &done);
                let mut values = Vec::new();
                let result = read(&shared, &frame, &mut reply.count, &mut values);
                respond(result, reply, &mut values);
            });
        }
        result => respond(result, reply, values),
    }
}

/// Returns whether a read of the file can replace the requests for the skipped rows.
pub(super) fn is_worth_loading(shared: &Shared, frame: &Frame, done: &GetManyDone) -> bool {
    let has_lease = |it: Arc<ReplicaView>| is_consistent(shared, &it, Consistency::Linearizable, it.term(), 0);
    done.rows.contains(&GetManyRow::Skipped)
        && !has_large_rows()
        && shared.replica_view(frame.header.shard).is_some_and(has_lease)
}

/// Caches the skipped rows, up to the first that waits for the disk or is too large for the response.
pub(super) fn load_skipped(shared: &Shared, frame: &Frame, done: &GetManyDone) {
    let Some(replica_view) = shared.replica_view(frame.header.shard) else { return };
    let head: GetMany<'_> = codec::decode_borrowed(&frame.head).expect("`read` has decoded it");
    for (key, _) in head.keys.iter().zip(&done.rows).filter(|(_, row)| **row == GetManyRow::Skipped) {
        let (lookup, has_waited) = disk_waits::observe(|| replica_view.get(key));
        if has_waited || !lookup.is_ok_and(|it| it.found.is_none_or(|row| row.value.len() <= TAIL_COPY_BYTES_MAX)) {
            break;
        }
    }
}

fn respond(result: Result<GetManyDone, Failure>, reply: Reply, values: &mut Vec<u8>) {
    match result {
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
