//! Admission of writes above a quota and on a full disk.

mod charges;
mod effect;
mod quotas;
mod retries;
#[cfg(test)]
mod tests;

pub use charges::charges;
pub use effect::{Limit, Room, Stored, admit, effect_of_entry};
pub use quotas::Quotas;
pub use retries::defer_refusal;
