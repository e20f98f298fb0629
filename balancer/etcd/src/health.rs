//! What monitoring asks of an etcd listener: gRPC's standard health service, and the metrics.

#![expect(clippy::disallowed_methods, reason = "waits between checks of the health")]

use crate::call::Peer;
use crate::messages::{HealthCheckRequest, HealthCheckResponse};
use crate::outbox::Outbox;
use crate::server::Server;
use crate::status::{Code, Status};
use crate::transport::{Encoding, Reply};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::{HeaderMap, Response};
use shkv_net::access::{AUTHORIZATION_SCHEMES, token_in_authorization};
use shkv_net::local::METRICS_TYPE;
use std::time::Duration;

/// Interval at which a watch checks the health.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Values of [`HealthCheckResponse::status`].
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;

/// Returns the status of a service. As in etcd, only the empty name is supported, which means the whole server.
fn status_of(server: &Server, service: &str) -> i32 {
    if !service.is_empty() {
        return SERVICE_UNKNOWN;
    }
    let balancer = server.store.balancer();
    if balancer.readiness().ready && !balancer.directory().get().is_cut_off { SERVING } else { NOT_SERVING }
}

pub(crate) fn check(server: &Server, request: &HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    match status_of(server, &request.service) {
        SERVICE_UNKNOWN => Err(Status::UNKNOWN_SERVICE),
        status => Ok(HealthCheckResponse { status }),
    }
}

/// Sends the status, and then each change of it.
pub(crate) async fn watch(server: &Server, request: &HealthCheckRequest, outbox: &Outbox) -> Result<(), Status> {
    let stop = server.store.process().stop.child_token();
    let mut sent = None;
    loop {
        let status = status_of(server, &request.service);
        if sent.replace(status) != Some(status) {
            outbox.send(HealthCheckResponse { status }).await?;
        }
        tokio::select! { // all arms are cancel-safe
            biased;
            () = stop.cancelled() => return Err(Status::STOPPED),
            () = outbox.closed() => return Ok(()),
            () = tokio::time::sleep(CHECK_EVERY) => {}
        }
    }
}

/// Answers `/metrics`. As at an HTTP listener, any valid credentials suffice.
pub(crate) fn metrics(peer: &Peer, headers: &HeaderMap) -> Result<Response<Reply>, Status> {
    let token = headers.get(AUTHORIZATION).and_then(|value| token_in_authorization(value.to_str().ok()?));
    if !peer.has_valid_credentials(token.as_deref()) {
        let text = "this cluster is closed: send a valid access token or client certificate";
        let mut response = Encoding::Gateway.refuse(Status::own(Code::Unauthenticated, text));
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(AUTHORIZATION_SCHEMES));
        return Ok(response);
    }
    let text = peer.server.store.balancer().metrics().map_err(|error| Status::own(Code::Unknown, error))?;
    let mut response = Response::new(Reply::Whole { data: Some(text.into_bytes().into()), trailers: None });
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(METRICS_TYPE));
    Ok(response)
}
