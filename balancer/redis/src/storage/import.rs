//! Converts a collection or a stream of another server to rows. Pure, except for the random numbers of pages.

use crate::resp::reply::Reply;
use crate::storage::collections::contents::Contents;
pub use crate::storage::collections::expiring::{Field, first_field_expiry, last_field_expiry};
use crate::storage::collections::expiring::{HashFields, stored_row};
use crate::storage::encoding::{CollectionType, FLAT_BYTES_MAX};
use crate::storage::rows::Row;
pub use crate::storage::stream::dump::{GroupDump, PendingEntry, StreamDump};
pub use crate::storage::stream::id::EntryId;
use crate::storage::tree::Pages;
use bytes::Bytes;

/// The value of a Redis key.
#[derive(Clone, Debug)]
pub enum Imported {
    /// A collection of any size without pages: see [`shkv_client::collections::whole`].
    Flat(Bytes),
    /// A stream.
    Stream(StreamDump),
}

/// The rows that store a Redis key.
#[derive(Clone, Debug)]
pub struct ImportedRows {
    /// Keys and values of hidden rows, which have no expiry. The last one names the owner of the pages.
    pub hidden: Vec<(Bytes, Bytes)>,
    /// The value of the key's own row.
    pub root: Bytes,
}

/// Returns the rows that store a value under `key`.
///
/// # Errors
/// The value is corrupt, or exceeds a limit.
pub fn rows_of(key: &Bytes, value: Imported) -> Result<ImportedRows, String> {
    let pages = Pages::default();
    let contents = match value {
        Imported::Flat(root) if root.len() <= FLAT_BYTES_MAX => return Ok(ImportedRows { hidden: vec![], root }),
        Imported::Flat(value) => {
            let kind = CollectionType::of(&value).ok_or("the value is not a collection")?;
            Contents::of(key, Some(&value), kind, &pages, 0).map_err(Reply::into_error_text)?
        }
        Imported::Stream(stream) => Contents::Stream(stream.into_tree(&pages)?),
    };
    Ok(store(key, contents, &pages))
}

/// Returns the rows of a hash with expiring fields, and the expiry that the key's own row must get. `expires` is that of the key.
///
/// # Errors
/// The hash exceeds a limit.
pub fn rows_of_hash(key: &Bytes, fields: Vec<(Bytes, Field)>, expires: u64) -> Result<(ImportedRows, u64), String> {
    let pages = Pages::default();
    let hash = HashFields::new(fields, &pages, 0).map_err(Reply::into_error_text)?;
    let ImportedRows { hidden, root } = store(key, Contents::Hash(hash), &pages);
    let Row { value: root, expires } = stored_row(Row { value: root, expires });
    Ok((ImportedRows { hidden, root }, expires))
}

fn store(key: &Bytes, contents: Contents, pages: &Pages) -> ImportedRows {
    let root = contents.store(key, pages);
    // The key of the owner's row is less than the keys of the pages.
    let hidden = pages.take_writes().into_iter().rev().filter_map(|(key, value)| Some((key, value?))).collect();
    ImportedRows { hidden, root }
}
