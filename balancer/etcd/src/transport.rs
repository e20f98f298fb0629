//! Messages in the bodies of HTTP requests and responses: framed protocol buffers for gRPC, JSON for the gateway.

use crate::budget::Reservation;
use crate::http2::BodyProgress;
use crate::messages::Message;
use crate::payload::Payload;
use crate::status::{Code, Status};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::{Value, json};
use shkv_proto::etcd;
use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum length of a request, as protocol buffers.
const REQUEST_BYTES_MAX: usize = etcd::VALUE_BYTES_MAX;
/// Maximum length of a request of a watch or of renewals, or of a call that needs no credentials.
const STREAM_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Time in which a client must send the request of a call that has only one.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
/// Length of a flag for compression and the length of the message, which precede each message in gRPC.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The form of a call's messages and errors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Encoding {
    Grpc,
    Gateway,
}

impl Encoding {
    /// Returns the encoding of a request with these headers.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let is_grpc = headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        if is_grpc { Self::Grpc } else { Self::Gateway }
    }

    pub(crate) fn encode(self, message: &impl Message, is_streamed: bool) -> Vec<u8> {
        if self == Self::Gateway {
            let (start, end) = if is_streamed { ("{\"result\":", "}\n") } else { ("", "") };
            let mut text = start.to_owned();
            message.write(&[], &mut text);
            return (text + end).into_bytes();
        }
        let length = message.encoded_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
        frame.put_u8(0);
        frame.put_u32(length as u32);
        message.encode(&mut frame).expect("a vector grows");
        frame
    }

    pub(crate) fn response(self, status: StatusCode, body: Reply) -> Response<Reply> {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let content_type = if self == Self::Grpc { "application/grpc" } else { "application/json" };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }

    /// Returns the response of a call that has failed.
    pub(crate) fn refuse(self, status: Status) -> Response<Reply> {
        if self == Self::Gateway {
            let body = json!({ "error": status.text, "code": status.code as u8, "message": status.text });
            return json_response(status.code.http(), &body);
        }
        let mut response = self.response(StatusCode::OK, Reply::Whole { data: None, trailers: None });
        response.headers_mut().extend(grpc_status(&Err(status)));
        response
    }
}

/// Returns a response with a JSON body.
pub(crate) fn json_response(status: StatusCode, body: &Value) -> Response<Reply> {
    Encoding::Gateway
        .response(status, Reply::Whole { data: Some(body.to_string().into_bytes().into()), trailers: None })
}

/// Returns the headers with which gRPC ends a call.
pub(crate) fn grpc_status(result: &Result<(), Status>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let Err(status) = result else {
        headers.insert(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        return headers;
    };
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    let text = utf8_percent_encode(&status.text, ESCAPED).to_string();
    headers.insert("grpc-status", (status.code as u16).into());
    headers.insert("grpc-message", text.try_into().expect("the text is escaped"));
    headers
}

/// The body of a response.
pub(crate) enum Reply {
    Whole { data: Option<Payload>, trailers: Option<HeaderMap> },
    Stream(mpsc::Receiver<Frame<Payload>>),
}

impl Body for Reply {
    type Data = Payload;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Payload>, !>>> {
        let frame = match self.get_mut() {
            Self::Whole { data, trailers } => {
                Poll::Ready(data.take().map(Frame::data).or_else(|| trailers.take().map(Frame::trailers)))
            }
            Self::Stream(receiver) => receiver.poll_recv(cx),
        };
        frame.map(|frame| frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Whole { data: None, trailers: None })
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole { data: Some(data), trailers: None } => SizeHint::with_exact(data.remaining() as u64),
            Self::Whole { .. } | Self::Stream(_) => SizeHint::default(),
        }
    }
}

/// Receives the messages of a request.
pub(crate) struct Inbox {
    encoding: Encoding,
    body: Incoming,
    progress: Option<BodyProgress>,
    /// Whether the client has announced gzip for its compressed messages.
    is_gzip: bool,
    /// Maximum length of a message after decompression.
    inflated_bytes_max: usize,
    buffer: BytesMut,
    reservation: Reservation,
}

impl Inbox {
    pub(crate) fn new(
        headers: &HeaderMap,
        body: Incoming,
        progress: Option<BodyProgress>,
        reservation: Reservation,
    ) -> Self {
        Self {
            encoding: Encoding::of(headers),
            body,
            progress,
            is_gzip: headers.get("grpc-encoding").is_some_and(|name| name == "gzip"),
            inflated_bytes_max: REQUEST_BYTES_MAX,
            buffer: BytesMut::new(),
            reservation,
        }
    }

    /// Reads the only message of a call that needs no credentials, and so must be cheap.
    pub(crate) async fn only_small<M: Message>(&mut self) -> Result<M, Status> {
        self.inflated_bytes_max = STREAM_REQUEST_BYTES_MAX;
        self.only().await
    }

    /// Reads the only message of a call.
    pub(crate) async fn only<M: Message>(&mut self) -> Result<M, Status> {
        self.only_checked(|_| Ok(())).await
    }

