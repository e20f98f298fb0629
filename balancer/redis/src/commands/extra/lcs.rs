//! LCS: the longest common subsequence of two strings. Pure.

use super::reserve_work;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;

/// Maximum product of the lengths of both strings. The table needs two bytes for each cell.
const CELLS_MAX: usize = 32 << 20;

/// Executes LCS.
pub(super) fn run(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let mut string = || {
        let value = rows.string(&rest.key()?);
        value.map(Option::unwrap_or_default).map_err(|_| Reply::error("The specified keys must contain string values"))
    };
    let (a, b) = (string()?, string()?);
    let (mut only_length, mut has_indexes, mut with_lengths, mut length_min) = (false, false, false, 0);
    while let Some(option) = rest.option() {
        match &option[..] {
            "LEN" => only_length = true,
            "IDX" => has_indexes = true,
            "WITHMATCHLEN" => with_lengths = true,
            "MINMATCHLEN" if !rest.is_empty() => length_min = rest.integer()?,
            _ => return Err(syntax_error()),
        }
    }
    if only_length && has_indexes {
        return Err(Reply::error("If you want both the length and indexes, please just use IDX."));
    }
    let cells = (a.len() + 1).saturating_mul(b.len() + 1);
    if cells > CELLS_MAX {
        return Err(Reply::error(format_args!(
            "the product of the strings' lengths is {cells}; the limit is {CELLS_MAX}"
        )));
    }
    reserve_work(rows, cells * 4)?;
    let pairs = common_indexes(&a, &b);
    let int = |number: usize| Reply::Int(number as i64);
    if !has_indexes {
        return Ok(if only_length {
            int(pairs.len())
        } else {
            Reply::Bulk(pairs.iter().rev().map(|(i, _)| a[*i]).collect())
        });
    }
    let runs = pairs.chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1));
    let matches = runs.filter(|run| run.len() as i64 >= length_min).map(|run| {
        let ranges = [run[0].0, run[0].1].map(|last| Reply::Array(vec![int(last + 1 - run.len()), int(last)]));
        Reply::Array(ranges.into_iter().chain(with_lengths.then(|| int(run.len()))).collect())
    });
    Ok(Reply::Map(vec![
        (Reply::text("matches"), Reply::Array(matches.collect())),
        (Reply::text("len"), int(pairs.len())),
    ]))
}

/// Returns the indexes of the subsequence's bytes in both strings, last first.
fn common_indexes(a: &[u8], b: &[u8]) -> Vec<(usize, usize)> {
    let at = |i: usize, j: usize| i * (b.len() + 1) + j;
    // The lengths for all prefixes. They fit, because the shorter string has at most the square root of `CELLS_MAX` bytes.
    let mut lengths = vec![0_u16; at(a.len(), b.len()) + 1];
    for (i, x) in a.iter().enumerate() {
        for (j, y) in b.iter().enumerate() {
            lengths[at(i + 1, j + 1)] =
                if x == y { lengths[at(i, j)] + 1 } else { lengths[at(i, j + 1)].max(lengths[at(i + 1, j)]) };
        }
    }
    let (mut i, mut j, mut pairs) = (a.len(), b.len(), Vec::new());
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            (i, j) = (i - 1, j - 1);
            pairs.push((i, j));
        } else if lengths[at(i - 1, j)] > lengths[at(i, j - 1)] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    pairs
}
