//! Sends responses within the memory for them.

#![expect(clippy::disallowed_methods, reason = "starts a task for each large response")]

use crate::budget::Reservation;
use crate::messages::{Event, Message, WatchResponse};
use crate::payload::{Payload, unless_stalled};
use crate::status::Status;
use crate::transport::{Encoding, PREFIX_BYTES, Reply, grpc_status};
use bytes::Bytes;
use hyper::body::Frame;
use hyper::{Response, StatusCode};
use prost::Message as _;
use serde_json::json;
use shkv_net::budget::{Budget, FREE_BYTES};
use shkv_net::shared_encodings::SharedEncodings;
use shkv_net::task::boxed;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Number of messages that wait for a client that does not read, and the size above which one is charged.
const QUEUED_MAX: usize = 2;
const SMALL_BYTES_MAX: usize = FREE_BYTES / QUEUED_MAX;
/// The end of a streamed message of the gateway.
const JSON_END: &str = "}}\n";

/// The large events that watch streams are sending.
pub(crate) type EventEncodings = SharedEncodings<(Encoding, Vec<Event>)>;

impl Encoding {
    /// Returns the response with one message. A large one stays charged until it is sent. Cancelling `stalled` closes
    /// the connection.
    pub(crate) fn respond(
        self,
        message: &impl Message,
        memory: Reservation,
        stalled: &CancellationToken,
    ) -> Response<Reply> {
        let bytes = self.encode(message, false);
        let data = if bytes.len() <= FREE_BYTES {
            bytes.into()
        } else {
            let mut charge = memory.into_charge();
            charge.set(bytes.len());
            let budget = charge.budget().clone();
            let (data, sent) = Payload::large(vec![], charge.attach(bytes.into()), budget, stalled.clone());
            tokio::spawn(boxed(sent));
            data
        };
        let trailers = (self == Self::Grpc).then(|| grpc_status(&Ok(())));
        self.response(StatusCode::OK, Reply::Whole { data: Some(data), trailers })
    }

    /// Returns a response with a stream of messages.
    pub(crate) fn stream(self, budget: &Budget, stalled: &CancellationToken) -> (Outbox, Response<Reply>) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let outbox = Outbox { encoding: self, sender, budget: budget.clone(), stalled: stalled.clone() };
        (outbox, self.response(StatusCode::OK, Reply::Stream(receiver)))
    }

    /// Returns the end of a `WatchResponse`, from its events on.
    fn encode_events(self, events: &[Event]) -> Vec<u8> {
        let only_events = WatchResponse { events: events.to_vec(), ..WatchResponse::default() };
        match self {
            Self::Grpc => only_events.encode_to_vec(),
            Self::Gateway => {
                let mut text = self.encode(&only_events, false);
                text[0] = b','; // it continues the object
                text.extend(JSON_END[1..].bytes());
                text
            }
        }
    }

    /// Returns the start of a response without events, which `rest_bytes` of [`Encoding::encode_events`] complete.
    fn encode_start(self, response: &WatchResponse, rest_bytes: usize) -> Vec<u8> {
        let mut start = self.encode(response, true);
        match self {
            Self::Grpc => {
                let length = (start.len() - PREFIX_BYTES + rest_bytes) as u32;
                start[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
            }
            Self::Gateway => start.truncate(start.len() - JSON_END.len()),
        }
        start
    }
}

/// Sends the messages of a streamed response.
pub(crate) struct Outbox {
    encoding: Encoding,
    sender: mpsc::Sender<Frame<Payload>>,
    budget: Budget,
    stalled: CancellationToken,
}

impl Outbox {
    /// Queues a message. Waits for memory, and while the client does not read. Fails if it has ended the call.
    pub(crate) async fn send(&self, message: impl Message) -> Result<(), Status> {
        let bytes = message.encoded_len();
        if bytes <= SMALL_BYTES_MAX {
            let frame = Frame::data(self.encoding.encode(&message, true).into());
            drop(message);
            return self.sender.send(frame).await.map_err(|_| Status::STOPPED);
        }
        let sending = async {
            let mut charge = self.unless_closed(self.budget.acquire(bytes)).await?;
            let data = Bytes::from(self.encoding.encode(&message, true));
            charge.set(data.len());
            self.send_large(vec![], charge.attach(data)).await
        };
        Box::pin(sending).await
    }

