//! JSON fields whose `null` must not be mistaken for a missing field. Pure.
//!
//! A program that has not found a row has `null` as the row's version and value. If it sends that as a condition, and the
//! field counted as missing, the write would be unconditional.

use serde::{Deserialize, Deserializer};

/// An optional field. It needs `#[serde(default)]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Nullable<T> {
    /// The object does not have the field.
    #[default]
    Missing,
    /// The field is `null`.
    Null,
    /// The field has a value.
    Given(T),
}

impl<T> Nullable<T> {
    /// Returns whether the field is `null`.
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns the value; `None` if the field is missing or `null`.
    #[must_use]
    pub fn given(self) -> Option<T> {
        match self {
            Self::Missing | Self::Null => None,
            Self::Given(value) => Some(value),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(source)?.map_or(Self::Null, Self::Given))
    }
}

/// Returns the error message if a single condition is `null`. Takes each field's name, and whether it is `null`.
///
/// Many JSON encoders write `null` for every unused field. So several of them are no error, and the caller refuses the
/// operation only if it has no other condition.
#[must_use]
pub fn null_condition(fields: &[(&str, bool)]) -> Option<String> {
    let mut nulls = fields.iter().filter(|(_, is_null)| *is_null);
    let (name, _) = nulls.next().filter(|_| nulls.next().is_none())?;
    Some(format!(
        "null as {name}, which is not a condition: send \"if_absent\": true if the row must be missing, or omit {name}"
    ))
}
