//! `migrate`: copies a whole Redis to this cluster or back, and compares the two.
//!
//! Both sides are used through the Redis protocol, so one implementation serves both directions. It copies states, not
//! commands: a key that has changed is read again. So nothing is applied twice, and no progress needs to be stored.

#![expect(clippy::disallowed_methods, reason = "runs the copy on a thread")]

mod changes;
mod command;
mod etcd;
mod listeners;
mod migration;
mod pass;
mod preflight;
mod rdb;
mod read;
mod server;
mod stream;
mod transfer;
mod verify;

use crate::args::{Global, Migrate};
use crate::backup::{etcd_import, etcd_source};
use crate::cluster::access;
use crate::connection::connect_to_cluster;
use crate::load::sources::resp::{self, Address};
use crate::server::process::Signals;
use crate::terminal::outcome::{CliError, Outcome};
use crate::tls_files::TlsFiles;
use command::Failure;
use listeners::Listeners;
use migration::{Migration, Sides};
use rdb::RdbServer;
use server::{Location, Server};
use shkv_proto::access::Rights;
use shkv_proto::map::DEFAULT_KEYSPACE;
use tokio_util::sync::CancellationToken;

/// Runs the command `migrate`.
pub async fn run(global: &Global, args: Migrate) -> Result<Outcome, CliError> {
    let is_outward = matches!(args, Migrate::To { .. });
    let (other, options, pause) = match args {
        Migrate::From { other, options, cut_over, pause } => (other, Some(options), cut_over.then_some(pause)),
        Migrate::To { other, options } => (other, Some(options), None),
        Migrate::Verify(other) => (other, None, None),
    };
    if global.in_prompt {
        return Err(CliError::Usage("run `shkv migrate` from a shell, where Ctrl-C can stop it".into()));
    }
    let tls = TlsFiles::read(&other.cacert, other.cert.iter().chain(&other.key))?;
    let listeners = Listeners::new(connect_to_cluster(global).await?, global, &other, &tls);
    if let Some(options) = options.filter(|_| is_outward && etcd_import::is_address(&other.address)) {
        let target = etcd_source::Source::connect(&other.address, &tls).await?;
        return Box::pin(etcd::run(global, &listeners, target, options)).await;
    }
    if global.keyspace != DEFAULT_KEYSPACE {
        return Err(CliError::Usage("--keyspace is only for etcd; each Redis database has its own keyspace".into()));
    }
    if access::token(global)?.and_then(|token| token.claims()).is_some_and(|grant| grant.rights != Rights::Admin) {
        return Err(CliError::Usage("this token may not see all keys; use the secret, or a token with --admin".into()));
    }
    let may_be_file = !is_outward && pause.is_none() && !options.is_some_and(|options| options.follow);
    let (location, _rdb) = tokio::task::block_in_place(|| locate(&other.address, tls, may_be_file))?;
    let connect = move || {
        let ours = listeners.redis()?;
        let theirs = Server::connect(&location)?;
        if theirs.shkv_cluster == ours.shkv_cluster {
            return Err(Failure::Fatal(format!("{} is this cluster itself", theirs.name)));
        }
        Ok(if is_outward { Sides { source: ours, target: theirs } } else { Sides { source: theirs, target: ours } })
    };
    let Some(options) = options else { return tokio::task::block_in_place(|| verify::run(connect()?, global.output)) };

    let mut signals = Signals::new()?;
    let stop = CancellationToken::new();
    let migration = Migration { options, pause, output: global.output, stop: stop.clone() };
    let mut running = tokio::task::spawn_blocking(move || migration.run(&connect));
    loop {
        tokio::select! {
            result = &mut running => return result.unwrap_or_else(|error| Err(CliError::Failed(error.to_string()))),
            () = signals.next() => if stop.is_cancelled() { return Ok(Outcome::Interrupted) } else { stop.cancel() },
        }
    }
}

/// Parses the address of a server, or starts one for a file.
fn locate(text: &str, tls: TlsFiles, may_be_file: bool) -> Result<(Location, Option<RdbServer>), CliError> {
    if !resp::is_address(text) {
        // A mistyped address is not quoted, because it may have a password.
        if !may_be_file || !std::path::Path::new(text).exists() {
            let expected = "expected redis://HOST:PORT or rediss://HOST:PORT";
            return Err(CliError::Usage(format!(
                "{expected}{}",
                if may_be_file { ", or an existing RDB file" } else { "" }
            )));
        }
        let server = RdbServer::start(text.as_ref())
            .map_err(|error| CliError::Failed(format!("cannot read {text}: {error}")))?;
        return Ok((server.location.clone(), Some(server)));
    }
    let address = Address::parse(text).map_err(CliError::Usage)?;
    if address.database != 0 {
        return Err(CliError::Usage("a migration covers all databases; remove the number from the address".into()));
    }
    let master =
        url::Url::parse(text).ok().and_then(|url| Some(url.query_pairs().find(|it| it.0 == "master")?.1.into_owned()));
    Ok((
        Location {
            name: resp::without_password(text),
            address,
            tls: resp::uses_tls(text).then_some(tls),
            master,
            is_cluster_port: false,
        },
        None,
    ))
}
