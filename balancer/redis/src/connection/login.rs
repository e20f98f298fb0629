//! Checks the access token or password of `AUTH` and `HELLO` in a closed cluster.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the delay of guesses")]

use super::guesses::Guesses;
use crate::passwords::Passwords;
use crate::resp::reply::Reply;
use parking_lot::Mutex;
use shkv_net::access::{AccessToken, Keyring, Proof};
use shkv_proto::access::Caller;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// How one connection can authenticate. The default accepts only access tokens.
#[derive(Debug, Default)]
pub(crate) struct Login {
    pub(crate) passwords: Option<Arc<Passwords>>,
    pub(crate) guesses: Arc<Mutex<Guesses>>,
    pub(crate) addr: Option<IpAddr>,
    /// Whether the connection lacks the TLS that access tokens require.
    pub(crate) is_exposed: bool,
    /// Whether every password is accepted without a check, and changes nothing.
    pub(crate) is_ignored: bool,
    /// The connection must do nothing until then, so that the result of its last attempt stays unknown.
    pub(crate) delayed_until: Option<Instant>,
}

impl Login {
    /// Returns the identity that an access token or a password proves.
    pub(super) fn check(&mut self, keyring: &Keyring, password: &[u8]) -> Result<Caller, Reply> {
        self.identify(keyring, password).map_err(|error| {
            if let Some(untold) = keyring.count_refusal() {
                let peer = self.addr.map(tracing::field::display);
                tracing::warn!(target: "shkv::audit", %error, peer, untold, "refused a Redis client");
            }
            Reply::Error(format!("WRONGPASS {error}"))
        })
    }

    fn identify(&mut self, keyring: &Keyring, password: &[u8]) -> Result<Caller, String> {
        let text = String::from_utf8_lossy(password);
        // Tokens cannot be guessed, so they neither wait nor delay others.
        if let Some(passwords) = self.passwords.as_ref().filter(|_| text.parse::<AccessToken>().is_err()) {
            let grant = passwords.verify(password);
            let now = Instant::now();
            let until = self.guesses.lock().schedule(self.addr, grant.is_none().then_some(password), now);
            let until = until.ok_or("too many wrong passwords from this address; try again later")?;
            self.delayed_until = (until > now).then_some(until);
            return Ok(Caller::Token(grant.ok_or("invalid username-password pair or user is disabled.")?));
        }
        if self.is_exposed {
            return Err("access tokens from other machines need TLS: connect with rediss:// instead of redis://".into());
        }
        Ok(match keyring.verify(&text).map_err(|error| error.to_string())? {
            Proof::Token(grant, _) => Caller::Token(grant),
            Proof::Member(_) | Proof::Encrypted | Proof::Nothing => Caller::Trusted, // none of these is a token
        })
    }
}
