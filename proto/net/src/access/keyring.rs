//! Secrets and access tokens of a closed cluster. A member uses them to authenticate itself to other members, and to verify peers that
//! connect. Secrets can be replaced at runtime; connections whose credentials become invalid are closed.

use super::refusals::Refusals;
use super::secret::{SECRET_BYTES, Secret, Secrets};
use super::token::{AccessToken, Signer, TokenError, secret_id, verify};
use crate::platform;
use crate::session::SessionError;
use crate::tls::{self, Authority, ClientSide, ServerSide, SetupError};
use parking_lot::{Mutex, RwLock};
use ring::hmac;
use shkv_proto::access::{AccessId, Caller, Grant};
use shkv_proto::message::{Failure, RefusalCode, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Keys derived from the secrets. The first secret signs.
struct Keys {
    secrets: Secrets,
    authorities: Vec<Authority>,
    signers: Vec<Signer>,
    client: ClientSide,
    server: ServerSide,
    /// Number of secrets that were removed since the keyring was created.
    removed: u64,
}

impl Keys {
    fn new(secrets: Secrets, removed: u64) -> Result<Self, SetupError> {
        let authorities = secrets.iter().map(|secret| Authority::new(|purpose| secret.derive(purpose)));
        let authorities = authorities.collect::<Result<Vec<_>, _>>()?;
        let signers = secrets
            .iter()
            .zip(&authorities)
            .map(|(secret, authority)| Signer::new(secret, *authority.public()))
            .collect();
        let (client, server) = tls::member(&authorities)?;
        Ok(Self { secrets, authorities, signers, client, server, removed })
    }
}

/// Secrets, revoked tokens and open connections of a member.
pub struct Keyring {
    keys: RwLock<Arc<Keys>>,
    /// Whether peers without credentials are accepted, too. Needed while a secret is rolled out to the members of an open cluster.
    also_open: bool,
    revoked: RwLock<BTreeSet<AccessId>>,
    connections: Mutex<Connections>,
    refusals: Mutex<Refusals>,
    /// Notified when credentials may have become invalid.
    checked: Notify,
}

/// Open connections by number.
#[derive(Default)]
struct Connections {
    next: u64,
    open: BTreeMap<u64, (Proof, CancellationToken)>,
}

/// How a peer has proved its identity.
#[derive(Clone, Debug)]
pub enum Proof {
    /// Certificate of the cluster, with the value of `Keys::removed` when it was verified.
    Member(u64),
    /// Access token, with the public key of its authority.
    Token(Arc<Grant>, [u8; SECRET_BYTES]),
    /// No proof yet, but the connection uses TLS: an access token may follow.
    Encrypted,
    /// No proof.
    Nothing,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("also_open", &self.also_open).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Creates the keyring of a member. With `also_open`, peers without credentials are accepted, too.
    ///
    /// # Errors
    /// Only if random numbers or memory are not available.
    pub fn new(secrets: Secrets, also_open: bool) -> Result<Arc<Self>, SetupError> {
        let keys = RwLock::new(Arc::new(Keys::new(secrets, 0)?));
        let (revoked, connections, refusals) = Default::default();
        Ok(Arc::new(Self { keys, also_open, revoked, connections, refusals, checked: Notify::new() }))
    }

    fn keys(&self) -> Arc<Keys> {
        self.keys.read().clone()
    }

    /// Returns whether peers without credentials are accepted, too.
    #[must_use]
    pub fn is_also_open(&self) -> bool {
        self.also_open
    }

    /// Returns an HMAC of a set of credentials for each secret. They reveal nothing without that secret.
    #[must_use]
    pub fn fingerprints(&self, credentials: &BTreeSet<Vec<u8>>) -> Vec<u64> {
        let fingerprint = |secret: &Secret| {
            let mut context =
                hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &secret.derive("fingerprint")));
            credentials.iter().for_each(|credential| context.update(credential));
            u64::from_le_bytes(*context.sign().as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes"))
        };
        self.keys().secrets.iter().map(fingerprint).collect()
    }

    /// Returns the [fingerprints](Self::fingerprints) of the accepted secrets.
    #[must_use]
    pub fn secret_fingerprints(&self) -> Vec<u64> {
        self.fingerprints(&self.keys().authorities.iter().map(|authority| authority.public().to_vec()).collect())
    }

    /// Returns the TLS configuration for outgoing connections.
    pub(crate) fn client(&self) -> ClientSide {
        self.keys().client.clone()
    }

    /// Returns the TLS configuration for accepted connections, and the proof that a verified client certificate gives.
    pub(crate) fn server(&self) -> (ServerSide, Proof) {
        let keys = self.keys();
        (keys.server.clone(), Proof::Member(keys.removed))
    }

    /// Calls `work` with the authority that currently signs.
    pub fn with_authority<T>(&self, work: impl FnOnce(&Authority) -> T) -> T {
        work(&self.keys().authorities[0])
    }

    /// Calls `work` with the authorities of all secrets.
    pub(crate) fn with_authorities<T>(&self, work: impl FnOnce(&[Authority]) -> T) -> T {
        work(&self.keys().authorities)
    }

    /// Replaces the secrets, and closes connections that may have been authenticated by a removed secret. Returns `false` if nothing
    /// changed.
    ///
    /// # Errors
    /// Only if random numbers or memory are not available; nothing changes then.
    pub fn replace(&self, secrets: Secrets) -> Result<bool, SetupError> {
        let before = self.keys();
        if before.secrets == secrets {
            return Ok(false);
        }
        let removed = before.secrets.iter().filter(|one| !secrets.iter().any(|other| other == *one)).count();
        *self.keys.write() = Arc::new(Keys::new(secrets, before.removed + removed as u64)?);
        self.close_invalid(platform::unix_time());
        Ok(true)
    }

    /// Returns the ids of the accepted secrets, in the form of [`AccessToken::secret_id`].
    #[must_use]
    pub fn secret_ids(&self) -> Vec<String> {
        self.keys().authorities.iter().map(|authority| secret_id(authority.public())).collect()
    }

    /// Creates an access token.
    ///
    /// # Errors
    /// If the name or the rights are invalid.
    pub fn sign(&self, grant: &Grant) -> Result<AccessToken, TokenError> {
        self.keys().signers[0].sign(grant)
    }

    /// Verifies an access token.
    ///
    /// # Errors
    /// If the token is invalid, expired or revoked.
    pub fn verify(&self, text: &str) -> Result<Proof, TokenError> {
        let (grant, authority) = verify(text, &self.keys().signers, platform::unix_time())?;
        if self.revoked.read().contains(&grant.id) {
            return Err(TokenError::Revoked(grant.name));
        }
        Ok(Proof::Token(Arc::new(grant), authority))
    }

    /// Revokes tokens, and closes the connections that use them.
    pub fn revoke(&self, tokens: impl IntoIterator<Item = AccessId>) {
        let is_new = {
            let mut revoked = self.revoked.write();
            let before = revoked.len();
            revoked.extend(tokens);
            revoked.len() > before // usually not: every heartbeat contains all revoked tokens
        };
        if is_new {
            self.close_invalid(platform::unix_time());
        }
    }

    /// Returns the revoked tokens.
    #[must_use]
    pub fn revoked(&self) -> Vec<AccessId> {
        self.revoked.read().iter().copied().collect()
    }

    /// Decides whether to write a failed handshake to the audit log. If so, returns the number of refusals that were suppressed since the
    /// last entry. Only refused credentials are logged.
    #[must_use]
    pub fn should_log(&self, error: &SessionError) -> Option<u64> {
        if error.is_about_access() { self.count_refusal() } else { None }
    }

    /// Counts a refused peer. If the refusal should be logged, returns the number of refusals that were suppressed since the last entry.
    #[must_use]
    pub fn count_refusal(&self) -> Option<u64> {
        self.refusals.lock().add(platform::unix_time())
    }

    /// Returns a handle for checking later that an admitted caller is still authorized.
    #[must_use]
    pub fn access_check(self: &Arc<Self>, caller: Caller) -> AccessCheck {
        AccessCheck { keyring: self.clone(), caller, removed: self.keys().removed }
    }

    fn is_valid(&self, proof: &Proof, now: Duration) -> bool {
        match proof {
            // The proof does not record which secret the member used. So when any secret is removed, all members must authenticate again.
            Proof::Member(removed) => *removed == self.keys().removed,
            Proof::Token(grant, authority) => {
                let is_known = self.keys().authorities.iter().any(|one| one.public() == authority);
                is_known && !grant.is_expired(now) && !self.revoked.read().contains(&grant.id)
            }
            Proof::Encrypted => false,
            Proof::Nothing => self.also_open,
        }
    }

    /// Closes connections whose credentials are no longer valid, including expired tokens.
    pub fn close_invalid(&self, now: Duration) {
        let closed: Vec<CancellationToken> = {
            let connections = self.connections.lock();
            let invalid = connections.open.values().filter(|(proof, _)| !self.is_valid(proof, now));
            invalid.map(|(_, end)| end.clone()).collect()
        };
        closed.iter().for_each(CancellationToken::cancel);
        self.checked.notify_waiters();
    }

    /// Checks that a peer may connect in the role that it claims.
    ///
    /// # Errors
    /// A refusal that names the missing credentials.
    pub(crate) fn admit(self: &Arc<Self>, proof: &Proof, role: Role) -> Result<(Caller, Validity), Failure> {
        let refuse = |text: String| Err(Failure::refusal(RefusalCode::NotAllowed, text));
        let caller = match (proof, role) {
            (Proof::Encrypted, _) => return refuse(CREDENTIALS_REQUIRED.into()),
            (Proof::Nothing, _) if !self.also_open => return refuse(CREDENTIALS_REQUIRED.into()),
            (Proof::Member(_) | Proof::Nothing, _) => Caller::Trusted,
            (Proof::Token(grant, _), Role::Client) => Caller::Token(grant.clone()),
            (Proof::Token(grant, _), Role::Node(_) | Role::Balancer) => {
                let text = "an access token does not authenticate a member of the cluster; members need its secret (--secret-file)";
                return refuse(format!("{text}. The token is {}", grant.name));
            }
        };
        let validity = self.register(proof.clone());
        // The credentials may have become invalid after they were verified and before the connection was registered.
        if !self.is_valid(proof, platform::unix_time()) {
            return refuse("the secret or the access token of this connection is no longer valid".into());
        }
        Ok((caller, validity))
    }

    fn register(self: &Arc<Self>, proof: Proof) -> Validity {
        let end = CancellationToken::new();
        let mut connections = self.connections.lock();
        let number = connections.next;
        connections.next += 1;
        connections.open.insert(number, (proof, end.clone()));
        Validity(Some(RegisteredConnection { keyring: self.clone(), number, end }))
    }
}

