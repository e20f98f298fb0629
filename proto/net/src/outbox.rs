//! Write queue of a connection. Any task can append to it; one task writes everything that is queued with a single system call, so frames
//! that are queued at about the same time share the call.
//!
//! A [`Frame`] consists of a header, a head and a tail. Small tails are copied into the write buffer; large ones are queued without a copy.

use crate::response_budget::{self, PeerProgress};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::Serialize;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::frame::{Frame, HEADER_BYTES, Header, encode_parts};
use shkv_proto::hashing::frame_checksum;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;

/// Maximum length of a tail that is copied: up to this length, a copy is cheaper than a separate slice of a vectored write.
pub const TAIL_COPY_BYTES_MAX: usize = 16 << 10;
/// Capacity above which a buffer is freed after it was written.
const SPARE_BYTES_MAX: usize = 256 << 10;
/// Number of queued bytes at which a write starts without waiting for more frames. The peer can then work while more frames are encoded.
pub(crate) const WRITE_BYTES_MIN: usize = 8 << 10;

/// Bytes queued for a connection.
#[derive(Debug, Default)]
pub struct Outbox {
    queue: Mutex<Queue>,
    filled: Notify,
    drained: Notify,
    is_for_responses: bool,
    peer_progress: PeerProgress,
}

#[derive(Debug, Default)]
struct Queue {
    /// Buffers to write before `open`.
    pieces: VecDeque<Bytes>,
    /// Buffer to which small frames are appended.
    open: BytesMut,
    /// Number of bytes that are queued or being written.
    bytes: usize,
    closed: bool,
    /// Whether a write is in progress. The bytes being written have been taken out of `pieces` and `open`.
    writing: bool,
    /// Whether [`Outbox::hold_last_byte`] was called.
    is_holding: bool,
    /// The byte that follows `open`, and is not counted in `bytes`.
    held_byte: Option<u8>,
    /// Scratch buffer for encoding heads.
    head: Vec<u8>,
    /// This connection's share of the process-wide response budget, if it carries responses.
    budget: Option<response_budget::Share>,
}

impl Queue {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.count();
    }

    fn release_held_byte(&mut self) {
        if let Some(byte) = self.held_byte.take() {
            self.open.put_u8(byte);
            self.add(1);
        }
    }

    fn count(&mut self) {
        if let Some(budget) = &mut self.budget {
            budget.update(self.bytes);
        }
    }
}

impl Outbox {
    /// Creates an outbox for responses: [`Outbox::write_to`] fails if the peer stops reading them.
    #[must_use]
    pub fn for_responses() -> Self {
        let queue = Queue { budget: Some(response_budget::Share::default()), ..Queue::default() };
        Self { queue: Mutex::new(queue), is_for_responses: true, ..Self::default() }
    }

    /// Returns the record of why a peer that does not read has not stalled.
    pub fn peer_progress(&self) -> &PeerProgress {
        &self.peer_progress
    }

    /// Returns whether the response to a read may be queued. If not, respond with [`response_budget::exceeded`].
    pub fn has_room(&self, answer_bytes: usize) -> bool {
        response_budget::has_room(answer_bytes, || self.bytes())
    }

    /// Queues a frame. Drops it if the outbox is closed: the connection has failed, and its requests have ended.
    pub fn push(&self, frame: &Frame) {
        self.push_and_count(frame);
    }

    /// Queues a frame like [`Outbox::push`], and returns the number of queued bytes.
    pub(crate) fn push_and_count(&self, frame: &Frame) -> usize {
        let bytes = self.append(frame);
        if bytes == frame.wire_bytes() {
            self.filled.notify_one();
        }
        bytes
    }

