//! Recipes with expiry, counters, conditions and watches: a session store, a lock, a rate limit, unique ids, a work queue, and
//! configuration that reloads. `recipes.py` has similar ones for Python. For a lock that renews itself, use `Client::lock`.
//!
//! `cargo run -p shkv-client --example recipes [ADDRESS...]` runs them on a cluster, by default the one at
//! 127.0.0.1:7400. Copy what you need.

#![allow(clippy::disallowed_methods, reason = "applications may use timers")]

use shkv_client::{Check, Client, Error, WatchEvent};
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

/// Creates a session that expires when it is idle.
pub async fn open_session(client: &Client, id: &str, user: &str, idle: Duration) -> Result<(), Error> {
    client.put(format!("session/{id}"), user.to_owned()).ttl(idle).await.map(drop)
}

/// Returns the user of a session and renews it; `None` if it has expired.
pub async fn use_session(client: &Client, id: &str, idle: Duration) -> Result<Option<String>, Error> {
    let changed = client.change(format!("session/{id}")).read().expire_after(idle).await?;
    Ok(changed.values.into_iter().flatten().next().map(|user| text(&user)))
}

/// Acquires a lock with a lease, if it is free. Returns the fencing token, which increases with each owner. Send it
/// with every request made under the lock: a resource that stores the highest token can refuse requests from an owner
/// whose lease has expired.
pub async fn lock(client: &Client, name: &str, owner: &str, lease: Duration) -> Result<Option<u64>, Error> {
    match client.put(format!("lock/{name}"), owner.to_owned()).ttl(lease).if_absent().await {
        Ok(taken) => Ok(Some(taken.version)),
        Err(Error::Condition { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Renews a lock. Returns its new fencing token, or `None` if the lease has expired.
pub async fn keep_lock(client: &Client, name: &str, fence: u64, lease: Duration) -> Result<Option<u64>, Error> {
    match client.change(format!("lock/{name}")).check(Check::Version(fence)).expire_after(lease).await {
        Ok(renewed) => Ok(renewed.version),
        Err(Error::Condition { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Releases a lock. Does nothing if the lease has expired.
pub async fn unlock(client: &Client, name: &str, fence: u64) -> Result<(), Error> {
    match client.delete(format!("lock/{name}")).if_version(fence).await {
        Ok(_) | Err(Error::Condition { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Counts a request of a client, and returns whether it is within the limit. The period starts with the client's first request.
pub async fn is_allowed(client: &Client, client_id: &str, limit: i64, per: Duration) -> Result<bool, Error> {
    let changed = client.change(format!("rate/{client_id}")).add(1).expire_new_after(per).await?;
    Ok(changed.told[0] <= limit)
}

/// Reserves `count` consecutive unique numbers, and returns the first. The cost does not depend on `count`.
pub async fn unique_ids(client: &Client, count: i64) -> Result<i64, Error> {
    Ok(client.add("last-id", count).await? - count + 1)
}

/// A job that a worker has claimed.
pub struct Job {
    /// Its key.
    pub key: String,
    /// The description of the work.
    pub work: String,
    claim: String,
    fence: u64,
}

/// Appends a job to the queue.
pub async fn add_job(client: &Client, work: &str) -> Result<(), Error> {
    let number = client.add("last-job", 1).await?;
    client.put(format!("job/{number:020}"), work.to_owned()).await.map(drop)
}

/// Waits for an unclaimed job and claims it with a lease. If the worker fails, another worker gets the job when the lease expires.
pub async fn take_job(client: &Client, worker: &str, lease: Duration) -> Result<Job, Error> {
    let mut events = client.watch(..).prefix("job/").initial().events();
    loop {
        let WatchEvent::Change(change) = events.next().await? else { continue };
        let key = text(&change.key);
        // Either a new job, or a claim that has expired or was deleted.
        let key = match (key.strip_suffix("/claim"), change.value) {
            (None, Some(_)) => &key,
            (Some(job), None) if client.get(job).await?.is_some() => job,
            _ => continue,
        };
        let claim = format!("{key}/claim");
        let fence = match client.put(&claim, worker.to_owned()).ttl(lease).if_absent().await {
            Ok(claimed) => claimed.version,
            Err(Error::Condition { .. }) => continue,
            Err(error) => return Err(error),
        };
        if let Some(job) = client.get(key).await? {
            return Ok(Job { key: key.to_owned(), work: text(&job.value), claim, fence });
        }
        let _ = client.delete(&claim).if_version(fence).await; // the job is finished; if this fails, the claim expires
    }
}

/// Removes a finished job. Returns `false` if the claim has expired: another worker may then repeat the job.
pub async fn finish_job(client: &Client, job: &Job) -> Result<bool, Error> {
    let done = client.txn().delete_if(&job.claim, Check::Version(job.fence)).delete(&job.key);
    match done.commit().await {
        Ok(_) => Ok(true),
        Err(Error::Condition { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// An in-memory copy of all rows under `config/`, kept up to date by a watch. Clones share the copy.
#[derive(Clone, Debug, Default)]
pub struct Config(Arc<RwLock<BTreeMap<String, String>>>);

impl Config {
    /// Returns the current value of a key.
    pub fn get(&self, key: &str) -> Option<String> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(key).cloned()
    }

    /// Updates the copy until the future is dropped. While the cluster is unavailable, the copy stays unchanged.
    pub async fn keep(&self, client: &Client) -> Result<(), Error> {
        let mut events = client.watch(..).prefix("config/").initial().events();
        loop {
            let event = match events.next().await {
                Ok(event) => event,
                Err(Error::Unavailable { .. }) => {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let mut rows = self.0.write().unwrap_or_else(PoisonError::into_inner);
            match event {
                WatchEvent::Change(change) => match change.value {
                    Some(value) => drop(rows.insert(text(&change.key), text(&value))),
                    None => drop(rows.remove(&text(&change.key))),
                },
                WatchEvent::Reset => rows.clear(), // all rows are sent again
                _ => {}
            }
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[allow(dead_code, reason = "tests use only the recipes")]
#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut addrs: Vec<String> = std::env::args().skip(1).collect();
    if addrs.is_empty() {
        addrs.push("127.0.0.1:7400".into());
    }
    let (client, minute) = (Client::connect(addrs).await?, Duration::from_secs(60));
    open_session(&client, "7", "ada", minute).await?;
    println!("session 7 belongs to {:?}", use_session(&client, "7", minute).await?);
    match lock(&client, "printer", "recipes", minute).await? {
        Some(fence) => {
            println!("acquired the printer with fencing token {fence}");
            unlock(&client, "printer", fence).await?;
        }
        None => println!("the printer is in use"),
    }
    println!("request allowed: {}", is_allowed(&client, "client-1", 10, minute).await?);
    println!("reserved 100 ids from {}", unique_ids(&client, 100).await?);
    add_job(&client, "resize photo 1").await?;
    let job = take_job(&client, "recipes", minute).await?;
    println!("done: {}, {}", job.work, finish_job(&client, &job).await?);

    let config = Config::default();
    client.put("config/level", "info").await?;
    tokio::select! {
        result = config.keep(&client) => result?,
        () = tokio::time::sleep(Duration::from_secs(1)) => println!("the level is {:?}", config.get("config/level")),
    }
    Ok(())
}
