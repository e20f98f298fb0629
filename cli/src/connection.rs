//! Connects client commands to the cluster, and finds out why a call was not answered.

use crate::args::Global;
use crate::cluster::access;
use crate::status::health;
use crate::terminal::outcome::CliError;
use crate::terminal::waiting;
use shkv_client::{AccessToken, Client, ClientConfig, Error, Keyspace, RefusalCode};
use shkv_proto::map::ShardInfo;
use std::time::Duration;

/// Time limit for finding out why a call failed.
const STATUS_TIME_MAX: Duration = Duration::from_millis(500);

/// Connects with the global options, and opens their keyspace.
pub async fn connect(global: &Global) -> Result<(Client, Keyspace), CliError> {
    let client = connect_to_cluster(global).await?;
    let keyspace = client.keyspace(&global.keyspace).await?;
    Ok((client, keyspace))
}

/// Connects without opening a keyspace.
pub async fn connect_to_cluster(global: &Global) -> Result<Client, CliError> {
    waiting::for_cluster(global, connect_with(global, access::token(global)?)).await
}

/// Connects with an access token, or without one to an open cluster. To renew the token, the client reads or signs it again.
pub async fn connect_with(global: &Global, token: Option<AccessToken>) -> Result<Client, CliError> {
    let config =
        ClientConfig { deadline: global.timeout, through_balancer: global.through_balancer, ..ClientConfig::default() };
    let addrs = global.addr.iter().map(String::as_str);
    let client = match token {
        None => Client::connect_with(addrs, config).await,
        Some(token) => {
            let global = global.clone();
            Client::connect_renewing(addrs, config, token, move || access::token(&global).ok().flatten()).await
        }
    };
    let client = client.map_err(CliError::of_connecting)?;
    if let Some(token) = &global.token {
        client.observe(token);
    }
    Ok(client)
}

/// If a call was not answered, adds the cause to its error: the shards without a quorum, and the nodes that do not respond. `key` is
/// the key of the call, or `None` if it concerns the whole keyspace.
pub async fn with_cause<T>(
    client: &Client,
    global: &Global,
    key: Option<&[u8]>,
    result: Result<T, Error>,
) -> Result<T, CliError> {
    let error = match result {
        Ok(done) => return Ok(done),
        Err(error) => error,
    };
    if !matches!(error, Error::Unavailable { .. } | Error::Unknown { .. }) {
        return Err(error.into());
    }
    let status = tokio::time::timeout(STATUS_TIME_MAX, client.status()).await;
    let outage = status.ok().and_then(Result::ok).and_then(|status| {
        let keyspace = status.map.as_ref()?.keyspace(&global.keyspace)?.id;
        let has_key = |shard: &ShardInfo| key.is_none_or(|key| shard.part.has_key(shard.keyspace, key));
        health::outage(&status, |shard| shard.keyspace == keyspace && has_key(shard))
    });
    let with_outage = |text: String| outage.map_or(text.clone(), |outage| format!("{outage} ({text})"));
    Err(CliError::Client(match error {
        Error::Unavailable { text } => Error::Unavailable { text: with_outage(text) },
        Error::Unknown { text } => Error::Unknown { text: with_outage(text) },
        error => error,
    }))
}

/// Opens one of shkv's own keyspaces, which has one shard. Creates it if it is missing.
pub async fn open_or_create_internal(client: &Client, name: &str) -> Result<Keyspace, Error> {
    if client.newest_map().await?.keyspace(name).is_none() {
        match client.create_keyspace(name).shards(1).await {
            Err(Error::Refused { code: RefusalCode::Exists, .. }) => {}
            created => return created,
        }
    }
    client.keyspace(name).await
}
