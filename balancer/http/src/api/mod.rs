//! The native API: rows, transactions and administration under `/v1`, health, metrics, the console and the OpenAPI document.

pub(crate) mod atomic_ops;
mod by_name;
mod count;
mod cursor;
mod error;
pub(crate) mod health;
pub(crate) mod idempotency;
mod keyspaces;
pub(crate) mod kv;
mod nodes;
mod openapi;
pub(crate) mod rows;
mod snapshots;
mod status;
mod txn;
mod watch;
mod web_pages;

use crate::serve::route::Route;

/// The routes of the native API.
pub(crate) const ROUTES: &[&[Route]] = &[
    health::ROUTES,
    kv::ROUTES,
    rows::ROUTES,
    count::ROUTES,
    keyspaces::ROUTES,
    nodes::ROUTES,
    snapshots::ROUTES,
    txn::ROUTES,
    watch::ROUTES,
    status::ROUTES,
    openapi::ROUTES,
    web_pages::ROUTES,
];
