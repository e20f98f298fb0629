//! The HTTP listener: limits connections, accepts TLS, and shuts down gracefully.

use crate::api::health;
use crate::serve::middleware::HttpService;
use crate::serve::response::ErrorFormat;
use crate::serve::response_budget::ResponseBudget;
use crate::serve::route::Access;
use crate::serve::table::TABLE;
use crate::serve::timeouts::TimedStream;
use crate::{Front, HttpLimits, router};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use shkv_net::budget::Budget;
use shkv_net::platform::is_simulated;
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote};
use shkv_net::task::boxed;
use shkv_net::tls::{Stream, WebTls};
use shkv_net::{admission, member};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of header lines in a request.
const HEADERS_MAX: usize = 64;
/// Maximum size of the head of a request. Fits a percent-encoded key of 4 KiB.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Time for which a client whose head is too long may continue to send.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a request waits for the balancer to find its cluster.
const CLUSTER_WAIT_MAX: Duration = Duration::from_secs(10);

/// The shared state of a listener's connections. The routes are set when the balancer has found its cluster.
#[derive(Debug)]
pub(crate) struct Endpoint {
    routes: SetOnce<HttpService>,
    limits: HttpLimits,
    connections: Budget,
    response_budget: ResponseBudget,
    /// TLS settings; `None` for plain HTTP.
    tls: Option<Arc<WebTls>>,
}

impl Endpoint {
    /// Creates an endpoint without routes. It answers health checks; other requests wait for [`Endpoint::open`], up to
    /// [`CLUSTER_WAIT_MAX`].
    pub(crate) fn new(limits: HttpLimits, response_budget: ResponseBudget, tls: Option<Arc<WebTls>>) -> Arc<Self> {
        let connections = member::new_budget("HTTP connections", limits.connections);
        Arc::new(Self { routes: SetOnce::new(), limits, connections, response_budget, tls })
    }

    /// Sets the routes, and wakes the requests that wait for them.
    pub(crate) fn open(&self, front: Front) {
        let _ = self.routes.set(router(front, self.connections.clone())); // fails only on a second call, which does not happen
    }

    /// Accepts TLS if the client starts a handshake. Also returns whether the connection is exposed, which means that it is unencrypted and
    /// comes from another machine although the listener requires TLS from other machines.
    async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, bool)> {
        let Some(tls) = &self.tls else { return Ok((stream.into(), false)) };
        let is_remote = is_remote(&stream);
        let timeout = |_| io::Error::new(io::ErrorKind::TimedOut, "the first bytes take too long");
        let (stream, is_tls) = tokio::time::timeout(self.limits.head, tls.accept(stream)).await.map_err(timeout)??;
        Ok((stream, !is_tls && is_remote && !tls.is_also_plain()))
    }

    async fn answer(&self, request: Request<Incoming>, is_exposed: bool) -> Response {
        if !is_exposed && let Some(routes) = self.routes.get() {
            return routes.handle(request).await;
        }
        // Health checks are served without TLS, because health checkers often have no certificates.
        let (route, _) = TABLE.find(&Method::GET, request.uri().path());
        let is_health_check = route.access == Access::Nothing && route.path == request.uri().path();
        if is_exposed && !is_health_check {
            let text =
                "this listener uses TLS: use https:// instead of http://, which only works from the same machine";
            return route.error_format.error(StatusCode::FORBIDDEN, text);
        }
        if !self.routes.initialized()
            && let Some(answer) = route.before_cluster_found.and_then(|handler| handler(request.headers()))
        {
            return answer;
        }
        match tokio::time::timeout(CLUSTER_WAIT_MAX, self.routes.wait()).await {
            Ok(routes) => Box::pin(routes.handle(request)).await,
            Err(_) => route.error_format.error(StatusCode::SERVICE_UNAVAILABLE, health::NO_CLUSTER_YET),
        }
    }
}

/// Accepts connections until `close` is cancelled, which happens when the balancer stops or the listener is no longer needed. `kill` aborts
/// the connections that are left.
pub(crate) async fn serve(
    endpoint: Arc<Endpoint>,
    tasks: TaskTracker,
    listener: TcpListener,
    close: CancellationToken,
    kill: CancellationToken,
) {
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept an HTTP connection");
        let accepted =
            admission::accept(&listener, endpoint.connections.until_below(endpoint.limits.connections), report);
        let Some((stream, ())) = close.run_until_cancelled(accepted).await else { return };
        let mut charge = endpoint.connections.charge();
        charge.set(1);
        // Each connection has its own child tokens: every poll of a connection locks its tokens, so shared ones would be contended.
        let (endpoint, close, kill) = (endpoint.clone(), close.child_token(), kill.child_token());
        let _ = stream.set_nodelay(true); // reduces latency; the connection also works without it
        tasks.spawn(boxed(async move {
            let _charge = charge;
            kill.run_until_cancelled(Box::pin(serve_connection(stream, endpoint, close))).await;
        }));
    }
}

/// Serves one connection until the client closes it, or until the current request is complete after `close` was cancelled.
async fn serve_connection(stream: TcpStream, endpoint: Arc<Endpoint>, close: CancellationToken) {
    let (stream, is_exposed) = match close.run_until_cancelled(endpoint.accept(stream)).await {
        Some(Ok(opened)) => opened,
        Some(Err(error)) => return tracing::debug!(%error, "an HTTP connection was not opened"),
        None => return,
    };
    let (mut stream, phase) =
        TimedStream::new(stream, endpoint.limits, endpoint.connections.clone(), endpoint.response_budget.clone());
    let mut builder = http1::Builder::new();
    builder.header_read_timeout(None).max_headers(HEADERS_MAX); // `TimedStream` has its own timeouts
    // Some clients, such as nc and socat, close their sending side after the request and still wait for the response. A client that has
    // disconnected is indistinguishable until the server writes to it, so its request also runs, at most until the deadline.
    builder.half_close(true).max_buf_size(HEAD_BYTES_MAX);
    builder.writev(true); // over TLS hyper would copy a body into its buffer, which releases the body's share of the budget
    builder.auto_date_header(!is_simulated()); // the real time would make two runs of a seed differ
    let service = service_fn(move |request: Request<Incoming>| {
        let (endpoint, phase) = (endpoint.clone(), phase.clone());
        async move {
            phase.begin();
            let answer = endpoint.answer(request, is_exposed).await;
            phase.end();
            Ok::<_, !>(answer)
        }
    });
    let ended = {
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(&mut stream), service));
        tokio::select! { // cancel-safe: the connection is pinned and continues in the second arm
            biased; // polls the connection first, which is usually the one that is ready
            ended = connection.as_mut() => ended,
            () = close.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    if let Some(stream) = stream.into_unanswered() {
        let _ = tokio::time::timeout(REFUSAL_TIME_MAX, Box::pin(refuse_long_head(stream))).await; // the connection closes in any case
    }
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection ended");
    }
}

/// Responds to a request whose head exceeds a limit, and closes the connection.
async fn refuse_long_head(mut stream: Stream) -> io::Result<()> {
    let text = format!(
        "the URL and the headers of a request may have {HEAD_BYTES_MAX} bytes and {HEADERS_MAX} lines; \
         ask for fewer keys, or send them as read operations to /v1/txn"
    );
    let body = ErrorFormat::Own.body("request_too_long", &text).to_string();
    let head = "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: application/json\r\nconnection: close";
    stream.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    stream.shutdown().await?;
    // Closing the connection while the client still sends could discard the response before the client reads it.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
