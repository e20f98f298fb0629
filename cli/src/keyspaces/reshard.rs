//! `keyspace reshard`: starts a reshard and shows its progress.

#![expect(clippy::disallowed_methods, reason = "waits between two requests, and reads the clock")]

use crate::args::{Global, Output, ReshardKeyspace, ShardCount};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shkv_client::{Client, Error, ReshardStatus};
use shkv_proto::Epoch;
use shkv_proto::map::{Map, Part, ShardInfo};
use shkv_proto::message::{Admin, AdminDone, NewShard};
use shkv_proto::repartition::Repartition;
use std::io::{IsTerminal, stderr};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between progress updates.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Time without a current status after which a warning is printed.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// Time without a current status after which the command fails. The reshard itself may take hours.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Runs the command `keyspace reshard NAME` with `--shards N`, `--split KEYS`, `--merge` or `--stop`.
pub async fn run(global: &Global, client: &Client, args: ReshardKeyspace) -> Result<Outcome, CliError> {
    let ReshardKeyspace { name, shards, split, merge: _, stop, dry_run, no_wait, yes } = args;
    if stop {
        client.stop_reshard(&name).await?;
        let text = format!("the reshard of keyspace {name} was stopped; its shards are unchanged");
        return after_write(&text, print_result(global.output, &text, &json!({ "keyspace": name, "stopped": true })));
    }
    if shards == Some(ShardCount::Auto) && dry_run {
        return Err(CliError::Usage("--dry-run cannot predict --shards auto, which depends on the load".into()));
    }
    let repartition = match (shards, split) {
        (Some(ShardCount::Auto), _) => {
            client.reshard(&name).auto().await?;
            let text = format!("automatic sharding of keyspace {name} is enabled");
            return after_write(&text, print_result(global.output, &text, &json!({ "keyspace": name, "auto": true })));
        }
        (Some(ShardCount::Of(count)), _) => Repartition::Shards(count),
        (None, keys) if keys.is_empty() => Repartition::Shards(1),
        (None, keys) => Repartition::AddSplits(keys.into_iter().map(String::into_bytes).collect()),
    };
    let before = client.newest_map().await?;
    let balanced = match (&repartition, before.keyspace(&name)) {
        (Repartition::Shards(count), Some(keyspace)) => client.balanced_parts(keyspace.id, *count).await?,
        _ => None,
    };
    let (current, target) = match balanced {
        Some(target) => (current_parts(&before, &name), target),
        None => parts(&before, &name, &repartition)?,
    };
    let new = target.iter().filter(|part| !current.contains(part)).count();
    let json = json!({ "keyspace": name, "before": current.len(), "shards": target.len(), "new": new });
    let text = match new {
        0 => format!("keyspace {name} already has the requested shards ({})", current.len()),
        _ => format!(
            "keyspace {name} would have {} shards instead of {}, {new} of them new",
            target.len(),
            current.len()
        ),
    };
    if new > 0 && !yes {
        match client.past(&name).await?.check_reshard(&name, super::CONFIRM).map_err(Error::from) {
            Err(refusal) if dry_run => outcome::warn(global.output, &refusal.to_string()),
            checked => checked?,
        }
    }
    if dry_run {
        return print_result(global.output, &text, &json);
    }
    let shards = target.iter().map(|part| NewShard { part: part.clone(), pinned: vec![] }).collect();
    // Also sent if the shards stay the same, because it disables automatic sharding.
    let AdminDone { epoch, .. } = client.admin(&Admin::Reshard { keyspace: name.clone(), shards }).await?;
    if new == 0 {
        return after_write(&text, print_result(global.output, &text, &json));
    }
    if no_wait {
        let text = format!("resharding keyspace {name} from {} to {} shards", current.len(), target.len());
        return after_write(&text, print_result(global.output, &text, &json));
    }
    let (bar, reshard) = (bar(global.output), StartedReshard { name: &name, before: &before, target: &target, epoch });
    let has_succeeded = wait(global.output, &bar, async || reshard.poll(client, &bar).await).await?;
    bar.finish_and_clear();
    if !has_succeeded {
        let text = format!("keyspace {name} was not resharded; `shkv status` shows the reason");
        return Err(CliError::Client(Error::Unavailable { text }));
    }
    let text = format!("keyspace {name} has {} shards now; it had {}", target.len(), current.len());
    after_write(&text, print_result(global.output, &text, &json))
}

