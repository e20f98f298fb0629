//! The HTTP server around the routes: the route table, listeners, timeouts, memory limits, access checks, extractors and response formats.

mod authorization;
pub(crate) mod body_budget;
pub(crate) mod conditions;
pub(crate) mod cross_origin;
pub(crate) mod extract;
pub(crate) mod listen;
pub(crate) mod middleware;
pub(crate) mod node_listeners;
mod normalize_path;
pub(crate) mod response;
pub(crate) mod response_budget;
pub(crate) mod route;
pub(crate) mod stream;
pub(crate) mod table;
mod timeouts;
pub(crate) mod unsupported;
mod yielding_body;