/// Authorization check that can be repeated during a long-running response, such as a watch.
#[derive(Clone, Debug)]
pub struct AccessCheck {
    keyring: Arc<Keyring>,
    caller: Caller,
    removed: u64,
}

impl AccessCheck {
    /// Returns the caller.
    #[must_use]
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the check of another caller, who was admitted with the same secrets.
    pub(crate) fn of(self, caller: Caller) -> Self {
        Self { caller, ..self }
    }

    /// Returns whether the caller is still authorized. When a secret is removed, every caller must reconnect.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_valid = match &self.caller {
            Caller::Trusted => true,
            Caller::Token(grant) => {
                !grant.is_expired(platform::unix_time()) && !self.keyring.revoked.read().contains(&grant.id)
            }
        };
        is_valid && self.keyring.keys().removed == self.removed
    }

    /// Waits until the caller is no longer authorized. Cancel-safe.
    pub async fn ended(&self) {
        loop {
            let checked = self.keyring.checked.notified(); // before the check, so that no revocation is missed
            if !self.is_valid() {
                return;
            }
            checked.await;
        }
    }
}

/// Text of the refusal that a peer without credentials receives.
pub(crate) const CREDENTIALS_REQUIRED: &str = "this cluster is closed: connect with an access token (SHKV_ACCESS_TOKEN or --access-token-file), or \
                                 with the cluster's secret (--secret-file)";

