//! TLS of HTTP and Redis listeners, with a certificate from the operator or one issued by the cluster's authority.

use super::certificates::{Authority, ServerSide, SetupError, WebCertificate, certified};
use super::stream::{self, Stream};
use crate::access::{AccessCheck, Keyring};
use crate::platform::net::TcpStream;
use bytes::BytesMut;
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use shkv_proto::access::Caller;
use std::io;
use std::sync::Arc;

/// Error while creating a [`WebTls`].
#[derive(Debug, thiserror::Error)]
pub enum WebTlsError {
    /// The file contains no certificate.
    #[error("the certificate file has no certificate in PEM form")]
    NoCertificate,
    /// The file contains no usable private key.
    #[error("the key file has no private key in PEM form, or an encrypted one: {0}")]
    NoKey(String),
    /// The certificate and the key do not match, or have an unsupported type.
    #[error("the certificate and the key cannot be used: {0}")]
    Unusable(#[from] SetupError),
}

/// What the handshake has shown of a client.
#[derive(Debug, Default)]
pub struct WebClient {
    /// Whether its connection is encrypted.
    pub is_tls: bool,
    /// The holder of its certificate. The caller must check that the grant is valid.
    pub certificate: Option<AccessCheck>,
}

/// TLS configuration of HTTP and Redis listeners. The certificate can be replaced at runtime.
#[derive(Debug)]
pub struct WebTls {
    side: RwLock<ServerSide>,
    is_also_plain: bool,
}

impl WebTls {
    /// Creates the configuration from a certificate chain and its key, both in PEM.
    ///
    /// # Errors
    /// If the certificate or the key is invalid, or they do not match.
    pub fn new(certificate: &[u8], key: &[u8]) -> Result<Self, WebTlsError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or(WebTlsError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| WebTlsError::NoKey(error.to_string()))?;
        let certificate = certified(chain, key)?;
        certificate.keys_match().map_err(SetupError::from)?;
        Self::showing(certificate.into())
    }

    /// Creates the configuration with a certificate that the cluster's authority issues for these host names and addresses.
    ///
    /// # Errors
    /// If a name is invalid.
    pub fn of(authority: &Authority, names: Vec<String>) -> Result<Self, WebTlsError> {
        Self::showing(authority.for_web(names)?)
    }

    fn showing(certificate: WebCertificate) -> Result<Self, WebTlsError> {
        Ok(Self { side: RwLock::new(ServerSide::for_web(certificate)?), is_also_plain: false })
    }

    /// Sets whether peers on other machines may connect without TLS.
    #[must_use]
    pub fn also_plain(self, is: bool) -> Self {
        Self { is_also_plain: is, ..self }
    }

    /// Returns whether peers on other machines may connect without TLS.
    #[must_use]
    pub fn is_also_plain(&self) -> bool {
        self.is_also_plain
    }

    /// Replaces the certificate. Open connections are not affected.
    pub fn replace(&self, other: Self) {
        *self.side.write() = other.side.into_inner();
    }

    /// Detects whether the peer of an accepted connection uses TLS, and performs the handshake if so. Returns the stream and whether it is
    /// encrypted.
    ///
    /// # Errors
    /// An I/O error; [`io::ErrorKind::InvalidData`] if the handshake fails.
    pub async fn accept(&self, mut stream: TcpStream) -> io::Result<(Stream, bool)> {
        let (received, is_tls): (BytesMut, bool) = stream::is_tls(&mut stream).await?;
        if !is_tls {
            return Ok((Stream::Plain(received, stream), false));
        }
        let side = self.side.read().clone();
        Ok((stream::accept(stream, received, &side).await?.0, true))
    }

    /// Like [`WebTls::accept`], but also offers HTTP/2, and accepts the client certificates of a closed cluster. Any
    /// other certificate counts as none.
    ///
    /// # Errors
    /// An I/O error; [`io::ErrorKind::InvalidData`] if the handshake fails.
    pub async fn accept_with_certificate(
        &self,
        mut stream: TcpStream,
        keyring: Option<&Arc<Keyring>>,
    ) -> io::Result<(Stream, WebClient)> {
        let (received, is_tls) = stream::is_tls(&mut stream).await?;
        if !is_tls {
            return Ok((Stream::Plain(received, stream), WebClient::default()));
        }
        // Created first, so that it fails if a secret is removed during the handshake.
        let check = keyring.map(|keyring| keyring.access_check(Caller::Trusted));
        let configure = |authorities: &[Authority]| self.side.read().with_client_certificates(authorities);
        let side = keyring.map_or_else(|| configure(&[]), |keyring| keyring.with_authorities(configure));
        let (side, verifier) = side.map_err(io::Error::other)?;
        let (stream, _) = stream::accept(stream, received, &side).await?;
        let grant = if verifier.is_proven() { stream.peer_grant() } else { None };
        let certificate = check.zip(grant).map(|(check, grant)| check.of(Caller::Token(grant.into())));
        Ok((stream, WebClient { is_tls, certificate }))
    }
}
