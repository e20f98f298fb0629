//! Hashes, sets, sorted sets and lists: their decoded forms, and how they are stored. Pure.

pub(crate) mod contents;
pub(crate) mod expiring;
pub(crate) mod fields;
mod flat_scores;
pub(crate) mod scores;
