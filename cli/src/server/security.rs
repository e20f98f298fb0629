//! Security of a server: the cluster's secret and the certificate of its HTTP listeners. Both are read at startup, and again when
//! their files change.

#![expect(clippy::disallowed_methods, reason = "a task checks files, and waits")]

use crate::args::{self, Global};
use crate::cluster::access::{SecretSource, read_text_file};
use crate::terminal::outcome::CliError;
use shkv_net::access::{Keyring, Secrets};
use shkv_net::task::boxed;
use shkv_net::tls::WebTls;
use shkv_net::{member, platform};
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the files are checked for changes.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Credentials of a closed server; empty for an open one.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// The cluster's secrets.
    pub keyring: Option<Arc<Keyring>>,
    /// TLS configuration of the HTTP listeners.
    pub web_tls: Option<Arc<WebTls>>,
    /// Arguments that configure the same security for a node started by this process.
    pub arguments: Vec<String>,
    /// The secrets as read at startup, for a node that has access to neither the file nor the environment of this process.
    pub secrets: Option<Secrets>,
    /// The host names and addresses under which clients reach this server.
    pub names: Vec<String>,
}

/// Paths of a certificate and its key, and their contents when last read.
#[derive(Debug)]
struct Certificate {
    files: (PathBuf, PathBuf),
    texts: (String, String),
}

impl Certificate {
    fn read(files: (PathBuf, PathBuf)) -> Result<Self, String> {
        let texts = (read_text_file(&files.0)?, read_text_file(&files.1)?);
        Ok(Self { files, texts })
    }

    fn tls(&self) -> Result<WebTls, String> {
        let tls = WebTls::new(self.texts.0.as_bytes(), self.texts.1.as_bytes());
        tls.map_err(|error| format!("{}, {}: {error}", self.files.0.display(), self.files.1.display()))
    }
}

impl Security {
    /// Loads what the command line and the environment configure, and starts a task that reloads changed files for as long as the
    /// process runs. `hosts` are further addresses and names under which clients reach the server.
    ///
    /// # Errors
    /// Also if other machines could use a server without a secret, unless it is meant to be open.
    pub fn of<'a>(
        global: &Global,
        args: &args::Security,
        listen_addrs: impl Iterator<Item = &'a str> + Clone,
        hosts: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, CliError> {
        let source = SecretSource::of(global);
        let secrets = source.as_ref().map(SecretSource::read).transpose().map_err(CliError::Failed)?;
        let keyring = secrets.clone().map(|secrets| Keyring::new(secrets, args.also_open));
        let keyring = keyring.transpose().map_err(|error| CliError::Failed(error.to_string()))?;
        let certificate = match (&args.tls_cert, &args.tls_key) {
            (Some(cert), Some(key)) => Some(Certificate::read((cert.clone(), key.clone())).map_err(CliError::Failed)?),
            _ => None,
        };
        if args.also_open && keyring.is_none() && certificate.is_none() {
            return Err(CliError::Usage(
                "--also-open needs the cluster's secret: name its file with --secret-file".into(),
            ));
        }
        if keyring.is_none() && !args.open {
            check_loopback(listen_addrs.clone())?;
        }
        let names = names(listen_addrs.chain(hosts));
        let web_tls = match (&certificate, &keyring) {
            (Some(certificate), _) => Some(certificate.tls().map_err(CliError::Failed)?),
            (None, Some(keyring)) => Some(cluster_tls(keyring, &names).map_err(CliError::Failed)?),
            (None, None) => None,
        };
        let web_tls = web_tls.map(|tls| Arc::new(tls.also_plain(args.also_open)));
        let reload = CredentialReload {
            source: source.clone(),
            certificate,
            names: names.clone(),
            keyring: keyring.clone(),
            web_tls: web_tls.clone(),
        };
        if keyring.is_some() || web_tls.is_some() {
            tokio::spawn(boxed(reload.run()));
        }
        if args.also_open {
            tracing::warn!(
                "--also-open: this member accepts connections without credentials; restart it without this option when \
                 all members and clients have the secret or an access token"
            );
        }
        Ok(Self { keyring, web_tls, arguments: arguments(source.as_ref(), args.also_open)?, secrets, names })
    }
}

/// Checks that only this machine can reach these addresses. One that does not resolve fails later, when it is bound.
fn check_loopback<'a>(listen_addrs: impl Iterator<Item = &'a str>) -> Result<(), CliError> {
    let is_reachable =
        |addr: &&str| addr.to_socket_addrs().into_iter().flatten().any(|addr| !addr.ip().to_canonical().is_loopback());
    let reachable = Vec::from_iter(listen_addrs.filter(is_reachable));
    if reachable.is_empty() {
        return Ok(());
    }
    Err(CliError::Usage(format!(
        "without a secret, everyone who reaches {} could read and change all data. Create one with `shkv secret > \
         cluster.secret`, and give all members --secret-file cluster.secret. To stay open, as a cluster that has run \
         without a secret must at first, set SHKV_OPEN=true or add --open",
        reachable.join(", ")
    )))
}

