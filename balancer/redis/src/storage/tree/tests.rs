//! Compares trees with a map and a vector, while they are stored and loaded again.

use super::*;
use proptest::prelude::*;
use shkv_proto::slots::HashFunction;
use std::collections::BTreeMap;

const KEY: Bytes = Bytes::from_static(b"key");

/// A stored tree: its root and its hidden rows.
#[derive(Default)]
struct Stored {
    root: Option<Bytes>,
    rows: BTreeMap<Bytes, Bytes>,
    /// Bytes that the last operation has read and written.
    transferred_bytes: usize,
}

impl Stored {
    /// Runs an operation as the executor does: with no page loaded at first, and again until none is missing.
    fn run<T>(&mut self, operation: impl Fn(&mut Tree) -> Result<T, Reply>) -> T {
        let pages = Pages::default();
        self.transferred_bytes = 0;
        loop {
            pages.reset();
            let mut tree = match &self.root {
                None => Tree::new(vec![], &pages),
                Some(root) => Tree::decode(&KEY, root.clone(), &pages).unwrap(),
            };
            let result = operation(&mut tree);
            let missing = pages.take_missing();
            if missing.is_empty() {
                self.commit(&mut tree, &pages);
                return result.unwrap();
            }
            for (version, id) in missing {
                let value = self.rows[&page::page_key(id, version.number)].clone();
                self.transferred_bytes += value.len();
                pages.load(version, Page::decode(value, version).unwrap());
            }
        }
    }

    fn commit(&mut self, tree: &mut Tree, pages: &Pages) {
        let mut root = BytesMut::new();
        tree.store(&KEY, &mut root);
        self.transferred_bytes += 2 * root.len();
        self.root = Some(root.freeze());
        for (key, value) in pages.take_writes() {
            self.transferred_bytes += value.as_ref().map_or(0, Bytes::len);
            match value {
                Some(value) => drop(self.rows.insert(key, value)),
                None => assert!(self.rows.remove(&key).is_some(), "only existing pages are deleted"),
            }
        }
    }

    fn check_no_page_remains(&mut self) {
        self.run(|tree| tree.remove_range(0..usize::MAX));
        assert!(self.rows.keys().all(|key| key.starts_with(&page::owners_prefix())), "{} rows", self.rows.len());
    }
}

fn text(number: usize, bytes: usize) -> Bytes {
    format!("{number:0bytes$}").into()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn keyed_tree_behaves_like_a_map(
        steps in prop::collection::vec((0..4_u8, 0..3_000_usize, 1..700_usize), 1..20),
        key_bytes in prop::sample::select(vec![4_usize, 200, 1_500]),
    ) {
        let (mut stored, mut model) = (Stored::default(), BTreeMap::new());
        for (kind, start, count) in steps {
            let count = count.min(100_000 / key_bytes);
            let keys: Vec<Bytes> = (0..count).map(|n| text((start + n * 7) % 3_000, key_bytes)).collect();
            match kind {
                0 | 1 => {
                    let old = stored.run(|tree| {
                        tree.prefetch(&keys)?;
                        all(keys.iter().map(|key| tree.insert(key.clone(), text(start, 8))))
                    });
                    prop_assert_eq!(old, keys.iter().map(|key| model.insert(key.clone(), text(start, 8))).collect::<Vec<_>>());
                }
                2 => {
                    let old = stored.run(|tree| all(keys.iter().map(|key| tree.remove(key))));
                    prop_assert_eq!(old, keys.iter().map(|key| model.remove(key)).collect::<Vec<_>>());
                }
                _ => {
                    let indexes = start % (model.len() + 1)..start % (model.len() + 1) + count;
                    stored.run(|tree| tree.remove_range(indexes.clone()));
                    model = model.into_iter().enumerate().filter(|(at, _)| !indexes.contains(at)).map(|(_, it)| it).collect();
                }
            }
            prop_assert_eq!(stored.run(|tree| tree.rank(&keys[0])), model.range(..keys[0].clone()).count());
        }
        let items = stored.run(|tree| tree.items(0..usize::MAX));
        prop_assert!(items.into_iter().map(|item| (item.key, item.value)).eq(model));
        stored.check_no_page_remains();
    }

    #[test]
    fn tree_without_keys_behaves_like_a_vector(
        steps in prop::collection::vec((0..4_u8, any::<prop::sample::Index>(), 1..700_usize), 1..20),
        bytes in prop::sample::select(vec![1_usize, 300, 9_000]),
    ) {
        let (mut stored, mut model) = (Stored::default(), Vec::new());
        for (kind, index, count) in steps {
            let (at, count) = (index.index(model.len() + 1), count.min(900_000 / bytes));
            match kind {
                0 | 1 => {
                    stored.run(|tree| (0..count).try_for_each(|n| tree.insert_at(at + n, text(n, bytes))));
                    model.splice(at..at, (0..count).map(|n| text(n, bytes)));
                }
                2 => {
                    stored.run(|tree| tree.set_at(at, KEY));
                    model.iter_mut().skip(at).take(1).for_each(|item| *item = KEY);
                }
                _ => {
                    stored.run(|tree| tree.remove_range(at..at + count));
                    model.drain(at..(at + count).min(model.len()));
                }
            }
            let item = stored.run(|tree| tree.item(at));
            prop_assert_eq!(item.map(|item| item.value), model.get(at).cloned());
        }
        prop_assert!(stored.run(|tree| tree.items(0..usize::MAX)).into_iter().map(|item| item.value).eq(model));
        stored.check_no_page_remains();
    }

    #[test]
    fn forged_root_does_not_panic(tail in prop::collection::vec(0..4_u8, 0..60)) {
        if let Ok(mut tree) = Tree::decode(&KEY, [vec![0; 16], tail].concat().into(), &Pages::default()) {
            let _ = (tree.insert(KEY, KEY), tree.items(0..9), tree.remove(b"\x01"), tree.remove_range(1..3));
            tree.store(&KEY, &mut BytesMut::new());
        }
    }
}

#[test]
fn push_to_a_long_list_transfers_few_pages() {
    let mut stored = Stored::default();
    stored.run(|tree| (0..100_000).try_for_each(|n| tree.insert_at(n, text(n, 20))));
    assert!(stored.rows.len() > 500);
    stored.run(|tree| tree.insert_at(100_000, KEY));
    assert!(stored.transferred_bytes < 7 * PAGE_BYTES, "{}", stored.transferred_bytes);
    let is_near = |key: &Bytes| {
        [HashFunction::WholeKey, HashFunction::Slots].iter().all(|it| it.hash(key) >> 56 == it.hash(&KEY) >> 56)
    };
    assert!(stored.rows.keys().all(is_near), "all rows are in the shard of the root");
}

#[test]
fn root_with_pages_is_refused_in_another_row() {
    let mut stored = Stored::default();
    stored.run(|tree| (0..1_000).try_for_each(|n| tree.insert_at(n, text(n, 20))));
    assert!(Tree::decode(b"other", stored.root.unwrap(), &Pages::default()).is_err());
}
