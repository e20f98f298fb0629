//! Transactions of an etcd keyspace as flat lists of steps, and the choice of their branches. Pure.

use super::{KeyState, Keys};
use crate::codec::as_bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// A step of a transaction. Steps only skip forward, so every list of steps ends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step<'a> {
    /// Skips steps unless all comparisons hold. They see the keys as they were before the transaction.
    If {
        /// The comparisons.
        #[serde(borrow)]
        compares: Vec<Compare<'a>>,
        /// Number of steps to skip.
        skip: u32,
    },
    /// Skips this many steps.
    Skip(u32),
    /// Writes a key.
    Put {
        /// The key.
        #[serde(serialize_with = "as_bytes")]
        key: &'a [u8],
        /// Its value, unless it keeps the one that it has.
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        /// Whether it keeps its value.
        keeps_value: bool,
        /// Its lease, or 0 for none; `None` keeps the one that it has.
        lease: Option<i64>,
    },
    /// Deletes keys.
    Delete(#[serde(borrow)] Keys<'a>),
    /// Fails the transaction unless a revision can be read. The caller reads it afterwards.
    CheckRevision(i64),
}

/// A comparison. For a range, it must hold for every key, or for a missing key if the range is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Compare<'a> {
    /// The keys.
    #[serde(borrow)]
    pub keys: Keys<'a>,
    /// How a key's property must relate to the operand.
    pub relation: Relation,
    /// The property, and what it is compared with.
    #[serde(borrow)]
    pub operand: Operand<'a>,
}

/// The relation of a [`Compare`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Relation {
    /// The property is equal to the operand.
    Equal,
    /// It is greater.
    Greater,
    /// It is less.
    Less,
    /// It is not equal.
    NotEqual,
}

/// The operand of a [`Compare`]. The numbers of a missing key are 0, and no comparison of its value holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operand<'a> {
    /// [`KeyState::version`].
    Version(i64),
    /// [`KeyState::create_revision`].
    Create(i64),
    /// The revision of [`KeyState::changed`].
    Mod(i64),
    /// The value.
    Value(#[serde(serialize_with = "as_bytes")] &'a [u8]),
    /// [`KeyState::lease`].
    Lease(i64),
}

impl Compare<'_> {
    /// Returns whether the comparison needs the values of its keys.
    #[must_use]
    pub fn needs_values(&self) -> bool {
        matches!(self.operand, Operand::Value(_))
    }

    /// Returns whether the comparison holds for one key.
    #[must_use]
    pub fn holds(&self, state: &KeyState, value: &[u8]) -> bool {
        let state = if state.exists() { *state } else { KeyState::default() };
        let order = match self.operand {
            Operand::Version(version) => state.version.cmp(&version),
            Operand::Create(revision) => state.create_revision.cmp(&revision),
            Operand::Mod(revision) => state.changed.revision.cmp(&revision),
            Operand::Lease(lease) => state.lease.cmp(&lease),
            Operand::Value(_) if !state.exists() => return false,
            Operand::Value(operand) => value.cmp(operand),
        };
        match self.relation {
            Relation::Equal => order == Ordering::Equal,
            Relation::Greater => order == Ordering::Greater,
            Relation::Less => order == Ordering::Less,
            Relation::NotEqual => order != Ordering::Equal,
        }
    }
}

/// The way through a transaction.
#[derive(Debug, Default)]
pub struct Chosen<'s, 'a> {
    /// For each [`Step::If`] that is reached, whether its comparisons hold.
    pub branches: Vec<bool>,
    /// The puts, deletes and checks that are reached.
    pub steps: Vec<&'s Step<'a>>,
}

/// Follows the branches of a transaction. `holds` evaluates a comparison.
///
/// # Errors
/// The first error of `holds`.
pub fn choose<'s, 'a, E>(
    steps: &'s [Step<'a>],
    mut holds: impl FnMut(&Compare<'a>) -> Result<bool, E>,
) -> Result<Chosen<'s, 'a>, E> {
    let mut chosen = Chosen::default();
    let mut next = 0;
    while let Some(step) = steps.get(next) {
        next += 1;
        match step {
            Step::If { compares, skip } => {
                let first_false = compares.iter().map(&mut holds).find(|result| !matches!(result, Ok(true)));
                let all_hold = first_false.unwrap_or(Ok(true))?;
                chosen.branches.push(all_hold);
                next = next.saturating_add(if all_hold { 0 } else { *skip as usize });
            }
            Step::Skip(count) => next = next.saturating_add(*count as usize),
            Step::Put { .. } | Step::Delete(_) | Step::CheckRevision(_) => chosen.steps.push(step),
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::super::Position;
    use super::*;

    fn compare(relation: Relation, operand: Operand<'_>) -> Compare<'_> {
        Compare { keys: Keys::one(b"k"), relation, operand }
    }

    #[test]
    fn deleted_key_compares_like_a_missing_one() {
        let deleted = KeyState { changed: Position::after(6), ..KeyState::default() };
        assert!(compare(Relation::Equal, Operand::Mod(0)).holds(&deleted, b""));
        assert!(!compare(Relation::Equal, Operand::Value(b"")).holds(&deleted, b""));
        assert!(!compare(Relation::NotEqual, Operand::Value(b"v")).holds(&deleted, b""));
    }

    #[test]
    fn only_the_chosen_branch_is_reached() {
        let branch =
            |version| Step::If { compares: vec![compare(Relation::Equal, Operand::Version(version))], skip: 2 };
        let holds = |compare: &Compare<'_>| Ok::<_, ()>(compare.holds(&KeyState::default(), b""));
        for (version, reached) in [(0, 1), (5, 2)] {
            let steps = [branch(version), Step::CheckRevision(1), Step::Skip(u32::MAX), Step::CheckRevision(2)];
            let chosen = choose(&steps, holds).unwrap();
            assert_eq!((chosen.branches, chosen.steps), (vec![version == 0], vec![&Step::CheckRevision(reached)]));
        }
    }
}
