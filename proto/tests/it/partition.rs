//! Tests of partitions: which boundaries are accepted, and which ones are chosen.

use proptest::prelude::*;
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::partition::{KeySample, Separator};
use std::collections::{BTreeMap, BTreeSet};

fn separator(text: &str) -> Separator {
    Separator::try_from(text.to_owned()).expect("a valid separator")
}

/// Returns the partition of a key, computed independently of [`Separator`].
fn partition_of(key: &[u8], separator: &str) -> Vec<u8> {
    let mut prefixes = (0..=key.len()).map(|length| &key[..length]);
    prefixes.find(|prefix| prefix.ends_with(separator.as_bytes())).unwrap_or(key).to_vec()
}

/// Returns whether each partition of `keys` is in exactly one of the parts.
fn keeps_partitions<'a>(parts: &[Part], keys: impl IntoIterator<Item = &'a Vec<u8>>, separator: &str) -> bool {
    let mut shards = BTreeMap::new();
    keys.into_iter().all(|key| {
        let shard = parts.iter().position(|part| part.contains(key)).expect("the parts cover all keys");
        *shards.entry(partition_of(key, separator)).or_insert(shard) == shard
    })
}

/// Short keys of few different bytes, so that separators repeat and overlap.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0_u8, b'/', b'0', b'a', 0xff]), 1..6)
}

fn any_separator() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["/", "//", "/a", "a/a", "\0"])
}

proptest! {
    #[test]
    fn accepted_boundary_never_divides_a_partition(
        text in any_separator(),
        boundary in any_key(),
        mut keys in prop::collection::vec(any_key(), 0..200),
    ) {
        let check = |parts: &[Part]| parts.iter().try_for_each(|part| separator(text).check_part(part));
        let start = partition_of(&boundary, text);
        keys.extend([start.clone(), boundary.clone()]);
        let parts = Part::by_ranges(&[boundary]).expect("the key is not empty");
        prop_assert_eq!(check(&parts).is_ok(), keeps_partitions(&parts, &keys, text));
        let suggested = Part::by_ranges(&[start]).expect("the key is not empty");
        prop_assert!(check(&suggested).is_ok() && keeps_partitions(&suggested, &keys, text));
    }

    #[test]
    fn chosen_boundaries_are_valid_and_leave_no_shard_empty(
        text in any_separator(),
        keys in prop::collection::btree_set(any_key(), 0..60),
        shards in 2..20_u32,
    ) {
        let mut sample = KeySample::new(separator(text), shards).expect("a valid number");
        keys.iter().for_each(|key| sample.add(key));
        let partitions: BTreeSet<Vec<u8>> = keys.iter().map(|key| partition_of(key, text)).collect();
        match sample.parts() {
            Ok(parts) => {
                prop_assert_eq!(parts.len(), shards as usize);
                prop_assert!(keeps_partitions(&parts, &keys, text));
                prop_assert!(parts.iter().all(|part| separator(text).check_part(part).is_ok()));
                prop_assert!(parts.iter().all(|part| keys.iter().any(|key| part.contains(key))));
            }
            Err(error) => {
                let expected = format!("the keyspace has {};", partitions.len());
                prop_assert!(partitions.len() < shards as usize && error.contains(&expected), "{}", error);
            }
        }
    }
}

/// Returns the number of rows in each shard, for partitions with these numbers of rows.
fn shard_sizes(partitions: &[u32], shards: u32) -> Vec<u64> {
    let mut sample = KeySample::new(separator("/"), shards).expect("a valid number");
    for (partition, rows) in partitions.iter().enumerate() {
        (0..*rows).for_each(|row| sample.add(format!("{partition:06}/{row:06}").as_bytes()));
    }
    let mut ends = vec![0];
    ends.extend(sample.boundaries().iter().map(|boundary| boundary.rows_before).chain([sample.rows()]));
    ends.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[test]
fn shards_get_similar_numbers_of_rows() {
    let many: Vec<u32> = (0..35_000).map(|n| 1 + n % 5).collect(); // more than a sample retains
    let sizes = shard_sizes(&many, 7);
    assert!(sizes.len() == 7 && sizes.iter().all(|rows| rows.abs_diff(15_000) < 300), "{sizes:?}");
}

#[test]
fn large_partition_gets_its_own_shard() {
    let (small, large) = ([10; 30], [50_000]);
    assert_eq!(shard_sizes(&[&small[..], &large[..]].concat(), 4), [100, 100, 100, 50_000]);
    assert_eq!(shard_sizes(&[&large[..], &small[..]].concat(), 4), [50_000, 100, 100, 100]);
    assert_eq!(shard_sizes(&large, 2), [50_000]);
}

#[test]
fn refusals_name_the_cause() {
    let inside = Part::Range { start: vec![], end: Some(b"ada/2026/07".to_vec()) };
    let error = separator("/").check_part(&inside).unwrap_err();
    assert!(error.contains("\"ada/2026/07\"") && error.ends_with("\"ada/\""), "{error}");
    assert!(separator("/").check_part(&Part::hash_split(1)[0]).unwrap_err().contains("hash"));
    assert!(KeySample::new(separator("/"), 0).unwrap_err().contains("number of shards"));
    for text in [String::new(), "/".repeat(17)] {
        let error = codec::decode::<Separator>(&codec::encode(&text).unwrap()).unwrap_err();
        assert!(error.to_string().contains("expected 1 to 16"), "{error}");
    }
}
