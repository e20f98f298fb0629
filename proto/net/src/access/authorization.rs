//! Access tokens in HTTP's header `Authorization`. Pure.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The authentication schemes that a 401 response offers.
pub const AUTHORIZATION_SCHEMES: &str = "Basic realm=\"shkv\", charset=\"UTF-8\"";

/// Returns the token of `Bearer`, or the password of `Basic`.
#[must_use]
pub fn token_in_authorization(header: &str) -> Option<String> {
    let (scheme, value) = header.trim().split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }
    let basic = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(value.trim()).ok())??;
    let (_, password) = std::str::from_utf8(&basic).ok()?.split_once(':')?;
    Some(password.to_owned())
}
