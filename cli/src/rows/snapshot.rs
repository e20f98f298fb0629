//! The command `snapshot`, and the snapshots that `get`, `range` and `count` read.

use crate::args::{self, Bounds, Consistency, Global, Moment, Output};
use crate::connection::{connect, connect_to_cluster, with_cause};
use crate::terminal::log;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::print_result;
use serde_json::{Value, json};
use shkv_client::connection::SNAPSHOT_ID_PREFIX;
use shkv_client::{Client, Error, Keyspace, RefusalCode, Snapshot, SnapshotInfo};
use shkv_proto::KeyspaceId;
use std::time::{Duration, SystemTime};

/// Time to live of a command's own snapshot, which it keeps after the command was killed.
const TTL: Duration = Duration::from_secs(30);
/// Maximum time for which a command that is done waits for the release of its snapshot.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(1);

/// Whether a command without [`Moment`] options takes a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotUse {
    /// It reads the current rows.
    None,
    /// It takes one, unless its reads need not be linearizable.
    IfLinearizable,
    /// It takes one.
    Always,
}

impl SnapshotUse {
    /// Returns the use of a command that reads a range, given its option `--snapshot`.
    pub fn of_range(is_required: bool, bounds: &Bounds) -> Result<Self, CliError> {
        if is_required
            && bounds
                .start
                .as_ref()
                .is_some_and(|start| start.as_encoded_bytes().starts_with(SNAPSHOT_ID_PREFIX.as_bytes()))
        {
            return Err(CliError::Usage("--snapshot takes no value; name a snapshot with --snapshot-id".into()));
        }
        Ok(if is_required { Self::Always } else { Self::IfLinearizable })
    }
}

/// The rows that a command reads: those of a snapshot, or the current ones.
pub struct RowSource {
    /// The command's client.
    pub client: Client,
    /// The keyspace to read.
    pub keyspace: Keyspace,
    /// Whether `keyspace` reads a snapshot.
    pub is_snapshot: bool,
    /// The snapshot that the command has taken.
    own: Option<Snapshot>,
    /// The time of the rows, if they are from the past.
    as_of: Option<SystemTime>,
    /// The time of the snapshot, from which the times to live of its rows are counted.
    snapshot_time: Option<SystemTime>,
}

impl RowSource {
    /// Connects, and takes or opens the snapshot that the options select.
    #[expect(clippy::disallowed_methods, reason = "reads the clock: for the age of a snapshot")]
    pub async fn open(global: &Global, moment: &Moment, snapshot_use: SnapshotUse) -> Result<Self, CliError> {
        let new = |client, keyspace| Self {
            client,
            keyspace,
            is_snapshot: false,
            own: None,
            as_of: None,
            snapshot_time: None,
        };
        if let Some(id) = &moment.snapshot_id {
            let client = connect_to_cluster(global).await?;
            let snapshot = client.open_snapshot(id).await?;
            let keyspace = snapshot.keyspace(&global.keyspace)?.as_keyspace().clone();
            return Ok(Self { is_snapshot: true, snapshot_time: Some(snapshot.time()), ..new(client, keyspace) });
        }
        let (client, current) = connect(global).await?;
        let mut source = new(client, current.clone());
        let is_required = snapshot_use == SnapshotUse::Always || moment.as_of.is_some();
        if !is_required && (snapshot_use == SnapshotUse::None || global.consistency != Consistency::Linearizable) {
            return Ok(source);
        }
        let snapshot = current.snapshot().ttl(TTL);
        let snapshot = match moment.as_of {
            Some(time) => snapshot.as_of(time).await,
            None => snapshot.await,
        };
        let snapshot = with_cause(&source.client, global, None, snapshot).await?;
        source.keyspace = snapshot.as_keyspace().clone();
        source.is_snapshot = true;
        source.as_of = moment.as_of.map(|_| snapshot.time());
        // The local clock for a new snapshot, so that its difference from the nodes' clocks has no effect.
        source.snapshot_time = source.as_of.or_else(|| Some(SystemTime::now()));
        source.own = Some(snapshot);
        Ok(source)
    }

    /// Makes further reads fail after a swap, so that a listing never has rows of two keyspaces.
    pub async fn bind(&mut self) -> Result<(), Error> {
        self.keyspace = self.keyspace.bound().await?;
        Ok(())
    }

