//! Glob patterns for keys, with `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape a character. Pure.

use crate::resp::reply::Reply;

/// Maximum length of a pattern, because matching takes time in proportion to it.
const PATTERN_BYTES_MAX: usize = 1 << 10;

/// A glob pattern.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Glob(Vec<u8>);

impl Glob {
    /// Creates a pattern. Every byte string is valid.
    #[must_use]
    pub fn new(pattern: &[u8]) -> Self {
        Self(pattern.to_vec())
    }

    /// Parses a pattern that a client has sent.
    ///
    /// # Errors
    /// The pattern is too long.
    pub(crate) fn parse(pattern: &[u8]) -> Result<Self, Reply> {
        match pattern.len() {
            0..=PATTERN_BYTES_MAX => Ok(Self::new(pattern)),
            bytes => Err(Reply::error(format_args!("the pattern is {bytes} bytes; the limit is {PATTERN_BYTES_MAX}"))),
        }
    }

    /// Returns the length of the pattern in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns the longest literal prefix. All matching keys start with it.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        let (mut prefix, mut rest) = (Vec::new(), &self.0[..]);
        loop {
            match rest {
                [] | [b'*' | b'?' | b'[', ..] => return prefix,
                [b'\\', byte, more @ ..] | [byte, more @ ..] => {
                    prefix.push(*byte);
                    rest = more;
                }
            }
        }
    }

    /// Returns whether a key matches. Takes at most O(pattern × key) steps, because only the last `*` backtracks.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        let pattern = &self.0[..];
        let (mut pattern_at, mut key_at) = (0, 0);
        let mut star = None; // position after the last `*`, and position in the key from which the rest was last tried
        while key_at < key.len() {
            if pattern.get(pattern_at) == Some(&b'*') {
                pattern_at += 1;
                star = Some((pattern_at, key_at));
                continue;
            }
            if pattern_at < pattern.len() {
                let (is_match, length) = element(&pattern[pattern_at..], key[key_at]);
                if is_match {
                    (pattern_at, key_at) = (pattern_at + length, key_at + 1);
                    continue;
                }
            }
            let Some((after_star, retry_at)) = &mut star else { return false };
            *retry_at += 1;
            (pattern_at, key_at) = (*after_star, *retry_at);
        }
        pattern[pattern_at..].iter().all(|byte| *byte == b'*')
    }
}

/// Matches one byte against the first element of a pattern, which is not `*`. Returns the result and the element's length.
fn element(pattern: &[u8], byte: u8) -> (bool, usize) {
    match pattern {
        [b'?', ..] => (true, 1),
        [b'[', rest @ ..] => {
            let (is_match, length) = class(rest, byte);
            (is_match, length + 1)
        }
        [b'\\', escaped, ..] => (*escaped == byte, 2),
        [other, ..] => (*other == byte, 1),
        [] => (false, 0),
    }
}

/// Matches one byte against a character class, after its `[`. An unclosed class extends to the end of the pattern.
fn class(pattern: &[u8], byte: u8) -> (bool, usize) {
    let (is_not, mut rest) = pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest));
    let mut is_in = false;
    loop {
        match rest {
            [] => break,
            [b']', more @ ..] => {
                rest = more;
                break;
            }
            [b'\\', one, more @ ..] => {
                is_in |= *one == byte;
                rest = more;
            }
            [from, b'-', to, more @ ..] => {
                is_in |= (*from.min(to)..=*from.max(to)).contains(&byte);
                rest = more;
            }
            [one, more @ ..] => {
                is_in |= *one == byte;
                rest = more;
            }
        }
    }
    (is_in != is_not, pattern.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_like_redis() {
        for (pattern, prefix, yes, no) in [
            ("h?llo", "h", &["hello", "hallo"][..], &["hllo", "heello"][..]),
            ("h*llo", "h", &["hllo", "heeeello"], &["hell", "ahllo"]),
            ("h[ae]llo", "h", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", "h", &["hallo"], &["hello"]),
            ("h[b-a]llo", "h", &["hallo", "hbllo"], &["hcllo"]),
            ("user:\\**", "user:*", &["user:*", "user:*x"], &["user:x"]),
            ("*a*b", "", &["ab", "xaxab", "aabb"], &["ba", "abc"]),
            ("*", "", &["", "x"], &[]),
            ("", "", &[""], &["x"]),
            ("[a", "", &["a"], &["b", "[a"]),
            ("a\\", "a\\", &["a\\"], &["a"]),
        ] {
            let glob = Glob::new(pattern.as_bytes());
            assert_eq!(glob.prefix(), prefix.as_bytes(), "{pattern}");
            yes.iter().for_each(|key| assert!(glob.matches(key.as_bytes()), "{pattern} {key}"));
            no.iter().for_each(|key| assert!(!glob.matches(key.as_bytes()), "{pattern} {key}"));
        }
    }

    #[test]
    fn overlong_pattern_is_refused() {
        assert_eq!(Glob::parse(&[b'a'; PATTERN_BYTES_MAX]), Ok(Glob::new(&[b'a'; PATTERN_BYTES_MAX])));
        let error = Reply::Error("ERR the pattern is 1025 bytes; the limit is 1024".into());
        assert_eq!(Glob::parse(&[b'a'; PATTERN_BYTES_MAX + 1]), Err(error));
    }
}
