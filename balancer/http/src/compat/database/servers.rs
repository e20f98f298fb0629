//! Changes the servers and shards of the sharded database: `/init`, `/status`, `/add`, `/rm`. Servers are nodes of the cluster, which its
//! provisioner starts by name. The shards of the database are shards of one keyspace, each pinned to its servers.

#![expect(clippy::disallowed_methods, reason = "waits for nodes and replicas")]

use crate::Front;
use crate::cluster;
use crate::compat::database::catalog::{self, Catalog};
use crate::compat::database::{DatabaseError, HandlerResult, body_of, recovery, schema_in, schema_of};
use crate::serve::extract::RawBody;
use crate::serve::response::json_answer;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::{Map, Value, json};
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_client::table::rows::{RangeShard, Shards, key_of};
use shkv_net::local::MapEditor;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::ShardId;
use shkv_proto::map::{NodeState, Part};
use shkv_proto::message::{Admin, AdminOptions, Failure, NewShard, NodeHealth, RefusalCode, Scan};
use shkv_proto::names::check_name;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Replication factor of ranges that belong to no shard, and number of servers of a shard that is placed at random.
const REPLICAS: u32 = 3;
/// Permits removals that leave fewer replicas, because the original clients remove servers until one is left.
const FEWER_COPIES: AdminOptions = AdminOptions { fewer_copies: true };
/// Time limit for a change of the servers.
pub(super) const CHANGE_TIME_MAX: Duration = Duration::from_secs(90);
/// Time limit for the shards to respond after their servers are up.
const SHARDS_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval at which progress is polled.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Maximum number of servers in a request.
const SERVERS_MAX: usize = 1_000;

/// Serializes the changes that this process makes. Concurrent changes by other processes are detected by the version of the catalog.
pub(super) static CHANGING: Mutex<()> = Mutex::const_new(());

// ---------------------------------------------------------------------------------------------- parameters

fn shards_in(body: &Value, name: &str) -> Result<Vec<RangeShard>, DatabaseError> {
    let Some(list) = body.get(name).and_then(Value::as_array) else {
        return Err(DatabaseError::bad(format!("<Error> {name} must be a list of shards")));
    };
    let shard = |(at, item): (usize, &Value)| {
        let invalid_item = |what: &str| DatabaseError::bad(format!("<Error> {name}, item {at}: {what}"));
        let number = |field: &str| {
            let number = item.get(field).and_then(Value::as_u64);
            number.ok_or_else(|| invalid_item(&format!("{field} must be a number that is not negative")))
        };
        let id = item.get("Shard_id").and_then(Value::as_str).ok_or_else(|| invalid_item("Shard_id must be a text"))?;
        let low = number("Stud_id_low")?;
        Ok(RangeShard { name: id.to_owned(), low, size: number("Shard_size")? })
    };
    list.iter().enumerate().map(shard).collect()
}

/// Servers in order, each with the shards to place on it.
type ServerShards = Vec<(String, Vec<String>)>;

/// Returns the servers in the request, or `None` if it has none.
fn servers_in(body: &Value) -> Result<Option<ServerShards>, DatabaseError> {
    let servers = match body.get("servers") {
        None => return Ok(None),
        Some(Value::Object(servers)) if servers.len() <= SERVERS_MAX => servers,
        Some(_) => return Err(DatabaseError::bad("<Error> servers must be an object: a list of shards for each name")),
    };
    let mut all = Vec::new();
    for (name, shards) in servers {
        let shards =
            shards.as_array().and_then(|list| list.iter().map(|one| one.as_str().map(str::to_owned)).collect());
        let shards: Vec<String> = shards
            .ok_or_else(|| DatabaseError::bad(format!("<Error> the shards of {name} must be a list of strings")))?;
        if shards.iter().collect::<BTreeSet<_>>().len() < shards.len() {
            return Err(DatabaseError::bad(format!("<Error> {name} names a shard twice")));
        }
        all.push((name.clone(), shards));
    }
    Ok(Some(all))
}