/// Returns the parts of a keyspace's current shards.
fn current_parts(map: &Map, name: &str) -> Vec<Part> {
    let id = map.keyspace(name).map(|keyspace| keyspace.id);
    id.into_iter().flat_map(|id| map.shards_of(id)).map(|info| info.part.clone()).collect()
}

/// Returns the current parts of a keyspace, and its parts after the reshard.
fn parts(map: &Map, name: &str, repartition: &Repartition) -> Result<(Vec<Part>, Vec<Part>), CliError> {
    let refused = |code, text: String| CliError::Client(Error::Refused { code, text });
    let Some(id) = map.keyspace(name).map(|keyspace| keyspace.id) else {
        return Err(refused(shkv_client::RefusalCode::NotFound, format!("there is no keyspace {name:?}")));
    };
    Ok((current_parts(map, name), repartition.parts(map, id).map_err(CliError::Usage)?))
}

/// A reshard that was started.
struct StartedReshard<'a> {
    /// Name of the keyspace.
    name: &'a str,
    /// Map before the reshard.
    before: &'a Map,
    /// Parts of the keyspace's shards after the reshard.
    target: &'a [Part],
    /// Epoch returned by the admin command. Older maps may not contain the reshard.
    epoch: Epoch,
}

impl StartedReshard<'_> {
    /// Shows the progress. Returns whether the reshard has succeeded; `None` while it is in progress.
    async fn poll(&self, client: &Client, bar: &ProgressBar) -> Result<Option<bool>, Error> {
        let id = self.before.keyspace(self.name).map(|keyspace| keyspace.id);
        let listed = client.reshards().await?.into_iter().find(|status| Some(status.keyspace) == id);
        if let Some(ReshardStatus { rows, trouble: problem, .. }) = listed {
            bar.set_length(rows.1);
            bar.set_position(rows.0);
            bar.set_message(problem.unwrap_or_default());
            return Ok(None);
        }
        // A balancer that has just started lists no reshards, so only the map shows whether this one has ended.
        self.result(&client.newest_map().await?)
    }

    /// Returns whether the reshard has succeeded according to a map; `None` while it is in progress.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the map is older than the reshard. Nodes may send such a map while no balancer responds.
    fn result(&self, map: &Map) -> Result<Option<bool>, Error> {
        if map.epoch < self.epoch {
            return Err(Error::Unavailable { text: "no server has sent the newest map".into() });
        }
        let now = current_parts(map, self.name);
        if self.target.iter().all(|part| now.contains(part)) {
            return Ok(Some(true));
        }
        // The new shards belong to no listed keyspace until they take over, and are removed if the reshard is aborted.
        let is_staged = |shard: &ShardInfo| {
            shard.id >= self.before.next_shard && map.is_retired(shard) && self.target.contains(&shard.part)
        };
        Ok(if map.shards.iter().any(is_staged) { None } else { Some(false) })
    }
}

