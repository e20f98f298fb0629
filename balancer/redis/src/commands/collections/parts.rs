//! Splits removals whose size the data decides, so that they can proceed beyond the limits of a transaction. Pure.

use super::CollectionCommand;
use super::list::ListOp;
use super::range::Range;
use super::sorted::SortedOp;

impl CollectionCommand {
    /// Returns a command that removes only the first `count_max` of the items that this one removes, and replies with their number. Returns
    /// `None` if this command cannot be split.
    pub(crate) fn first_part(&self, count_max: usize) -> Option<Self> {
        Some(match self {
            Self::Sorted(key, SortedOp::RemoveRange { range, .. }) => {
                Self::Sorted(key.clone(), SortedOp::RemoveRange { range: range.clone(), count_max })
            }
            Self::List(key, ListOp::Remove { count, item }) => {
                let count_max = count_max as i64;
                let count = if *count == 0 { count_max } else { (*count).clamp(-count_max, count_max) };
                Self::List(key.clone(), ListOp::Remove { count, item: item.clone() })
            }
            _ => return None,
        })
    }

    /// Changes the command to what remains after a first part has removed `removed` items. Returns false if nothing can remain.
    pub(crate) fn skip_part(&mut self, removed: i64) -> bool {
        match self {
            // The ranks of the remaining members have moved towards the end from which they are counted. They must not pass it.
            Self::Sorted(_, SortedOp::RemoveRange { range: Range::Rank { first, last, .. }, .. }) => {
                let is_done = (-removed..0).contains(first) || (0..removed).contains(last);
                *first += if *first < 0 { removed } else { 0 };
                *last -= if *last >= 0 { removed } else { 0 };
                !is_done
            }
            Self::List(_, ListOp::Remove { count, .. }) if *count != 0 => {
                *count -= count.signum() * removed;
                *count != 0
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::command::Command;
    use crate::commands::command::tests::parsed;
    use crate::resp::reply::Reply;
    use crate::storage::rows::RowSet;

    #[test]
    fn parts_remove_the_same_items_as_the_whole() {
        let mut lines = vec!["ZREMRANGEBYSCORE z (1 5".to_owned(), "ZREMRANGEBYLEX z [b +".to_owned()];
        for first in -8..8 {
            lines.push(format!("LREM l {first} a"));
            lines.extend((-8..8).map(|last| format!("ZREMRANGEBYRANK z {first} {last}")));
        }
        let run = |rows: &mut RowSet, line: &str| rows.run(&parsed(line).unwrap().unwrap());
        let result_of = |remove: &dyn Fn(&mut RowSet) -> Reply| {
            let mut rows = RowSet::default();
            run(&mut rows, "ZADD z 1 a 2 b 3 c 4 d 5 e 6 f");
            run(&mut rows, "RPUSH l a 1 a a 2 a 3 a a");
            [remove(&mut rows), run(&mut rows, "ZRANGE z 0 -1"), run(&mut rows, "LRANGE l 0 -1")]
        };
        for (line, count_max) in lines.iter().flat_map(|line| [(line, 1), (line, 2), (line, 3)]) {
            let in_parts = |rows: &mut RowSet| {
                let Command::Collection(mut rest) = parsed(line).unwrap().unwrap() else { panic!("{line}") };
                let mut total = 0;
                loop {
                    let Ok(Reply::Int(removed)) = rest.first_part(count_max).unwrap().run(rows) else {
                        panic!("{line}")
                    };
                    assert!(removed <= count_max as i64, "{line}");
                    total += removed;
                    if removed < count_max as i64 || !rest.skip_part(removed) {
                        return Reply::Int(total);
                    }
                }
            };
            assert_eq!(result_of(&in_parts), result_of(&|rows| run(rows, line)), "{line} in parts of {count_max}");
        }
    }
}
