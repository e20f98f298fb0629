//! Rows and pages in which Redis data is stored, and the keyspaces of its databases.

pub(crate) mod capacity;
pub mod import;
pub(crate) mod loader;
pub(crate) mod names;
pub(crate) mod rows;
pub(crate) mod sweep;
pub(crate) mod tree;

pub use shkv_client::collections::encoding;