    /// Like [`Outbox::send`], but shares the encoding of large events with other streams. The response needs a header.
    pub(crate) async fn send_events(&self, mut response: WatchResponse, shared: &EventEncodings) -> Result<(), Status> {
        let bytes = response.encoded_len();
        if bytes <= SMALL_BYTES_MAX {
            return self.send(response).await;
        }
        let sending = async {
            let source = (self.encoding, std::mem::take(&mut response.events));
            let events = shared.get(source, bytes, |(encoding, events)| encoding.encode_events(events));
            let events = self.unless_closed(events).await?;
            self.send_large(self.encoding.encode_start(&response, events.len()), events).await
        };
        Box::pin(sending).await
    }

    /// Waits until a large message is sent, so that a stream holds only one.
    async fn send_large(&self, start: Vec<u8>, rest: Bytes) -> Result<(), Status> {
        if self.encoding == Encoding::Grpc {
            return self.send_in_parts(&start, &rest).await;
        }
        let (data, sent) = Payload::large(start, rest, self.budget.clone(), self.stalled.clone());
        let queued = async { self.sender.send(Frame::data(data)).await.map_err(|_| Status::STOPPED) };
        tokio::join!(biased; queued, sent).0
    }

    /// Sends small copies, so that a call that is not read can end without the other calls of its connection.
    async fn send_in_parts(&self, start: &[u8], rest: &[u8]) -> Result<(), Status> {
        for part in start.chunks(SMALL_BYTES_MAX).chain(rest.chunks(SMALL_BYTES_MAX)) {
            let Some(place) = unless_stalled(&self.budget, self.sender.reserve()).await else {
                tracing::warn!("ending an etcd call whose client does not read, because others need the memory");
                return Err(Status::NOT_READ);
            };
            place.map_err(|_| Status::STOPPED)?.send(Frame::data(part.to_vec().into()));
        }
        Ok(())
    }

    async fn unless_closed<T>(&self, wait: impl Future<Output = T>) -> Result<T, Status> {
        tokio::select! { // waits for memory are cancel-safe
            biased;
            () = self.closed() => Err(Status::STOPPED),
            done = wait => Ok(done),
        }
    }

    /// Waits until the client has ended the call.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }

    /// Ends the response.
    pub(crate) async fn finish(self, result: Result<(), Status>) {
        let frame = match (self.encoding, result) {
            (Encoding::Grpc, result) => Frame::trailers(grpc_status(&result)),
            (Encoding::Gateway, Ok(())) => return,
            (Encoding::Gateway, Err(Status { code, text })) => {
                let (http_code, http_status) = (code.http().as_u16(), code.http().canonical_reason());
                let error = json!({ "grpc_code": code as u8, "http_code": http_code, "message": text, "http_status": http_status });
                Frame::data(format!("{}\n", json!({ "error": error })).into_bytes().into())
            }
        };
        let _ = self.sender.send(frame).await; // fails if the client has ended the call
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{KeyValue, ResponseHeader};

    #[test]
    fn start_and_shared_events_form_the_message() {
        let event = Event { kv: Some(KeyValue { key: "k".into(), ..KeyValue::default() }), ..Event::default() };
        let start = WatchResponse { header: Some(ResponseHeader::default()), watch_id: 3, ..WatchResponse::default() };
        let whole = WatchResponse { events: vec![event.clone(), event], ..start.clone() };
        for encoding in [Encoding::Grpc, Encoding::Gateway] {
            let events = encoding.encode_events(&whole.events);
            assert_eq!([encoding.encode_start(&start, events.len()), events].concat(), encoding.encode(&whole, true));
        }
    }
}
