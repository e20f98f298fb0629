//! Passwords for clients that were set up for `requirepass`. They give access to the Redis databases only.

use crate::DATABASES;
use ring::digest::{SHA256, digest};
use shkv_net::access::{AccessToken, Keyring};
use shkv_proto::access::{AccessId, Caller, Grant, Right, Rights};
use shkv_proto::reserved::REDIS_FUNCTIONS;
use std::fmt;
use std::sync::Arc;
use tokio::sync::watch;

/// Maximum number of passwords. A rotation needs two, and each further one makes a guess more likely to succeed.
const PASSWORDS_MAX: usize = 8;
/// Maximum length of a password.
const PASSWORD_BYTES_MAX: usize = 1_024;
/// The identity of all passwords at all balancers, so that cursors survive a failover and a rotation. Ids of tokens are
/// random.
const PASSWORD_ID: AccessId = AccessId(u64::from_be_bytes(*b"password"));

/// The passwords that a listener accepts.
#[derive(Default)]
pub struct Passwords(watch::Sender<Vec<Password>>);

#[derive(Clone)]
struct Password {
    /// Hashes are compared, so the time of a comparison reveals no prefix of the password.
    hash: Vec<u8>,
    /// Its address identifies the connections that have used this password.
    grant: Arc<Grant>,
}

/// An error in a list of passwords.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PasswordsError {
    /// The file has no password, or too many.
    #[error("found {0} passwords; expected 1 to {PASSWORDS_MAX}, one on each line that is not a comment")]
    Count(usize),
    /// One is too long.
    #[error("a password is {0} bytes; the limit is {PASSWORD_BYTES_MAX}")]
    Length(usize),
    /// One is an access token.
    #[error("a password is an access token; tokens are accepted without this file")]
    Token,
}

impl Passwords {
    /// Replaces the passwords by the lines of `text` that are neither blank nor comments. Returns whether they have
    /// changed. The listener closes the connections of removed passwords.
    ///
    /// # Errors
    /// [`PasswordsError`]; nothing changes then.
    pub fn replace(&self, text: &str) -> Result<bool, PasswordsError> {
        // Joined files have a byte-order mark at the start of each part.
        let all_lines = || text.lines().map(|line| line.trim_start_matches('\u{feff}'));
        let lines = Vec::from_iter(all_lines().filter(|line| !line.trim().is_empty() && !is_comment(line)));
        if !(1..=PASSWORDS_MAX).contains(&lines.len()) {
            return Err(PasswordsError::Count(lines.len()));
        }
        let password = |line: &str| match line.len() {
            _ if line.parse::<AccessToken>().is_ok() => Err(PasswordsError::Token),
            bytes if bytes > PASSWORD_BYTES_MAX => Err(PasswordsError::Length(bytes)),
            _ => {
                Ok(Password { hash: hash(line.as_bytes()), grant: self.verify(line.as_bytes()).unwrap_or_else(grant) })
            }
        };
        let new = lines.into_iter().map(password).collect::<Result<Vec<_>, _>>()?;
        let has_changed = self.0.send_if_modified(|current| {
            let old = std::mem::replace(current, new);
            !old.iter().map(|password| &password.hash).eq(current.iter().map(|password| &password.hash))
        });
        for (at, _) in all_lines().enumerate().filter(|(_, line)| has_changed && resembles_comment(line)) {
            tracing::warn!(
                "line {} of the Redis password file looks like a comment, but is a password; start a comment with one \
                 `#` and a space",
                at + 1
            );
        }
        Ok(has_changed)
    }

    /// Returns values by which members compare their passwords.
    #[must_use]
    pub fn fingerprints(&self, keyring: &Keyring) -> Vec<u64> {
        keyring.fingerprints(&self.0.borrow().iter().map(|password| password.hash.clone()).collect())
    }

    /// Returns the rights of a correct password.
    pub(crate) fn verify(&self, password: &[u8]) -> Option<Arc<Grant>> {
        let hash = hash(password);
        self.0.borrow().iter().find(|known| known.hash == hash).map(|known| known.grant.clone())
    }

    /// Returns whether the caller has used a password that is no longer accepted.
    pub(crate) fn is_removed(&self, caller: &Caller) -> bool {
        let Caller::Token(grant) = caller else { return false };
        has_password(caller) && !self.0.borrow().iter().any(|known| Arc::ptr_eq(&known.grant, grant))
    }

    /// Calls `on_change` now and after each change. Never returns.
    pub(crate) async fn follow(&self, on_change: impl Fn()) {
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            on_change();
        }
    }
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

/// Returns whether the caller has authenticated with a password.
pub(crate) fn has_password(caller: &Caller) -> bool {
    matches!(caller, Caller::Token(grant) if grant.id == PASSWORD_ID)
}

/// Returns whether a line is a comment. Passwords can start with `#`, too.
fn is_comment(line: &str) -> bool {
    line == "#" || line.starts_with("# ")
}

/// Returns whether a password may be meant as a comment.
fn resembles_comment(line: &str) -> bool {
    line.trim_start().starts_with('#') && !is_comment(line)
}

fn hash(password: &[u8]) -> Vec<u8> {
    digest(&SHA256, password).as_ref().to_vec()
}

fn grant() -> Arc<Grant> {
    let keyspaces = DATABASES.into_iter().chain([REDIS_FUNCTIONS]);
    let rights = keyspaces.map(|keyspace| Right { keyspace: keyspace.into(), prefix: vec![], writes: true });
    let rights = Rights::Rows(rights.collect());
    Arc::new(Grant { id: PASSWORD_ID, name: "default".into(), rights, expires_unix_s: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_byte_order_marks_are_not_passwords() {
        let passwords = Passwords::default();
        passwords.replace("#abc\nlast # kept").unwrap();
        let saved = "\u{feff}#\r\n# Ansible managed\r\n\u{feff}#abc\nlast # kept\r\n";
        assert_eq!(passwords.replace(saved), Ok(false));
        assert!(passwords.verify(b"#abc").is_some() && passwords.verify(b"last # kept").is_some());
        assert_eq!(passwords.replace("# only this"), Err(PasswordsError::Count(0)));
    }

    #[test]
    fn passwords_of_earlier_releases_keep_working() {
        let passwords = Passwords::default();
        for line in ["## x", "####", " #", " # x", "#\tx", "#abc", "a\rb"] {
            assert_eq!(passwords.replace(line), Ok(true), "{line:?}");
            assert!(passwords.verify(line.as_bytes()).is_some(), "{line:?}");
            assert_eq!(resembles_comment(line), line.contains('#'), "{line:?}");
        }
    }

    #[test]
    fn lines_are_passwords_and_invalid_lists_change_nothing() {
        let passwords = Passwords::default();
        assert_eq!(passwords.replace(" two words \r\n\n#ž"), Ok(true));
        assert_eq!(passwords.replace(" two words \n#ž\n"), Ok(false));
        assert_eq!(passwords.replace(" \n"), Err(PasswordsError::Count(0)));
        assert_eq!(passwords.replace(&"a\n".repeat(9)), Err(PasswordsError::Count(9)));
        assert_eq!(passwords.replace(&"a".repeat(1_025)), Err(PasswordsError::Length(1_025)));
        let accepted = [" two words ", "#ž", "two words", "", "a"].map(|it| passwords.verify(it.as_bytes()).is_some());
        assert_eq!(accepted, [true, true, false, false, false]);
    }
}
