//! The header `Idempotency-Key`: a write that a client repeats takes effect once, and gets the first response.
//!
//! Most requests are a single write. It carries the key as its write id, so its shard records the outcome atomically with the write, and
//! returns that outcome for a repetition. The handler then builds the same response again. Other requests, such as range deletes and
//! changes of the cluster, store their response: see [`stored_response`].
//!
//! A shard knows only the keys of its own writes. To refuse a key that was used for rows of another shard, each key also has a *claim*, a
//! row with the fingerprints of its requests. The claim is read before the write, but written concurrently with it, so that a request waits
//! for only one sync. Taking effect once never depends on the claim.

mod stored_response;
mod swapped;

pub(crate) use swapped::RecentSwaps;

use crate::Front;
use crate::api::by_name::again_if_replaced;
use crate::api::error::ApiResult;
use crate::api::kv::write_target;
use crate::serve::extract::{
    IF_MATCH, IF_NONE_MATCH, ROW_PATHS, RawBody, TTL, idempotency_key, name_in, request_options,
};
use crate::serve::route::Route;
use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::cork::corked;
use shkv_proto::KeyspaceId;
use shkv_proto::access::{Caller, Rights};
use shkv_proto::hashing::key_hash;
use shkv_proto::idempotency::{self, KEY_BYTES_MAX, RETENTION_MS, RequestKey};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::{ChangeOp, Condition, ExpireIf, Expiry, Failure};
use shkv_proto::reserved::HiddenRow;
use std::collections::BTreeMap;

/// Sets the expiry of a hidden row.
const RETAIN: ChangeOp = ChangeOp::Expire { expiry: Expiry::After { ms: RETENTION_MS }, only: ExpireIf::Always };

/// The keys of the requests that this process is handling: for each hash, the fingerprint and the number of requests. The limit of
/// connections bounds its size.
#[derive(Debug, Default)]
pub(crate) struct RunningKeys(Mutex<BTreeMap<(KeyspaceId, u64), (u64, usize)>>);

/// The entry of a request in [`RunningKeys`], which it leaves when this is dropped.
struct RunningKey<'a>(&'a RunningKeys, (KeyspaceId, u64));

impl RunningKeys {
    /// Adds a request, unless a different one with the same key is running, whose claim may not be written yet.
    fn enter(&self, keyspace: KeyspaceId, key: RequestKey) -> Result<RunningKey<'_>, Failure> {
        let mut running = self.0.lock();
        let (fingerprint, requests) = running.entry((keyspace, key.hash)).or_insert((key.fingerprint, 0));
        if *fingerprint != key.fingerprint {
            return Err(idempotency::reused());
        }
        *requests += 1;
        Ok(RunningKey(self, (keyspace, key.hash)))
    }
}

impl Drop for RunningKey<'_> {
    fn drop(&mut self) {
        let Self(RunningKeys(running), key) = self;
        let mut running = running.lock();
        match running.get_mut(key) {
            Some((_, requests @ 2..)) => *requests -= 1,
            Some(_) | None => drop(running.remove(key)),
        }
    }
}

/// The hidden rows of one key.
#[derive(Clone)]
struct KeyRecords {
    store: Store,
    keyspace: KeyspaceId,
    key: RequestKey,
    /// Has the deadline of the request, and the rights of the balancer.
    options: RequestOptions,
}

impl KeyRecords {
    /// Returns whether this request has claimed the key before, or a refusal if only others have.
    async fn is_claimed(&self) -> Result<bool, Failure> {
        let claim = self.store.get(self.keyspace, &HiddenRow::Claim.key(self.key.hash), &self.options).await?;
        let Some(claim) = claim.row else { return Ok(false) };
        let (fingerprints, _) = claim.value.as_chunks();
        if fingerprints.contains(&self.key.fingerprint.to_le_bytes()) { Ok(true) } else { Err(idempotency::reused()) }
    }

    /// Adds this request to the claim. Different requests that arrive at two balancers at the same moment both find no claim; both are
    /// added, because each may take effect, and its repetition must then get its response.
    async fn claim(&self) -> Result<(), Failure> {
        let fingerprint = Bytes::copy_from_slice(&self.key.fingerprint.to_le_bytes());
        let ops = [ChangeOp::Append { value_bytes: fingerprint.len() as u32 }, RETAIN];
        let row = HiddenRow::Claim.key(self.key.hash);
        self.store.change(self.keyspace, &row, (&ops, &fingerprint), Condition::Always, &self.options).await.map(drop)
    }

