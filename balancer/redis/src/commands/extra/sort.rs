//! SORT and SORT_RO. Pure.

use super::reserve_work;
use crate::HIDDEN_PREFIX;
use crate::commands::collections::OpResult;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::{Score, float};
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::collections::contents::Contents;
use crate::storage::encoding::CollectionType;
use crate::storage::rows::RowSet;
use crate::storage::tree::{Item, Tree};
use bytes::Bytes;
use shkv_proto::limits::KEY_BYTES_MAX;

/// Maximum number of values that the option BY reads, and that the options GET read.
const LOOKUPS_MAX: usize = 100_000;
/// Maximum size of the values that GET returns.
const RESULT_BYTES_MAX: usize = 64 << 20;
/// The work of sorting an element or of a lookup, in processed bytes.
const ELEMENT_WORK: usize = 256;

/// The options of SORT.
#[derive(Default)]
struct Sort {
    by: Option<Bytes>,
    gets: Vec<Bytes>,
    /// The offset and the count; a negative count selects all elements.
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    target: Option<Bytes>,
}

/// Executes SORT or SORT_RO.
pub(super) fn run(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, mut sort) = (rest.key()?, Sort::default());
    while let Some(option) = rest.option() {
        match (&option[..], rest.count()) {
            ("ASC" | "DESC", _) => sort.is_descending = option == "DESC",
            ("ALPHA", _) => sort.is_alphabetic = true,
            ("LIMIT", 2..) => sort.limit = Some((rest.integer()?, rest.integer()?)),
            ("STORE", 1..) if rest.name == "SORT" => sort.target = Some(rest.key()?),
            ("BY", 1..) => sort.by = Some(rest.next()?),
            ("GET", 1..) => sort.gets.push(rest.next()?),
            _ => return Err(syntax_error()),
        }
    }
    let (offset, count) = sort.limit.unwrap_or((0, -1));
    if sort.target.is_some()
        && count < 0
        && let Ok(items) = rows.with_contents(&key, CollectionType::List, |it| Ok(OpResult::unchanged(it.len())))
    {
        rows.expect_items(items)?;
    }
    let elements = sort.ordered(&key, rows)?.into_iter().skip(offset.max(0) as usize);
    let elements: Vec<Bytes> = elements.take(usize::try_from(count).unwrap_or(usize::MAX)).collect();
    let values = match &sort.gets[..] {
        [] => elements.into_iter().map(Some).collect(),
        patterns => look_up_all(rows, patterns, &elements)?,
    };
    let Some(target) = sort.target else {
        return Ok(Reply::Array(values.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()));
    };
    let items = values.into_iter().map(|value| Item { key: Bytes::new(), value: value.unwrap_or_default() });
    let list = Tree::new(items.collect(), &rows.pages);
    Ok(rows.put_collection(&target, Contents::List(list)))
}

impl Sort {
    /// Returns all elements of a collection in the requested order.
    fn ordered(&self, key: &Bytes, rows: &mut RowSet) -> Result<Vec<Bytes>, Reply> {
        let mut elements: Vec<Bytes> = rows.with_contents(key, CollectionType::List, |contents| {
            Ok(OpResult::unchanged(match contents {
                Contents::List(list) => list.items(0..usize::MAX)?.into_iter().map(|item| item.value).collect(),
                Contents::Sorted(sorted) => sorted.all()?.into_iter().map(|(member, _)| member).collect(),
                Contents::Set(set) => {
                    let mut members: Vec<Bytes> = set.all()?.into_iter().map(|(member, _)| member).collect();
                    members.sort_unstable(); // the order without sorting must not depend on the encoding
                    members
                }
                Contents::Hash(_) | Contents::Stream(_) => return Err(wrong_type()),
            }))
        })?;
        reserve_work(rows, elements.len() * ELEMENT_WORK)?;
        if self.by.as_ref().is_none_or(|pattern| pattern.contains(&b'*')) {
            let weights = match &self.by {
                None => elements.iter().cloned().map(Some).collect(),
                Some(pattern) => look_up_all(rows, std::slice::from_ref(pattern), &elements)?,
            };
            let mut sorted = Vec::with_capacity(elements.len());
            for (weight, element) in weights.into_iter().zip(elements) {
                let (number, text) = match weight {
                    weight if self.is_alphabetic => (Some(0.0), weight),
                    Some(weight) if !weight.is_empty() => (float(weight.trim_ascii_start()), None),
                    _ => (Some(0.0), None),
                };
                let number = number.ok_or_else(|| Reply::error("One or more scores can't be converted into double"))?;
                sorted.push((Score::new(number), text, element));
            }
            sorted.sort_unstable();
            elements = sorted.into_iter().map(|(_, _, element)| element).collect();
        }
        if self.is_descending {
            elements.reverse();
        }
        Ok(elements)
    }
}

