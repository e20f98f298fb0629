//! Compares copies with a plain map, across compactions and restarts.

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The expiry and the value of each key.
type Rows = BTreeMap<Bytes, (Option<u64>, Bytes)>;

/// Appends the state of some keys at a revision.
fn append(writer: &mut Writer, rows: &Rows, keys: Vec<Bytes>, revision: u64) -> CopyEnd {
    let mut page = RowWriter::new(writer, complete(revision));
    for key in keys {
        let value_bytes = rows.get(&key).map(|(_, value)| value.len() as u32);
        let (expires, value) = rows.get(&key).cloned().unwrap_or_default();
        page.add(CopiedRow { key, version: revision, expires, value_bytes }, &value).unwrap();
    }
    page.finish(revision).unwrap();
    CopyEnd { pages: writer.next, revision }
}

fn full_copy(rows: &Rows, revision: u64) -> (tempfile::TempDir, CopyDir, CopyEnd) {
    let at = tempfile::tempdir().unwrap();
    let copy = CopyDir::new(Storage::Disk(at.path().into()), "copy".into());
    let mut writer = Writer::new(copy.folder.clone(), copy.name.clone(), 0);
    let end = append(&mut writer, rows, rows.keys().cloned().collect(), revision);
    copy.declare_base(end.pages, 0).unwrap();
    (at, copy, end)
}

fn read(copy: &CopyDir, end: CopyEnd) -> Rows {
    let mut rows = BTreeMap::new();
    let mut add = |row: &CopiedRow, value: Option<Bytes>| {
        assert!(rows.insert(row.key.clone(), value.map(|value| (row.expires, value))).is_none(), "{row:?} twice");
        Ok(())
    };
    copy.read_rows(end, &mut add).unwrap();
    rows.into_iter().filter_map(|(key, row)| Some((key, row?))).collect()
}

#[test]
fn kept_moments_survive_compactions_and_new_copies() {
    for keep in 1..=3 {
        let mut rng = StdRng::seed_from_u64(keep as u64);
        let mut rows = Rows::new();
        let (_at, copy, first) = full_copy(&rows, 1);
        let mut moments = vec![(first, rows.clone())];
        let mut compactions = 0;
        for revision in 2..30 {
            let keys: Vec<Bytes> = (0..10).map(|_| vec![rng.random_range(0..30)].into()).collect();
            for key in &keys {
                match rng.random_range(0..4) {
                    0 => rows.remove(key),
                    byte => rows.insert(key.clone(), (rng.random_bool(0.5).then_some(9), vec![byte; 100].into())),
                };
            }
            let end = if revision % 5 == 0 {
                let (_at, newer, end) = full_copy(&rows, revision);
                CopyEnd { pages: copy.absorb(&newer, end).unwrap().unwrap().next, revision }
            } else {
                let (mut writer, last) = copy.resume().unwrap().unwrap();
                assert_eq!(last.head.progress, complete(revision - 1));
                append(&mut writer, &rows, keys, revision)
            };
            moments.push((end, rows.clone()));
            moments.drain(..moments.len().saturating_sub(keep));
            let original_bytes = copy.original_bytes(end.pages).unwrap().unwrap();
            compactions += u32::from(copy.compact(moments[0].0, 0).unwrap());
            // A crash or a reader can prevent the removal.
            if revision % 3 != 0 {
                copy.remove_replaced().unwrap();
            }
            assert_eq!(copy.original_bytes(end.pages), Ok(Some(original_bytes)));
            moments.iter().for_each(|(end, rows)| assert_eq!(read(&copy, *end), *rows, "keep {keep}, {end:?}"));
        }
        assert!((5..20).contains(&compactions), "{compactions} compactions");
        assert!(copy.folder.names("").unwrap().len() <= keep + 3, "{:?}", copy.folder.names(""));
    }
}

#[test]
fn deletion_of_large_rows_causes_a_compaction() {
    let mut rows = Rows::from_iter((0..10).map(|key| (vec![key].into(), (None, vec![0; 10_000].into()))));
    let (_at, copy, _) = full_copy(&rows, 1);
    let deleted = rows.split_off(&[1][..]).into_keys().collect();
    let end = append(&mut copy.resume().unwrap().unwrap().0, &rows, deleted, 2);
    assert!(copy.compact(end, 10_000).unwrap());
    copy.remove_replaced().unwrap();
    assert_eq!(copy.folder.names("").unwrap(), ["000000000002", "000000000002.json"]);
    assert_eq!(read(&copy, end), rows);
    copy.remove_entry("000000000002.json").unwrap();
    assert!(copy.read_pages(end.pages, |_| Ok(())).is_err(), "a missing base must be noticed");
}