    /// Like [`Inbox::only`], but first passes protocol buffers to `check`.
    pub(crate) async fn only_checked<M: Message>(
        &mut self,
        check: fn(&[u8]) -> Result<(), Status>,
    ) -> Result<M, Status> {
        self.read_to_end().await?;
        if self.encoding == Encoding::Grpc {
            let frame = self.take_frame()?.filter(|_| self.buffer.is_empty());
            let frame = frame.ok_or_else(|| Status::invalid("the call needs exactly one request"))?;
            check(&frame)?;
            return M::decode(frame).map_err(Status::invalid);
        }
        // An empty object takes a hundred times its bytes once it is converted. An operation has two objects.
        if self.buffer.iter().filter(|byte| **byte == b'{').count() > 2 * etcd::STEPS_MAX {
            return Err(Status::TOO_MANY_OPS);
        }
        let message: M = match self.buffer.trim_ascii() {
            [] => M::default(),
            text => from_json(serde_json::from_slice(text))?,
        };
        if message.encoded_len() > REQUEST_BYTES_MAX { Err(Status::REQUEST_TOO_LARGE) } else { Ok(message) }
    }

    async fn read_to_end(&mut self) -> Result<(), Status> {
        let bytes_max = match self.encoding {
            Encoding::Grpc => PREFIX_BYTES + REQUEST_BYTES_MAX,
            Encoding::Gateway => REQUEST_BYTES_MAX / 2 * 3, // base64 takes four bytes for three
        };
        let read = async {
            while self.fill().await? {
                if self.buffer.len() > bytes_max {
                    return Err(Status::REQUEST_TOO_LARGE);
                }
            }
            Ok(())
        };
        tokio::time::timeout(REQUEST_TIME_MAX, read).await.unwrap_or(Err(Status::TIMED_OUT))
    }

    /// Reads the next message of a stream; `None` at its end. Cancel-safe.
    pub(crate) async fn next<M: Message>(&mut self) -> Result<Option<M>, Status> {
        self.inflated_bytes_max = STREAM_REQUEST_BYTES_MAX;
        loop {
            let message = match self.encoding {
                Encoding::Grpc => self.take_frame()?.map(|frame| M::decode(frame).map_err(Status::invalid)),
                Encoding::Gateway => self.take_json().map(from_json),
            };
            if message.is_some() {
                return message.transpose();
            }
            if self.buffer.len() > STREAM_REQUEST_BYTES_MAX {
                return Err(Status::REQUEST_TOO_LARGE);
            }
            if !self.fill().await? {
                let is_complete = self.buffer.trim_ascii().is_empty();
                return if is_complete { Ok(None) } else { Err(Status::invalid("the last request is incomplete")) };
            }
        }
    }

    /// Appends the next bytes of the body to the buffer. Returns `false` at its end.
    async fn fill(&mut self) -> Result<bool, Status> {
        let next_frame = poll_fn(|cx| {
            let polled = Pin::new(&mut self.body).poll_frame(cx);
            if let (Poll::Pending, Some(progress)) = (&polled, &self.progress) {
                progress.report_drained();
            }
            polled
        });
        let Some(frame) = next_frame.await else { return Ok(false) };
        if let Some(data) = frame.map_err(|error| Status::own(Code::Unavailable, error))?.data_ref() {
            self.reservation.resize(self.buffer.len() + data.len())?;
            self.buffer.extend_from_slice(data);
        }
        Ok(true)
    }

    fn take_frame(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(([is_compressed, length @ ..], rest)) = self.buffer.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let is_compressed = *is_compressed != 0;
        if is_compressed && !self.is_gzip {
            return Err(Status::own(Code::Unimplemented, "requests can be compressed only with gzip"));
        }
        let length = u32::from_be_bytes(*length) as usize;
        if rest.len() < length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let message = self.buffer.split_to(length).freeze();
        if !is_compressed {
            return Ok(Some(message));
        }
        let inflated = inflate(&message, self.inflated_bytes_max)?;
        self.reservation.resize(self.buffer.len() + length + inflated.len())?;
        Ok(Some(inflated.into()))
    }

    fn take_json(&mut self) -> Option<serde_json::Result<Value>> {
        let mut values = serde_json::Deserializer::from_slice(&self.buffer).into_iter();
        let value = values.next().filter(|value| !value.as_ref().is_err_and(serde_json::Error::is_eof))?;
        let used = values.byte_offset();
        self.buffer.advance(used);
        Some(value)
    }
}

/// Decompresses a message, and stops as soon as it is too long.
fn inflate(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Status> {
    let mut inflated = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut inflated);
    read.map_err(|error| Status::invalid(format!("the request is not valid gzip: {error}")))?;
    inflated.shrink_to_fit();
    if inflated.len() > bytes_max { Err(Status::REQUEST_TOO_LARGE) } else { Ok(inflated) }
}

fn from_json<M: Message>(parsed: serde_json::Result<Value>) -> Result<M, Status> {
    let value = parsed.map_err(|error| Status::invalid(format!("the request is not JSON: {error}")))?;
    M::read(&value, &[]).map_err(Status::invalid)
}
