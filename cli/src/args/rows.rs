//! Arguments of the commands that read and write rows.

use super::*;

/// Description of the input of `txn`, for the help.
pub const TXN_HELP: &str = r#"Standard input is a list of operations, which may write each key once:
  [{"op": "check", "key": "a", "if_value": "1"},
   {"op": "put", "key": "b", "value": "2", "if_absent": true},
   {"op": "delete", "key": "c", "if_version": 7},
   {"op": "read", "key": "d"},
   {"op": "add", "key": "e", "by": -5},
   {"op": "append", "key": "f", "value": "more"},
   {"op": "put", "key": "g", "value": "3", "ttl": "60s"}]
{"op": "check", "range": RANGE} checks that the rows which `shkv range --check`
has printed are unchanged, and that no row was added among them.
Conditions are "if_absent": true, "if_present": true, "if_version" and
"if_value". A check needs one, a read takes none. Bytes that are not UTF-8 are
given as base64, in "key_b64", "value_b64" and "if_value_b64". A value that is a
number, an object, a list, true or false stands for its JSON text. If a
condition does not hold, nothing is done, and the exit code is 5. null is not a
condition: use "if_absent" for a row that must be missing."#;

#[derive(Debug, Args)]
pub struct Put {
    /// Key; write `--` before one that starts with a dash
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// Value, or `-` to read it from standard input
    pub value: OsString,
    /// Remove the row after this time, for example 30s or 12h
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub once: Once,
    #[command(flatten)]
    pub condition: Condition,
}

/// Makes a write safe to repeat.
#[derive(Debug, Args)]
pub struct Once {
    /// A repetition of the command with the same KEY takes no further effect, for 30 minutes
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<String>,
}

impl Once {
    /// Gives a write the key by `with_key`, if present.
    pub fn apply<W>(&self, write: W, with_key: fn(W, String) -> W) -> W {
        self.idempotency_key.clone().into_iter().fold(write, with_key)
    }
}

#[derive(Debug, Args)]
pub struct Incr {
    /// Key of the counter; write `--` before one that starts with a dash
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// Amount to add
    #[arg(allow_negative_numbers = true, default_value_t = 1)]
    pub by: i64,
    /// Remove the row after this time, unless it has an expiry already
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub once: Once,
}

#[derive(Debug, Args)]
pub struct Append {
    /// Key; write `--` before one that starts with a dash
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// Bytes to append to the value, or `-` to read them from standard input
    pub value: OsString,
    #[command(flatten)]
    pub once: Once,
}

#[derive(Debug, Args)]
pub struct Expire {
    /// Key; write `--` before one that starts with a dash
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// Time after which the row is removed, for example 30s or 12h, or `never`
    #[arg(value_name = "TIME", value_parser = ttl_or_never)]
    pub ttl: Ttl,
}

#[derive(Debug, Args)]
pub struct Lock {
    /// Name of the lock, whose row is lock/NAME
    pub name: String,
    /// Time after which the lock is free if this process fails; until then it is renewed
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = timeout)]
    pub ttl: Duration,
    /// How long to wait for another holder, before the exit code is 5 [default: without limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub wait: Option<Duration>,
    /// Release the lock when the command itself ends, and let its background processes continue without it
    #[arg(long)]
    pub leave_background: bool,
    /// Only run the command, for a holder of the lock whose orders arrive in this pipe
    #[arg(long, hide = true)]
    pub supervise: Option<PathBuf>,
    /// Only report the signals that reach the process group
    #[arg(long, hide = true)]
    pub witness: bool,
    /// The command, which finds its fencing token in `SHKV_FENCING_TOKEN`. The lock is held until all its processes have
    /// ended. If the lock is lost, they are stopped, and the exit code is 4
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

/// Time to live of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// Expires after this time.
    For(Duration),
    /// Does not expire.
    Never,
}