/// Returns the value of each pattern for each element.
fn look_up_all(rows: &mut RowSet, patterns: &[Bytes], elements: &[Bytes]) -> Result<Vec<Option<Bytes>>, Reply> {
    let count = patterns.len().saturating_mul(elements.len());
    if count > LOOKUPS_MAX {
        return Err(Reply::error(format_args!("the command looks up {count} values; the limit is {LOOKUPS_MAX}")));
    }
    reserve_work(rows, count * ELEMENT_WORK)?;
    let patterns: Vec<Pattern<'_>> = patterns.iter().map(|pattern| Pattern::parse(pattern)).collect();
    let (mut values, mut bytes) = (Vec::with_capacity(count), 0);
    for (element, pattern) in elements.iter().flat_map(|element| patterns.iter().map(move |it| (element, it))) {
        let value = pattern.look_up(rows, element);
        bytes += value.as_ref().map_or(0, Bytes::len);
        if bytes > RESULT_BYTES_MAX {
            return Err(Reply::error(format_args!("the values are more than {RESULT_BYTES_MAX} bytes")));
        }
        values.push(value);
    }
    Ok(values)
}

/// The argument of BY or GET.
enum Pattern<'a> {
    /// `#`: the element itself.
    Element,
    /// `prefix*suffix` for a string, or `prefix*suffix->field` for a field of a hash. The element replaces the star.
    Key { prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
    /// A pattern without a star, or one that is longer than two keys.
    Nothing,
}

impl<'a> Pattern<'a> {
    fn parse(pattern: &'a [u8]) -> Self {
        let Some(star) = pattern.iter().position(|byte| *byte == b'*').filter(|_| pattern.len() <= 2 * KEY_BYTES_MAX)
        else {
            return if pattern == b"#" { Self::Element } else { Self::Nothing };
        };
        let (prefix, rest) = (&pattern[..star], &pattern[star + 1..]);
        match rest.windows(3).position(|window| window.starts_with(b"->")) {
            Some(arrow) => Self::Key { prefix, suffix: &rest[..arrow], field: Some(&rest[arrow + 2..]) },
            None => Self::Key { prefix, suffix: rest, field: None },
        }
    }

    /// Returns `None` if the key is invalid or absent, or has another type.
    fn look_up(&self, rows: &mut RowSet, element: &Bytes) -> Option<Bytes> {
        let Self::Key { prefix, suffix, field } = *self else {
            return matches!(self, Self::Element).then(|| element.clone());
        };
        let parts = [prefix, element, suffix];
        let is_valid = (1..=KEY_BYTES_MAX).contains(&parts.iter().map(|part| part.len()).sum());
        let key = is_valid.then(|| Bytes::from(parts.concat())).filter(|key| !key.starts_with(HIDDEN_PREFIX))?;
        match field {
            None => rows.string(&key).ok()?,
            Some(field) => rows.with_hash(&key, |hash| hash.get(field).map(OpResult::unchanged)).ok()?,
        }
    }
}