/// Notifies a connection when its credentials become invalid.
#[derive(Debug, Default)]
pub struct Validity(Option<RegisteredConnection>);

#[derive(Debug)]
struct RegisteredConnection {
    keyring: Arc<Keyring>,
    number: u64,
    end: CancellationToken,
}

impl Validity {
    /// Returns whether the credentials can become invalid.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Waits until the credentials become invalid; forever if they cannot.
    pub async fn ended(&self) {
        match &self.0 {
            Some(connection) => connection.end.cancelled().await,
            None => std::future::pending().await,
        }
    }
}

impl Drop for RegisteredConnection {
    fn drop(&mut self) {
        self.keyring.connections.lock().open.remove(&self.number);
    }
}

/// Credentials of the side that connects.
#[derive(Clone, Debug, Default)]
pub enum Credentials {
    /// No credentials, for an open cluster.
    #[default]
    None,
    /// The secret of the cluster.
    Member(Arc<Keyring>),
    /// An access token.
    Token(Arc<TokenCredentials>),
}

/// Access token of a client, which can be replaced when the cluster refuses it.
pub struct TokenCredentials {
    current: Mutex<TokenInUse>,
    renew: Box<dyn Fn() -> Option<AccessToken> + Send + Sync>,
}

/// Access token with the TLS configuration for the cluster that issued it.
#[derive(Clone)]
pub(crate) struct TokenInUse {
    pub(crate) token: AccessToken,
    pub(crate) client: ClientSide,
}