/// Polls a reshard until it has ended. Returns whether it has succeeded.
///
/// # Errors
/// The cluster refuses a request, or no request has succeeded for [`SILENCE_MAX`]. The reshard may continue.
async fn wait(
    output: Output,
    bar: &ProgressBar,
    poll: impl AsyncFn() -> Result<Option<bool>, Error>,
) -> Result<bool, CliError> {
    let (mut last_success, mut is_warned) = (Instant::now(), false);
    loop {
        match poll().await {
            Ok(Some(has_succeeded)) => return Ok(has_succeeded),
            Ok(None) => (last_success, is_warned) = (Instant::now(), false),
            Err(Error::Unavailable { text } | Error::Unknown { text }) => {
                let silence = last_success.elapsed();
                if silence >= SILENCE_MAX {
                    let text = format!("no status for {SILENCE_MAX:?}; the reshard may continue: {text}");
                    return Err(CliError::InProgress(text));
                }
                if silence >= WARN_AFTER && !is_warned {
                    bar.suspend(|| outcome::warn(output, &format!("waiting for the status of the reshard: {text}")));
                    is_warned = true;
                }
            }
            Err(error @ (Error::Refused { .. } | Error::Condition { .. })) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn bar(output: Output) -> ProgressBar {
    match ProgressStyle::with_template("{pos} of {len} rows copied, {eta} left {msg}") {
        Ok(style) if output == Output::Text && stderr().is_terminal() => ProgressBar::new(0).with_style(style),
        _ => ProgressBar::hidden(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_client::RefusalCode;
    use shkv_proto::map::KeyspaceInfo;
    use shkv_proto::{ClusterId, KeyspaceId, NodeId, ShardId};
    use std::cell::Cell;

    /// Returns a map with the keyspace `users`, whose id is 1. Each group is `(keyspace id, first shard id, number of shards)`.
    fn map(epoch: u64, groups: &[(u32, u32, u32)]) -> Map {
        let shards = groups.iter().flat_map(|&(keyspace, first, count)| {
            let shard = move |(id, part)| ShardInfo::new(ShardId(id), KeyspaceId(keyspace), part, &[NodeId(1)]);
            (first..).zip(Part::hash_split(count)).map(shard)
        });
        Map {
            epoch: Epoch(epoch),
            keyspaces: vec![KeyspaceInfo { id: KeyspaceId(1), name: "users".into(), replicas: 1 }],
            shards: shards.collect(),
            next_shard: ShardId(groups.iter().map(|(_, first, count)| first + count).max().unwrap()),
            ..Map::empty(ClusterId(1))
        }
    }

    #[test]
    fn only_a_map_with_the_reshard_shows_its_result() {
        let (before, target) = (map(5, &[(1, 1, 2)]), Part::hash_split(3));
        let reshard = StartedReshard { name: "users", before: &before, target: &target, epoch: Epoch(7) };
        assert!(matches!(reshard.result(&before), Err(Error::Unavailable { .. })));
        let (copying, done, aborted) =
            (map(7, &[(1, 1, 2), (2, 3, 3)]), map(8, &[(3, 1, 2), (1, 3, 3)]), map(9, &[(1, 1, 2)]));
        assert_eq!(reshard.result(&copying), Ok(None));
        assert_eq!(reshard.result(&done), Ok(Some(true)));
        assert_eq!(reshard.result(&aborted), Ok(Some(false)));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_after_refusal_or_long_silence() {
        let (bar, began) = (ProgressBar::hidden(), Instant::now());
        let refuse = || -> Result<Option<bool>, Error> {
            Err(Error::Refused { code: RefusalCode::NotAllowed, text: "the token has expired".into() })
        };
        let error = wait(Output::Text, &bar, async || refuse()).await.unwrap_err();
        assert!(matches!(error, CliError::Client(Error::Refused { .. })) && began.elapsed() < POLL_EVERY, "{error:?}");
        let fail = || -> Result<Option<bool>, Error> { Err(Error::Unavailable { text: "no answer".into() }) };
        let error = wait(Output::Text, &bar, async || fail()).await.unwrap_err();
        assert!(matches!(error, CliError::InProgress(_)) && began.elapsed() < 2 * SILENCE_MAX, "{error:?}");

        // Each response resets the timeout: with one every 20 s, the wait continues beyond `SILENCE_MAX`.
        let (polls, began) = (Cell::new(0), Instant::now());
        let poll = || {
            polls.set(polls.get() + 1);
            match polls.get() {
                1_000 => Ok(Some(true)),
                count if count % 100 == 0 => Ok(None),
                _ => fail(),
            }
        };
        assert!(matches!(wait(Output::Text, &bar, async || poll()).await, Ok(true)));
        assert!(began.elapsed() > 2 * SILENCE_MAX);
    }
}
