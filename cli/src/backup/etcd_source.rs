//! The connection of an import or a migration to etcd: gRPC, TLS, the login, and retries.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits before a retry")]

use crate::terminal::outcome::CliError;
use crate::tls_files::TlsFiles;
use bytes::Bytes;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use percent_encoding::{percent_decode, percent_decode_str};
use reqwest::header::HeaderMap;
use shkv_server::etcd_import::{self, CallError, Transport};
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const PORT_DEFAULT: u16 = 2379;
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval of pings, and the time for their response. A request has no timeout: etcd takes long to count very many keys.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a request is retried while etcd restarts or has no leader.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of logins for one request.
const LOGINS_MAX: u32 = 3;
/// gRPC's status for a member without a leader, and for a timeout in it.
const UNAVAILABLE: u32 = 14;
/// gRPC's status for a token that has expired.
const UNAUTHENTICATED: u32 = 16;
/// etcd's text for a token from before a change of users or roles.
const OLD_TOKEN_TEXT: &str = "etcdserver: revision of auth store is old";

/// An etcd, with the credentials for it.
pub struct Source {
    connection: Connection,
    /// The name and the password of the user.
    user: Option<(String, String)>,
    token: Mutex<Option<String>>,
    /// Whether a request has succeeded. Until then a failure is more likely a wrong address than an outage.
    has_responded: AtomicBool,
}

/// Sends requests once.
struct Connection {
    client: reqwest::Client,
    /// The URL without a path.
    origin: String,
}

impl Source {
    /// Parses the address, and logs in if it has a user.
    pub async fn connect(address: &str, tls: &TlsFiles) -> Result<Self, CliError> {
        let usage = || {
            CliError::Usage("expected etcd://[USER:PASSWORD@]HOST[:PORT], or etcds:// for TLS; in a password, write / as %2F, # as %23 and ? as %3F".into())
        };
        let url = url::Url::parse(address).ok().filter(|url| ["", "/"].contains(&url.path()) && url.query().is_none());
        let url = url.ok_or_else(usage)?;
        let is_tls = url.scheme() == "etcds" || tls.authorities.is_some() || tls.identity.is_some();
        let scheme = if is_tls { "https" } else { "http" };
        let origin = format!("{scheme}://{}:{}", url.host_str().ok_or_else(usage)?, url.port().unwrap_or(PORT_DEFAULT));
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let source = Self {
            connection: Connection { client: http_client(tls).map_err(CliError::Failed)?, origin },
            user: (!url.username().is_empty()).then(|| (decode(url.username()), decode(url.password().unwrap_or("")))),
            token: Mutex::new(None),
            has_responded: AtomicBool::new(false),
        };
        let failed =
            |error: CallError| CliError::Failed(format!("cannot log in at {}: {}", source.origin(), error.text));
        source.log_in().await.map_err(failed)?;
        Ok(source)
    }

    /// Returns the URL without credentials.
    pub fn origin(&self) -> &str {
        &self.connection.origin
    }

    async fn log_in(&self) -> Result<(), CallError> {
        if let Some((name, password)) = self.user.clone() {
            let token = etcd_import::authenticate(&self.connection, name, password).await?;
            *self.token.lock() = token;
        }
        Ok(())
    }
}

impl Transport for Source {
    async fn post(&self, path: &str, body: Vec<u8>) -> Result<Bytes, CallError> {
        let mut first_failure = None;
        let mut logins = 0;
        loop {
            let token = self.token.lock().clone();
            let mut error = match self.connection.send(path, body.clone(), token).await {
                Ok(response) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };
            if (error.status == Some(UNAUTHENTICATED) || error.text == OLD_TOKEN_TEXT) && logins < LOGINS_MAX {
                logins += 1;
                let Err(failed) = self.log_in().await else { continue };
                error = failed;
            }
            let is_outage =
                matches!(error.status, None | Some(UNAVAILABLE)) && self.has_responded.load(Ordering::Relaxed);
            if !is_outage || first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_TIME_MAX {
                return Err(error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

impl Connection {
    async fn send(&self, path: &str, body: Vec<u8>, token: Option<String>) -> Result<Bytes, CallError> {
        let request = self.client.post(format!("{}{path}", self.origin)).body(body);
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = token.iter().fold(request, |request, token| request.header("token", token));
        let response = request.send().await.map_err(|error| match error.is_connect() || error.is_timeout() {
            true => cause(&error),
            false => format!("{}; this etcd may need etcds://, --etcd-cacert or --etcd-cert", cause(&error)),
        })?;
        // A call that fails has its status in the headers, but behind TLS in the trailers.
        check_status(response.headers())?;
        let body = reqwest::Body::from(response).collect().await.map_err(|error| cause(&error))?;
        body.trailers().map_or(Ok(()), check_status)?;
        Ok(body.to_bytes())
    }
}

impl Transport for Connection {
    async fn post(&self, path: &str, body: Vec<u8>) -> Result<Bytes, CallError> {
        self.send(path, body, None).await
    }
}

fn check_status(fields: &HeaderMap) -> Result<(), CallError> {
    let status = fields.get("grpc-status").and_then(|status| status.to_str().ok()?.parse().ok());
    let Some(status @ 1..) = status else { return Ok(()) };
    let text = match fields.get("grpc-message").filter(|text| !text.is_empty()) {
        Some(text) => percent_decode(text.as_bytes()).decode_utf8_lossy().escape_debug().collect(),
        None => format!("gRPC status {status}"),
    };
    Err(CallError { status: Some(status), text })
}

fn http_client(tls: &TlsFiles) -> Result<reqwest::Client, String> {
    shkv_net::tls::install_default_provider();
    let mut builder = reqwest::Client::builder().http2_prior_knowledge().no_proxy();
    if let Some(authorities) = &tls.authorities {
        let config = shkv_net::tls::client_config(authorities.as_bytes(), tls.identity.as_deref().map(str::as_bytes));
        builder = builder.tls_backend_preconfigured(config.map_err(|error| error.to_string())?);
    } else if let Some(identity) = &tls.identity {
        let identity = reqwest::Identity::from_pem(identity.as_bytes());
        builder = builder.identity(identity.map_err(|_| shkv_net::tls::ForeignTlsError::NoIdentity.to_string())?);
    }
    let builder = builder.http2_keep_alive_interval(PING_INTERVAL).http2_keep_alive_timeout(PING_INTERVAL);
    builder
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIME_MAX)
        .build()
        .map_err(|error| cause(&error))
}

/// Returns the text of the innermost error, which is the only one that says what has happened.
fn cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
