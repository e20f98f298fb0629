//! The terms of a shard's log entries, kept in memory because Raft reads them at every step. They are stored as ranges, because most logs
//! have only one term. Pure.

use crate::log::EntryId;
use smallvec::SmallVec;

/// The terms of all entries after `base`. Earlier entries were removed, or replaced by a snapshot.
///
/// # Invariants
/// * `firsts` has the first entry of each term, sorted by index; only the first element may be at or before `base`.
/// * `last` is at least the index of `base`.
#[derive(Clone, Debug, Default)]
pub struct EntryTerms {
    base: EntryId,
    last: u64,
    firsts: SmallVec<EntryId, 1>,
}

impl EntryTerms {
    /// Creates the terms of an empty log whose first entry will follow `base`.
    #[must_use]
    pub fn after(base: EntryId) -> Self {
        Self { base, last: base.index, firsts: SmallVec::new() }
    }

    /// Returns the index before the first entry.
    #[must_use]
    pub fn base(&self) -> u64 {
        self.base.index
    }

    /// Returns the index of the last entry; the index of the base if there are no entries.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the term of the last entry; the term of the base if there are no entries.
    #[must_use]
    pub fn last_term(&self) -> u64 {
        self.firsts.last().map_or(self.base.term, |newest| newest.term)
    }

    /// Returns the term of an entry or of the base; `None` for any other index.
    #[must_use]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let is_stored = self.base.index < index && index <= self.last;
        self.firsts.iter().rfind(|first| is_stored && first.index <= index).map(|first| first.term)
    }

    /// Appends an entry.
    pub fn push(&mut self, term: u64) {
        self.last += 1;
        if self.firsts.last().is_none_or(|newest| newest.term != term) {
            self.firsts.push(EntryId { index: self.last, term });
        }
        debug_assert!(
            self.firsts.last().is_some_and(|newest| newest.index <= self.last),
            "no term starts after the last entry"
        );
    }

    /// Removes the last entry.
    pub fn pop(&mut self) {
        debug_assert!(self.last > self.base.index, "only an entry after the base is removed");
        self.firsts.retain(|first| first.index < self.last);
        self.last -= 1;
    }

    /// Removes the entries up to `index`, which becomes the base. Has no effect if `index` is outside the log.
    pub fn drop_to(&mut self, index: u64) {
        let Some(term) = self.term_at(index) else { return };
        self.base = EntryId { index, term };
        let obsolete = self.firsts.iter().rposition(|first| first.index <= index).unwrap_or(0);
        self.firsts.drain(..obsolete);
        debug_assert!(
            self.firsts.get(1).is_none_or(|second| second.index > index),
            "only the first term starts at or before the base"
        );
        debug_assert!(self.last >= self.base.index, "the base is not after the last entry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Push(u64),
        Pop,
        Drop(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![4 => (0_u64..2).prop_map(Step::Push), 2 => Just(Step::Pop), 1 => (0_u64..6).prop_map(Step::Drop)];
        prop::collection::vec(step, 1..100)
    }

    proptest! {
        #[test]
        fn terms_match_a_list_of_entries(steps in steps()) {
            let base = EntryId { index: 5, term: 3 };
            let (mut terms, mut plain) = (EntryTerms::after(base), vec![(5, 3)]);
            for step in steps {
                let (last, last_term) = plain[plain.len() - 1];
                match step {
                    Step::Push(increase) => {
                        terms.push(last_term + increase);
                        plain.push((last + 1, last_term + increase));
                    }
                    Step::Pop if plain.len() > 1 => {
                        terms.pop();
                        plain.pop();
                    }
                    Step::Pop => {}
                    Step::Drop(count) => {
                        let count = (count as usize).min(plain.len() - 1);
                        terms.drop_to(plain[count].0);
                        plain.drain(..count);
                    }
                }
                let (last, last_term) = plain[plain.len() - 1];
                prop_assert_eq!((terms.base(), terms.last(), terms.last_term()), (plain[0].0, last, last_term));
                for index in 0..=terms.last() + 2 {
                    let expected = plain.iter().find(|(at, _)| *at == index).map(|(_, term)| *term);
                    prop_assert_eq!(terms.term_at(index), expected);
                }
            }
        }
    }
}
