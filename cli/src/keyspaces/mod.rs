//! The commands `keyspace create`, `reshard`, `history`, `quota`, `drop` and `list`.

mod reshard;

use crate::args::{Global, HistoryLength, KeyspaceCommand, KeyspaceQuota, Output, ShardCount};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{Out, after_write, print_result};
use crate::terminal::sizes;
use crate::terminal::terminal_table::padded;
use serde_json::json;
use shkv_client::{Client, Error, StatusLoads};
use shkv_proto::KeyspaceId;
use shkv_proto::limits::SHARDS_DEFAULT;
use shkv_proto::map::{KeyspaceInfo, Map, Part};
use shkv_proto::message::{KeyspaceHistory, StatusKeyspaces};
use shkv_proto::partition::Separator;
use std::collections::BTreeMap;
use std::time::Duration;

/// The end of a refusal that `--yes` overrides.
const CONFIRM: &str = "to confirm that, add --yes";

/// Runs a subcommand of `keyspace`.
pub async fn run(global: &Global, args: KeyspaceCommand) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    match args {
        KeyspaceCommand::Create(args) => {
            let new =
                client.create_keyspace(&args.name).replicas(args.replicas).history(args.history.unwrap_or_default());
            let (new, shards) = match (&args.split[..], args.shards, &args.partition_by) {
                (keys, _, Some(separator)) => (new.split_at(keys).partition_by(separator.as_str()), keys.len() + 1),
                ([], ShardCount::Of(count), None) => (new.shards(count), count as usize),
                ([], ShardCount::Auto, None) => (new.auto_shards(), SHARDS_DEFAULT as usize),
                (keys, _, None) => (new.split_at(keys), keys.len() + 1),
            };
            if args.slots { new.slots() } else { new }.await?;
            let mut json = json!({ "keyspace": args.name, "shards": shards, "replicas": args.replicas });
            let mut text = format!("keyspace {} has {shards} shards", args.name);
            if args.slots {
                json["slots"] = true.into();
                text += " with the slots of Redis Cluster";
            }
            if let Some(separator) = &args.partition_by {
                json["partition_by"] = separator.as_str().into();
                let noun = if shards == 1 { "shard" } else { "shards" };
                text =
                    format!("keyspace {} is partitioned by {:?}, has {shards} {noun}", args.name, separator.as_str());
            }
            if args.partition_by.is_some() || (args.split.is_empty() && args.shards == ShardCount::Auto) {
                json["auto"] = true.into();
                text += ", and gets as many as it needs";
            }
            if let Some(length) = args.history.filter(|length| !length.is_zero()) {
                json["history_ms"] = (length.as_millis() as u64).into();
                text += &format!("; it keeps a history of {}", sizes::show_time(length));
            }
            after_write(&text, print_result(global.output, &text, &json))
        }
        KeyspaceCommand::History(HistoryLength { name, length, yes }) => {
            if !yes {
                let past = client.past(&name).await?;
                past.check_history(&name, length.as_millis() as u64, CONFIRM).map_err(Error::from)?;
            }
            client.set_history(&name, length).await?;
            let text = match length.is_zero() {
                true if client.is_etcd(&name).await.unwrap_or(false) => {
                    format!("etcd keyspace {name} keeps its revisions for an hour, or until a client compacts them")
                }
                true => format!("keyspace {name} keeps no history"),
                false => format!("keyspace {name} keeps a history of {}", sizes::show_time(length)),
            };
            let json = json!({ "keyspace": name, "history_ms": length.as_millis() as u64 });
            after_write(&text, print_result(global.output, &text, &json))
        }
        KeyspaceCommand::Quota(KeyspaceQuota { name, bytes_max }) => {
            let quota = std::num::NonZeroU64::new(bytes_max);
            client.set_quota(&name, quota).await?;
            let text = match quota {
                None => format!("keyspace {name} has no quota"),
                Some(_) => format!("keyspace {name} has a quota of {}", sizes::show(bytes_max)),
            };
            after_write(&text, print_result(global.output, &text, &json!({ "keyspace": name, "quota_bytes": quota })))
        }
        KeyspaceCommand::Reshard(args) => reshard::run(global, &client, args).await,
        KeyspaceCommand::Drop(args) => {
            if args.without_quorum {
                let risk = "shards without a quorum are not closed: if their nodes still run, they go on acknowledging writes, which \
                            are lost. Stop those nodes";
                outcome::warn(global.output, risk);
                client.drop_keyspace_without_quorum(&args.name).await?;
            } else {
                client.drop_keyspace(&args.name).await?;
            }
            let text = format!("dropped {}", args.name);
            after_write(&text, print_result(global.output, &text, &json!({ "dropped": args.name })))
        }
        KeyspaceCommand::List => match client.status().await?.map {
            Some(map) => {
                let separators = separators(&client, &map).await.unwrap_or_else(|error| {
                    outcome::warn(
                        global.output,
                        &format!("the separators of partitioned keyspaces are not shown: {error}"),
                    );
                    BTreeMap::new()
                });
                let histories = KeyspaceHistory::of_nodes(&client.histories().await?);
                list(
                    global.output,
                    &map,
                    &client.loads().await?,
                    &separators,
                    &histories,
                    &client.keyspace_status().await?,
                )
            }
            None => Err(CliError::Client(Error::Unavailable { text: "there is no cluster yet".into() })),
        },
    }
}