impl TokenInUse {
    fn new(token: AccessToken) -> Result<Self, SetupError> {
        let client = ClientSide::for_client(token.authority())?;
        Ok(Self { token, client })
    }
}

impl fmt::Debug for TokenCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenCredentials").finish_non_exhaustive()
    }
}

impl TokenCredentials {
    pub(crate) fn current(&self) -> TokenInUse {
        self.current.lock().clone()
    }

    /// Replaces the token after the cluster has refused it, unless another connection has replaced it already.
    pub(crate) fn renew(&self, refused: &AccessToken) {
        let mut current = self.current.lock();
        if current.token == *refused
            && let Some(token) = (self.renew)().filter(|token| token != refused)
            && let Ok(renewed) = TokenInUse::new(token)
        {
            *current = renewed;
        }
    }
}

impl Credentials {
    /// Creates credentials from an access token.
    ///
    /// # Errors
    /// Only if memory is not available.
    pub fn token(token: AccessToken) -> Result<Self, SetupError> {
        Self::renewable(token, || None)
    }

    /// Creates credentials from an access token. When the cluster refuses the token, `renew` is called, and may return a newer token for
    /// the next connection attempt. It runs on a thread of the runtime, so it must not block for long.
    ///
    /// # Errors
    /// Only if memory is not available.
    pub fn renewable(
        token: AccessToken,
        renew: impl Fn() -> Option<AccessToken> + Send + Sync + 'static,
    ) -> Result<Self, SetupError> {
        let current = Mutex::new(TokenInUse::new(token)?);
        Ok(Self::Token(Arc::new(TokenCredentials { current, renew: Box::new(renew) })))
    }
}