    /// Removes the claim of a request that was invalid, so that the corrected request can have the same key.
    async fn release_claim(&self) {
        let row = HiddenRow::Claim.key(self.key.hash);
        let only_own = Condition::Value(&self.key.fingerprint.to_le_bytes());
        let _ = self.store.delete(self.keyspace, &row, only_own, &self.options).await; // otherwise the claim expires
    }
}

/// Handles a request that has an idempotency key.
pub(crate) async fn handle(route: Route, request: Request, front: Front) -> Response {
    run_once(route, request, front).await.into_response()
}

async fn run_once(route: Route, request: Request, front: Front) -> ApiResult {
    let (mut head, body) = request.into_parts();
    let caller = request_options(&head, &front)?.caller;
    let hash = hash_of(&caller, key_in(&head.headers)?);
    let mut body_bytes = Bytes::new();
    if !route.body.is_empty() {
        let raw = RawBody::from_request(Request::from_parts(head.clone(), body), &front).await?;
        body_bytes = raw.bytes.clone();
        raw.pass_to_handler(&mut head.extensions);
    }
    let key = RequestKey { hash, fingerprint: fingerprint_of(hash, &head, &body_bytes) };
    let options = RequestOptions::until(request_options(&head, &front)?.deadline);
    let name = keyspace_of(&route, &head, &body_bytes)?;
    let run = |head| (route.handler)(Request::from_parts(head, Body::empty()), front.clone());
    let keyspace = match &name {
        // This request writes nothing, and must not use the keyspace's disks for records.
        Some(name) if !may_write(&caller, name) => return Ok(run(head).await),
        Some(name) => front.store.keyspace(name, &options).await?,
        None => front.store.catch_up(&options).await.map(|()| KeyspaceId::SYSTEM)?,
    };

    let read_claim = || async {
        let keyspace =
            name.as_ref().and_then(|name| Some(front.store.routes().map().keyspace(name)?.id)).unwrap_or(keyspace);
        let running = front.running_keys.enter(keyspace, key)?;
        let records = KeyRecords { store: front.store.clone(), keyspace, key, options: options.clone() };
        records.is_claimed().await.map(|is_claimed| (running, records, is_claimed))
    };
    let (_running, records, is_claimed) =
        again_if_replaced(&front.store, name.as_deref().unwrap_or_default(), read_claim).await?;
    Box::pin(front.recent_swaps.check(&records)).await?;
    let claim = async {
        if !is_claimed && let Err(failure) = records.claim().await {
            tracing::debug!(%failure, "an idempotency key was not claimed"); // a full disk must not refuse a delete
        }
    };
    let handled = if is_single_write(&route, &head) {
        head.extensions.insert(key);
        run(head)
    } else {
        Box::pin(stored_response::run_once(records.clone(), run(head)))
    };
    let (response, ()) = corked(async { tokio::join!(handled, claim) }).await;
    if !is_claimed && is_invalid(response.status()) {
        records.release_claim().await;
    }
    Ok(response)
}

/// Returns whether a status refuses a request before it is executed, whatever the rows contain.
fn is_invalid(status: StatusCode) -> bool {
    [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN, StatusCode::PAYLOAD_TOO_LARGE].contains(&status)
}

/// Returns the key, without the quotes that the IETF draft requires and most clients omit.
fn key_in(headers: &HeaderMap) -> Result<&[u8], String> {
    let text = idempotency_key(headers).map_or(&[][..], |value| value.as_bytes().trim_ascii());
    let key = text.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(text);
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(key),
        bytes => Err(format!("the Idempotency-Key is {bytes} bytes; expected 1 to {KEY_BYTES_MAX}, such as a UUID")),
    }
}

