//! Arguments of `migrate`.

use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum Migrate {
    /// Copy all databases and functions of a Redis or of its files to this cluster
    From {
        #[command(flatten)]
        other: OtherServer,
        #[command(flatten)]
        options: CopyOptions,
        #[command(flatten)]
        cut_over: CutOver,
    },
    /// Compare a Redis or its files with this cluster; exit with 1 if they differ
    Verify(OtherServer),
    /// Copy all Redis databases and functions to a Redis, or an etcd keyspace to an etcd
    To {
        #[command(flatten)]
        other: OtherServer,
        #[command(flatten)]
        options: CopyOptions,
    },
}

/// The server that is not this cluster, and how both are reached.
#[derive(Clone, Debug, Args)]
pub struct OtherServer {
    /// redis://USER:PASSWORD@HOST:PORT or rediss://… of a server, a Sentinel or a member of a Redis Cluster; RDB files, AOFs or their directories; for `to` also etcd://HOST:PORT. The password can also be in REDISCLI_AUTH
    #[arg(required = true)]
    pub address: Vec<String>,
    /// Do not copy, compare or delete the keys that match this pattern of KEYS; can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<OsString>,
    /// Certificate of a trusted authority; can be repeated [default: the system's certificates]
    #[arg(long, value_name = "FILE", alias = "etcd-cacert")]
    pub cacert: Vec<PathBuf>,
    /// Client certificate for the other server
    #[arg(long, value_name = "FILE", alias = "etcd-cert")]
    pub cert: Option<PathBuf>,
    /// Private key for --cert, if it is not in the same file
    #[arg(long, value_name = "FILE", alias = "etcd-key", requires = "cert")]
    pub key: Option<PathBuf>,
    /// This cluster's listener for Redis or etcd, if its port is forwarded [default: found through --addr]
    #[arg(long, value_name = "HOST:PORT", value_parser = super::address)]
    pub listener: Option<String>,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct CopyOptions {
    /// Keep the copy current; Ctrl-C copies the last changes and exits
    #[arg(long)]
    pub follow: bool,
    /// Accept a target with any data, and delete what the source does not have
    #[arg(long)]
    pub replace: bool,
    /// Do not ask before replacing an earlier copy that may be in use, or for --replace
    #[arg(long)]
    pub yes: bool,
    /// Only report what will not work, and what would be deleted
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Copy, Debug, Args)]
#[group(skip)]
pub struct CutOver {
    /// Follow until the lag is small, then pause the writes of the source, copy the rest, and wait until the source
    /// is shut down; Ctrl-C ends the pause
    #[arg(long = "cut-over")]
    pub is_wanted: bool,
    /// Compare all keys while following, and in the pause only those that have changed
    #[arg(long, requires = "is_wanted")]
    pub verify: bool,
    /// No effect: every cut-over holds the pause
    #[arg(long, hide = true, requires = "is_wanted")]
    hold: bool,
    /// No effect: the pause does not end by itself
    #[arg(long, hide = true, value_parser = super::timeout, requires = "is_wanted")]
    pause: Option<Duration>,
}