/// Returns the separators of the partitioned keyspaces. Needs a balancer only if `map` has a keyspace of key ranges.
pub async fn separators(client: &Client, map: &Map) -> Result<BTreeMap<KeyspaceId, Separator>, Error> {
    let mut shards = map.keyspaces.iter().flat_map(|keyspace| map.shards_of(keyspace.id));
    let has_ranges = shards.any(|info| matches!(info.part, Part::Range { .. }));
    if has_ranges { client.separators().await } else { Ok(BTreeMap::new()) }
}

fn list(
    format: Output,
    map: &Map,
    loads: &StatusLoads,
    separators: &BTreeMap<KeyspaceId, Separator>,
    histories: &BTreeMap<KeyspaceId, KeyspaceHistory>,
    status: &StatusKeyspaces,
) -> Result<Outcome, CliError> {
    let quota_column = |text: &str| if status.quotas.is_empty() { String::new() } else { format!(" {text:>22}") };
    let api_column = |text: &str| if status.etcd.is_empty() { String::new() } else { format!(" {text:>4}") };
    let history_of = |keyspace: &KeyspaceInfo| histories.get(&keyspace.id).copied().unwrap_or_default();
    let has_history = map.keyspaces.iter().any(|keyspace| history_of(keyspace).setting.keep_ms > 0);
    let history_column = |text: &str| if has_history { format!(" {text:>8}") } else { String::new() };
    let mut out = Out::new();
    let all = map.keyspaces.iter().map(|keyspace| {
        let is_auto = loads.auto.contains(&keyspace.id);
        (keyspace, map.shards_of(keyspace.id).count(), is_auto, bytes(map, loads, keyspace))
    });
    match format {
        Output::Text => {
            let heading = if separators.is_empty() { "" } else { " partition-by" };
            let history = history_column("history") + &quota_column("quota") + &api_column("api");
            out.line(&format!("{:<24} {:>6} {:>8}{history}{heading}", "keyspace", "shards", "replicas"))?;
            for (keyspace, shards, ..) in all {
                let rule = separators.get(&keyspace.id).map_or_else(String::new, |it| format!(" {:?}", it.as_str()));
                let history = match history_of(keyspace).setting.keep_ms {
                    0 => history_column("-"),
                    keep_ms => history_column(&sizes::show_time(Duration::from_millis(keep_ms))),
                };
                let quota = quota_column(&status.quota(keyspace.id).map_or("-".into(), |quota| {
                    format!("{} of {}", quota.bytes.map_or("?".into(), sizes::show), sizes::show(quota.bytes_max))
                }));
                let api = api_column(if status.etcd.contains(&keyspace.id) { "etcd" } else { "-" });
                out.line(&format!(
                    "{} {shards:>6} {:>8}{history}{quota}{api}{rule}",
                    padded(&keyspace.name, 24),
                    keyspace.replicas
                ))?;
            }
        }
        Output::Json | Output::Jsonl => {
            let json: Vec<_> = all
                .map(|(keyspace, shards, is_auto, bytes)| {
                    json!({
                        "keyspace": keyspace.name, "shards": shards, "replicas": keyspace.replicas, "auto": is_auto,
                        "bytes": bytes, "partition_by": separators.get(&keyspace.id),
                        "history_ms": history_of(keyspace).setting.keep_ms, "snapshots": history_of(keyspace).snapshots,
                        "history_start_ms": Some(history_of(keyspace).start_unix_ms).filter(|ms| *ms > 0),
                        "etcd": status.etcd.contains(&keyspace.id),
                        "quota_bytes": status.quota(keyspace.id).map(|quota| quota.bytes_max),
                        "quota_used_bytes": status.quota(keyspace.id).and_then(|quota| quota.bytes),
                    })
                })
                .collect();
            out.json_line(&json!({ "keyspaces": json }))?;
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Returns the bytes of a keyspace's rows on disk, counting one replica of each shard. `None` if any shard has not reported its size.
fn bytes(map: &Map, loads: &StatusLoads, keyspace: &KeyspaceInfo) -> Option<u64> {
    let reported = || loads.nodes.iter().flat_map(|(_, load)| &load.shards);
    let shards = map.shards_of(keyspace.id);
    shards.map(|info| reported().filter(|load| load.shard == info.id).filter_map(|load| load.bytes).max()).sum()
}