fn ttl_or_never(text: &str) -> Result<Ttl, String> {
    if text == "never" { Ok(Ttl::Never) } else { timeout(text).map(Ttl::For) }
}

#[derive(Debug, Args)]
pub struct Del {
    /// Keys; write `--` before one that starts with a dash. Up to 10,000 are deleted atomically
    #[arg(
        allow_negative_numbers = true,
        required_unless_present = "Many",
        conflicts_with = "Many",
        value_name = "KEY"
    )]
    pub keys: Vec<OsString>,
    #[command(flatten)]
    pub many: Many,
    /// Only count these rows
    #[arg(long, requires = "Many", conflicts_with = "keys")]
    pub dry_run: bool,
    #[command(flatten)]
    pub once: Once,
    #[command(flatten)]
    pub condition: Condition,
}

/// Selects many rows to delete.
#[derive(Debug, Clone, Default, Args)]
#[group(id = "Many", multiple = true, conflicts_with_all = ["Condition", "idempotency_key"])]
pub struct Many {
    /// Instead of keys, all rows whose keys start with this
    #[arg(long, allow_negative_numbers = true)]
    pub prefix: Option<OsString>,
    /// Instead of keys, all rows from this key on
    #[arg(long, allow_negative_numbers = true, value_name = "KEY")]
    pub start: Option<OsString>,
    /// Instead of keys, all rows before this key
    #[arg(long, allow_negative_numbers = true, value_name = "KEY")]
    pub end: Option<OsString>,
    /// Instead of keys, all rows of the keyspace
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    pub all: bool,
}

/// Condition that a row must meet before it is written.
#[derive(Debug, Clone, Default, Args)]
#[group(multiple = false)]
#[command(next_help_heading = "Conditions, of which one may be given")]
pub struct Condition {
    /// Only if the key has no row
    #[arg(long)]
    pub if_absent: bool,
    /// Only if the key has a row
    #[arg(long)]
    pub if_present: bool,
    /// Only if the row has this version
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<u64>,
    /// Only if the row has this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub if_value: Option<OsString>,
}

#[derive(Debug, Args)]
pub struct Get {
    /// Keys; write `--` before one that starts with a dash. Several rows are printed as `range` prints them, but without
    /// their expiries: use `range` to export rows for `load`
    #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
    pub keys: Vec<OsString>,
    /// Print the row's remaining time to live instead of its value: for example 29s 512ms, or never if it does not expire
    #[arg(long)]
    pub ttl: bool,
    #[command(flatten)]
    pub moment: Moment,
}

#[derive(Debug, Args)]
pub struct Bounds {
    /// First key [default: the first of the keyspace]
    #[arg(allow_negative_numbers = true)]
    pub start: Option<OsString>,
    /// End of the range, exclusive [default: after the last key]
    #[arg(allow_negative_numbers = true)]
    pub end: Option<OsString>,
    /// Only keys with this prefix
    #[arg(long, allow_negative_numbers = true)]
    pub prefix: Option<OsString>,
}

#[derive(Debug, Args)]
pub struct Range {
    #[command(flatten)]
    pub bounds: Bounds,
    /// Only keys after this one, in the direction of the range: continues an earlier range
    #[arg(long, allow_negative_numbers = true)]
    pub after: Option<OsString>,
    /// From the last key to the first
    #[arg(long)]
    pub reverse: bool,
    /// Maximum number of rows
    #[arg(long)]
    pub limit: Option<u64>,
    /// Read a snapshot even with a --consistency other than linearizable
    #[arg(long)]
    pub snapshot: bool,
    #[command(flatten)]
    pub moment: Moment,
    /// Print keys without values
    #[arg(long)]
    pub keys_only: bool,
    /// Also print a range with which `shkv txn` checks that these rows are unchanged
    #[arg(long)]
    pub check: bool,
}

