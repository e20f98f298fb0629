//! `import etcd://HOST:PORT`: copies a running etcd into an empty keyspace, which is closed until the copy is complete.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use super::etcd_source::Source;
use super::restore::{TargetKeyspace, bar, check_fits_etcd, warn_if_swapped};
use crate::args::{Global, Load};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use crate::tls_files::TlsFiles;
use bytes::Bytes;
use serde_json::json;
use shkv_client::Client;
use shkv_client::restoring::{self, ClosedKeyspace};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::RestoreStep;
use shkv_server::ETCD_KEYSPACE_DEFAULT;
use shkv_server::etcd_import::{CallError, Import};
use std::time::Instant;

/// Start of the moment by which a closed keyspace names an import.
const MOMENT_PREFIX: &str = "etcd revision ";

/// Returns whether the argument of `load` is the address of an etcd.
pub fn is_address(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| ["etcd", "etcds"].contains(&&*scheme.to_ascii_lowercase()))
}

/// Runs the command `import etcd://HOST:PORT`.
pub async fn run(global: &Global, address: &str, args: &Load) -> Result<Outcome, CliError> {
    if args.format.is_some()
        || args.line_ends.is_some()
        || args.resume
        || args.progress.is_some()
        || args.json
        || args.if_absent
    {
        return Err(CliError::Usage(
            "an import from etcd has no options for files; it always copies everything".into(),
        ));
    }
    if args.table.key.is_some() {
        outcome::warn(global.output, "--key is ignored: an import from etcd keeps its keys");
    }
    let tls = &args.etcd;
    let tls = TlsFiles::read(&tls.etcd_cacert, tls.etcd_cert.iter().chain(&tls.etcd_key))?;
    let source = Source::connect(address, &tls).await?;
    let failed = |error: CallError| CliError::Failed(format!("cannot copy {}: {}", source.origin(), error.text));
    let began = Instant::now();
    let mut import = Import::start(&source).await.map_err(failed)?;
    let client = connect_to_cluster(global).await?;
    let name = if global.keyspace == DEFAULT_KEYSPACE { ETCD_KEYSPACE_DEFAULT } else { &global.keyspace };
    let moment = format!("{MOMENT_PREFIX}{}", import.revision);
    let keyspace = Box::pin(close(&client, name, &moment, import.revision)).await?;

    let bar = bar(global.output, import.keys);
    let mut bytes = 0;
    let copied = async {
        while !keyspace.is_complete
            && let Some(rows) = import.next_rows(&source).await.map_err(failed)?
        {
            bytes += rows.iter().map(|row| row.key.len() + row.value.as_ref().map_or(0, Bytes::len)).sum::<usize>();
            let rows = rows.into_iter().map(|row| (row.key.clone(), row)).collect();
            TargetKeyspace::new(&client, &keyspace).write(rows).await?;
            bar.set_position(import.copied_keys());
        }
        keyspace.step(&client, &moment, RestoreStep::Complete).await?;
        Ok::<(), CliError>(keyspace.step(&client, &moment, RestoreStep::Open).await?)
    };
    let copied = Box::pin(copied).await;
    bar.finish_and_clear();
    if let Err(error) = copied {
        outcome::warn(global.output, &format!("keyspace {name} stays closed; run the import again, or drop it"));
        return Err(error.after_effect());
    }
    warn_if_swapped(&client, &keyspace, global.output).await;
    let quota = client.keyspace_status().await.ok().and_then(|status| status.quota(keyspace.id));
    if quota.is_some_and(|quota| bytes as u64 >= quota.bytes_max) {
        outcome::warn(
            global.output,
            &format!("keyspace {name} is above its quota, and refuses puts until that is raised"),
        );
    }
    let Import { revision, keys, .. } = import;
    let (leases, seconds) = (import.leases(), began.elapsed().as_secs_f64());
    let text =
        format!("copied {keys} keys and {leases} leases at revision {revision} into keyspace {name} in {seconds:.1} s");
    let json = json!({ "keyspace": name, "rows": keys, "leases": leases, "revision": revision, "seconds": seconds });
    after_write(&text, print_result(global.output, &text, &json))
}

/// Closes the keyspace, which is created if it is missing. Deletes the rows of an interrupted import.
async fn close(client: &Client, name: &str, moment: &str, revision: i64) -> Result<ClosedKeyspace, CliError> {
    check_fits_etcd(client, name).await?;
    let map = client.newest_map().await?;
    let state = match map.keyspace(name).and_then(|keyspace| map.shards_of(keyspace.id).next()) {
        Some(shard) => client.restore_state((shard.keyspace, shard.id)).await?,
        None => client.create_keyspace(name).shards(1).await.map(|_| None)?,
    };
    let start_over = state.is_some_and(|state| state.moment.starts_with(MOMENT_PREFIX));
    Ok(restoring::close(client, name, moment, revision as u64, start_over).await?)
}
