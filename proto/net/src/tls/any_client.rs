//! Client certificates at an etcd listener. A program that has moved from etcd may still present its old certificate, and
//! log in with a token. So the handshake accepts every certificate, and records whether it is one of the cluster.

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::sync::Arc;

/// What the handshake has shown of the client's certificate so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trust {
    /// It is missing, or not of the cluster.
    None,
    /// The cluster has issued it.
    Issued,
    /// The client also has its private key.
    Proven,
}

/// The verifier of one connection.
#[derive(Debug)]
pub(super) struct AnyClient {
    /// Accepts only certificates of the cluster.
    strict: Arc<dyn ClientCertVerifier>,
    trust: Mutex<Trust>,
}

impl AnyClient {
    pub(super) fn new(strict: Arc<dyn ClientCertVerifier>) -> Self {
        Self { strict, trust: Mutex::new(Trust::None) }
    }

    /// Returns whether the client has presented a certificate of the cluster, and has signed with its key.
    pub(super) fn is_proven(&self) -> bool {
        *self.trust.lock() == Trust::Proven
    }

    /// Skips the signature of a foreign certificate, which rustls may be unable to parse, as with X.509 version 1.
    fn verify_signature(
        &self,
        verify: impl FnOnce() -> Result<HandshakeSignatureValid, Error>,
    ) -> Result<HandshakeSignatureValid, Error> {
        if *self.trust.lock() == Trust::None {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify().inspect(|_| *self.trust.lock() = Trust::Proven)
    }
}

impl ClientCertVerifier for AnyClient {
    fn offer_client_auth(&self) -> bool {
        self.strict.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.strict.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let is_issued = self.strict.verify_client_cert(own, intermediates, now).is_ok();
        *self.trust.lock() = if is_issued { Trust::Issued } else { Trust::None };
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(|| self.strict.verify_tls12_signature(message, certificate, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(|| self.strict.verify_tls13_signature(message, certificate, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        // Go's client ends the handshake if no scheme fits its key.
        let mut schemes = self.strict.supported_verify_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}
