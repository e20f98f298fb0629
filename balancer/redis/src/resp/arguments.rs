//! Sequential parsing of a command's arguments. Pure.

use super::numbers::{float, integer};
use super::reply::Reply;
use bytes::Bytes;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::Expiry;

/// Returns the error for a wrong number of arguments.
pub(crate) fn wrong_argument_count(name: &str) -> Reply {
    Reply::error(format_args!("wrong number of arguments for '{}' command", name.to_lowercase()))
}

/// Returns the error for invalid or conflicting options.
pub(crate) fn syntax_error() -> Reply {
    Reply::error("syntax error")
}

/// Returns the error for an argument that is not an integer.
pub(crate) fn not_an_integer() -> Reply {
    Reply::error("value is not an integer or out of range")
}

/// The remaining arguments of a command.
pub(crate) struct Arguments<'a> {
    /// Name of the command, in upper case.
    pub(crate) name: &'a str,
    rest: &'a [Bytes],
}

impl<'a> Arguments<'a> {
    /// Returns all arguments of the command `name`.
    pub(crate) fn new(name: &'a str, all: &'a [Bytes]) -> Self {
        Self { name, rest: all }
    }

    /// Returns whether no arguments remain.
    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the number of remaining arguments.
    pub(crate) fn count(&self) -> usize {
        self.rest.len()
    }

    /// Removes and returns the next argument.
    ///
    /// # Errors
    /// No arguments remain.
    pub(crate) fn next(&mut self) -> Result<Bytes, Reply> {
        let (first, rest) = self.rest.split_first().ok_or_else(|| wrong_argument_count(self.name))?;
        self.rest = rest;
        Ok(first.clone())
    }

    /// Removes and returns the next argument as a key.
    ///
    /// # Errors
    /// No arguments remain, or the key is empty or too long.
    pub(crate) fn key(&mut self) -> Result<Bytes, Reply> {
        let key = self.next()?;
        match key.len() {
            0 => Err(Reply::error(format_args!("the key is empty; a key has 1 to {KEY_BYTES_MAX} bytes"))),
            _ if key.starts_with(crate::HIDDEN_PREFIX) => {
                Err(Reply::error("keys with this prefix hold the pages of large collections"))
            }
            1..=KEY_BYTES_MAX => Ok(key),
            bytes => Err(Reply::error(format_args!("the key is {bytes} bytes; the limit is {KEY_BYTES_MAX}"))),
        }
    }

    /// Removes and returns the remaining arguments as keys; at least one.
    ///
    /// # Errors
    /// See [`Arguments::key`].
    pub(crate) fn keys(&mut self) -> Result<Vec<Bytes>, Reply> {
        let mut keys = vec![self.key()?];
        while !self.is_empty() {
            keys.push(self.key()?);
        }
        Ok(keys)
    }

    /// Removes a key count and that many keys, and returns the keys.
    ///
    /// # Errors
    /// `too_few` if the count is invalid or 0; `too_many` if it is greater than the number of remaining arguments.
    pub(crate) fn numbered_keys(&mut self, too_few: &str, too_many: &Reply) -> Result<Vec<Bytes>, Reply> {
        let count = self.count_or(too_few)?;
        if count == 0 {
            return Err(Reply::error(too_few));
        }
        if count > self.count() {
            return Err(too_many.clone());
        }
        (0..count).map(|_| self.key()).collect()
    }

    /// Removes and returns the remaining arguments; at least one.
    ///
    /// # Errors
    /// No arguments remain.
    pub(crate) fn all(&mut self) -> Result<Vec<Bytes>, Reply> {
        let mut all = vec![self.next()?];
        all.extend_from_slice(std::mem::take(&mut self.rest));
        Ok(all)
    }

    /// Removes and returns the remaining arguments as pairs; at least one.
    ///
    /// # Errors
    /// The number of arguments is odd or 0.
    pub(crate) fn pairs(&mut self) -> Result<Vec<(Bytes, Bytes)>, Reply> {
        let mut pairs = vec![(self.next()?, self.next()?)];
        while !self.is_empty() {
            pairs.push((self.next()?, self.next()?));
        }
        Ok(pairs)
    }

    /// Removes and returns the next argument as an integer.
    ///
    /// # Errors
    /// The argument is missing or not an integer.
    pub(crate) fn integer(&mut self) -> Result<i64, Reply> {
        integer(&self.next()?).ok_or_else(not_an_integer)
    }

    /// Removes and returns the next argument as an unsigned integer.
    ///
    /// # Errors
    /// No arguments remain, or `error_text` if the argument is not an unsigned integer.
    pub(crate) fn count_or(&mut self, error_text: &str) -> Result<usize, Reply> {
        let number = integer(&self.next()?).and_then(|number| usize::try_from(number).ok());
        number.ok_or_else(|| Reply::error(error_text))
    }

    /// Removes and returns the next argument as a floating-point number, which may be infinite.
    ///
    /// # Errors
    /// No arguments remain, or `error_text` if the argument is not a number.
    pub(crate) fn float(&mut self, error_text: &str) -> Result<f64, Reply> {
        float(&self.next()?).ok_or_else(|| Reply::error(error_text))
    }

    /// Removes and returns the next argument as an option, in upper case.
    pub(crate) fn option(&mut self) -> Option<String> {
        let option = self.peek()?;
        self.rest = &self.rest[1..];
        Some(option)
    }

    /// Returns the next argument as an option, in upper case, without removing it.
    pub(crate) fn peek(&self) -> Option<String> {
        self.rest.first().map(|word| String::from_utf8_lossy(word).to_uppercase())
    }

    /// Converts a time argument, in seconds or milliseconds, to an expiry. An absolute time may be in the past.
    ///
    /// # Errors
    /// The time is not positive or too large.
    pub(crate) fn expiry(&self, time: i64, is_seconds: bool, is_absolute: bool) -> Result<Expiry, Reply> {
        let invalid_expiry =
            || Reply::error(format_args!("invalid expire time in '{}' command", self.name.to_lowercase()));
        let ms = if is_seconds { time.checked_mul(1_000) } else { Some(time) };
        match ms.and_then(|ms| u64::try_from(ms).ok()).filter(|ms| *ms > 0) {
            None => Err(invalid_expiry()),
            Some(unix_ms) if is_absolute => Ok(Expiry::At { unix_ms }),
            Some(ms) if ms > i64::MAX as u64 / 2 => Err(invalid_expiry()), // would overflow when the current time is added
            Some(ms) => Ok(Expiry::After { ms }),
        }
    }

    /// Removes the number after the option `EX`, `PX`, `EXAT` or `PXAT`, and converts it to an expiry.
    ///
    /// # Errors
    /// The number is missing or not a valid time.
    pub(crate) fn expiry_option(&mut self, option: &str) -> Result<Expiry, Reply> {
        if self.is_empty() {
            return Err(syntax_error());
        }
        let time = self.integer()?;
        self.expiry(time, option.starts_with('E'), option.ends_with("AT"))
    }
}
