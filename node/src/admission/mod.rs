//! Admission of writes above a quota and on a full disk.

mod effect;
mod quotas;
#[cfg(test)]
mod tests;

pub use effect::{Limit, Room, Stored, admit, only_deletes};
pub use quotas::Quotas;
