//! Streams long responses page by page. The next page is read while the client receives the previous one.

use crate::Front;
use crate::serve::response::json_bytes;
use crate::serve::response_budget::{IsCharged, ResponseBudget};
use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use http_body::Frame;
use shkv_client::connection::RequestOptions;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of buffered chunks of a response.
const CHUNKS_MAX: usize = 1;
/// Time limit for reading each page after the first.
const PAGE_TIME_MAX: Duration = Duration::from_secs(30);

/// The remaining pages of a JSON response.
pub(crate) trait Pages: Sized + Send + Sync + 'static {
    /// The error of a failed read.
    type Error: From<Failure> + Debug + Send;

    /// Reads the next page. Returns its text, and the remaining pages if there are any. May be called again for the same page if
    /// there was not enough memory for the response.
    fn page(&self, options: &RequestOptions)
    -> impl Future<Output = Result<(Bytes, Option<Self>), Self::Error>> + Send;
}

/// Returns a response with all pages. Reads the first page before the response starts, so that an error can still set the status. If a
/// later page fails, closes the connection so that the client detects the truncated response.
///
/// # Errors
/// The error of the first page.
pub(crate) async fn paged<P: Pages>(
    front: &Front,
    status: StatusCode,
    pages: P,
    options: &RequestOptions,
) -> Result<Response, P::Error> {
    let (text, rest) = front.response_budget.read_budgeted(options.deadline, || pages.page(options)).await?;
    let Some(rest) = rest else {
        let mut answer = json_bytes(status, text);
        answer.extensions_mut().insert(IsCharged);
        return Ok(answer);
    };
    let (sender, body) = body();
    let (budget, options) = (front.response_budget.clone(), options.clone());
    front.store.process().tasks.spawn(boxed(async move { send(&budget, text, rest, &options, &sender).await }));
    Ok(json_bytes(status, body))
}

async fn send<P: Pages>(
    budget: &ResponseBudget,
    mut text: Bytes,
    rest: P,
    request_options: &RequestOptions,
    sender: &ChunkSender,
) {
    let mut rest = Some(rest);
    while sender.send(Ok(text)).await.is_ok() {
        let Some(pages) = rest else { return };
        // Each page has its own deadline. The other options, such as the consistency, are copied from the request.
        let options =
            RequestOptions { deadline: RequestOptions::within(PAGE_TIME_MAX).deadline, ..request_options.clone() };
        (text, rest) = match budget.read_budgeted(options.deadline, || pages.page(&options)).await {
            Ok(page) => page,
            Err(error) => {
                let _ = sender.send(Err(io::Error::other(format!("{error:?}")))).await; // fails if the client has disconnected
                return;
            }
        };
    }
}

/// Sends the chunks of a streamed body.
pub(crate) type ChunkSender = mpsc::Sender<Result<Bytes, io::Error>>;

/// Creates a streamed body, which ends when the sender is dropped. Sending an error closes the connection, so that the client detects the
/// truncated response.
pub(crate) fn body() -> (ChunkSender, Body) {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    (sender, Body::new(ChannelBody { receiver }))
}

#[derive(Debug)]
struct ChannelBody {
    receiver: mpsc::Receiver<Result<Bytes, io::Error>>,
}

impl HttpBody for ChannelBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.receiver.poll_recv(cx).map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
    }
}
