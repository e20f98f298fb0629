//! Cursors of lists and range deletes: the next key in base64, a dot, and the id of the keyspace. The id shows that the name has got
//! other rows since the cursor was issued. A word such as `null` is valid base64, but has no id.

use crate::api::error::{ApiError, ApiResult};
use crate::serve::extract::Query;
use crate::serve::response::ErrorFormat;
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::KeyspaceId;

/// A position in a range.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    pub(super) key: Vec<u8>,
    keyspace: KeyspaceId,
}

impl Cursor {
    /// Parses the parameter `cursor`, and leaves it in the query. An empty one is the same as none.
    pub(super) fn of(query: &Query) -> Result<Option<Self>, String> {
        let Some(text) = query.0.get("cursor").filter(|text| !text.is_empty()) else { return Ok(None) };
        let cursor = std::str::from_utf8(text).ok().and_then(Self::parse);
        cursor.map(Some).ok_or_else(|| "invalid cursor: use one from an earlier response".to_owned())
    }

    fn parse(text: &str) -> Option<Self> {
        let (key, id) = text.split_once('.').filter(|(key, _)| !key.is_empty())?;
        Some(Self { key: URL_SAFE_NO_PAD.decode(key).ok()?, keyspace: KeyspaceId(id.parse().ok()?) })
    }

    /// Returns the text of a cursor that continues at `key`.
    pub(super) fn text(keyspace: KeyspaceId, key: &[u8]) -> String {
        format!("{}.{keyspace}", URL_SAFE_NO_PAD.encode(key))
    }
}

/// Returns the id of the keyspace `name`, or the response 410 if `cursor` was issued for another keyspace.
pub(super) async fn keyspace_for(
    store: &Store,
    name: &str,
    cursor: Option<Cursor>,
    options: &RequestOptions,
) -> ApiResult<KeyspaceId> {
    let keyspace = store.keyspace(name, options).await?;
    let Some(issued_for) = cursor.map(|cursor| cursor.keyspace).filter(|id| *id != keyspace) else {
        return Ok(keyspace);
    };
    store.catch_up(options).await?; // the cursor may come from a balancer with a newer map
    if store.keyspace(name, options).await? == issued_for {
        return Ok(issued_for);
    }
    let text = format!("keyspace {name:?} was swapped or dropped since the cursor was issued: start again without it");
    Err(ApiError::from(ErrorFormat::Own.error(StatusCode::GONE, &text)))
}
