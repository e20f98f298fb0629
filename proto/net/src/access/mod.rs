//! Authentication: the secret of a cluster, access tokens, and the keyring that verifies both.
//!
//! A cluster without a secret is open: it accepts every request.

mod authorization;
mod keyring;
mod refusals;
mod secret;
mod token;

pub use authorization::{AUTHORIZATION_SCHEMES, token_in_authorization};
pub use keyring::{AccessCheck, Credentials, Keyring, Proof, TokenCredentials, Validity};
pub(crate) use keyring::{CREDENTIALS_REQUIRED, TokenInUse};
pub use secret::{Secret, SecretError, Secrets};
pub use token::{AccessToken, TokenError};
