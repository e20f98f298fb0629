//! The commands: their table, their parsed form, and their evaluation on rows in memory.

pub(crate) mod blocking;
pub(crate) mod change;
pub(crate) mod collections;
pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod cursors;
pub(crate) mod databases;
mod effect;
pub(crate) mod evaluate;
pub(crate) mod extra;
mod flush;
pub(crate) mod info;
mod key_listing;
pub(crate) mod keys;
pub(crate) mod nested;
mod nested_listing;
pub(crate) mod role;
pub(crate) mod scope;
pub(crate) mod size;
pub(crate) mod stream;
pub(crate) mod table;

#[cfg(test)]
mod paging_tests;
