//! Liveness, readiness and metrics.
//!
//! Load balancers stop sending requests to a balancer that is not ready. `/readyz` therefore fails if this balancer is cut off from
//! leaders. A single shard without a leader affects all balancers equally, so failing the check for it would take all of them out of service. The response body and
//! `/v1/status` show the state of the cluster.

use crate::Front;
use crate::serve::response::{ErrorFormat, json_answer};
use crate::serve::route::{Route, TEXT, route};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use shkv_net::local::{BalancerReadiness, ClusterReadiness, METRICS_TYPE};

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/livez", Nothing, live)
        .before_cluster_found(|_| Some("ok".into_response()))
        .doc("Liveness check: succeeds while the process is running", &[200])
        .response(TEXT),
    route!(Native, GET, "/readyz", Nothing, ready)
        .before_cluster_found(|_| Some(not_ready()))
        .doc("Readiness check: succeeds if this balancer can serve requests", &[200, 503])
        .response(r#"{"ready":true}"#),
    route!(Native, GET, "/metrics", Token, metrics)
        .doc("Returns metrics in the OpenMetrics text format", &[200])
        .response(TEXT),
];

/// The error message until the balancer has found its cluster.
pub(crate) const NO_CLUSTER_YET: &str =
    "the balancer is looking for its cluster; its log names the nodes that do not respond";

async fn live() -> &'static str {
    "ok"
}

/// Returns the response of `/readyz` until the balancer has found its cluster.
fn not_ready() -> Response {
    let cluster = ClusterReadiness { map_missing: true, ..ClusterReadiness::default() };
    let body = BalancerReadiness { ready: false, shards_filling: 0, cluster, trouble: Some(NO_CLUSTER_YET.into()) };
    json_answer(StatusCode::SERVICE_UNAVAILABLE, &body)
}

async fn ready(State(front): State<Front>) -> Response {
    let readiness = front.store.balancer().readiness();
    json_answer(if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &readiness)
}

async fn metrics(State(front): State<Front>) -> Response {
    match front.store.balancer().metrics() {
        Ok(text) => ([(header::CONTENT_TYPE, METRICS_TYPE)], text).into_response(),
        Err(error) => ErrorFormat::Own.error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}
