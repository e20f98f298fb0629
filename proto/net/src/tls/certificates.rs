//! Certificates of a cluster's members, created in memory from its secret, and the TLS configuration of both sides of a connection.
//!
//! Members and clients of shkv use an Ed25519 authority. HTTP and Redis listeners also have certificates of a P-256 authority, for clients
//! that cannot verify Ed25519 signatures, such as Java 11 and .NET on Windows.

use super::any_client::AnyClient;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use p256::SecretKey;
use p256::elliptic_curve::sec1::ToSec1Point;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SanType,
};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, TrustAnchor};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SignatureScheme};
use shkv_proto::access::Grant;
use shkv_proto::codec;
use std::sync::{Arc, LazyLock};

/// Common name of every cluster's authority. Authorities are distinguished by their keys.
const AUTHORITY: &str = "shkv";
/// `AUTHORITY` as a DER-encoded subject without the outermost tag, the form that a trust anchor requires.
const AUTHORITY_DER: &[u8] = b"\x31\x0d\x30\x0b\x06\x03\x55\x04\x03\x0c\x04shkv";
/// DER prefix of an Ed25519 public key in a certificate, without the outermost tag (RFC 8410).
const PUBLIC_KEY_DER: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// DER prefix of an Ed25519 private key in PKCS #8.
const PRIVATE_KEY_DER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// Fixed parts of a P-256 key in PKCS #8 (RFC 5915): the DER bytes before the private key, and before the public key.
const P256_PRIVATE_DER: &[u8] =
    b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\
    \x04\x6d\x30\x6b\x02\x01\x01\x04\x20";
const P256_PUBLIC_DER: &[u8] = b"\xa1\x44\x03\x42\x00";
/// Purpose for which the private key of the authority is derived from the secret.
const PURPOSE: &str = "authority 1";
/// Purpose for the key of the authority of HTTP and Redis listeners. A number is appended to it.
const WEB_PURPOSE: &str = "web authority";
/// Start of the alternative name that carries the grant of a client certificate. The encoded grant follows in base64.
const GRANT_URI: &str = "shkv:grant-1:";
/// Length of an authority's private key, and of its public key for Ed25519.
const KEY_BYTES: usize = 32;
/// Length of the public key's prefix that identifies an authority.
const FINGERPRINT_BYTES: usize = 8;

/// Cryptography for TLS. It is passed explicitly wherever it is needed, because another library may set the process default.
#[expect(deprecated, reason = "it has no post-quantum key exchange; the provider that has one takes minutes to build")]
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Makes this crate's cryptography the process default, for libraries that use TLS themselves.
pub fn install_default_provider() {
    let _ = PROVIDER.as_ref().clone().install_default(); // fails if a default is already set
}

/// Certificate authority of a cluster, derived from its secret: all members compute the same one.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    public: [u8; KEY_BYTES],
    web: CertifiedIssuer<'static, KeyPair>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("name", &server_name(&self.public)).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates the authority. `derive` returns the key derived from the secret for a purpose.
    ///
    /// # Errors
    /// Only if random numbers or memory are not available.
    pub(crate) fn new(derive: impl Fn(&str) -> [u8; KEY_BYTES]) -> Result<Self, rcgen::Error> {
        let der = [PRIVATE_KEY_DER, &derive(PURPOSE)].concat();
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ED25519)?;
        let public = key.public_key_raw().try_into().expect("an Ed25519 public key has 32 bytes");
        let mut params = authority_params(2);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        let web = CertifiedIssuer::self_signed(params, web_key(derive)?)?;
        Ok(Self { issuer: Issuer::new(authority_params(1), key), public, web })
    }

    /// Returns the public key.
    pub(crate) fn public(&self) -> &[u8; KEY_BYTES] {
        &self.public
    }

    /// Returns the certificate by which clients of HTTP and Redis listeners verify the cluster, as PEM. All members return the same key in
    /// it, but different signatures.
    #[must_use]
    pub fn certificate(&self) -> String {
        pem("CERTIFICATE", self.web.der())
    }

    /// Issues a certificate for an HTTP or Redis listener, whose clients verify the host name.
    pub(crate) fn for_web(&self, names: Vec<String>) -> Result<WebCertificate, SetupError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = authority_params(3);
        params.use_authority_key_identifier_extension = true;
        let link = params.signed_by(self.issuer.key(), &self.web)?.into();
        let ed25519 = vec![issue(&self.issuer, &key, names.clone())?, link];
        let p256 = vec![issue(&self.web, &key, names)?];
        Ok(WebCertificate {
            ed25519: Arc::new(certified(ed25519, private(&key))?),
            p256: Arc::new(certified(p256, private(&key))?),
        })
    }

    /// Issues a client certificate that carries a grant. Returns it and then its private key, as PEM.
    ///
    /// # Errors
    /// Only if random numbers or memory are not available.
    pub fn for_client(&self, grant: &Grant) -> Result<String, SetupError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let encoded = codec::encode(grant).map_err(|error| rustls::Error::General(error.to_string()))?;
        let uri = format!("{GRANT_URI}{}", URL_SAFE_NO_PAD.encode(encoded));
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(&format!("shkv client {}", grant.name));
        params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.web)?;
        Ok(pem("CERTIFICATE", certificate.der()) + &pem("PRIVATE KEY", &key.serialize_der()))
    }
}