impl From<Option<Arc<Keyring>>> for Credentials {
    fn from(keyring: Option<Arc<Keyring>>) -> Self {
        keyring.map_or(Self::None, Self::Member)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Secret;
    use super::*;
    use shkv_proto::access::Rights;

    fn secrets(of: &[u8]) -> Secrets {
        let text: Vec<String> = of.iter().map(|n| Secret::new([*n; SECRET_BYTES]).to_text()).collect();
        text.join("\n").parse().unwrap()
    }

    fn grant(id: u64, expires_unix_s: Option<u64>) -> Grant {
        Grant { id: AccessId(id), name: format!("t{id}"), rights: Rights::Admin, expires_unix_s }
    }

    fn client(keyring: &Arc<Keyring>, token: &AccessToken) -> Validity {
        keyring.admit(&keyring.verify(token.as_text()).unwrap(), Role::Client).unwrap().1
    }

    fn member(keyring: &Arc<Keyring>) -> Validity {
        keyring.admit(&keyring.server().1, Role::Balancer).unwrap().1
    }

    fn is_closed(validity: &Validity) -> bool {
        validity.0.as_ref().is_some_and(|connection| connection.end.is_cancelled())
    }

    #[test]
    fn revoking_a_token_closes_its_connections() {
        let keyring = Keyring::new(secrets(&[1]), false).unwrap();
        let expires = platform::unix_time().as_secs() + 1_000;
        let (one, two) = (keyring.sign(&grant(1, None)).unwrap(), keyring.sign(&grant(2, Some(expires))).unwrap());
        let (first, second) = (client(&keyring, &one), client(&keyring, &two));
        let checked = keyring.verify(one.as_text()).unwrap();
        keyring.revoke([AccessId(1)]);
        assert!(is_closed(&first) && !is_closed(&second));
        assert_eq!(keyring.verify(one.as_text()).unwrap_err(), TokenError::Revoked("t1".into()));
        assert!(keyring.admit(&checked, Role::Client).is_err(), "the token was revoked after it was verified");
        keyring.close_invalid(Duration::from_secs(expires - 1));
        assert!(!is_closed(&second));
        keyring.close_invalid(Duration::from_secs(expires));
        assert!(is_closed(&second));
        drop((first, second));
        assert!(keyring.connections.lock().open.is_empty());
    }

    #[test]
    fn secret_can_be_rotated_without_interruption() {
        let keyring = Keyring::new(secrets(&[1]), false).unwrap();
        let old = keyring.sign(&grant(1, None)).unwrap();
        let (client, first) = (client(&keyring, &old), member(&keyring));
        assert!(!keyring.replace(secrets(&[1])).unwrap());
        assert!(keyring.replace(secrets(&[2, 1])).unwrap());
        assert!(keyring.verify(old.as_text()).is_ok());
        assert!(!is_closed(&client) && !is_closed(&first), "both secrets are valid");
        let new = keyring.sign(&grant(2, None)).unwrap();
        keyring.replace(secrets(&[2])).unwrap();
        assert!(is_closed(&client) && is_closed(&first));
        assert!(!is_closed(&member(&keyring)));
        assert_eq!(keyring.verify(old.as_text()).unwrap_err(), TokenError::Cluster);
        assert!(keyring.verify(new.as_text()).is_ok());
    }

    #[test]
    fn access_token_does_not_authenticate_a_member() {
        let keyring = Keyring::new(secrets(&[1]), false).unwrap();
        let token = keyring.sign(&grant(1, None)).unwrap();
        let proof = || keyring.verify(token.as_text()).unwrap();
        assert!(keyring.admit(&proof(), Role::Client).is_ok());
        for role in [Role::Balancer, Role::Node(shkv_proto::NodeId(1))] {
            assert!(keyring.admit(&keyring.server().1, role).is_ok());
            assert!(keyring.admit(&proof(), role).is_err());
            assert!(keyring.admit(&Proof::Nothing, role).is_err());
            let also_open = Keyring::new(secrets(&[1]), true).unwrap();
            assert!(also_open.admit(&Proof::Nothing, role).is_ok());
        }
        assert!(keyring.admit(&Proof::Nothing, Role::Client).is_err());
    }
}
