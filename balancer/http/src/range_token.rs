//! The text with which `/v1/txn` and `shkv txn` check a range that a list has returned. Pure.
//!
//! It names its keyspace, because rows of another keyspace may have the same keys and versions.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use shkv_client::RangeCheck;

const PREFIX: &str = "shkvr1.";

/// The explanation of a failed check.
pub const RANGE_CHANGED: &str = "rows of the range were written, removed or have expired since it was listed";

/// Returns the text for a range of the keyspace `name`.
#[must_use]
pub fn encode(name: &str, check: &RangeCheck) -> String {
    format!("{PREFIX}{}.{}", URL_SAFE_NO_PAD.encode(name), URL_SAFE_NO_PAD.encode(check.to_bytes()))
}

/// Parses the result of [`encode`], for a transaction on the keyspace `name`.
///
/// # Errors
/// The description of an invalid range, as a noun phrase.
pub fn decode(name: &str, text: &str) -> Result<RangeCheck, String> {
    let parse = || {
        let (keyspace, check) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let keyspace = String::from_utf8(URL_SAFE_NO_PAD.decode(keyspace).ok()?).ok()?;
        Some((keyspace, RangeCheck::from_bytes(&URL_SAFE_NO_PAD.decode(check).ok()?)?))
    };
    match parse() {
        Some((keyspace, check)) if keyspace == name => Ok(check),
        Some((keyspace, _)) => Err(format!("a range of keyspace {keyspace:?}, but the transaction is on {name:?}")),
        None => {
            Err("an invalid range: use the field \"range\" of a list with check=true, or of shkv range --check".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_token_is_valid_only_whole_and_in_its_keyspace() {
        let check = RangeCheck::new("a".."b");
        let text = encode("users", &check);
        assert_eq!(decode("users", &text), Ok(check));
        assert!(decode("default", &text).unwrap_err().contains("\"users\""));
        assert!((0..text.len()).all(|end| decode("users", &text[..end]).is_err()));
    }
}