/// Issues a certificate for these names.
fn issue(
    issuer: &Issuer<'_, KeyPair>,
    key: &KeyPair,
    names: Vec<String>,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = distinguished_name("shkv member");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(key, issuer)?.into())
}

/// Returns the parameters of an authority's certificate.
fn authority_params(serial: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(AUTHORITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.serial_number = Some(serial.into());
    params
}

/// Derives the key of the authority for listeners. About one in 2^32 derived numbers is not a valid P-256 key; then the next number is
/// derived.
fn web_key(derive: impl Fn(&str) -> [u8; KEY_BYTES]) -> Result<KeyPair, rcgen::Error> {
    let keys = (1_u64..).filter_map(|number| SecretKey::from_slice(&derive(&format!("{WEB_PURPOSE} {number}"))).ok());
    let key = { keys }.next().expect("a derived number is almost always a valid key");
    let public = key.public_key().to_sec1_point(false);
    let der = [P256_PRIVATE_DER, &key.to_bytes(), P256_PUBLIC_DER, public.as_bytes()].concat();
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ECDSA_P256_SHA256)
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

fn private(key: &KeyPair) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(key.serialize_der()).into()
}

fn pem(label: &str, der: &[u8]) -> String {
    let coded = STANDARD.encode(der);
    let lines = coded.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line).into_owned() + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines.collect::<String>())
}

/// Returns the grant of a verified client certificate. The certificates of listeners have none.
pub(super) fn grant_of(certificate: &CertificateDer<'_>) -> Option<Grant> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let encoded = certificate.valid_uri_names().find_map(|uri| uri.strip_prefix(GRANT_URI))?;
    codec::decode(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

/// Returns the grant that a client certificate in PEM claims, without verifying it.
#[must_use]
pub fn claims_of_certificate(pem: &str) -> Option<Grant> {
    grant_of(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?)
}

/// Combines a certificate chain with its private key.
pub(crate) fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, SetupError> {
    Ok(CertifiedKey::from_der(chain, key, &PROVIDER)?)
}

/// Error in the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A certificate cannot be created.
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// A certificate cannot be used.
    #[error("cannot use a certificate: {0}")]
    Tls(#[from] rustls::Error),
}

/// Returns the server name under which members present the certificate of an authority. A client requests the name of the authority that it
/// trusts, so a member with several secrets can present the matching certificate.
fn server_name(public: &[u8; KEY_BYTES]) -> String {
    let hex: String = public.iter().take(FINGERPRINT_BYTES).map(|byte| format!("{byte:02x}")).collect();
    format!("{hex}.shkv.internal")
}

fn anchor(public: &[u8; KEY_BYTES]) -> TrustAnchor<'static> {
    TrustAnchor {
        subject: AUTHORITY_DER.into(),
        subject_public_key_info: [PUBLIC_KEY_DER, public].concat().into(),
        name_constraints: None,
    }
}

fn anchors<'a>(authorities: impl Iterator<Item = &'a [u8; KEY_BYTES]>) -> Arc<RootCertStore> {
    Arc::new(RootCertStore { roots: authorities.map(anchor).collect() })
}

/// TLS configuration for outgoing connections.
#[derive(Clone, Debug)]
pub(crate) struct ClientSide {
    pub(super) config: Arc<ClientConfig>,
    pub(super) name: ServerName<'static>,
}

impl ClientSide {
    /// Creates the configuration of a client that trusts the cluster's public key, and authenticates by a token after the TLS handshake.
    pub(crate) fn for_client(authority: &[u8; KEY_BYTES]) -> Result<Self, SetupError> {
        let roots = anchors(std::iter::once(authority));
        let config = ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13])?;
        Ok(Self::new(config.with_root_certificates(roots).with_no_client_auth(), authority))
    }

    fn new(mut config: ClientConfig, authority: &[u8; KEY_BYTES]) -> Self {
        config.resumption = Resumption::disabled(); // connections are few and long-lived
        let name = server_name(authority).try_into().expect("the name is a valid DNS name");
        Self { config: Arc::new(config), name }
    }
}

/// TLS configuration for accepted connections.
#[derive(Clone, Debug)]
pub(crate) struct ServerSide(pub(super) Arc<ServerConfig>);

