//! Rows and pages in which Redis data is stored, and the keyspaces of its databases.

pub(crate) mod capacity;
pub(crate) mod collections;
pub(crate) mod diff;
pub(crate) mod feed;
pub(crate) mod footprint;
pub mod import;
pub(crate) mod key_watch;
pub(crate) mod large_trees;
pub(crate) mod listing;
pub(crate) mod loader;
pub(crate) mod names;
pub(crate) mod own_rows;
pub(crate) mod rows;
pub(crate) mod stream;
pub(crate) mod tree;

pub use shkv_client::collections::encoding;