/// Returns the hash of a caller's key. It is cryptographic, so that no caller can choose a key that collides with another caller's.
fn hash_of(caller: &Caller, key: &[u8]) -> u64 {
    let mut context = Context::new(&SHA256);
    match caller {
        Caller::Trusted => context.update(&[0]),
        Caller::Token(grant) => {
            context.update(&[1]);
            context.update(&grant.id.0.to_le_bytes());
        }
    }
    context.update(key);
    u64::from_le_bytes(*context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Returns the hash of everything that determines the effect of a request. A repetition may have another deadline or compression.
fn fingerprint_of(hash: u64, head: &Parts, body: &[u8]) -> u64 {
    let mut text = [hash.to_le_bytes(), key_hash(body).to_le_bytes()].concat();
    let mut add_line = |parts: [&[u8]; 2]| {
        parts.into_iter().for_each(|part| text.extend_from_slice(part));
        text.push(b'\n');
    };
    let target = head.uri.path_and_query().map_or("", |target| target.as_str());
    add_line([head.method.as_str().as_bytes(), target.as_bytes()]);
    for name in [IF_MATCH, IF_NONE_MATCH, TTL] {
        head.headers.get_all(name).iter().for_each(|value| add_line([name.as_bytes(), value.as_bytes()]));
    }
    key_hash(&text)
}

/// The part of a transaction that names its keyspace.
#[derive(Deserialize)]
struct TxnKeyspace {
    keyspace: Option<String>,
}

/// Returns the keyspace whose rows a request writes; `None` for a request to the whole cluster.
fn keyspace_of(route: &Route, head: &Parts, body: &[u8]) -> Result<Option<String>, String> {
    if route.path.starts_with(ROW_PATHS) {
        return name_in(&head.uri, "the keyspace").map(Some);
    }
    if route.path != super::txn::PATH {
        return Ok(None);
    }
    let is_object = body.trim_ascii_start().starts_with(b"{");
    let txn = is_object.then(|| serde_json::from_slice::<TxnKeyspace>(body).ok()).flatten(); // the handler reports errors
    Ok(Some(txn.and_then(|txn| txn.keyspace).unwrap_or_else(|| DEFAULT_KEYSPACE.to_owned())))
}

/// Returns whether a caller may write any row of a keyspace.
fn may_write(caller: &Caller, keyspace: &str) -> bool {
    let Caller::Token(grant) = caller else { return true };
    match &grant.rights {
        Rights::Admin => true,
        Rights::Rows(rights) => rights.iter().any(|right| right.writes && right.keyspace == keyspace),
    }
}

/// Returns whether the handler sends the same single write for each repetition. For conditions that a shard cannot check, it does not.
fn is_single_write(route: &Route, head: &Parts) -> bool {
    let shard_checks_conditions = || !matches!(write_target(&head.uri, &head.headers), Ok((_, _, None)));
    route.path == super::txn::PATH || (route.path == super::kv::PATH && shard_checks_conditions())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::extract::IDEMPOTENCY_KEY;

    fn head(method: &str, target: &str, lines: &[(&str, &str)]) -> Parts {
        let request = axum::http::Request::builder().method(method).uri(target);
        lines
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .body(())
            .unwrap()
            .into_parts()
            .0
    }

    #[test]
    fn idempotency_key_may_have_quotes() {
        let key = |text: &str| key_in(&head("PUT", "/", &[(IDEMPOTENCY_KEY, text)]).headers).map(<[u8]>::to_vec);
        assert_eq!(key("\"a b\""), Ok(b"a b".to_vec()));
        assert_eq!(key("a b"), Ok(b"a b".to_vec()));
        assert!(key("").is_err() && key("\"\"").is_err() && key(&"k".repeat(KEY_BYTES_MAX + 1)).is_err());
    }

    #[test]
    fn fingerprint_covers_what_a_request_changes() {
        let first = fingerprint_of(1, &head("PUT", "/a", &[]), b"x");
        assert_eq!(first, fingerprint_of(1, &head("PUT", "/a", &[("shkv-deadline-ms", "5")]), b"x"));
        for (other, body) in [
            (head("PUT", "/a", &[]), b"y"),
            (head("POST", "/a", &[]), b"x"),
            (head("PUT", "/b", &[]), b"x"),
            (head("PUT", "/a?all", &[]), b"x"),
            (head("PUT", "/a", &[(TTL, "5")]), b"x"),
            (head("PUT", "/a", &[(IF_MATCH, "*")]), b"x"),
        ] {
            assert_ne!(first, fingerprint_of(1, &other, body), "{other:?}");
        }
    }

    #[test]
    fn running_key_admits_only_repetitions() {
        let running = RunningKeys::default();
        let enter = |fingerprint| running.enter(KeyspaceId(1), RequestKey { hash: 7, fingerprint });
        let first = enter(1).unwrap();
        drop(enter(1).unwrap());
        assert!(enter(2).is_err());
        drop(first);
        assert!(running.0.lock().is_empty());
    }
}
