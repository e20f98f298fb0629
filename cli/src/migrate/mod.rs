//! `migrate`: copies a whole Redis to this cluster or back, and compares the two.
//!
//! Both sides are used through the Redis protocol, so one implementation serves both directions. It copies states, not
//! commands: a key that has changed is read again. So nothing is applied twice, and no progress needs to be stored.
//! The `record` of a migration only decides, by the rules in `stages`, what a later one may replace.

#![expect(clippy::disallowed_methods, reason = "runs the copy on a thread")]

mod address;
mod changes;
mod command;
mod compare;
mod etcd;
mod files;
mod link;
mod list;
mod listeners;
mod migration;
mod pass;
mod pause;
mod permission;
mod preflight;
mod read;
mod record;
mod server;
mod stages;
mod stream;
mod transfer;
mod verify;
mod writers;

use crate::args::{Global, Migrate, Output};
use crate::backup::{etcd_import, etcd_source};
use crate::cluster::access;
use crate::connection::connect_to_cluster;
use crate::load::sources::resp;
use crate::server::process::Signals;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::tls_files::TlsFiles;
use address::OtherRedis;
use command::Failure;
use files::FileServer;
use listeners::Listeners;
use migration::Migration;
use record::Recorder;
use server::{Exclusions, Server, Sides};
use shkv_proto::access::Rights;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_server::RedisGlob;
use stages::Direction;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::signal::unix::SignalKind;
use tokio_util::sync::CancellationToken;

/// The variable from which `redis-cli` takes its password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// Runs the command `migrate`.
pub async fn run(global: &Global, args: Migrate) -> Result<Outcome, CliError> {
    let is_outward = matches!(args, Migrate::To { .. });
    let (other, options, cut_over) = match args {
        Migrate::From { other, options, cut_over } => (other, Some(options), cut_over.is_wanted.then_some(cut_over)),
        Migrate::To { other, options } => (other, Some(options), None),
        Migrate::Verify(other) => (other, None, None),
    };
    if global.in_prompt {
        return Err(CliError::Usage("run `shkv migrate` from a shell, where Ctrl-C can stop it".into()));
    }
    let tls = TlsFiles::read(&other.cacert, other.cert.iter().chain(&other.key))?;
    let listeners = Listeners::new(connect_to_cluster(global).await?, global, &other, &tls);
    if let Some(options) = options.filter(|_| is_outward && etcd_import::is_address(&other.address[0])) {
        if other.address.len() > 1 || !other.exclude.is_empty() {
            return Err(CliError::Usage("a copy to etcd has one address, and no --exclude".into()));
        }
        let target = etcd_source::Source::connect(&other.address[0], &tls).await?;
        return Box::pin(etcd::run(global, &listeners, target, options)).await;
    }
    if global.keyspace != DEFAULT_KEYSPACE {
        return Err(CliError::Usage("--keyspace is only for etcd; each Redis database has its own keyspace".into()));
    }
    if access::token(global)?.and_then(|token| token.claims()).is_some_and(|grant| grant.rights != Rights::Admin) {
        return Err(CliError::Usage("this token may not see all keys; use the secret, or a token with --admin".into()));
    }
    let may_be_files = !is_outward && cut_over.is_none() && !options.is_some_and(|options| options.follow);
    let (OtherRedis { location, id, database, unknown_part }, _files) =
        tokio::task::block_in_place(|| locate(&other.address, tls, may_be_files, global.output))?;
    let output = global.output;
    if let Some(part) = unknown_part {
        let text = format!("{part} of the address is not supported");
        match options {
            Some(options) => permission::refuse(format!("{text}; remove it"), options, output)?,
            None => outcome::warn(output, &format!("{text}, and is ignored")),
        }
    }
    let direction = if is_outward { Direction::To } else { Direction::From };
    let mut recorder = Recorder::new(listeners.client.clone(), direction, id);
    let exclusions = Exclusions(other.exclude.iter().map(|pattern| RedisGlob::new(pattern.as_bytes())).collect());
    let connect = move || {
        let mut ours = listeners.redis()?;
        let mut theirs = Server::connect(&location)?;
        if theirs.shkv_cluster == ours.shkv_cluster {
            return Err(Failure::Fatal(format!("{} is this cluster itself", theirs.name)));
        }
        ours.exclusions = exclusions.clone();
        theirs.exclusions = exclusions.clone();
        let mut sides =
            if is_outward { Sides { source: ours, target: theirs } } else { Sides { source: theirs, target: ours } };
        if let Some(text) = database.map_or(Ok(None), |named| preflight::other_database(&mut sides, named))? {
            let remedy = "A migration covers all databases; to accept that, remove the number from the address";
            match options {
                Some(options) => permission::refuse(format!("{text}. {remedy}"), options, output)?,
                None => outcome::warn(output, &format!("{text}; all databases are compared")),
            }
        }
        Ok(sides)
    };
    let Some(options) = options else { return tokio::task::block_in_place(|| verify::run(connect()?, global.output)) };

    let mut signals = Signals::new()?;
    let ctrl_c = CancellationToken::new();
    let stop = ctrl_c.child_token();
    let migration = Migration { options, cut_over, output: global.output, stop: stop.clone(), ctrl_c: ctrl_c.clone() };
    let mut running = tokio::task::spawn_blocking(move || migration.run(&connect, &mut recorder));
    loop {
        tokio::select! {
            result = &mut running => return result.unwrap_or_else(|error| Err(CliError::Failed(error.to_string()))),
            kind = signals.next_kind() => {
                if stop.is_cancelled() || permission::is_asking() {
                    return Ok(Outcome::Interrupted);
                }
                if kind == SignalKind::interrupt() {
                    ctrl_c.cancel();
                }
                stop.cancel();
            }
        }
    }
}

/// Parses the address of a server, or starts one for files.
fn locate(
    texts: &[String],
    tls: TlsFiles,
    may_be_files: bool,
    output: Output,
) -> Result<(OtherRedis, Option<FileServer>), CliError> {
    if let [text] = texts
        && resp::is_address(text)
    {
        let password = std::env::var(PASSWORD_VARIABLE).ok().filter(|password| !password.is_empty());
        return Ok((address::parse(text, tls, password).map_err(CliError::Usage)?, None));
    }
    // A mistyped address is not quoted, because it may have a password.
    if !may_be_files || !texts.iter().all(|text| Path::new(text).exists()) {
        let files = if may_be_files { ", or existing RDB files, AOFs or directories" } else { "" };
        return Err(CliError::Usage(format!("expected redis://HOST:PORT or rediss://HOST:PORT{files}")));
    }
    let server = FileServer::start(texts, &|text| outcome::warn(output, text))?;
    Ok((
        OtherRedis { location: server.location.clone(), id: server.id.clone(), database: None, unknown_part: None },
        Some(server),
    ))
}
