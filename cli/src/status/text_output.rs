//! Text output of `status`, `nodes` and `shards`, formatted for a terminal of 80 columns.

use super::{StatusDetails, StatusView, behind, leader, moves, replica, state_of};
use crate::status::health::{healthy_summary, name_of};
use crate::terminal::escapes::printable;
use crate::terminal::sizes;
use crate::terminal::terminal_table::{COLUMNS, table, wrap};
use shkv_client::{ReshardStatus, StatusDone};
use shkv_proto::map::{KeyspaceInfo, Map, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::{Control, Event, KeyspaceHistory};
use unicode_width::UnicodeWidthStr;

/// Height of a terminal, minus one line for the shell's prompt. `status` prints at most this many lines; `nodes` and `shards` print
/// everything.
const LINES: usize = 23;
/// Maximum number of nodes that `status` lists.
const NODES_SHOWN: usize = 5;
/// Maximum number of changes in progress that `status` lists.
const PROGRESS_SHOWN: usize = 2;
/// Maximum number of keyspaces for which `status` prints the number of shards.
const KEYSPACES_SHOWN: usize = 4;

/// Returns the text output.
pub fn text(status: &StatusDone, details: &StatusDetails, view: StatusView) -> String {
    let map = status.map.as_ref();
    let mut lines = Vec::new();
    // Print problems first, so that they are not overlooked.
    let problems = &details.problems;
    problems.iter().for_each(|problem| wrap(&mut lines, &format!("! {}", problem.text), " ", 2));
    if view == StatusView::All {
        healthy_summary(status).filter(|_| problems.is_empty()).iter().for_each(|well| wrap(&mut lines, well, " ", 2));
        details.warnings.iter().for_each(|warning| wrap(&mut lines, &format!("warning: {}", warning.text), " ", 2));
        match map {
            Some(map) => lines.push(format!("cluster {}, map of epoch {}", map.cluster, map.epoch)),
            None => lines.push("no map: not in a cluster yet; wait until it has joined one".to_owned()),
        }
    }
    match view {
        StatusView::All => summary(status, details, &mut lines),
        StatusView::Nodes => {
            let (rows, sizes, unreachable) = nodes(status, details);
            table(&mut lines, &rows, 4);
            unreachable.iter().for_each(|error| wrap(&mut lines, error, " ", 2));
            if sizes.len() > 1 {
                lines.push(String::new());
                table(&mut lines, &sizes, 2);
            }
            round_trips(details, &mut lines);
        }
        StatusView::Shards => shards(status, details, &mut lines),
    }
    lines.push(String::new());
    lines.join("\n")
}

/// Appends the round trips between domains, if there are any.
fn round_trips(details: &StatusDetails, lines: &mut Vec<String>) {
    let mut rows = vec![["BETWEEN", "AND", "ROUND TRIP"].map(String::from)];
    for round_trip in &details.domains.round_trips {
        let [one, other] = round_trip.domains.each_ref().map(|domain| printable(domain.as_bytes()));
        rows.push([one, other, format!("{:.1} ms", f64::from(round_trip.time_us) / 1e3)]);
    }
    if rows.len() > 1 {
        lines.push(String::new());
        table(lines, &rows, 2);
    }
}

/// Appends the controller, the nodes, the number of shards, changes in progress, and as many recent events as fit.
fn summary(status: &StatusDone, details: &StatusDetails, lines: &mut Vec<String>) {
    status.control.iter().for_each(|control| wrap(lines, &controller_text(control), " ", 2));
    details.level.iter().for_each(|level| wrap(lines, &crate::cluster::feature_level::text(level), " ", 2));
    lines.push(String::new());
    let (mut rows, _, _) = nodes(status, details);
    let hidden = (rows.len() - 1).saturating_sub(NODES_SHOWN);
    rows[1..].sort_by_key(|row| row[1] == "up"); // faults first; the sort is stable, so nodes stay sorted by name
    rows.truncate(1 + NODES_SHOWN);
    table(lines, &rows, 4);
    if hidden > 0 {
        lines.push(format!("and {hidden} more: `shkv nodes`"));
    }
    lines.push(String::new());
    wrap(lines, &shard_counts(status), " ", 2);
    if let Some(placement) = &details.leaders {
        wrap(lines, &crate::cluster::leaders::text(placement, &details.domains.preferred, status.map.as_ref()), " ", 2);
    }
    storage_text(status, details).iter().for_each(|text| wrap(lines, text, " ", 2));
    history_text(status, details).iter().for_each(|text| wrap(lines, text, " ", 2));
    in_progress(status, details, lines);
    let events = status.control.iter().flat_map(|control| control.events.iter().rev());
    let mut recent_events: Vec<Vec<String>> = Vec::new();
    let mut lines_free = LINES.saturating_sub(lines.len() + 2);
    for event in events {
        let mut changes = Vec::new();
        wrap(&mut changes, &format!("  {}  {}", time_of(event), event.text), " ", 4);
        let Some(lines_left) = lines_free.checked_sub(changes.len()) else { break };
        lines_free = lines_left;
        recent_events.push(changes);
    }
    if !recent_events.is_empty() {
        lines.extend([String::new(), "LAST".to_owned()]);
        lines.extend(recent_events.into_iter().rev().flatten());
    }
}

/// Returns the rows and their disk space on the node that uses the most.
fn storage_text(status: &StatusDone, details: &StatusDetails) -> Option<String> {
    let (node, most) = details.storage.iter().max_by_key(|(_, storage)| storage.disk_bytes)?;
    let name = name_of(status.map.as_ref(), *node);
    let [on_disk, returnable] = [most.disk_bytes, most.returnable_bytes].map(sizes::show);
    Some(format!("largest node {name}: about {} rows, {on_disk} on disk, {returnable} to return", most.rows))
}

/// Returns the disk space of snapshots and histories on the node that has the most, if there are any.
fn history_text(status: &StatusDone, details: &StatusDetails) -> Option<String> {
    let keyspaces = KeyspaceHistory::of_nodes(&details.histories);
    let histories = keyspaces.values().filter(|keyspace| keyspace.setting.keep_ms > 0).count();
    let snapshots: u32 = keyspaces.values().map(|keyspace| keyspace.snapshots).sum();
    let (node, most) = details.histories.iter().max_by_key(|(_, history)| history.bytes)?;
    let (name, bytes, bytes_max) =
        (name_of(status.map.as_ref(), *node), sizes::show(most.bytes), sizes::show(most.bytes_max));
    (histories > 0 || snapshots > 0 || most.bytes > 0).then(|| {
        format!("histories {histories}, snapshots {snapshots}; on disk at most {bytes} of {bytes_max} ({name})")
    })
}

/// Returns the number of shards in total and by keyspace.
fn shard_counts(status: &StatusDone) -> String {
    let Some(map) = &status.map else { return String::new() };
    let count = map.shards.iter().filter(|shard| !map.is_retired(shard)).count();
    let keyspace_text = |keyspace: &KeyspaceInfo| format!("{} {}, ", keyspace.name, map.shards_of(keyspace.id).count());
    let keyspaces = match map.keyspaces.len() {
        0..=KEYSPACES_SHOWN => map.keyspaces.iter().map(keyspace_text).collect(),
        many => format!("{many} keyspaces, "),
    };
    format!("{count} shards ({keyspaces}system 1): `shkv shards`")
}

fn controller_text(control: &Control) -> String {
    let starts = match control.provisioner.as_str() {
        "none" => "this balancer starts no nodes".to_owned(),
        kind => format!("this balancer can start nodes ({kind})"),
    };
    match &control.controller {
        Some(holder) if holder.balancer == control.balancer => {
            format!("controlled by this balancer (term {}); {starts}", holder.term)
        }
        Some(holder) => format!("controlled by the balancer at {} (term {}); {starts}", holder.addr, holder.term),
        None => format!("no balancer controls it at the moment; {starts}"),
    }
}

/// Table of nodes with their replicas, table of their resources, and the errors of nodes that did not respond.
type NodeRows = (Vec<[String; 7]>, Vec<[String; 8]>, Vec<String>);

fn nodes(status: &StatusDone, details: &StatusDetails) -> NodeRows {
    let map = status.map.as_ref();
    let mut nodes: Vec<_> = status.nodes.iter().collect();
    nodes.sort_by_key(|(id, _)| name_of(map, *id));
    let mut rows = vec![["NODE", "STATE", "ID", "ADDRESS", "REPLICAS", "FILLING", "LEADS"].map(str::to_owned)];
    let titles = ["NODE", "VERSION", "UNFLUSHED", "LOG", "DISK FREE", "ROWS", "ON DISK", "TO RETURN"];
    let mut sizes = vec![titles.map(str::to_owned)];
    let mut unreachable = Vec::new();
    for (id, result) in nodes {
        let addr = map.and_then(|map| map.node(*id)).map_or("-", |info| info.addr.as_str());
        let name = result.as_ref().map_or_else(|_| name_of(map, *id), |node| node.name.clone());
        let counts = match result {
            Ok(node) => {
                let role = |shard| Some(map?.shard(shard)?.replica_on(*id)?.role);
                let filling = |filling: bool| {
                    let roles = node.replicas.iter().filter_map(|replica| role(replica.shard));
                    roles.filter(|role| (*role == ReplicaRole::Learner) == filling).count()
                };
                let show = sizes::show;
                let version =
                    details.builds.get(id).and_then(|build| build.split(' ').next()).unwrap_or("-").to_owned();
                let [table, log, free] = [node.table_bytes, node.log_bytes, node.disk_free_bytes].map(show);
                let [stored, on_disk, returnable] = match details.storage.get(id) {
                    Some(it) => [it.rows.to_string(), show(it.disk_bytes), show(it.returnable_bytes)],
                    None => ["-"; 3].map(str::to_owned),
                };
                sizes.push([name.clone(), version, table, log, free, stored, on_disk, returnable]);
                let leads = node.replicas.iter().filter(|replica| replica.leads).count();
                [filling(false), filling(true), leads].map(|count| count.to_string())
            }
            Err(error) => {
                unreachable.push(format!("{name}: {error}"));
                ["-", "-", "-"].map(str::to_owned)
            }
        };
        let [full, filling, leads] = counts;
        rows.push([name, state_of(status, *id).to_owned(), id.to_string(), addr.to_owned(), full, filling, leads]);
    }
    (rows, sizes, unreachable)
}

fn shards(status: &StatusDone, details: &StatusDetails, lines: &mut Vec<String>) {
    let map = status.map.as_ref();
    let shards = map.map_or(&[][..], |map| &map.shards);
    let mut rows = vec![["SHARD", "KEYSPACE", "LEADER", "REVISION"].map(str::to_owned)];
    rows.extend(shards.iter().map(|shard| {
        let keyspaces = map.map_or(&[][..], |map| &map.keyspaces);
        let unlisted = match map {
            Some(map) if !map.is_retired(shard) => "(system)",
            _ if details.reshards.iter().any(|reshard| reshard.to.contains(&shard.id)) => "(coming)",
            _ if details.reshards.iter().any(|reshard| reshard.from.contains(&shard.id)) => "(going)",
            _ => "(dropped)",
        };
        let keyspace = keyspaces.iter().find(|info| info.id == shard.keyspace).map_or(unlisted, |info| &info.name);
        let leader = leader(status, shard);
        let revision = leader.map_or("-".to_owned(), |(_, replica)| replica.revision.to_string());
        let leader = leader.map_or("none".to_owned(), |(node, _)| name_of(map, node));
        [shard.id.0.to_string(), keyspace.to_owned(), leader, revision]
    }));
    let mut titles = Vec::new();
    table(&mut titles, &rows, 3);
    let copies = shards.iter().map(|shard| {
        shard
            .replicas
            .iter()
            .map(|replica_info| replica_text(status, map, shard, replica_info))
            .collect::<Vec<_>>()
            .join(", ")
    });
    let title = "REPLICAS (-N: log entries behind)".to_owned();
    for (title_cells, copies) in titles.into_iter().zip(std::iter::once(title).chain(copies)) {
        let indent = (title_cells.width() + 2).min(COLUMNS / 2);
        wrap(lines, &format!("{title_cells}  {copies}"), ", ", indent);
    }
}

/// Formats a replica: its node, its state if it is not a voter, and how many entries it is behind.
fn replica_text(status: &StatusDone, map: Option<&Map>, shard: &ShardInfo, replica_info: &ReplicaInfo) -> String {
    let mut notes = Vec::new();
    match replica_info.role {
        ReplicaRole::Voter => {}
        ReplicaRole::Learner => notes.push("being filled".to_owned()),
        ReplicaRole::Leaving => notes.push("leaving".to_owned()),
    }
    match (replica(status, replica_info.node, shard.id), behind(status, shard, replica_info)) {
        (Some(_), Some(behind)) if behind > 0 => notes.push(format!("-{behind}")),
        (Some(_), _) => {}
        (None, _) => notes.push("missing".to_owned()),
    }
    let name = name_of(map, replica_info.node);
    if notes.is_empty() { name } else { format!("{name} ({})", notes.join(" ")) }
}

/// Formats the progress of a reshard.
fn reshard_text(map: Option<&Map>, reshard: &ReshardStatus) -> String {
    let name = map.and_then(|map| map.keyspaces.iter().find(|info| info.id == reshard.keyspace));
    let name = name.map_or("?", |info| &info.name);
    let (rows, rows_total) = reshard.rows;
    let progress = match &reshard.trouble {
        Some(problem) => format!("makes no progress: {problem}"),
        None if reshard.is_switched => "the new ones are taking over".to_owned(),
        None if rows_total == 0 => "the new ones are starting".to_owned(),
        None => format!("{rows} of {rows_total} rows copied"),
    };
    let (from, to) = (reshard.from.len(), reshard.to.len());
    format!("IN PROGRESS: keyspace {name} gets {to} new shards in place of {from}: {progress}")
}

/// Appends the changes in progress: reshards, replicas that move, and nodes that are being started.
fn in_progress(status: &StatusDone, details: &StatusDetails, lines: &mut Vec<String>) {
    let mut all: Vec<String> =
        details.reshards.iter().map(|reshard| reshard_text(status.map.as_ref(), reshard)).collect();
    let moves = moves(status).len();
    if moves > 0 {
        all.push(format!("IN PROGRESS: replicas of {moves} shards are being moved"));
    }
    for (name, error) in status.control.iter().flat_map(|control| &control.wanted) {
        let reason = error.as_ref().map_or("starting".to_owned(), |error| format!("not started yet: {error}"));
        all.push(format!("WANTED: {name} ({reason})"));
    }
    let hidden = all.len().saturating_sub(PROGRESS_SHOWN);
    all.iter().take(PROGRESS_SHOWN).for_each(|text| wrap(lines, text, " ", 2));
    if hidden > 0 {
        lines.push(format!("and {hidden} more in progress"));
    }
}

fn time_of(event: &Event) -> String {
    let at = std::time::UNIX_EPOCH + std::time::Duration::from_secs(event.at_unix_s);
    humantime::format_rfc3339_seconds(at).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::ids::{KeyspaceId, ShardId};
    use shkv_proto::message::NodeHealth;
    use shkv_server::problems::fixture::status;
    use shkv_server::problems::{self, Evidence};

    fn text(status: &StatusDone, view: StatusView) -> String {
        let mut details = StatusDetails::default();
        details.problems = problems::find(&Evidence::new(status, &details.clocks, &details.notices));
        super::text(status, &details, view)
    }

    #[test]
    fn filling_replicas_are_not_counted() {
        let mut status = status(&[NodeHealth::Up; 3]);
        let shards = &mut status.map.as_mut().unwrap().shards;
        shards[0].replicas[2].role = ReplicaRole::Learner;
        let text = text(&status, StatusView::All);
        let counts = |name| {
            let line = text.lines().find(|line| line.starts_with(name)).unwrap();
            let words: Vec<&str> = line.split_whitespace().collect();
            (words[1].to_owned(), words[4].to_owned(), words[5].to_owned())
        };
        assert_eq!(counts("Server1"), ("up".into(), "2".into(), "0".into()));
        assert_eq!(counts("Server3"), ("up".into(), "1".into(), "1".into()));
        assert!(text.contains("IN PROGRESS: replicas of 1"), "{text}");
        let shards = self::text(&status, StatusView::Shards);
        assert!(shards.contains("Server3 (being filled)"), "{shards}");
        assert!(text.contains("1 of 2 shards have only 2 of 3 replicas; more are being filled"), "{text}");
    }

    #[test]
    fn status_fits_a_terminal_of_24_lines() {
        use NodeHealth::{Down, Suspect, Up};
        let healths: Vec<NodeHealth> = (0..15).map(|n| [Up, Suspect, Up, Down][n % 4]).collect();
        let mut status = status(&healths);
        let map = status.map.as_mut().unwrap();
        let (first, keyspace) = (map.shards[0].clone(), map.keyspaces[0].clone());
        map.shards = (1..=1_000).map(|id| ShardInfo { id: ShardId(id), ..first.clone() }).collect();
        map.keyspaces = (1..=50).map(|id| KeyspaceInfo { id: KeyspaceId(id), ..keyspace.clone() }).collect();
        map.shards[5].replicas[0].role = ReplicaRole::Learner;
        let control = status.control.as_mut().unwrap();
        control.wanted = (0..9).map(|n| (format!("Server{n}"), None)).collect();
        control.events = (0..64).map(|at_unix_s| Event { at_unix_s, text: "a word ".repeat(13) }).collect();
        let text = text(&status, StatusView::All);
        assert!(text.lines().count() <= LINES, "{text}");
        let mut small = problems::fixture::status(&[Up; 3]);
        small.control.as_mut().unwrap().events = status.control.unwrap().events;
        let text = self::text(&small, StatusView::All);
        assert!(text.lines().count() <= LINES && text.contains("LAST"), "{text}");
    }

    #[test]
    fn status_fits_80_columns_and_starts_with_faults() {
        let mut status = status(&[NodeHealth::Up, NodeHealth::Down, NodeHealth::Suspect]);
        status.nodes[1].1 = Err("10.100.100.102:17401: Connection refused (os error 111), and so it was before".into());
        let control = status.control.as_mut().unwrap();
        control.events = vec![Event { at_unix_s: 0, text: "a word ".repeat(40) }];
        control.provisioner = "process".into();
        let text = text(&status, StatusView::All);
        assert!(text.lines().all(|line| line.chars().count() <= COLUMNS), "{text}");
        let head: String = text.lines().take(3).collect();
        assert!(head.contains("2 of 2 shards have no majority") && head.contains("Server2, Server3"), "{text}");
    }
}
