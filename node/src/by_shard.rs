//! A hash map from shard number to a value, optimised for lookups and iteration. Pure.
//!
//! Values are stored contiguously, in insertion order until the first removal.

use hashbrown::HashTable;

/// A map from shard number to `T`.
///
/// # Invariants
/// * `positions` has exactly one position for each item.
/// * The position stored for a shard is the index of its item in `items`.
#[derive(Debug)]
pub struct ByShard<T> {
    /// Shard number and position in `items`.
    positions: HashTable<(u32, u32)>,
    items: Vec<(u32, T)>,
}

impl<T> Default for ByShard<T> {
    fn default() -> Self {
        Self { positions: HashTable::new(), items: Vec::new() }
    }
}

/// Hashes a shard number. The cluster assigns numbers sequentially, so clients cannot cause collisions.
fn hash_of(number: u32) -> u64 {
    u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl<T> ByShard<T> {
    /// Returns whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    fn position(&self, number: u32) -> Option<usize> {
        self.positions.find(hash_of(number), |(other, _)| *other == number).map(|(_, position)| *position as usize)
    }

    /// Returns the value of a shard.
    pub fn get(&self, number: u32) -> Option<&T> {
        self.position(number).map(|position| &self.items[position].1)
    }

    /// Returns the value of a shard for modification.
    pub fn get_mut(&mut self, number: u32) -> Option<&mut T> {
        self.position(number).map(|position| &mut self.items[position].1)
    }

    /// Returns the value of a shard; inserts the default if absent.
    pub fn get_or_default(&mut self, number: u32) -> &mut T
    where
        T: Default,
    {
        let position = self.position(number).unwrap_or_else(|| self.add(number, T::default()));
        &mut self.items[position].1
    }

    fn add(&mut self, number: u32, item: T) -> usize {
        let position = self.items.len();
        self.items.push((number, item));
        self.positions.insert_unique(hash_of(number), (number, position as u32), |(number, _)| hash_of(*number));
        debug_assert_eq!(self.positions.len(), self.items.len(), "each item has exactly one position");
        position
    }

    /// Inserts a value; replaces the previous one.
    pub fn insert(&mut self, number: u32, item: T) {
        match self.get_mut(number) {
            Some(existing) => *existing = item,
            None => drop(self.add(number, item)),
        }
    }

    /// Removes and returns the value of a shard. The last item moves to its position.
    pub fn remove(&mut self, number: u32) -> Option<T> {
        let entry = self.positions.find_entry(hash_of(number), |(other, _)| *other == number).ok()?;
        let ((_, position), _) = entry.remove();
        let (_, item) = self.items.swap_remove(position as usize);
        if let Some((moved, _)) = self.items.get(position as usize) {
            let moved = *moved;
            let entry = self.positions.find_mut(hash_of(moved), |(other, _)| *other == moved);
            entry.expect("each item has a position").1 = position;
        }
        debug_assert_eq!(self.positions.len(), self.items.len(), "each item has exactly one position");
        debug_assert!(self.position(number).is_none(), "a removed shard has no position");
        Some(item)
    }

    /// Iterates over shard numbers and values.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        self.items.iter().map(|(number, item)| (*number, item))
    }

    /// Iterates over shard numbers and values for modification.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u32, &mut T)> {
        self.items.iter_mut().map(|(number, item)| (*number, item))
    }
}

impl<T> FromIterator<(u32, T)> for ByShard<T> {
    fn from_iter<I: IntoIterator<Item = (u32, T)>>(items: I) -> Self {
        let mut all = Self::default();
        items.into_iter().for_each(|(number, item)| all.insert(number, item));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn map_behaves_like_a_btree_map(steps in prop::collection::vec((0..40_u32, any::<Option<u8>>()), 0..200)) {
            let (mut ours, mut model) = (ByShard::default(), BTreeMap::new());
            for (number, item) in steps {
                match item {
                    Some(item) if item % 2 == 0 => {
                        ours.insert(number, item);
                        model.insert(number, item);
                    }
                    Some(_) => prop_assert_eq!(ours.get_or_default(number), model.entry(number).or_default()),
                    None => prop_assert_eq!(ours.remove(number), model.remove(&number)),
                }
                let all: BTreeMap<u32, u8> = ours.iter().map(|(number, item)| (number, *item)).collect();
                prop_assert_eq!(&all, &model);
                prop_assert!((0..40).all(|number| ours.get(number) == model.get(&number)));
            }
        }
    }
}
