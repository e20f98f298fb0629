//! Finds the part that two states of a list have in common, by the digests of their items. Pure.

use super::command::Command;
use super::read::{PART_BYTES_MAX, runs};
use bytes::Bytes;
use std::collections::VecDeque;

/// Maximum memory of the items that are kept of each end. A list with more new ones is written whole.
const END_BYTES_MAX: usize = 24 << 20;
/// Maximum number of equal items at which a common run is tried.
const CANDIDATES_MAX: usize = 8;

/// Returns the index after `anchor` in `window`. Of several, returns the nearest to `expected`.
pub fn find_anchor(window: &[u64], anchor: &[u64], expected: usize) -> Option<usize> {
    let ends = (anchor.len()..=window.len()).filter(|end| window[..*end].ends_with(anchor));
    ends.min_by_key(|end| end.abs_diff(expected))
}

/// Consecutive items that are equal in both states.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Run {
    old_start: usize,
    new_start: usize,
    length: usize,
}

/// Returns the longest run that it finds through the first, the middle or the last old item.
fn common_run(old: &[u64], new: &[u64]) -> Option<Run> {
    let through = |old_at: usize, new_at: usize| {
        let before = old[..old_at].iter().rev().zip(new[..new_at].iter().rev()).take_while(|(a, b)| a == b).count();
        let after = old[old_at..].iter().zip(&new[new_at..]).take_while(|(a, b)| a == b).count();
        Run { old_start: old_at - before, new_start: new_at - before, length: before + after }
    };
    let candidates = [0, old.len() / 2, old.len().checked_sub(1)?].into_iter().flat_map(|old_at| {
        let mut equal = Vec::from_iter((0..new.len()).filter(|new_at| new[*new_at] == old[old_at]));
        equal.sort_by_key(|new_at| new_at.abs_diff(old_at));
        equal.into_iter().take(CANDIDATES_MAX).map(move |new_at| (old_at, new_at))
    });
    candidates.map(|(old_at, new_at)| through(old_at, new_at)).max_by_key(|run| run.length)
}

/// The digests of all items of a list, and the items at its ends.
#[derive(Default)]
pub struct ListEnds {
    digests: Vec<u64>,
    head: Vec<Bytes>,
    tail: VecDeque<Bytes>,
    read_bytes: usize,
    tail_bytes: usize,
}

/// The commands that change the ends of a list.
pub struct ListUpdate {
    pub commands: Vec<Command>,
    /// Whether items are removed and added at the same end, so that the list lacks some in between.
    pub replaces_items: bool,
}

impl ListEnds {
    pub fn push(&mut self, item: &Bytes, digest: u64) {
        let bytes = |item: &Bytes| item.len() + size_of::<Bytes>();
        self.digests.push(digest);
        self.read_bytes += bytes(item);
        self.head.extend((self.read_bytes <= END_BYTES_MAX).then(|| item.clone()));
        self.tail.push_back(item.clone());
        self.tail_bytes += bytes(item);
        while self.tail_bytes > END_BYTES_MAX {
            self.tail_bytes -= self.tail.pop_front().as_ref().map_or(0, bytes);
        }
    }

    /// Returns the update that makes a list with the digests `old` equal to this one; `None` if too much has changed.
    pub fn update(mut self, key: &Bytes, old: &[u64]) -> Option<ListUpdate> {
        let Run { old_start, new_start, length } = common_run(old, &self.digests)?;
        let old_end = old_start + length;
        let appended_count = self.digests.len() - new_start - length;
        let prepended = self.head.get_mut(..new_start)?;
        prepended.reverse();
        let tail = self.tail.make_contiguous();
        let appended = &tail[tail.len().checked_sub(appended_count)?..];

        let trim = Command::on("LTRIM", key).number(old_start).number(old_end - 1);
        let mut commands = Vec::from_iter((length < old.len()).then_some(trim));
        for (push, items) in [("LPUSH", &*prepended), ("RPUSH", appended)] {
            commands.extend(runs(items, PART_BYTES_MAX, Bytes::len).map(|part| Command::on(push, key).args(part)));
        }
        let replaces_items = (old_start > 0 && new_start > 0) || (old_end < old.len() && appended_count > 0);
        Some(ListUpdate { commands, replaces_items })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the commands that turn one text into another, with a letter for each item.
    fn update(old: &str, new: &str) -> Option<(String, bool)> {
        let mut ends = ListEnds::default();
        new.bytes().for_each(|letter| ends.push(&Bytes::from(vec![letter]), letter.into()));
        let update = ends.update(&"k".into(), &Vec::from_iter(old.bytes().map(u64::from)))?;
        let words = update.commands.iter().flat_map(|it| &it.words).map(|word| String::from_utf8_lossy(word));
        Some((Vec::from_iter(words).join(" "), update.replaces_items))
    }

    #[test]
    fn only_the_ends_are_written() {
        for (old, new, commands, replaces_items) in [
            ("abcde", "abcde", "", false),
            ("abcde", "cdefg", "LTRIM k 2 4 RPUSH k f g", false),
            ("abcde", "yzabc", "LTRIM k 0 2 LPUSH k z y", false),
            ("abcde", "efghi", "LTRIM k 4 4 RPUSH k f g h i", false),
            ("aaaaa", "aaaaaa", "LPUSH k a", false),
            ("abcdef", "abcXef", "LTRIM k 0 2 RPUSH k X e f", true),
        ] {
            assert_eq!(update(old, new), Some((commands.into(), replaces_items)), "{old} to {new}");
        }
        assert_eq!([update("abc", "xyz"), update("", "a"), update("a", "")], [None, None, None]);
    }

    #[test]
    fn anchor_is_found_after_a_shift() {
        assert_eq!(find_anchor(&[9, 9, 1, 2, 3], &[1, 2], 2), Some(4));
        assert_eq!(find_anchor(&[7, 7, 7, 7, 7], &[7, 7], 3), Some(3));
        assert_eq!(find_anchor(&[2, 3, 4], &[1, 2], 2), None);
    }
}