fn count_in(body: &Value, name: &str) -> Result<usize, DatabaseError> {
    let count = body.get(name).and_then(Value::as_u64).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| DatabaseError::bad(format!("<Error> {name} must be a number that is not negative")))
}

// ---------------------------------------------------------------------------------------------- nodes

/// Starts the nodes that are missing, and waits until all are up. Returns the names of the started nodes. If one of them does not start,
/// removes the started nodes again.
async fn ensure_nodes(store: &Store, names: &[String], until: Instant) -> Result<Vec<String>, DatabaseError> {
    cluster::wait_for_names(store, names, until).await;
    let routes = store.routes();
    let exists = |name: &String| routes.map().nodes.iter().filter(|node| node.stays()).any(|node| node.name == *name);
    let missing: Vec<String> = names.iter().filter(|name| !exists(name)).cloned().collect();
    if !missing.is_empty() {
        let command = Admin::AddNodes { count: missing.len() as u32, names: missing.clone() };
        store.admin(command, AdminOptions::default()).await.map_err(client_error)?;
    }
    loop {
        let missing_nodes = nodes_not_up(store, names);
        if missing_nodes.is_empty() {
            return Ok(missing);
        }
        let mut start_errors = store.balancer().status().start_errors;
        let error = missing_nodes.iter().find_map(|name| start_errors.remove(name));
        if error.is_some() || Instant::now() >= until {
            undo_changes(store, None, &[], &missing).await;
            let reason = error.map_or_else(String::new, |error| format!(": {error}"));
            return Err(DatabaseError::bad(format!(
                "<Error> {} could not be started{reason}",
                missing_nodes.join(", ")
            )));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Reverts the changes for a request that fails: unpins the shards of the keyspace from the servers, and removes the nodes that were
/// started.
async fn undo_changes(store: &Store, keyspace: Option<&str>, servers: &[String], started: &[String]) {
    let mut change = |editor: &mut dyn MapEditor| {
        if let Some(keyspace) = keyspace.and_then(|name| editor.map().keyspace(name)) {
            editor.unpin(keyspace.id, servers);
        }
        if started.is_empty() { Ok(()) } else { editor.remove_nodes(started, FEWER_COPIES) }
    };
    if let Err(failure) = store.balancer().edit_map(&mut change).await {
        tracing::warn!(%failure, ?started, "cannot remove nodes that were started for a refused request");
    }
}

/// Returns the names whose nodes are not up.
fn nodes_not_up(store: &Store, names: &[String]) -> Vec<String> {
    let routes = store.routes();
    let is_up = |name: &&String| {
        let node = routes.map().nodes.iter().find(|node| node.name == **name && node.state == NodeState::Up);
        node.is_some_and(|node| cluster::health(store, node.id) == NodeHealth::Up)
    };
    names.iter().filter(|name| !is_up(name)).cloned().collect()
}

/// Converts a refusal by the cluster to a client error, unless the client cannot fix it.
fn client_error(failure: Failure) -> DatabaseError {
    match failure {
        Failure::Refusal { code: RefusalCode::DiskFull | RefusalCode::NotBootstrapped, .. } => failure.into(),
        Failure::Refusal { text, .. } => DatabaseError::bad(format!("<Error> {text}")),
        other => other.into(),
    }
}

/// Returns the current catalog and the version of its row, as the basis of a change. First updates the cached map, and completes or reverts
/// an interrupted change.
async fn current(store: &Store) -> Result<(Catalog, Option<u64>), DatabaseError> {
    let options = RequestOptions::within(CHANGE_TIME_MAX);
    let (catalog, version) = catalog::read(store, &options).await?;
    store.catch_up(&options).await?;
    let Some(version) = version else { return Ok((catalog, None)) };
    let (catalog, version) = recovery::finish(store, catalog, version).await?;
    Ok((catalog.with_current_servers(store.routes().map()), Some(version)))
}

/// Writes the catalog if its row still has this version. Returns the new version.
pub(super) async fn commit(store: &Store, catalog: &Catalog, version: Option<u64>) -> Result<u64, DatabaseError> {
    match catalog::write(store, catalog, version, &RequestOptions::within(CHANGE_TIME_MAX)).await {
        Err(Failure::Condition { .. }) => {
            let text = "<Error> the database was changed by another request at the same time; look at /status";
            Err(DatabaseError::Response(StatusCode::CONFLICT, text.into()))
        }
        done => Ok(done?),
    }
}

/// Waits until every shard responds to a read.
async fn wait_for_shards(store: &Store, keyspace: &str, shards: &Shards, until: Instant) -> Result<(), DatabaseError> {
    let options = RequestOptions { deadline: until, ..RequestOptions::within(CHANGE_TIME_MAX) };
    let keyspace = store.keyspace(keyspace, &options).await?;
    for shard in shards.iter() {
        store.get(keyspace, &key_of(shard.low), &options).await?;
    }
    Ok(())
}

// ---------------------------------------------------------------------------------------------- init

/// Handles `POST /init`.
pub(crate) async fn init(State(front): State<Front>, raw: RawBody) -> Response {
    let store = front.store.clone();
    let work = async move {
        let body = body_of(&raw)?;
        let _changing = CHANGING.lock().await;
        initialise(&store, &body).await
    };
    run_to_completion(work).await
}

/// Runs a change in its own task, so that it completes even if the client disconnects.
async fn run_to_completion(work: impl Future<Output = HandlerResult> + Send + 'static) -> Response {
    match tokio::spawn(boxed(work)).await {
        Ok(done) => done.unwrap_or_else(DatabaseError::response),
        Err(error) => DatabaseError::Response(StatusCode::INTERNAL_SERVER_ERROR, format!("<Error> {error}")).response(),
    }
}

async fn initialise(store: &Store, body: &Value) -> HandlerResult {
    let schema = schema_in(body)?;
    let list = shards_in(body, "shards")?;
    if list.is_empty() {
        return Err(DatabaseError::bad("<Error> shards: at least one is needed"));
    }
    let mut names = BTreeSet::new();
    if let Some(twice) = list.iter().find(|shard| !names.insert(shard.name.clone())) {
        return Err(DatabaseError::bad(format!("<Error> Duplicate shard id {} found in request", twice.name)));
    }
    let shards = Shards::new(list)?;
    let servers = match servers_in(body)? {
        Some(servers) => servers, // their number takes precedence over `N`
        None => match count_in(body, "N")? {
            count @ 1..=SERVERS_MAX => assign_randomly(count, &shards),
            _ => return Err(DatabaseError::bad(format!("<Error> N must be from 1 to {SERVERS_MAX}"))),
        },
    };
    let named: BTreeSet<String> = servers.iter().flat_map(|(_, shards)| shards.iter().cloned()).collect();
    if named != names {
        return Err(DatabaseError::bad("<Error> Mismatch between shards in 'shards' and 'servers'"));
    }
    let servers: BTreeMap<String, Vec<String>> = resolve_names(store, servers)?.into_iter().collect();
    let until = Instant::now() + CHANGE_TIME_MAX;
    let (before, version) = current(store).await?;
    let started = ensure_nodes(store, &servers.keys().cloned().collect::<Vec<_>>(), until).await?;

    let keyspace = format!("database-{:016x}", platform::rng().random::<u64>());
    let after =
        Catalog { keyspace: Some(keyspace.clone()), schema: Some(schema), shards, servers, ..Catalog::default() };
    let parts = after.shards.parts();
    let new = parts.into_iter().map(|(part, shard)| NewShard {
        part,
        pinned: shard.map_or_else(Vec::new, |shard| after.servers_of(&shard.name)),
    });
    let command = Admin::CreateKeyspace { name: keyspace.clone(), replicas: REPLICAS, shards: new.collect() };
    let new = BTreeSet::from([keyspace.clone()]);
    let placed = async {
        let version = commit(store, &Catalog { unused: &before.unused | &new, ..before.clone() }, version).await?;
        store.admin(command, AdminOptions::default()).await.map_err(client_error)?;
        wait_for_shards(store, &keyspace, &after.shards, until).await?;
        let after = after.replacing(&before);
        let version = commit(store, &after, Some(version)).await?;
        Ok::<_, DatabaseError>((after, version))
    };
    match placed.await {
        Ok((after, version)) => {
            if let Err(error) = recovery::drop_unused(store, after, version).await {
                tracing::info!(?error, "the data of the earlier database is dropped later");
            }
        }
        Err(error @ DatabaseError::Store(Failure::Unknown { .. })) => return Err(error), // the change may have been applied
        Err(error) => {
            recovery::drop_all(store, new).await;
            undo_changes(store, None, &[], &started).await;
            return Err(error);
        }
    }
    Ok(json_answer(StatusCode::OK, &json!({"message": "Configured Database", "status": "success"})))
}

/// Distributes the shards over `count` new servers.
fn assign_randomly(count: usize, shards: &Shards) -> ServerShards {
    let mut servers: ServerShards = (0..count).map(|n| (format!("Server{n}"), vec![])).collect();
    for shard in shards.iter() {
        // Prefers the servers with the fewest shards, in random order.
        servers.shuffle(&mut platform::rng());
        servers.sort_by_key(|(_, shards)| shards.len());
        for (_, server_shards) in servers.iter_mut().take(REPLICAS as usize) {
            server_shards.push(shard.name.clone());
        }
    }
    servers
}

/// Checks the names of the servers. Replaces a suffix in brackets by a random number.
fn resolve_names(store: &Store, requested: ServerShards) -> Result<ServerShards, DatabaseError> {
    let mut servers = ServerShards::new();
    for (name, shards) in requested {
        let name = match name.split_once('[') {
            Some((stem, rest)) if rest.ends_with(']') => {
                let routes = store.routes();
                let is_free = |name: &String| routes.map().nodes.iter().all(|node| node.name != *name);
                let random_name = || format!("{stem}{}", platform::rng().random_range(10_000..100_000));
                std::iter::repeat_with(random_name).take(SERVERS_MAX).find(is_free).unwrap_or(name)
            }
            _ => name,
        };
        check_name("node", &name).map_err(client_error)?;
        if servers.iter().any(|(other, _)| *other == name) {
            return Err(DatabaseError::bad(format!("<Error> {name} is named twice")));
        }
        servers.push((name, shards));
    }
    Ok(servers)
}

// ---------------------------------------------------------------------------------------------- status

/// Handles `GET /status`.
pub(crate) async fn status(State(front): State<Front>, options: RequestOptions) -> Response {
    let current_catalog = async {
        let catalog = front.catalogs.read(&front.store, &options).await?;
        if catalog.keyspace.is_some() {
            front.store.catch_up(&options).await?;
        }
        Ok(catalog.with_current_servers(front.store.routes().map()))
    };
    match current_catalog.await {
        Ok(catalog) => json_answer(StatusCode::OK, &catalog_json(&catalog)),
        Err(failure) => DatabaseError::Store(failure).response(),
    }
}

fn catalog_json(catalog: &Catalog) -> Value {
    let shard =
        |shard: &RangeShard| json!({"Stud_id_low": shard.low, "Shard_id": shard.name, "Shard_size": shard.size});
    let schema = catalog
        .schema
        .as_ref()
        .map_or_else(|| json!({}), |schema| json!({"columns": schema.columns(), "dtypes": schema.dtypes()}));
    let servers: Map<String, Value> =
        catalog.servers.iter().map(|(name, shards)| (name.clone(), json!(shards))).collect();
    let shards: Vec<Value> = catalog.shards.iter().map(shard).collect();
    json!({"N": catalog.servers.len(), "schema": schema, "shards": shards, "servers": servers})
}

// ---------------------------------------------------------------------------------------------- add

/// Handles `POST /add` with servers or shards.
pub(crate) async fn add(front: &Front, body: Value) -> HandlerResult {
    let store = front.store.clone();
    let work = async move {
        let _changing = CHANGING.lock().await;
        add_servers(&store, &body).await
    };
    Ok(run_to_completion(work).await)
}

async fn add_servers(store: &Store, body: &Value) -> HandlerResult {
    let servers = servers_in(body)?.unwrap_or_default();
    let count = if body.get("n").is_some() { count_in(body, "n")? } else { servers.len() };
    if count > servers.len() {
        return Err(DatabaseError::bad("<Error> Number of new servers (n) is greater than newly added instances"));
    }
    if count < servers.len() {
        return Err(DatabaseError::bad("<Error> Number of new servers (n) is lesser than newly added instances"));
    }
    let new_shards = if body.get("new_shards").is_some() { shards_in(body, "new_shards")? } else { vec![] };
    let (before, version) = current(store).await?;
    schema_of(&before)?;
    let Some(keyspace) = before.keyspace.clone() else {
        return Err(DatabaseError::bad("<Error> no database is configured: POST /init first"));
    };
    if let Some((name, _)) = servers.iter().find(|(name, _)| before.servers.contains_key(name)) {
        return Err(DatabaseError::bad(format!("<Error> Server name {name} already exists")));
    }
    if let Some(shard) = new_shards.iter().find(|shard| before.shard_range(&shard.name).is_some()) {
        return Err(DatabaseError::bad(format!("<Error> Shard {} already exists", shard.name)));
    }
    let servers = resolve_names(store, servers)?;
    let mut after = before.clone();
    after.shards = Shards::new(before.shards.iter().cloned().chain(new_shards.iter().cloned()).collect())?;
    after.servers.extend(servers.clone());
    for name in servers.iter().flat_map(|(_, shards)| shards) {
        if after.shards.named(name).is_none() {
            return Err(DatabaseError::bad(format!("<Error> Shard {name} is neither new nor known")));
        }
    }
    if let Some(shard) = new_shards.iter().find(|shard| after.servers_of(&shard.name).is_empty()) {
        return Err(DatabaseError::bad(format!("<Error> no server is named for the new shard {}", shard.name)));
    }
    let until = Instant::now() + CHANGE_TIME_MAX;
    let named: Vec<String> = servers.iter().map(|(name, _)| name.clone()).collect();
    let started = ensure_nodes(store, &named, until).await?;
    let intent = Catalog { next: Some(Box::new(after.clone())), ..before.clone() };
    let version = match commit(store, &intent, version).await {
        Ok(version) => Some(version),
        Err(error) => {
            undo_changes(store, None, &[], &started).await;
            return Err(error);
        }
    };
    let placed = async {
        let (mut remove, new, has_rows) = split_ranges(store, &keyspace, &new_shards, &after).await?;
        if has_rows {
            let new = with_existing(store, &keyspace, &std::mem::take(&mut remove), new.clone());
            let options = RequestOptions { deadline: until, ..RequestOptions::within(CHANGE_TIME_MAX) };
            cluster::reshard(store, &keyspace, new, &options).await.map_err(client_error)?;
        }
        let mut change = |editor: &mut dyn MapEditor| {
            if !remove.is_empty() {
                editor.replace_shards(&keyspace, &remove, &new)?;
            }
            pin(editor, &keyspace, &after)
        };
        store.balancer().edit_map(&mut change).await.map_err(client_error)?;
        commit(store, &after, version).await
    };
    match placed.await {
        Ok(_) => {}
        Err(error @ DatabaseError::Store(Failure::Unknown { .. })) => return Err(error), // the change may have been applied
        Err(error) => {
            let _ = commit(store, &before, version).await; // fails if another request has taken over
            undo_changes(store, Some(&keyspace), &named, &started).await;
            return Err(error);
        }
    }
    let id = store.keyspace(&keyspace, &RequestOptions::within(CHANGE_TIME_MAX)).await?;
    if !cluster::wait_until_replicated(store, id, until).await {
        tracing::warn!(keyspace, "shards are still moving to their servers; this continues in the background");
    }
    wait_for_shards(store, &keyspace, &after.shards, until + SHARDS_TIME_MAX).await?;
    let names: Vec<String> = servers.iter().map(|(name, _)| display_name(name)).collect();
    let message = format!("Add {}", names.join(" and "));
    Ok(json_answer(StatusCode::OK, &json!({"N": after.servers.len(), "message": message, "status": "successful"})))
}

/// Formats `Server4` as `Server:4`, as the original API does.
fn display_name(name: &str) -> String {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    match name.strip_prefix(stem) {
        Some(digits) if !digits.is_empty() && !stem.is_empty() => format!("{stem}:{digits}"),
        _ => name.to_owned(),
    }
}

/// Returns the new shards, followed by the existing ones that are not in `remove`.
fn with_existing(store: &Store, keyspace: &str, remove: &[ShardId], mut new: Vec<NewShard>) -> Vec<NewShard> {
    let routes = store.routes();
    let id = routes.map().keyspace(keyspace).map(|found| found.id);
    let all = id.into_iter().flat_map(|id| routes.map().shards_of(id));
    let others = all.filter(|info| !remove.contains(&info.id));
    new.extend(others.map(|info| NewShard { part: info.part.clone(), pinned: info.pinned.clone() }));
    new
}

/// Plans the split for `new_shards`. Returns the existing shards that cover their ranges, the shards that replace these, and whether any
/// replaced shard has rows.
async fn split_ranges(
    store: &Store,
    keyspace: &str,
    new_shards: &[RangeShard],
    after: &Catalog,
) -> Result<(Vec<ShardId>, Vec<NewShard>, bool), DatabaseError> {
    let routes = store.routes();
    let map = routes.map();
    let Some(id) = map.keyspace(keyspace).map(|found| found.id) else {
        return Err(Failure::refusal(RefusalCode::UnknownKeyspace, "the database's keyspace was dropped").into());
    };
    let (mut remove, mut shards, mut has_rows): (Vec<ShardId>, Vec<NewShard>, bool) = (vec![], vec![], false);
    for existing in map.shards_of(id) {
        let Part::Range { start, end } = &existing.part else { continue };
        let is_in = |shard: &&RangeShard| existing.part.contains(&key_of(shard.low));
        let contained: Vec<RangeShard> = new_shards.iter().filter(is_in).cloned().collect();
        if contained.is_empty() {
            continue;
        }
        let scan = Scan { keys_only: true, rows_max: 1, ..Scan::range(id, start.clone(), end.clone()) };
        let page = store.scan(&scan, Some(existing.id), &RequestOptions::within(CHANGE_TIME_MAX)).await?;
        has_rows |= !page.rows.is_empty() || page.next.is_some();
        remove.push(existing.id);
        let parts = Shards::new(contained)?;
        shards.extend(parts.cover(start.clone(), end.clone()).into_iter().map(|(part, shard)| NewShard {
            part,
            pinned: shard.map_or_else(Vec::new, |shard| after.servers_of(&shard.name)),
        }));
    }
    Ok((remove, shards, has_rows))
}

/// Pins the shards of the database to their servers.
pub(super) fn pin(editor: &mut dyn MapEditor, keyspace: &str, catalog: &Catalog) -> Result<(), Failure> {
    let Some(id) = editor.map().keyspace(keyspace).map(|found| found.id) else { return Ok(()) };
    for shard in catalog.shards.iter() {
        let nodes = catalog.servers_of(&shard.name);
        let info = editor.map().shards_of(id).find(|info| info.part.contains(&key_of(shard.low)));
        if let Some(shard) = info.map(|info| info.id) {
            editor.pin(shard, &nodes)?;
        }
    }
    Ok(())
}

// ---------------------------------------------------------------------------------------------- rm

/// Handles `DELETE /rm` with servers.
pub(crate) async fn remove(front: &Front, body: Value) -> HandlerResult {
    let store = front.store.clone();
    let work = async move {
        let _changing = CHANGING.lock().await;
        remove_servers(&store, &body).await
    };
    Ok(run_to_completion(work).await)
}

async fn remove_servers(store: &Store, body: &Value) -> HandlerResult {
    let names = body.get("servers").and_then(Value::as_array);
    let names = names.and_then(|names| names.iter().map(|name| name.as_str().map(str::to_owned)).collect());
    let mut names: Vec<String> =
        names.ok_or_else(|| DatabaseError::bad("<Error> servers must be a list of strings"))?;
    let count = if body.get("n").is_some() { count_in(body, "n")? } else { names.len() };
    if names.len() > count {
        return Err(DatabaseError::bad("<Error> Length of server list is more than removable instances"));
    }
    if count == 0 {
        return Err(DatabaseError::bad("<Error> n must be at least 1"));
    }
    let (before, version) = current(store).await?;
    if let Some(name) = names.iter().find(|name| !before.servers.contains_key(*name)) {
        return Err(DatabaseError::bad(format!("<Error> there is no server {name}")));
    }
    if names.iter().collect::<BTreeSet<_>>().len() < names.len() {
        return Err(DatabaseError::bad("<Error> a server is named twice"));
    }
    if count >= before.servers.len() {
        let text =
            format!("<Error> {count} servers cannot be removed, there are {}; one must stay", before.servers.len());
        return Err(DatabaseError::bad(text));
    }
    let mut others: Vec<String> = before.servers.keys().filter(|name| !names.contains(name)).cloned().collect();
    others.shuffle(&mut platform::rng());
    names.extend(others.into_iter().take(count - names.len()));

    let mut after = before.clone();
    after.servers.retain(|name, _| !names.contains(name));
    for shard in before.shards.iter() {
        if !after.servers_of(&shard.name).is_empty() {
            continue;
        }
        // The last server of the shard is removed. Moves the shard to the server with the fewest shards, so that no rows are lost.
        if let Some((_, shards)) = after.servers.iter_mut().min_by_key(|(_, shards)| shards.len()) {
            shards.push(shard.name.clone());
        }
    }
    let until = Instant::now() + CHANGE_TIME_MAX;
    let mut change = |editor: &mut dyn MapEditor| {
        // Pins the shards first, or other nodes would be chosen to replace the removed ones.
        pin(editor, before.keyspace.as_deref().unwrap_or_default(), &after)?;
        editor.remove_nodes(&names, FEWER_COPIES)
    };
    store.balancer().edit_map(&mut change).await.map_err(client_error)?;
    if let Err(error) = commit(store, &after, version).await {
        tracing::info!(?error, "cannot remove servers from the catalog; the map says which ones exist");
    }
    loop {
        let routes = store.routes();
        let is_there = |name: &String| routes.map().nodes.iter().any(|node| node.name == *name);
        if !names.iter().any(is_there) {
            break;
        }
        if Instant::now() >= until {
            tracing::warn!(?names, "shards are still moving off removed servers; this continues in the background");
            break;
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    let message = json!({"N": after.servers.len(), "servers": names});
    Ok(json_answer(StatusCode::OK, &json!({"message": message, "status": "successful"})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_names_are_formatted_with_colon() {
        assert_eq!(display_name("Server4"), "Server:4");
        assert_eq!(display_name("Server58127"), "Server:58127");
        assert_eq!(display_name("left"), "left");
        assert_eq!(display_name("7"), "7");
    }

    #[test]
    fn unplaced_shards_are_spread_over_servers() {
        let shard = |n: u64| RangeShard { name: format!("sh{n}"), low: n * 10, size: 10 };
        let shards = Shards::new((0..4).map(shard).collect()).unwrap();
        for count in 1..6 {
            let servers = assign_randomly(count, &shards);
            assert_eq!(servers.len(), count);
            for shard in shards.iter() {
                let server_shards =
                    servers.iter().filter(|(_, server_shards)| server_shards.contains(&shard.name)).count();
                assert_eq!(server_shards, count.min(3), "{count} servers");
            }
            let counts = servers.iter().map(|(_, server_shards)| server_shards.len());
            assert!(counts.clone().max().unwrap() - counts.min().unwrap() <= 1);
        }
    }
}
