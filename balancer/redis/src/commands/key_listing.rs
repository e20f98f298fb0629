//! Parses the commands that list or count the keys of a database. Pure.

use crate::resp::arguments::{not_an_integer, syntax_error, wrong_argument_count};
use crate::resp::glob::Glob;
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::listing::KeyListing;
use bytes::Bytes;
use shkv_proto::limits::PAGE_ROWS_MAX;

/// Number of keys that SCAN reads if COUNT is missing.
const COUNT_DEFAULT: u32 = 10;

impl KeyListing {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        Ok(Some(match (name, arguments) {
            ("SCAN", [cursor, options @ ..]) => scan(cursor, options)?,
            ("KEYS", [pattern]) => Self::Keys { pattern: Glob::parse(pattern)? },
            ("RANDOMKEY", []) => Self::Random,
            ("DBSIZE", []) => Self::Size,
            ("SCAN" | "KEYS" | "RANDOMKEY" | "DBSIZE", _) => return Err(wrong_argument_count(name)),
            _ => return Ok(None),
        }))
    }
}

fn scan(cursor: &Bytes, mut options: &[Bytes]) -> Result<KeyListing, Reply> {
    let cursor = std::str::from_utf8(cursor).ok().and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
    let (mut pattern, mut count, mut kind) = (Glob::new(b"*"), COUNT_DEFAULT, None);
    while let [option, value, rest @ ..] = options {
        match &option.to_ascii_uppercase()[..] {
            b"MATCH" => pattern = Glob::parse(value)?,
            b"COUNT" => match integer(value).ok_or_else(not_an_integer)? {
                ..=0 => return Err(syntax_error()),
                wanted => count = wanted.min(PAGE_ROWS_MAX as i64) as u32,
            },
            b"TYPE" => kind = Some(value.to_ascii_lowercase().into()),
            _ => return Err(syntax_error()),
        }
        options = rest;
    }
    if options.is_empty() { Ok(KeyListing::Scan { cursor, pattern, count, kind }) } else { Err(syntax_error()) }
}
