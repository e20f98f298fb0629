//! Limits the memory of responses that clients have not read yet, over all connections of the process. Otherwise thousands of slow readers
//! could exhaust the memory.
//!
//! Every response larger than [`FREE_BYTES`] is charged until its last byte has been sent or the connection is closed:
//! * Data that can be read again, such as a value or a page of a long response, is dropped if memory is exhausted, and read again
//!   when memory is free ([`ResponseBudget::read_budgeted`]).
//! * A response that is assembled from many rows acquires memory as it grows, and fails immediately if none is left ([`BudgetedText`]).
//! * Any other response acquires memory for its full size or is refused ([`ResponseBudget::admit`]).
//!
//! A request that waits for memory holds none, so requests cannot deadlock. Only responses that are being sent hold memory while they wait,
//! and [`super::timeouts`] closes connections whose clients do not read.

use crate::serve::response::{ErrorFormat, json_bytes};
use axum::body::{Body, HttpBody};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use serde::Serialize;
use shkv_net::budget::{Budget, Charge, FREE_BYTES};
use shkv_net::member;
use shkv_net::memory::Pool;
use shkv_proto::message::Failure;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::{Instant, timeout_at};

/// Responses to completed writes have an additional reserve of 1/`WRITE_RESERVE_DIVISOR` of the budget, because such writes can no longer
/// be refused. The reserve is used when the budget is exhausted.
const WRITE_RESERVE_DIVISOR: usize = 4;
/// Size from which a chunk of a [`BudgetedText`] is closed. It is just below 64 KiB, where the buffer would usually double.
const CHUNK_BYTES: usize = 56 << 10;

/// The memory budget for responses, shared by all listeners of a process.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    budget: Budget,
    /// The reserve for completed writes.
    write_reserve: Budget,
}

/// Marks a response whose body is charged already.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IsCharged;

fn exhausted() -> Failure {
    let text = "too many large responses are still unread by clients: read them, request less at once, or retry later";
    Failure::Busy { retry_after_ms: 1_000, text: text.into() }
}

impl ResponseBudget {
    /// Creates a budget of this size.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let budget = |bytes| member::new_budget(Pool::HttpResponses.name(), bytes);
        Self { budget: budget(bytes_max), write_reserve: budget(bytes_max / WRITE_RESERVE_DIVISOR) }
    }

    /// Returns the budget without the reserve. While it is scarce, clients that do not read are disconnected early.
    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Charges a response. That to a completed write can use the reserve.
    fn try_acquire(&self, bytes: usize, is_completed_write: bool) -> Result<Charge, Failure> {
        match self.budget.try_acquire(bytes) {
            Some(charge) => Ok(charge),
            None if is_completed_write => self.write_reserve.try_acquire(bytes).ok_or_else(|| {
                Failure::unknown("no memory for the response: too many large responses are still unread by clients")
            }),
            None => Err(exhausted()),
        }
    }

    /// Calls `read` and charges the bytes that it returns. If there is not enough memory, drops the result, waits for memory
    /// and calls `read` again.
    ///
    /// # Errors
    /// The error of `read`, or [`Failure::Busy`] if there was not enough memory before the deadline.
    pub(crate) async fn read_budgeted<T, E, F>(&self, deadline: Instant, read: impl Fn() -> F) -> Result<(Bytes, T), E>
    where
        E: From<Failure>,
        F: Future<Output = Result<(Bytes, T), E>>,
    {
        let mut charge = self.budget.charge();
        loop {
            let (bytes, value) = read().await?;
            let needed = bytes.len();
            if needed <= FREE_BYTES {
                return Ok((bytes, value));
            }
            if charge.try_set(needed) {
                return Ok((charge.attach(bytes), value));
            }
            drop((bytes, value, charge));
            charge = timeout_at(deadline, self.budget.acquire(needed)).await.map_err(|_| exhausted())?;
        }
    }

    /// Charges a value, without waiting. For responses with many values.
    ///
    /// # Errors
    /// [`Failure::Busy`] if there is not enough memory.
    pub(crate) fn attach(&self, value: Bytes) -> Result<Bytes, Failure> {
        if value.len() <= FREE_BYTES { Ok(value) } else { Ok(self.try_acquire(value.len(), false)?.attach(value)) }
    }

    /// Returns an empty response text.
    pub(crate) fn text(&self) -> BudgetedText {
        BudgetedText { budget: self.clone(), is_completed_write: false, chunks: VecDeque::new(), open: Vec::new() }
    }

    /// Acquires memory for a complete response, or replaces it by an error. If the request may have changed something, the error reports an
    /// unknown outcome.
    pub(crate) fn admit(&self, method: &Method, error_format: ErrorFormat, mut answer: Response) -> Response {
        let bytes = answer.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        if bytes <= FREE_BYTES || answer.extensions().get::<IsCharged>().is_some() {
            return answer;
        }
        match self.try_acquire(bytes, !method.is_safe()) {
            Ok(charge) => {
                answer.extensions_mut().insert(IsCharged);
                answer.map(|body| Body::new(AdmittedBody { body, charge }))
            }
            Err(failure) => error_format.failure(&failure),
        }
    }
}