#[derive(Debug, Args)]
pub struct Count {
    #[command(flatten)]
    pub bounds: Bounds,
    /// Read a snapshot even with a --consistency other than linearizable
    #[arg(long)]
    pub snapshot: bool,
    #[command(flatten)]
    pub moment: Moment,
}

#[derive(Debug, Args)]
pub struct Watch {
    #[command(flatten)]
    pub bounds: Bounds,
    /// Only this key
    #[arg(long, allow_negative_numbers = true, conflicts_with_all = ["start", "end", "prefix"])]
    pub key: Option<OsString>,
    /// First print the existing rows; they are printed again, after `reset`, if the cluster no longer has the changes that were missed
    #[arg(long)]
    pub initial: bool,
    /// Continue after this token, from the JSON output of an earlier watch
    #[arg(long, value_name = "TOKEN")]
    pub from: Option<Token>,
    /// Stop after this many changes
    #[arg(long)]
    pub limit: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Load {
    /// File of rows, also in UTF-16 or compressed with gzip, or `-` for standard input; or redis://HOST:PORT, or etcd://HOST:PORT
    pub file: PathBuf,
    /// Format of the rows [default: jsonl if the first line starts with a brace, otherwise tsv]
    #[arg(long)]
    pub format: Option<Format>,
    /// Line endings [default: as in the first row; files with mixed line endings are then refused]
    #[arg(long)]
    pub line_ends: Option<LineEnds>,
    /// Continue after the rows that an earlier load of this file has written; the rest of the file may have changed
    #[arg(long)]
    pub resume: bool,
    /// File that stores the progress of the load [default: FILE.shkv-progress]
    #[arg(long, value_name = "FILE")]
    pub progress: Option<PathBuf>,
    /// Write only rows whose keys have none, and keep the existing rows
    #[arg(long)]
    pub if_absent: bool,
    /// Convert Redis hashes, lists and sets to JSON, for programs that are not Redis clients
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub table: Table,
    #[command(flatten)]
    pub etcd: EtcdTls,
}

/// Options for an etcd that uses TLS.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "etcd")]
pub struct EtcdTls {
    /// Certificate of the authority that has signed etcd's [default with etcds://: those of the system]
    #[arg(long, value_name = "FILE")]
    pub etcd_cacert: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE")]
    pub etcd_cert: Option<PathBuf>,
    /// Private key for --etcd-cert, if it is not in the same file
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    pub etcd_key: Option<PathBuf>,
}

/// Options for CSV files and JSON records.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "CSV and JSON records")]
pub struct Table {
    /// Read CSV or JSON records, with the keys in this column or field; a column by its title or number
    #[arg(long, value_name = "COLUMN", conflicts_with = "format")]
    pub key: Option<String>,
    /// Column or field of the values [default: all but the key, as an object in JSON]
    #[arg(long, value_name = "COLUMN", requires = "key")]
    pub value: Option<String>,
    /// Separator of columns [default: comma, semicolon, tab or bar, the most frequent in the first line]
    #[arg(long, value_name = "CHARACTER", requires = "key", value_parser = delimiter)]
    pub delimiter: Option<u8>,
    /// The first line contains a row, not titles
    #[arg(long, requires = "value")]
    pub no_header: bool,
}

fn delimiter(text: &str) -> Result<u8, String> {
    match (text, text.as_bytes()) {
        ("tab" | "\\t", _) => Ok(b'\t'),
        (_, [byte]) if byte.is_ascii() && !matches!(byte, b'"' | b'\r' | b'\n') => Ok(*byte),
        _ => Err("expected one character, or `tab`".into()),
    }
}

/// Format of the rows in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// `{"key":…,"value":…}` on each line; `key_b64` and `value_b64` for bytes that are not UTF-8
    Jsonl,
    /// Key, tab, value
    Tsv,
}

/// Line endings of a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LineEnds {
    /// LF; a CR before it is part of the value
    Lf,
    /// CR LF or LF; neither is part of the value
    Crlf,
}