    /// Queues a frame like [`Outbox::push`], but encodes the head directly into the write buffer. Copies the tail, so use it for tails up
    /// to [`TAIL_COPY_BYTES_MAX`].
    ///
    /// # Errors
    /// [`CodecError`]; nothing is queued then.
    pub fn push_head<T: Serialize + ?Sized>(&self, header: Header, head: &T, tail: &[u8]) -> Result<(), CodecError> {
        if self.append_head(header, head, tail)? {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Queues a frame like [`Outbox::push_head`], and writes it like [`Outbox::send`].
    ///
    /// # Errors
    /// [`CodecError`]; nothing is queued then.
    pub fn send_head<T: Serialize + ?Sized, W: AsyncWrite + Unpin>(
        &self,
        header: Header,
        head: &T,
        tail: &[u8],
        stream: &SharedStream<W>,
    ) -> Result<(), CodecError> {
        let was_empty = self.append_head(header, head, tail)?;
        self.write_or_wake(stream, was_empty);
        Ok(())
    }

    /// Queues a frame; returns whether the queue was empty and no write was in progress.
    fn append_head<T: Serialize + ?Sized>(&self, header: Header, head: &T, tail: &[u8]) -> Result<bool, CodecError> {
        let mut queue = self.queue.lock();
        let queue = &mut *queue;
        if queue.closed {
            return Ok(false);
        }
        queue.head.clear();
        codec::encode_into(head, &mut queue.head)?;
        let was_empty = queue.bytes == 0;
        queue.add(HEADER_BYTES + queue.head.len() + tail.len());
        encode_parts(&header, &queue.head, tail, &mut queue.open);
        if queue.head.capacity() > SPARE_BYTES_MAX {
            queue.head = Vec::new();
        }
        Ok(was_empty)
    }

    /// Queues a frame and writes the queue at once, like [`Outbox::flush`]. Wakes the writer task only if bytes are left. For callers that
    /// know that no other frames are about to follow.
    pub fn send<W: AsyncWrite + Unpin>(&self, frame: &Frame, stream: &SharedStream<W>) {
        let was_empty = self.append(frame) == frame.wire_bytes();
        self.write_or_wake(stream, was_empty);
    }

    fn write_or_wake<W: AsyncWrite + Unpin>(&self, stream: &SharedStream<W>, was_empty: bool) {
        if !self.try_write(stream) && was_empty {
            self.filled.notify_one();
        }
    }

    /// Queues a frame; returns the number of bytes that are queued or being written, or 0 if the outbox is closed.
    fn append(&self, frame: &Frame) -> usize {
        let mut queue = self.queue.lock();
        if queue.closed {
            return 0;
        }
        queue.add(frame.wire_bytes());
        if frame.tail.len() <= TAIL_COPY_BYTES_MAX {
            frame.encode(&mut queue.open);
        } else {
            let (front, checksum) = front_of(frame);
            let queue = &mut *queue;
            queue.open.extend_from_slice(&front[..4]);
            queue.open.extend_from_slice(&checksum.to_le_bytes());
            queue.open.extend_from_slice(&front[8..]);
            queue.pieces.push_back(queue.open.split().freeze());
            queue.pieces.push_back(frame.tail.clone());
        }
        queue.bytes
    }

    /// Writes the queue at once, for callers that know that no other frames are about to follow. Bytes that the stream does not accept are
    /// left to [`Outbox::write_to`]. Does nothing if a write is in progress, or if the queue holds an uncopied buffer or the rest of a
    /// partial write.
    pub fn flush<W: AsyncWrite + Unpin>(&self, stream: &SharedStream<W>) {
        self.try_write(stream); // if nothing is written here, the preceding push has already woken the writer task
    }

    /// Writes the queue without blocking, and wakes the writer task if bytes are left. Returns `false`, and does nothing, if a write is in
    /// progress, the queue is empty, or it contains separate pieces.
    fn try_write<W: AsyncWrite + Unpin>(&self, stream: &SharedStream<W>) -> bool {
        let mut open = {
            let mut queue = self.queue.lock();
            if queue.writing || !queue.pieces.is_empty() || queue.open.is_empty() {
                return false;
            }
            queue.writing = true;
            std::mem::take(&mut queue.open)
        };
        // No wake-up is needed when the stream becomes writable: the writer task is woken below, and polls it again.
        let mut context = Context::from_waker(Waker::noop());
        let written = match Pin::new(&mut *stream.0.lock()).poll_write(&mut context, &open) {
            Poll::Ready(Ok(written)) => written,
            Poll::Ready(Err(_)) | Poll::Pending => 0, // the writer task gets the same error
        };
        {
            let mut queue = self.queue.lock();
            if written < open.len() {
                queue.pieces.push_front(open.split_off(written).freeze());
            } else if queue.open.is_empty() && open.capacity() <= SPARE_BYTES_MAX {
                open.clear();
                queue.open = open;
            }
        }
        if self.written(written) {
            self.filled.notify_one(); // the writer task may have gone to sleep because a write was in progress
        }
        true
    }

    /// Queues the bytes that `write` appends to the buffer, for protocols that do not use [`Frame`]s. Does not wake the writer task: call
    /// [`Outbox::write_now`] or [`Outbox::wake`] after the last bytes.
    pub fn append_raw(&self, write: impl FnOnce(&mut BytesMut)) {
        let mut queue = self.queue.lock();
        if queue.closed {
            return;
        }
        let before = queue.open.len();
        let queue = &mut *queue;
        queue.open.extend(queue.held_byte.take());
        write(&mut queue.open);
        if queue.is_holding && queue.open.len() > before {
            queue.held_byte = queue.open.last().copied();
            queue.open.truncate(queue.open.len() - 1);
        }
        let added = queue.open.len().saturating_sub(before);
        queue.add(added);
    }

    /// Queues a large buffer like [`Outbox::append_raw`], without copying it.
    pub fn append_piece(&self, piece: Bytes) {
        let mut queue = self.queue.lock();
        if queue.closed {
            return;
        }
        queue.release_held_byte();
        queue.add(piece.len());
        let open = queue.open.split().freeze();
        queue.pieces.extend([open, piece].into_iter().filter(|piece| !piece.is_empty()));
    }

    /// From now on, holds back the last byte of each [`Outbox::append_raw`], until more bytes follow or the outbox is closed.
    pub fn hold_last_byte(&self) {
        self.queue.lock().is_holding = true;
    }

    /// Returns whether a byte is held back.
    pub fn has_held_byte(&self) -> bool {
        self.queue.lock().held_byte.is_some()
    }

    /// Writes the queue like [`Outbox::flush`], and wakes the writer task if bytes are left.
    pub fn write_now<W: AsyncWrite + Unpin>(&self, stream: &SharedStream<W>) {
        self.write_or_wake(stream, true);
    }

    /// Wakes the writer task.
    pub fn wake(&self) {
        self.filled.notify_one();
    }

    /// Returns the number of bytes that were not written yet.
    pub fn bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Closes the outbox: frames queued from now on are dropped, and [`Outbox::write_to`] returns when the queue is empty.
    pub fn close(&self) {
        let mut queue = self.queue.lock();
        queue.release_held_byte();
        queue.closed = true;
        drop(queue);
        self.filled.notify_one();
        self.drained.notify_waiters();
    }

    /// Closes the outbox, and frees what is queued. For a connection whose writer has ended.
    pub fn discard(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.pieces.clear();
        queue.held_byte = None;
        queue.open = BytesMut::new();
        queue.budget = None;
        drop(queue);
        self.drained.notify_waiters();
    }

    /// Returns whether frames are dropped instead of queued.
    pub fn is_closed(&self) -> bool {
        self.queue.lock().closed
    }

    /// Waits until at most `bytes` are queued, or the outbox is closed.
    pub async fn drained_to(&self, bytes: usize) {
        loop {
            let notified = self.drained.notified();
            {
                let queue = self.queue.lock();
                if queue.bytes <= bytes || queue.closed {
                    return;
                }
            }
            notified.await;
        }
    }

    /// Writes queued bytes until the outbox is closed and empty.
    ///
    /// # Errors
    /// The error of the stream, or `TimedOut` if the outbox carries responses and the peer stops reading. The outbox is then closed.
    pub async fn write_to<W: AsyncWrite + Unpin>(&self, stream: &mut W) -> io::Result<()> {
        let mut spare = BytesMut::new();
        loop {
            let taken = {
                let mut queue = self.queue.lock();
                let queue = &mut *queue;
                if queue.writing {
                    None // another thread is flushing, and wakes this task if bytes are left
                } else if queue.pieces.is_empty() && queue.open.is_empty() {
                    if queue.closed {
                        break;
                    }
                    None
                } else {
                    queue.writing = true;
                    let open = std::mem::replace(&mut queue.open, std::mem::take(&mut spare));
                    Some((std::mem::take(&mut queue.pieces), open))
                }
            };
            let Some((mut pieces, mut open)) = taken else {
                self.filled.notified().await;
                if self.bytes() < WRITE_BYTES_MIN {
                    tokio::task::yield_now().await; // lets other tasks queue their frames first, to share the write
                }
                continue;
            };
            let bytes = pieces.iter().map(Bytes::len).sum::<usize>() + open.len();
            let result = if pieces.is_empty() {
                self.write_open(stream, &open).await
            } else {
                pieces.push_back(open.split().freeze());
                self.write_pieces(stream, Pieces(pieces)).await
            };
            if result.is_err() {
                self.close();
                return result;
            }
            open.clear();
            if open.capacity() <= SPARE_BYTES_MAX {
                spare = open;
            }
            if self.written(bytes) {
                self.filled.notify_one(); // `push` does not wake this task while bytes are queued
            }
        }
        stream.shutdown().await
    }

    async fn write_open<W: AsyncWrite + Unpin>(&self, stream: &mut W, mut open: &[u8]) -> io::Result<()> {
        while !open.is_empty() {
            open = &open[self.written_by(stream.write(open)).await?..];
        }
        Ok(())
    }

    async fn write_pieces<W: AsyncWrite + Unpin>(&self, stream: &mut W, mut pieces: Pieces) -> io::Result<()> {
        while pieces.has_remaining() {
            self.written_by(stream.write_buf(&mut pieces)).await?;
        }
        Ok(())
    }

    async fn written_by(&self, write: impl Future<Output = io::Result<usize>>) -> io::Result<usize> {
        match if self.is_for_responses {
            response_budget::with_read_timeout(write, &self.peer_progress).await?
        } else {
            write.await?
        } {
            0 => Err(io::ErrorKind::WriteZero.into()),
            written => Ok(written),
        }
    }

    /// Records the end of a write of `bytes` bytes. Returns whether the writer task must run again: more bytes are queued, or the outbox
    /// is closed.
    fn written(&self, bytes: usize) -> bool {
        let mut queue = self.queue.lock();
        queue.writing = false;
        queue.bytes -= bytes;
        queue.count();
        let must_run = queue.bytes > 0 || queue.closed;
        drop(queue);
        self.drained.notify_waiters();
        must_run
    }
}

/// Stream that is written by [`Outbox::write_to`] in the writer task, and by [`Outbox::flush`] in other tasks.
#[derive(Debug)]
pub struct SharedStream<W>(Arc<Mutex<W>>);

impl<W> SharedStream<W> {
    /// Wraps a stream.
    pub fn new(stream: W) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    /// Calls `read` with the stream.
    pub fn inspect<T>(&self, read: impl FnOnce(&W) -> T) -> T {
        read(&self.0.lock())
    }
}

impl<W> Clone for SharedStream<W> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for SharedStream<W> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}

/// Returns the header and head of a frame whose tail is written separately, and the checksum of the whole frame.
fn front_of(frame: &Frame) -> (BytesMut, u32) {
    let without_tail = Frame { tail: Bytes::new(), ..frame.clone() };
    let mut front = BytesMut::with_capacity(HEADER_BYTES + frame.head.len());
    without_tail.encode(&mut front);
    let length = (frame.wire_bytes() - 4) as u32;
    front[..4].copy_from_slice(&length.to_le_bytes());
    (front.clone(), frame_checksum_of(&front[8..], &frame.tail))
}

fn frame_checksum_of(front: &[u8], tail: &[u8]) -> u32 {
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    hasher.update(front);
    hasher.update(tail);
    let checksum = hasher.digest() as u32;
    debug_assert!(!tail.is_empty() || checksum == frame_checksum(front));
    checksum
}

/// List of buffers that is written as one.
struct Pieces(VecDeque<Bytes>);

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.0.iter().find(|piece| !piece.is_empty()).map_or(&[], |piece| piece)
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(front) = self.0.front_mut() {
            let here = front.len().min(count);
            front.advance(here);
            count -= here;
            if !front.is_empty() {
                break;
            }
            self.0.pop_front();
        }
        assert_eq!(count, 0, "advanced beyond the end");
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slice, piece) in slices.iter_mut().zip(self.0.iter().filter(|piece| !piece.is_empty())) {
            *slice = IoSlice::new(piece);
            filled += 1;
        }
        filled
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests start tasks")]
mod tests;
