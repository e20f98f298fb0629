//! The stored form of Redis collections, and what hides it from other clients. Not a stable API.
//!
//! The Redis front end stores a large collection as a tree: the root in the row of its key, the other nodes in hidden rows (`encoding`,
//! `page`). To all other clients the collection is one row. Their reads replace a root by a value with all items (`whole`, `read`), their
//! ranges skip the hidden rows, and they cannot write a root or a page (`hidden`). `unused` deletes pages that have lost their root.

pub mod display;
pub mod encoding;
pub mod entries;
pub mod hidden;
pub mod page;
pub(crate) mod read;
mod unused;
pub mod whole;