    /// Converts a time to live that was read to what is left of it now, at least 1 ms, so that loading an export revives no row.
    pub fn left_now(&self, ttl_ms: u64) -> u64 {
        let Some(time) = self.snapshot_time else { return ttl_ms };
        ttl_ms.saturating_sub(time.elapsed().unwrap_or_default().as_millis() as u64).max(1)
    }

    /// Returns the time of rows from the past, in RFC 3339 format.
    pub fn as_of(&self) -> Option<String> {
        self.as_of.map(|time| humantime::format_rfc3339_millis(time).to_string())
    }

    /// Adds the causal token to a command's JSON result, and the time of rows from the past.
    pub fn annotated(&self, mut json: Value) -> Value {
        json["token"] = self.client.token().to_string().into();
        if let Some(time) = self.as_of() {
            json["as_of"] = time.into();
        }
        json
    }

    /// Releases the command's snapshot, reports which rows were read if that is not obvious, and returns `result`.
    pub async fn close(self, global: &Global, result: Result<Outcome, CliError>) -> Result<Outcome, CliError> {
        let result = result.map_err(|error| match error {
            // A repetition takes a new snapshot.
            CliError::Client(Error::Refused { code: RefusalCode::Forgotten, text })
                if self.own.is_some() && self.as_of.is_none() =>
            {
                let remedy = "repeat the command, or read rows of different moments with --consistency causal";
                CliError::Client(Error::Unavailable { text: format!("the result is incomplete: {text}; {remedy}") })
            }
            error => error,
        });
        if let (Ok(_), Some(time)) = (&result, self.as_of()) {
            report_time(global.output, &time);
        }
        if let Some(snapshot) = self.own {
            let _ = tokio::time::timeout(RELEASE_TIME_MAX, snapshot.release()).await; // otherwise it expires
        }
        result
    }
}

/// Writes the moment that `--as-of` has selected to standard error, unless the JSON result contains it.
fn report_time(output: Output, time: &str) {
    match output {
        Output::Text => {
            log::write_line(&format!("shkv: as of {time}, the last moment of the history before that time"));
        }
        Output::Jsonl => log::write_line(&json!({"as_of": time}).to_string()),
        Output::Json => {}
    }
}

/// Runs the command `snapshot [KEYSPACE…]`, `snapshot --list` or `snapshot --release ID`.
pub async fn run(global: &Global, args: args::Snapshot) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    if let Some(id) = &args.release {
        client.open_snapshot(id).await?.release().await?;
        return print_result(global.output, "released", &json!({"released": id}));
    }
    if args.list {
        return list(global, &client, args.keyspaces).await;
    }
    let names = if args.keyspaces.is_empty() { vec![global.keyspace.clone()] } else { args.keyspaces };
    let snapshot = client.snapshot().keyspaces(names).ttl(args.ttl);
    let snapshot = match args.as_of {
        Some(time) => snapshot.as_of(time).await?,
        None => snapshot.await?,
    };
    let time = humantime::format_rfc3339_millis(snapshot.time()).to_string();
    if args.as_of.is_some() {
        report_time(global.output, &time);
    }
    let id = snapshot.detach();
    print_result(global.output, &id, &json!({"id": id, "time": time, "ttl_ms": args.ttl.as_millis() as u64}))
}

/// Prints the snapshots of keyspaces; of all, if `names` is empty.
async fn list(global: &Global, client: &Client, mut names: Vec<String>) -> Result<Outcome, CliError> {
    if names.is_empty() {
        let keyspaces = client.newest_map().await?.keyspaces;
        names.extend(keyspaces.into_iter().filter(|info| info.id != KeyspaceId::SYSTEM).map(|info| info.name));
    }
    let snapshots = client.snapshots(names).await?;
    let time = |snapshot: &SnapshotInfo| humantime::format_rfc3339_millis(snapshot.time).to_string();
    let line = |it: &SnapshotInfo| {
        let expires_in = humantime::format_duration(Duration::from_secs(it.expires_in.as_secs()));
        format!("{}  of {} at {}, expires in {expires_in}", it.id, it.keyspaces.join(", "), time(it))
    };
    let object = |it: &SnapshotInfo| json!({"id": it.id, "keyspaces": it.keyspaces, "time": time(it), "ttl_ms": it.expires_in.as_millis() as u64});
    let lines: Vec<String> = snapshots.iter().map(line).collect();
    let text = if lines.is_empty() { "no snapshots".to_owned() } else { lines.join("\n") };
    print_result(global.output, &text, &json!({"snapshots": snapshots.iter().map(object).collect::<Vec<_>>()}))
}
