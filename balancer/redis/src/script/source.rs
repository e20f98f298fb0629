//! The text of a script, its flags, and the cache of scripts for EVALSHA. Pure.

use crate::resp::reply::Reply;
use bytes::Bytes;
use shkv_net::cache::Cache;
use shkv_net::memory::Pool;
use std::fmt;
use std::sync::Arc;

/// Maximum size of a script. The compiler cannot be interrupted.
const SCRIPT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of the words `and`, `or`, `elseif` and `break` in a script. The compiler's time grows with the square of their number.
const JUMPS_MAX: usize = 10_000;
/// Maximum number of scripts in the cache.
const CACHED_SCRIPTS_MAX: usize = 10_000;

/// The SHA-1 digest that names a script.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Digest([u8; 20]);

impl Digest {
    /// Returns the digest of these bytes.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
        Self(digest.as_ref().try_into().expect("SHA-1 has 20 bytes"))
    }

    /// Parses 40 hexadecimal digits of either case.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let mut digest = [0; 20];
        for (position, &digit) in <&[u8; 40]>::try_from(text).ok()?.iter().enumerate() {
            digest[position / 2] = digest[position / 2] << 4 | char::from(digit).to_digit(16)? as u8;
        }
        Some(Self(digest))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(out, "{byte:02x}"))
    }
}

/// A script. Its syntax is not checked yet.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Script {
    pub(super) digest: Digest,
    /// The text without the shebang, but with its line break, so that line numbers are right.
    pub(super) code: Bytes,
    /// Whether the shebang has the flag `no-writes`; `None` without a shebang.
    pub(super) no_writes: Option<bool>,
}

impl Script {
    /// Copies a script, and parses its shebang.
    ///
    /// # Errors
    /// The script is too large, or its shebang is invalid.
    pub(super) fn new(text: &[u8]) -> Result<Self, Reply> {
        check_size(text)?;
        let (mut code, mut no_writes) = (text, None);
        if text.starts_with(b"#!") {
            let end =
                text.iter().position(|&byte| byte == b'\n').ok_or_else(|| Reply::error("Invalid script shebang"))?;
            no_writes = Some(has_no_writes_flag(&String::from_utf8_lossy(&text[..end]))?);
            code = &text[end..];
        }
        Ok(Self { digest: Digest::of(text), code: Bytes::copy_from_slice(code), no_writes })
    }

    /// Copies a library of functions, whose shebang has this length.
    ///
    /// # Errors
    /// The library is too large.
    pub(super) fn of_library(text: &[u8], shebang_bytes: usize) -> Result<Self, Reply> {
        check_size(text)?;
        Ok(Self { digest: Digest::of(text), code: Bytes::copy_from_slice(&text[shebang_bytes..]), no_writes: None })
    }
}

fn check_size(text: &[u8]) -> Result<(), Reply> {
    match text.len() {
        0..=SCRIPT_BYTES_MAX => Ok(()),
        bytes => Err(Reply::error(format_args!("the script is {bytes} bytes; the limit is {SCRIPT_BYTES_MAX}"))),
    }
}

fn count_jumps(code: &[u8]) -> usize {
    let words = code.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.filter(|word| matches!(*word, b"and" | b"or" | b"elseif" | b"break")).count()
}

/// Returns the work of compiling code, in the steps of a [`Budget`](super::meter::Budget).
pub(super) fn compile_steps(code: &[u8]) -> u64 {
    // Code with too many jumps is refused without being compiled.
    let jumps = Some(count_jumps(code)).filter(|jumps| *jumps <= JUMPS_MAX).unwrap_or(0);
    code.len() as u64 * 3 + (jumps as u64).pow(2) / 4
}

/// Checks that code compiles in a fraction of a second.
///
/// # Errors
/// The code has too many jumps. Words in comments and strings count too.
pub(super) fn check_jumps(code: &[u8]) -> Result<(), String> {
    match count_jumps(code) {
        0..=JUMPS_MAX => Ok(()),
        count => {
            Err(format!("the script has {count} of the words and, or, elseif and break; the limit is {JUMPS_MAX}"))
        }
    }
}

fn has_no_writes_flag(shebang: &str) -> Result<bool, Reply> {
    let mut words = shebang.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|&engine| engine != "#!lua") {
        return Err(Reply::error(format_args!("Unexpected engine in script shebang: {engine}")));
    }
    let mut no_writes = false;
    for option in words {
        let unknown = || Reply::error(format_args!("Unknown lua shebang option: {option}"));
        for flag in option.strip_prefix("flags=").ok_or_else(unknown)?.split_terminator(',') {
            match flag {
                "no-writes" => no_writes = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(Reply::error(format_args!("Unexpected flag in script shebang: {flag}"))),
            }
        }
    }
    Ok(no_writes)
}

/// The scripts that clients have sent to this balancer.
#[derive(Debug)]
pub(crate) struct ScriptCache(Cache<Digest, Arc<Script>>);

impl Default for ScriptCache {
    fn default() -> Self {
        Self(Cache::new(Pool::RedisScripts.bytes()))
    }
}

impl ScriptCache {
    pub(super) fn get(&self, digest: Digest) -> Option<Arc<Script>> {
        self.0.get(&digest)
    }

    pub(super) fn insert(&self, script: &Arc<Script>) {
        let bytes = script.code.len().max(Pool::RedisScripts.bytes() / CACHED_SCRIPTS_MAX);
        self.0.insert(script.digest, Arc::clone(script), bytes);
    }

    pub(crate) fn count(&self) -> usize {
        self.0.count()
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_keeps_the_scripts_in_use() {
        let script = |number: usize| Arc::new(Script::new(format!("return {number}").as_bytes()).unwrap());
        let (cache, used) = (ScriptCache::default(), script(0).digest);
        for number in 0..2 * CACHED_SCRIPTS_MAX {
            cache.insert(&script(number));
            assert!(cache.get(used).is_some());
        }
        assert!((CACHED_SCRIPTS_MAX..CACHED_SCRIPTS_MAX + 10).contains(&cache.count()), "{}", cache.count());
        assert!(cache.get(script(2 * CACHED_SCRIPTS_MAX - 500).digest).is_some(), "it was loaded recently");
    }

    #[test]
    fn digest_is_parsed_in_either_case() {
        let digest = Digest::of(b"");
        assert_eq!(digest.to_string(), "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        assert_eq!(Digest::parse(digest.to_string().to_uppercase().as_bytes()), Some(digest));
        assert_eq!(Digest::parse(b"da39"), None);
        assert_eq!(Digest::parse(&[b'g'; 40]), None);
    }
}
