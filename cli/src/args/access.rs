//! Security options of servers, and arguments of the commands for access tokens.

use super::SECURITY;
use clap::{Args, Subcommand};
use shkv_proto::access::Right;
use std::path::PathBuf;
use std::time::Duration;

/// Security options of a server, in addition to the secret, which all commands accept.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = SECURITY)]
pub struct Security {
    /// Without a secret: listen beyond loopback anyway, so that everyone who reaches a port can use all data
    #[arg(long, env = "SHKV_OPEN", value_parser = switch)]
    pub open: bool,
    /// While a cluster is being closed: also accept members and clients without its secret, and plain HTTP
    #[arg(long)]
    pub also_open: bool,
    /// Certificate of the HTTP listeners for HTTPS, with its chain, in PEM form; read again when it changes
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
}

/// Parses the variable of a flag. An empty one counts as unset, as the other variables do.
fn switch(text: &str) -> Result<bool, &'static str> {
    match &text.to_ascii_lowercase()[..] {
        "true" | "yes" | "1" => Ok(true),
        "false" | "no" | "0" | "" => Ok(false),
        _ => Err("expected true or false"),
    }
}

#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Create an access token; needs the cluster's secret
    ///
    /// Every token can read the cluster's status and metrics. Without --read, --write or --admin it has no other right, which suits a
    /// monitoring system.
    ///
    /// If the cluster cannot be reached, the token is valid but not listed. Only `shkv access revoke TOKEN` can then revoke it.
    Create(NewAccess),
    /// List the access tokens that were registered at the cluster when they were created
    List,
    /// Revoke an access token, also for its open connections
    Revoke(RevokedAccess),
    /// Print the cluster's certificate, for programs such as `curl --cacert`; needs the cluster's secret
    Certificate,
}

#[derive(Debug, Args)]
pub struct NewAccess {
    /// Name of the token's owner, such as an application
    pub name: String,
    /// Allow reading a keyspace, or its keys with a prefix; can be repeated
    #[arg(long, value_name = "KEYSPACE[/PREFIX]")]
    pub read: Vec<Right>,
    /// Allow reading and writing a keyspace, or its keys with a prefix; repeatable
    #[arg(long, value_name = "KEYSPACE[/PREFIX]")]
    pub write: Vec<Right>,
    /// Allow everything, including changes to the cluster
    #[arg(long, conflicts_with_all = ["read", "write"])]
    pub admin: bool,
    /// Lifetime, such as 90d [default: until it is revoked]
    #[arg(long, value_name = "TIME", value_parser = super::timeout)]
    pub expires: Option<Duration>,
    /// Print a client certificate and its key instead of the token, for etcd clients such as kube-apiserver
    #[arg(long)]
    pub certificate: bool,
}

#[derive(Debug, Args)]
pub struct RevokedAccess {
    /// The token, or its name or id; after `--`, also the text of a certificate
    #[arg(value_name = "TOKEN")]
    pub which: String,
}
