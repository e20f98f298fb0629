//! The certificates for a connection to etcd or Redis.

use crate::cluster::access::read_text_file;
use crate::terminal::outcome::CliError;
use shkv_net::tls::{client_config, connect_blocking};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;

/// The trusted authorities on Debian, Fedora, SUSE, and Alpine or macOS.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Certificates in PEM.
#[derive(Clone, Default)]
pub struct TlsFiles {
    /// The trusted authorities; `None` for the system's.
    pub authorities: Option<String>,
    /// The client's certificate and key.
    pub identity: Option<String>,
}

impl TlsFiles {
    pub fn read<'a>(
        authorities: impl IntoIterator<Item = &'a PathBuf>,
        identity: impl Iterator<Item = &'a PathBuf>,
    ) -> Result<Self, CliError> {
        Ok(Self { authorities: read_all(authorities.into_iter())?, identity: read_all(identity)? })
    }

    /// Performs the handshake with `host`.
    pub fn connect(&self, host: &str, stream: TcpStream) -> io::Result<impl Read + Write + use<>> {
        let authorities = self.authorities.clone().unwrap_or_else(system_authorities);
        let config = client_config(authorities.as_bytes(), self.identity.as_deref().map(str::as_bytes));
        connect_blocking(config.map_err(io::Error::other)?, host, stream)
    }
}

/// Returns the certificates that the system trusts, or those in `SSL_CERT_FILE`.
pub fn system_authorities() -> String {
    let mut files = std::env::var_os("SSL_CERT_FILE").into_iter().chain(SYSTEM_BUNDLES.map(Into::into));
    files.find_map(|file| std::fs::read_to_string(file).ok()).unwrap_or_default()
}

fn read_all<'a>(files: impl Iterator<Item = &'a PathBuf>) -> Result<Option<String>, CliError> {
    let texts = files.map(|file| read_text_file(file)).collect::<Result<Vec<_>, _>>().map_err(CliError::Failed)?;
    Ok((!texts.is_empty()).then(|| texts.join("\n")))
}