/// Returns the arguments that give a child process the same secret. It inherits the environment.
fn arguments(source: Option<&SecretSource>, also_open: bool) -> Result<Vec<String>, CliError> {
    let mut arguments = Vec::new();
    if let Some(SecretSource::File(file)) = source {
        let file = std::path::absolute(file).map_err(|error| CliError::Failed(error.to_string()))?;
        let file =
            file.to_str().ok_or_else(|| CliError::Usage(format!("{}: the path is not UTF-8", file.display())))?;
        arguments.extend(["--secret-file".to_owned(), file.to_owned()]);
    }
    if source.is_some() && also_open {
        arguments.push("--also-open".into());
    }
    Ok(arguments)
}

/// Returns the host names and addresses for the certificate that a member creates for its HTTP listeners.
fn names<'a>(hosts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let host_names = hosts.into_iter().map(|host| host.rsplit_once(':').map_or(host, |(host, _)| host));
    let host_names = host_names.map(|host| host.trim_start_matches('[').trim_end_matches(']'));
    let default_names = ["localhost", "127.0.0.1", "::1", &machine];
    let is_name = |name: &&str| {
        let is_host_char = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | ':');
        !name.is_empty() && !["0.0.0.0", "::"].contains(name) && name.chars().all(is_host_char)
    };
    let mut names: Vec<String> = host_names.chain(default_names).filter(is_name).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

fn cluster_tls(keyring: &Keyring, names: &[String]) -> Result<WebTls, String> {
    keyring.with_authority(|authority| WebTls::of(authority, names.to_vec())).map_err(|error| error.to_string())
}

/// Reloads the secrets and the certificate when their files change.
struct CredentialReload {
    source: Option<SecretSource>,
    certificate: Option<Certificate>,
    names: Vec<String>,
    keyring: Option<Arc<Keyring>>,
    web_tls: Option<Arc<WebTls>>,
}

impl CredentialReload {
    async fn run(mut self) {
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if let Some(keyring) = &self.keyring {
                keyring.close_invalid(platform::unix_time());
            }
            // The secret and the certificate are reloaded independently, so an error in one does not block the other.
            let results = [("--secret-file", self.reload_secret()), ("--tls-cert", self.reload_certificate())];
            for (option, result) in &results {
                member::with(|member| member.note_file(option, result.is_ok()));
            }
            let errors = results.into_iter().filter_map(|(_, result)| result.err());
            let error = errors.collect::<Vec<_>>().join("; ");
            if !error.is_empty() && error != last_error {
                tracing::error!(error, "what was read before stays in use");
            }
            last_error = error;
        }
    }

    fn reload_secret(&self) -> Result<(), String> {
        let (Some(source @ SecretSource::File(_)), Some(keyring)) = (&self.source, &self.keyring) else {
            return Ok(());
        };
        if keyring.replace(source.read()?).map_err(|error| error.to_string())? {
            tracing::info!(target: "shkv::audit", "the secrets of this member were replaced");
            if let (Some(tls), None) = (&self.web_tls, &self.certificate) {
                tls.replace(cluster_tls(keyring, &self.names)?);
            }
        }
        Ok(())
    }

    fn reload_certificate(&mut self) -> Result<(), String> {
        let (Some(certificate), Some(tls)) = (&mut self.certificate, &self.web_tls) else { return Ok(()) };
        let current = Certificate::read(certificate.files.clone())?;
        if current.texts != certificate.texts {
            tls.replace(current.tls()?);
            *certificate = current;
            tracing::info!("the certificate of the HTTP listeners was replaced");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_need_no_secret() {
        for addr in ["127.0.0.1:1", "127.9.9.9:0", "localhost:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(check_loopback([addr].into_iter()).is_ok(), "{addr}");
        }
        for addr in ["0.0.0.0:1", "[::]:1", "0:1", "192.0.2.1:1", "[fd00::1]:1"] {
            assert!(check_loopback(["127.0.0.1:1", addr].into_iter()).is_err(), "{addr}");
        }
    }

    #[test]
    fn certificate_has_all_host_names() {
        let names = names(["0.0.0.0:8080", "db-1.example:7401", "[fd00::1]:8080", "db-1.example:7400", "*:1"]);
        for name in ["db-1.example", "fd00::1", "localhost", "127.0.0.1", "::1"] {
            assert_eq!(names.iter().filter(|one| *one == name).count(), 1, "{name} in {names:?}");
        }
        assert!(!names.iter().any(|name| name == "0.0.0.0" || name.contains('*')), "{names:?}");
    }
}
