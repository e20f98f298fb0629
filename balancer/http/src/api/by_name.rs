//! Requests for the rows that a keyspace name has now. A swap gives the name other rows, and the cached map may be older than the swap.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the deadline")]

use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::KeyspaceId;
use shkv_proto::message::Failure;
use tokio::time::Instant;

/// Runs `request` on the keyspace `name`. Its gets and writes fail without an effect if the keyspace was swapped or dropped; it then
/// runs again on the keyspace that has the name now. It must therefore write at most once.
///
/// # Errors
/// A refusal if the keyspace does not exist; the failure of `request`.
pub(super) async fn on_keyspace<T, F: Future<Output = Result<T, Failure>>>(
    store: &Store,
    name: &str,
    options: &RequestOptions,
    request: impl Fn(KeyspaceId, RequestOptions) -> F,
) -> Result<T, Failure> {
    if options.snapshot.is_some() {
        return request(store.keyspace(name, options).await?, options.clone()).await;
    }
    loop {
        let routes = store.routes_without_swap(name, options.deadline).await?;
        let resolved_at = Some(routes.map().epoch);
        let has_lost_name = |keyspace| {
            let newest = store.routes();
            !newest.has(keyspace) || newest.check_name(keyspace, resolved_at).is_err()
        };
        match routes.map().keyspace(name).map(|info| info.id) {
            None => drop(store.keyspace(name, options).await?),
            Some(keyspace) => match request(keyspace, RequestOptions { resolved_at, ..options.clone() }).await {
                Err(Failure::Aborted { .. }) if has_lost_name(keyspace) => {}
                result => return result,
            },
        }
        if Instant::now() >= options.deadline {
            let text = format!("keyspace {name:?} is being swapped or created");
            return Err(Failure::Busy { retry_after_ms: 0, text });
        }
    }
}

/// Runs `request`, and repeats it if it has failed on a keyspace that has lost the name `name` to a newer one.
pub(super) async fn again_if_replaced<T, E, F: Future<Output = Result<T, E>>>(
    store: &Store,
    name: &str,
    request: impl Fn() -> F,
) -> Result<T, E> {
    let before = store.routes().map().keyspace(name).map(|info| info.id);
    let result = request().await;
    let is_dropped = |id| !store.routes().has(id) && store.routes().map().keyspace(name).is_some();
    if result.is_err() && before.is_some_and(is_dropped) { Box::pin(request()).await } else { result }
}
