//! `import etcd://HOST:PORT`: copies a running etcd into an empty keyspace, which is closed until the copy is complete.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use super::restore::{TargetKeyspace, bar, check_fits_etcd, warn_if_swapped};
use crate::args::{EtcdTls, Global, Load};
use crate::cluster::access::read_text_file;
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::json;
use shkv_client::Client;
use shkv_client::restoring::{self, ClosedKeyspace};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::RestoreStep;
use shkv_server::ETCD_KEYSPACE_DEFAULT;
use shkv_server::etcd_import::{self, Import, Transport};
use std::error::Error;
use std::time::{Duration, Instant};

const PORT_DEFAULT: u16 = 2379;
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// Timeout of a request. etcd takes long to count very many keys.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);
/// Start of the moment by which a closed keyspace names an import.
const MOMENT_PREFIX: &str = "etcd revision ";

/// Returns whether the argument of `load` is the address of an etcd.
pub fn is_address(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| ["etcd", "etcds"].contains(&&*scheme.to_ascii_lowercase()))
}

/// Runs the command `import etcd://HOST:PORT`.
pub async fn run(global: &Global, address: &str, args: &Load) -> Result<Outcome, CliError> {
    if args.format.is_some() || args.line_ends.is_some() || args.resume || args.progress.is_some() || args.json {
        return Err(CliError::Usage(
            "an import from etcd has no options for files; it always copies everything".into(),
        ));
    }
    let source = Source::connect(address, &args.etcd).await?;
    let failed = |error| CliError::Failed(format!("cannot copy {}: {error}", source.origin));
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
            && let Some((rows, keys)) = import.next_rows(&source).await.map_err(failed)?
        {
            bytes += rows.iter().map(|row| row.key.len() + row.value.as_ref().map_or(0, Bytes::len)).sum::<usize>();
            let rows = rows.into_iter().map(|row| (row.key.clone(), row)).collect();
            TargetKeyspace::new(&client, &keyspace).write(rows).await?;
            bar.inc(keys as u64);
        }
        keyspace.step(&client, &moment, RestoreStep::Complete).await?;
        Ok::<(), CliError>(keyspace.step(&client, &moment, RestoreStep::Open).await?)
    };
    let copied = Box::pin(copied).await;
    bar.finish_and_clear();
    if let Err(error) = copied {
        outcome::warn(global.output, &format!("keyspace {name} stays closed; run the import again, or drop it"));
        return Err(error);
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

/// A connection to etcd.
struct Source {
    client: reqwest::Client,
    /// The URL without a path.
    origin: String,
    token: Option<String>,
}

impl Source {
    async fn connect(address: &str, tls: &EtcdTls) -> Result<Self, CliError> {
        let usage = || {
            CliError::Usage("expected etcd://[USER:PASSWORD@]HOST[:PORT], or etcds:// for TLS; in a password, write / as %2F, # as %23 and ? as %3F".into())
        };
        let url = url::Url::parse(address).ok().filter(|url| ["", "/"].contains(&url.path()) && url.query().is_none());
        let url = url.ok_or_else(usage)?;
        let is_tls = url.scheme() == "etcds" || tls.etcd_cacert.is_some() || tls.etcd_cert.is_some();
        let scheme = if is_tls { "https" } else { "http" };
        let origin = format!("{scheme}://{}:{}", url.host_str().ok_or_else(usage)?, url.port().unwrap_or(PORT_DEFAULT));
        let mut source = Self { client: http_client(tls).map_err(CliError::Failed)?, origin, token: None };
        if !url.username().is_empty() {
            let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
            let token =
                etcd_import::authenticate(&source, decode(url.username()), decode(url.password().unwrap_or("")));
            let failed = |error| CliError::Failed(format!("cannot log in at {}: {error}", source.origin));
            source.token = Some(token.await.map_err(failed)?);
        }
        Ok(source)
    }
}

fn http_client(tls: &EtcdTls) -> Result<reqwest::Client, String> {
    shkv_net::tls::install_default_provider();
    let mut builder = reqwest::Client::builder().http2_prior_knowledge().no_proxy();
    if let Some(file) = &tls.etcd_cacert {
        let certificates = reqwest::Certificate::from_pem_bundle(read_text_file(file)?.as_bytes());
        let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
        builder =
            builder.tls_certs_only(certificates.ok_or(format!("{} has no certificate in PEM form", file.display()))?);
    }
    if let Some(file) = &tls.etcd_cert {
        let key = tls.etcd_key.as_deref().map(read_text_file).transpose()?.unwrap_or_default();
        let identity = reqwest::Identity::from_pem(format!("{}\n{key}", read_text_file(file)?).as_bytes());
        builder = builder
            .identity(identity.map_err(|_| "--etcd-cert and --etcd-key need a certificate and its key in PEM form")?);
    }
    let builder = builder.redirect(reqwest::redirect::Policy::none());
    builder.connect_timeout(CONNECT_TIME_MAX).timeout(REQUEST_TIME_MAX).build().map_err(|error| cause(&error))
}

/// Returns the text of the innermost error, which is the only one that says what has happened.
fn cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}

impl Transport for Source {
    async fn post(&self, path: &str, body: Vec<u8>) -> Result<Bytes, String> {
        let request = self.client.post(format!("{}{path}", self.origin)).body(body);
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = self.token.iter().fold(request, |request, token| request.header("token", token));
        let response = request.send().await.map_err(|error| match error.is_connect() {
            true => cause(&error),
            false => {
                format!("{}; this etcd may need etcds://, --etcd-cacert or --etcd-cert", cause(&error))
            }
        })?;
        // A call that fails has its status in the headers.
        if let Some(text) = response.headers().get("grpc-message").filter(|text| !text.is_empty()) {
            return Err(percent_encoding::percent_decode(text.as_bytes()).decode_utf8_lossy().escape_debug().collect());
        }
        response.bytes().await.map_err(|error| cause(&error))
    }
}
