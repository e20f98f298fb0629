//! Copies the libraries of functions in an import from Redis. They belong to all databases.

use crate::args::{Load, Output};
use crate::connection::open_or_create_internal;
use crate::load::sources::redis;
use crate::terminal::outcome::{self, CliError};
use bytes::Bytes;
use shkv_client::{Check, Client, Error, KeyRange, RefusalCode};
use shkv_proto::reserved::REDIS_FUNCTIONS;
use shkv_server::redis_libraries::{LIBRARY_PREFIX, LibrarySet, STAMP, library_key, new_stamp};
use std::collections::BTreeMap;
use tokio::task::block_in_place;

/// Copies the libraries of the server at `address`, and returns their number. Warns of each that it cannot copy: the
/// rows are loaded already, and a user who may import them need not have rights to functions.
pub async fn copy(client: &Client, address: &str, args: &Load, output: Output) -> Result<u64, CliError> {
    let warn = |text: &str| outcome::warn(output, text);
    let copied = match block_in_place(|| redis::libraries(address)) {
        Ok(libraries) if libraries.is_empty() => return Ok(0),
        Ok(libraries) => store(client, libraries, args.if_absent, &warn).await,
        Err(text) => Err(Error::Refused { code: RefusalCode::NotAllowed, text }),
    };
    match copied {
        Err(Error::Refused { text, .. }) => {
            warn(&format!("libraries of functions are not copied: {text}"));
            Ok(0)
        }
        Err(Error::Condition { .. }) => {
            let text = "the rows are loaded, but a client has changed the libraries of functions; run the import again";
            Err(CliError::Unavailable(text.into()))
        }
        copied => Ok(copied?),
    }
}

async fn store(
    client: &Client,
    libraries: Vec<(Bytes, Bytes)>,
    if_absent: bool,
    warn: &impl Fn(&str),
) -> Result<u64, Error> {
    let keyspace = open_or_create_internal(client, REDIS_FUNCTIONS).await?;
    let mut unchanged = keyspace.get(STAMP).await?.map_or(Check::Absent, |row| Check::Value(row.value));
    let mut stored = BTreeMap::new();
    let mut set = LibrarySet::default();
    let mut rows = keyspace.scan(KeyRange::prefix(LIBRARY_PREFIX)).rows();
    while let Some(row) = rows.next().await? {
        let _ = block_in_place(|| set.add(&row.value)); // balancers ignore an invalid row, too
        stored.insert(row.key, row.value);
    }
    let mut copied = 0;
    for (name, code) in libraries {
        let key = library_key(&name);
        if if_absent && stored.contains_key(&key) {
            continue;
        }
        if let Err(reason) = block_in_place(|| set.add(&code)) {
            warn(&format!("the library {:?} is not copied: {reason:?}", String::from_utf8_lossy(&name)));
            continue;
        }
        let stamp = new_stamp();
        keyspace.txn().put(key, code).put_if(STAMP, stamp.clone(), unchanged).commit().await?;
        unchanged = Check::Value(stamp);
        copied += 1;
    }
    Ok(copied)
}
