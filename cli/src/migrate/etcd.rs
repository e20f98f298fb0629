//! `migrate to etcd://HOST:PORT`.

use super::listeners::Listeners;
use super::permission;
use super::stages::Verdict;
use crate::args::{CopyOptions, Global};
use crate::backup::etcd_source::Source;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::ListenerKind;
use shkv_server::ETCD_KEYSPACE_DEFAULT;
use shkv_server::etcd_export::{Export, Summary};
use shkv_server::etcd_import::CallError;

pub async fn run(
    global: &Global,
    listeners: &Listeners,
    target: Source,
    options: CopyOptions,
) -> Result<Outcome, CliError> {
    if options.follow {
        return Err(CliError::Usage(
            "--follow is only for Redis; stop the clients of the etcd keyspace instead".into(),
        ));
    }
    let name = if global.keyspace == DEFAULT_KEYSPACE { ETCD_KEYSPACE_DEFAULT } else { &global.keyspace };
    let origin = target.origin().to_owned();
    let failed = |error: CallError| CliError::Failed(format!("cannot copy to {origin}: {}", error.text));
    let (source, Summary { keys, revision, .. }) = connect(listeners, name).await?;
    let old = Summary::read(&target).await.map_err(failed)?;
    if old.is_of(listeners.client.cluster(), name) {
        return Err(CliError::Usage(format!("{origin} is keyspace {name} itself")));
    }
    if old.keys > 0 && !options.replace {
        return Err(CliError::Usage("the target is not empty; --replace deletes its keys and leases".into()));
    }
    let verdict = if old.keys > 0 { Verdict::Replace } else { Verdict::Start };
    let losses = format!("in {origin}, the copy deletes {} keys and all leases", old.keys);
    tokio::task::block_in_place(|| permission::obtain(&verdict, &losses, options, global.output))?;
    if options.dry_run {
        return print_result(
            global.output,
            &format!("{keys} keys can be copied; nothing was written"),
            &json!({"keys": keys}),
        );
    }
    let export = Export { source, target, revision };
    if options.replace {
        export.clear_target().await.map_err(failed)?;
    }
    let leases = Box::pin(export.copy()).await.map_err(failed)?;
    let is_changing = Summary::read(&export.source).await.map_err(failed)?.revision != revision;
    if is_changing {
        outcome::warn(
            global.output,
            "the keyspace has changed during the copy; stop its clients, and repeat with --replace",
        );
    }
    let text = format!("copied {keys} keys and {leases} leases; revisions start again, so restart all clients");
    let json = json!({"keys": keys, "leases": leases, "source_is_changing": is_changing});
    after_write(&text, print_result(global.output, &text, &json))
}

/// Connects to the listener that serves a keyspace.
async fn connect(listeners: &Listeners, name: &str) -> Result<(Source, Summary), CliError> {
    listeners.client.keyspace(name).await?; // a listener would create a missing keyspace, which would empty the target
    let login = listeners.password()?.map(|it| format!("shkv:{}@", utf8_percent_encode(&it, NON_ALPHANUMERIC)));
    let mut reason = format!("start the balancer with --etcd HOST:PORT={name}");
    for (addr, tls) in listeners.candidates(ListenerKind::Etcd).await? {
        let address = format!("etcd://{}{addr}", login.as_deref().unwrap_or_default());
        match Source::connect(&address, &tls.unwrap_or_default()).await {
            Ok(source) => match Summary::read(&source).await {
                Ok(summary) if summary.is_of(listeners.client.cluster(), name) => return Ok((source, summary)),
                Ok(_) => {}
                Err(error) => reason = format!("{addr}: {}", error.text),
            },
            Err(error) => reason = error.text(),
        }
    }
    Err(CliError::Failed(format!("no etcd listener serves keyspace {name}: {reason}")))
}
