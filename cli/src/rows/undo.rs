//! The command that undoes a `del` of many rows in a keyspace with a history.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::args::{Bounds, Global};
use crate::terminal::words::shell_word;
use shkv_client::{Client, Keyspace, Snapshot};
use shkv_proto::limits::SNAPSHOT_AGE_MS_MAX;
use shkv_proto::message::KeyspaceHistory;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, SystemTime};

/// Number of snapshots of a keyspace from which a delete takes no further one, so that scripts leave room for others.
const SNAPSHOTS_MAX: u32 = 100;
/// Time for which the snapshot is kept if the history is so new that the balancer does not know its length.
const KEEP_DEFAULT: Duration = Duration::from_secs(600);
/// Maximum difference between this machine's clock and a node's that is allowed for.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The rows before a delete.
pub enum Undo {
    /// A snapshot, and the time for which it is kept. Unlike the history, it has the writes of the last second.
    Snapshot(Snapshot, Duration),
    /// The last moment of the history.
    History(SystemTime),
}

impl Undo {
    /// Records the rows before a delete. Returns `None` if the keyspace has no history, or the client may not read it.
    pub async fn prepare(client: &Client, keyspace: &Keyspace, name: &str) -> Option<Self> {
        let last = keyspace.snapshot().as_of(SystemTime::now() + CLOCK_SKEW_MAX).await.ok()?;
        let moment = Self::History(last.time());
        let _ = last.release().await; // otherwise it expires
        let reported = history_of(client, name).await.unwrap_or_default();
        if reported.snapshots >= SNAPSHOTS_MAX {
            return Some(moment);
        }
        let keep = match reported.setting.keep_ms {
            0 => KEEP_DEFAULT,
            ms => Duration::from_millis(ms.min(SNAPSHOT_AGE_MS_MAX.into())),
        };
        Some(keyspace.snapshot().ttl(keep).await.map_or(moment, |snapshot| Self::Snapshot(snapshot, keep)))
    }

    /// Gives up the rows, because nothing was deleted.
    pub async fn discard(self) {
        if let Self::Snapshot(snapshot, _) = self {
            let _ = snapshot.release().await; // otherwise it expires
        }
    }

    /// Returns a sentence that introduces the command, and the command.
    pub fn into_command(self, global: &Global, bounds: &Bounds) -> (String, String) {
        let (introduction, moment) = match self {
            Self::Snapshot(snapshot, keep) => (
                format!("to undo this within {}", humantime::format_duration(keep)),
                format!("--snapshot-id {}", snapshot.detach()),
            ),
            Self::History(time) => {
                let time = humantime::format_rfc3339_millis(time);
                (format!("to load the rows of {time} again"), format!("--as-of {time}"))
            }
        };
        let shkv = program(global);
        // A pipeline has the exit code of its last command, so `load` gets an invalid line if `range` fails.
        let range = format!("{shkv} range {moment} --output jsonl{} || echo failed", selection(bounds));
        (introduction, format!("({range}) | {shkv} load --if-absent --format jsonl -"))
    }
}

async fn history_of(client: &Client, name: &str) -> Option<KeyspaceHistory> {
    let id = client.newest_map().await.ok()?.keyspace(name)?.id;
    let reports = client.histories().await.ok()?.into_iter().flat_map(|(_, node)| node.keyspaces);
    KeyspaceHistory::by_keyspace(reports).remove(&id)
}

/// Returns `shkv` with the options that reach the same keyspace.
fn program(global: &Global) -> String {
    let mut words = format!(
        "shkv --addr {} --keyspace {}",
        shell_word(global.addr.join(",").as_bytes()),
        shell_word(global.keyspace.as_bytes())
    );
    for (option, file) in [("secret-file", &global.secret_file), ("access-token-file", &global.access_token_file)] {
        words.extend(file.iter().map(|file| format!(" --{option}={}", shell_word(file.as_os_str().as_bytes()))));
    }
    words + if global.through_balancer { " --through-balancer" } else { "" }
}

/// Returns the arguments of `range` that select the same keys, each after a space.
fn selection(Bounds { start, end, prefix }: &Bounds) -> String {
    let mut words: String =
        prefix.iter().map(|prefix| format!(" --prefix={}", shell_word(prefix.as_bytes()))).collect();
    if start.is_some() || end.is_some() {
        words += &format!(" -- {}", shell_word(start.as_ref().map_or(&b""[..], |start| start.as_bytes())));
        words.extend(end.iter().map(|end| format!(" {}", shell_word(end.as_bytes()))));
    }
    words
}