impl ServerSide {
    /// Creates the configuration of an HTTP or Redis listener, which requests no client certificate. It accepts TLS 1.2, too, which is the
    /// newest version that some clients and proxies support.
    pub(crate) fn for_web(certificate: WebCertificate) -> Result<Self, SetupError> {
        let config = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13, &TLS12])?;
        let mut config = config.with_no_client_auth().with_cert_resolver(Arc::new(certificate));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self(Arc::new(config)))
    }

    /// Returns the configuration of a listener with the same certificate that also offers HTTP/2, and accepts any client
    /// certificate. After the handshake, the verifier knows whether it is of one of these authorities.
    pub(super) fn with_client_certificates(
        &self,
        authorities: &[Authority],
    ) -> Result<(Self, Arc<AnyClient>), SetupError> {
        let config = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13, &TLS12])?;
        let mut roots = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| roots.add(authority.web.der().clone()))?;
        let clients =
            if roots.is_empty() { WebPkiClientVerifier::no_client_auth() } else { optional_clients(roots.into())? };
        let clients = Arc::new(AnyClient::new(clients));
        let mut config =
            config.with_client_cert_verifier(clients.clone()).with_cert_resolver(self.0.cert_resolver.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // The configuration serves one connection, so no session could be resumed.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok((Self(Arc::new(config)), clients))
    }
}

/// Creates both configurations of a member. As a client it presents a certificate of the first authority; as a server, a certificate of the
/// requested authority. It accepts certificates of all authorities.
pub(crate) fn member(authorities: &[Authority]) -> Result<(ClientSide, ServerSide), SetupError> {
    let roots = anchors(authorities.iter().map(Authority::public));
    let mut certificates = CertificatesByName::default();
    for authority in authorities {
        let name = server_name(&authority.public);
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let certificate = issue(&authority.issuer, &key, vec![name.clone()])?;
        certificates.0.push((name, Arc::new(certified(vec![certificate], private(&key))?)));
    }
    let (_, ours) = certificates.0.first().expect("a cluster with a secret has an authority");
    let config = ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13])?;
    let config = config.with_root_certificates(roots.clone());
    let client = config.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(ours.clone())));

    let clients = optional_clients(roots)?;
    let config = ServerConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(&[&TLS13])?;
    let mut server = config.with_client_cert_verifier(clients).with_cert_resolver(Arc::new(certificates));
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    Ok((ClientSide::new(client, &authorities[0].public), ServerSide(Arc::new(server))))
}

/// Returns a verifier that accepts clients with a certificate of these authorities, and clients without one.
fn optional_clients(roots: Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone()).allow_unauthenticated().build();
    clients.map_err(|error| rustls::Error::General(error.to_string()))
}

/// Certificates by server name. If no name matches, the first one is used.
#[derive(Debug, Default)]
pub(crate) struct CertificatesByName(pub(super) Vec<(String, Arc<CertifiedKey>)>);

impl ResolvesServerCert for CertificatesByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = self.0.iter().find(|(name, _)| hello.server_name() == Some(name));
        named.or(self.0.first()).map(|(_, certificate)| certificate.clone())
    }
}

/// Certificate of an HTTP or Redis listener.
#[derive(Debug)]
pub(crate) struct WebCertificate {
    /// Signed by the Ed25519 authority, whose certificate release 0.2.0 exported. The chain also contains a certificate of that authority,
    /// signed by the P-256 authority, so clients that trust either authority accept the chain.
    ed25519: Arc<CertifiedKey>,
    /// Signed by the P-256 authority, for clients that cannot verify Ed25519 signatures.
    p256: Arc<CertifiedKey>,
}

impl From<CertifiedKey> for WebCertificate {
    fn from(certificate: CertifiedKey) -> Self {
        let certificate = Arc::new(certificate);
        Self { ed25519: certificate.clone(), p256: certificate }
    }
}

impl ResolvesServerCert for WebCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let has_ed25519 = hello.signature_schemes().contains(&SignatureScheme::ED25519);
        Some(if has_ed25519 { self.ed25519.clone() } else { self.p256.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_derive_the_same_authority() {
        let authority = |secret: u8| Authority::new(|purpose| [secret ^ purpose.len() as u8; KEY_BYTES]).unwrap();
        let (one, same, other) = (authority(7), authority(7), authority(8));
        assert_eq!((one.public(), one.web.key().public_key_raw()), (same.public(), same.web.key().public_key_raw()));
        assert_ne!(one.public(), other.public());
        assert_ne!(one.web.key().public_key_raw(), other.web.key().public_key_raw());
        assert!(one.certificate().lines().all(|line| line.len() <= 64), "{}", one.certificate());
    }

    /// The public key of the private key 1 is the curve's generator.
    #[test]
    fn invalid_web_keys_are_skipped() {
        let derive = |purpose: &str| match purpose {
            "web authority 1" => [0xff; KEY_BYTES],
            "web authority 2" => [0; KEY_BYTES],
            _ => std::array::from_fn(|at| u8::from(at == KEY_BYTES - 1)),
        };
        let key = web_key(derive).unwrap();
        assert!(key.public_key_raw().starts_with(b"\x04\x6b\x17\xd1\xf2"), "{:02x?}", key.public_key_raw());
    }
}