/// A body that is charged with its full size. Each chunk takes its share of the charge, and returns it once it is sent.
struct AdmittedBody {
    body: Body,
    charge: Charge,
}

impl HttpBody for AdmittedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        polled.map_ok(|frame| frame.map_data(|bytes| self.charge.split(bytes.len()).attach(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response text that is completed before it is sent, so that an error can still change the status code. All chunks except the open one
/// are charged.
#[derive(Debug)]
pub(crate) struct BudgetedText {
    budget: ResponseBudget,
    /// Whether the response is for a write that may have been applied.
    is_completed_write: bool,
    /// Closed chunks, with their charges.
    chunks: VecDeque<Bytes>,
    /// The open chunk; shorter than [`CHUNK_BYTES`] between calls.
    open: Vec<u8>,
}

impl BudgetedText {
    /// Sets whether the response is for a write that may have been applied. If memory is exhausted, the error then reports an unknown
    /// outcome.
    pub(crate) fn for_completed_write(self, is_completed_write: bool) -> Self {
        Self { is_completed_write, ..self }
    }

    /// Returns whether nothing has been written.
    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.open.is_empty()
    }

    /// Appends text.
    ///
    /// # Errors
    /// [`Failure`] if there is not enough memory.
    pub(crate) fn push(&mut self, text: &str) -> Result<(), Failure> {
        self.open.extend_from_slice(text.as_bytes());
        self.close_if_long()
    }

    /// Appends a value as JSON.
    ///
    /// # Errors
    /// [`Failure`] if there is not enough memory.
    pub(crate) fn json<T: Serialize>(&mut self, value: &T) -> Result<(), Failure> {
        serde_json::to_writer(&mut self.open, value)
            .map_err(|error| Failure::Busy { retry_after_ms: 0, text: format!("cannot encode as JSON: {error}") })?;
        self.close_if_long()
    }

    fn close_if_long(&mut self) -> Result<(), Failure> {
        if self.open.len() >= CHUNK_BYTES { self.close() } else { Ok(()) }
    }

    fn close(&mut self) -> Result<(), Failure> {
        if self.open.is_empty() {
            return Ok(());
        }
        if self.open.capacity() > self.open.len() / 4 * 5 {
            self.open.shrink_to_fit();
        }
        let charge = self.budget.try_acquire(self.open.capacity(), self.is_completed_write)?;
        self.chunks.push_back(charge.attach(std::mem::take(&mut self.open).into()));
        Ok(())
    }

    /// Returns the response with this text as its body.
    pub(crate) fn answer(mut self, status: StatusCode) -> Response {
        self.chunks.push_back(self.open.into());
        let bytes = self.chunks.iter().map(Bytes::len).sum();
        let mut answer = json_bytes(status, Body::new(TextBody { chunks: self.chunks, bytes }));
        answer.extensions_mut().insert(IsCharged);
        answer
    }
}

/// The body of a completed [`BudgetedText`].
struct TextBody {
    chunks: VecDeque<Bytes>,
    bytes: usize,
}

impl HttpBody for TextBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let chunk = self.chunks.pop_front();
        self.bytes -= chunk.as_ref().map_or(0, Bytes::len);
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes as u64)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock")]
mod tests {
    use super::*;
    use axum::body::to_bytes;
    use axum::http::header;
    use std::time::Duration;

    const BUDGET_KIB_MAX: usize = 256 << 10;

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(20)
    }

    async fn value(budget: &ResponseBudget, deadline: Instant) -> Result<Bytes, Failure> {
        let read = || async { Ok((Bytes::from(vec![7; 16 << 20]), ())) };
        budget.read_budgeted(deadline, read).await.map(|(value, ())| value)
    }

    #[tokio::test]
    async fn unread_values_exhaust_the_budget() {
        let budget = ResponseBudget::new(BUDGET_KIB_MAX << 10);
        let mut taken = Vec::new();
        while let Ok(value) = value(&budget, Instant::now()).await {
            taken.push(value);
        }
        assert!(taken.len() == 16 && budget.budget.is_scarce());
        let (next, ()) = tokio::join!(value(&budget, soon()), async { drop(taken.pop()) });
        taken.push(next.unwrap());
        assert!(budget.attach(Bytes::from(vec![7; 1 << 20])).is_err());
        assert_eq!(budget.attach(Bytes::from_static(b"small")).unwrap(), "small");
        drop(taken);
        assert!(!budget.budget.is_scarce());
    }

    #[tokio::test]
    async fn response_text_is_limited_by_budget() {
        const KIB_MAX: usize = 32 << 10;
        let budget = ResponseBudget::new(KIB_MAX << 10);
        let row = "r".repeat(100 << 10);
        let mut texts = Vec::new();
        let refused = 'all: loop {
            let mut text = budget.text();
            for _ in 0..100 {
                if let Err(failure) = text.json(&row) {
                    break 'all failure;
                }
            }
            texts.push(text);
        };
        assert!(matches!(refused, Failure::Busy { .. }), "{refused}");
        let bytes: usize = texts.iter().flat_map(|text| &text.chunks).map(Bytes::len).sum();
        assert!(bytes <= KIB_MAX << 10 && bytes > KIB_MAX << 9, "{} MiB", bytes >> 20);
        // A response holds its memory until it has been read.
        let complete = texts.pop().unwrap();
        texts.clear();
        let used = budget.budget.used();
        let answer = complete.answer(StatusCode::OK);
        assert_eq!(answer.body().size_hint().exact(), Some(100 * (row.len() as u64 + 2)));
        let body = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
        assert!(used > 0 && budget.budget.used() == 0);
        assert!(body.starts_with(b"\"rr") && body.len() == 100 * (row.len() + 2));
    }

    #[tokio::test]
    async fn response_is_admitted_or_refused_by_budget() {
        let budget = ResponseBudget::new(BUDGET_KIB_MAX << 10);
        let long = || json_bytes(StatusCode::OK, vec![b' '; 1 << 20]);
        let answer = budget.admit(&Method::GET, ErrorFormat::Own, long());
        assert_eq!((answer.status(), budget.budget.used()), (StatusCode::OK, 1 << 20));
        let body = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
        assert_eq!(body.len(), 1 << 20);
        drop(body);
        assert_eq!(budget.budget.used(), 0);
        let _all = budget.try_acquire(BUDGET_KIB_MAX << 10, false).unwrap();
        let mut done = budget.text().for_completed_write(true);
        let refused = (0..100).find_map(|_| done.json(&"r".repeat(1 << 20)).err());
        assert!(matches!(refused, Some(Failure::Unknown { .. })), "{refused:?}");
        for (method, code) in [(Method::GET, "\"unavailable\""), (Method::PUT, "\"unknown_outcome\"")] {
            let refused = budget.admit(&method, ErrorFormat::Own, long());
            assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert!(refused.headers().contains_key(header::RETRY_AFTER));
            let body = to_bytes(refused.into_body(), usize::MAX).await.unwrap();
            assert!(String::from_utf8_lossy(&body).contains(code), "{method}: {body:?}");
        }
        let small = budget.admit(&Method::GET, ErrorFormat::Own, json_bytes(StatusCode::OK, "[]"));
        assert_eq!(small.status(), StatusCode::OK);
    }
}
