//! TLS to an etcd or a Redis whose data is copied. It accepts the certificates that etcd's own client accepts, and rustls
//! by default does not: self-signed ones, keys on the curve P-521, and client certificates of X.509 version 1.

use super::certificates::PROVIDER;
use p521::ecdsa::signature::Verifier;
use p521::ecdsa::{Signature, VerifyingKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm,
    UnixTime, alg_id,
};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::io::{self, Read, Write};
use std::sync::{Arc, LazyLock};

/// Error of [`client_config`].
#[derive(Debug, thiserror::Error)]
pub enum ForeignTlsError {
    /// The text of the authorities has no certificate.
    #[error("the file of the authority has no certificate in PEM form")]
    NoAuthority,
    /// The text of the identity lacks a part.
    #[error("the client needs a certificate and its key in PEM form, without encryption")]
    NoIdentity,
    /// A certificate or the key has an unsupported type.
    #[error("a certificate or the key cannot be used: {0}")]
    Unusable(#[from] rustls::Error),
}

/// The provider's algorithms, and [`P521`].
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    const ADDED: &[&dyn SignatureVerificationAlgorithm] = &[&P521];
    let WebPkiSupportedAlgorithms { all, mapping } = PROVIDER.signature_verification_algorithms;
    let mapping = [mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, ADDED)]].concat();
    WebPkiSupportedAlgorithms { all: [all, ADDED].concat().leak(), mapping: mapping.leak() }
});

/// Returns the configuration of a gRPC client that trusts the certificates in `authorities`. `identity` has its own
/// certificate and key. Both are in PEM.
///
/// # Errors
/// A certificate or the key is missing or unusable.
pub fn client_config(authorities: &[u8], identity: Option<&[u8]>) -> Result<ClientConfig, ForeignTlsError> {
    let trusted = certificates(authorities).ok_or(ForeignTlsError::NoAuthority)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions()?;
    let builder =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(TrustedCertificates { trusted, roots }));
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(pem) => {
            let (chain, key) =
                certificates(pem).zip(PrivateKeyDer::from_pem_slice(pem).ok()).ok_or(ForeignTlsError::NoIdentity)?;
            let key = CertifiedKey::new(chain, PROVIDER.key_provider.load_private_key(key)?);
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Performs the handshake with `host` on a blocking stream, without offering an application protocol.
///
/// # Errors
/// The name is invalid, or the handshake fails.
pub fn connect_blocking<S: Read + Write>(
    mut config: ClientConfig,
    host: &str,
    mut stream: S,
) -> io::Result<impl Read + Write + use<S>> {
    config.alpn_protocols.clear();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let mut connection = rustls::ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    connection.complete_io(&mut stream)?;
    Ok(rustls::StreamOwned::new(connection, stream))
}

fn certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|all| !all.is_empty())
}

/// Accepts a certificate for the server's name that is trusted itself, or signed by a trusted one.
#[derive(Debug)]
struct TrustedCertificates {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl ServerCertVerifier for TrustedCertificates {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        if !self.trusted.contains(own) {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, ALGORITHMS.all)
                .map_err(explain)?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Reports a self-signed certificate that is not trusted like any other of an unknown issuer.
fn explain(error: rustls::Error) -> rustls::Error {
    match &error {
        rustls::Error::InvalidCertificate(CertificateError::Other(other))
            if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            CertificateError::UnknownIssuer.into()
        }
        _ => error,
    }
}

/// ECDSA with the curve P-521 and SHA-512.
#[derive(Debug)]
struct P521;

impl SignatureVerificationAlgorithm for P521 {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let verify = || VerifyingKey::from_sec1_bytes(public_key)?.verify(message, &Signature::from_der(signature)?);
        verify().map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA512
    }
}
