//! Counts the work of a string search before Lua starts it.
//!
//! Lua's search cannot be interrupted, and a pattern that backtracks can take years. So each search first runs here, where the meter can
//! stop it. This dry run tries the same alternatives in the same order as Lua 5.1, and builds no results. Lua then repeats it.

use super::native::{Call, Native};
use mlua::{Error, Result, Value};
use std::ops::Range;

/// The dry runs. Each takes the arguments of the function of `string` with its name. It returns the start position, or the maximum number
/// of replacements, that Lua must use: C converts numbers that are out of range differently.
pub(super) const FUNCTIONS: [(&str, Native); 4] = [
    ("find", |call| dry_run(call, |search, pattern| search.find(pattern, true))),
    ("match", |call| dry_run(call, |search, pattern| search.find(pattern, false))),
    ("gmatch", |call| dry_run(call, |search, pattern| search.gmatch(pattern))),
    ("gsub", |call| dry_run(call, |search, pattern| search.gsub(pattern))),
];

/// Maximum length of a pattern with repetitions. Lua matches them recursively, and does not check the depth.
const PATTERN_BYTES_MAX: usize = 1024;
/// Maximum number of captures in Lua.
const CAPTURES_MAX: usize = 32;
/// Number of steps that are passed to the meter together.
const CHARGED_STEPS: usize = 1024;
/// Number of bytes of a plain comparison that count as one step.
const BYTES_PER_STEP: usize = 16;

fn dry_run(call: &Call<'_>, run: fn(&mut Search<'_>, &[u8]) -> Result<usize>) -> Result<Value> {
    // `Call::string` would count the whole text, but a search may read only a small part of it.
    let string = |position| call.lua.coerce_string(call.value(position)?);
    let (Some(text), Some(pattern)) = (string(1)?, string(2)?) else { return Ok(Value::Nil) }; // Lua reports the wrong type
    let pattern = pattern.as_bytes();
    let mut search = Search { call, text: &text.as_bytes(), captures: Vec::new(), steps: pattern.len() };
    let number = run(&mut search, &pattern)?;
    call.meter.charge(call.lua, search.steps as u64)?;
    Ok(Value::Number(number as f64))
}

/// Why the matching of a pattern has ended without a result.
enum Interruption {
    /// The pattern is invalid. Lua reports that when it gets to the same place.
    Malformed,
    Stopped(Error),
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Self {
        Self::Stopped(error)
    }
}

/// The position after a match; `None` if the text does not match.
type Matched = std::result::Result<Option<usize>, Interruption>;

#[derive(Clone)]
enum Capture {
    Open { start: usize },
    Closed(Range<usize>),
    Position,
}

struct Search<'a> {
    call: &'a Call<'a>,
    text: &'a [u8],
    captures: Vec<Capture>,
    /// Steps that the meter has not counted yet.
    steps: usize,
}

impl Search<'_> {
    fn count(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps < CHARGED_STEPS {
            return Ok(());
        }
        self.call.meter.charge(self.call.lua, std::mem::take(&mut self.steps) as u64)
    }

    /// Searches for the first match. Returns the position at which it has started, counted from 1.
    fn find(&mut self, pattern: &[u8], may_be_plain: bool) -> Result<usize> {
        let (position, length) = (self.call.number_or(3, 1.0)? as i64, self.text.len() as i64);
        let start = if position < 0 { position + length } else { position - 1 }.clamp(0, length) as usize;
        let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
        if may_be_plain
            && (self.call.inspect(4, |is_plain| !matches!(is_plain, Value::Nil | Value::Boolean(false)))?
                || !until_zero(pattern).iter().any(is_special))
        {
            self.find_plain(start, pattern)?;
        } else {
            self.scan(start, pattern, true, 1)?;
        }
        Ok(start + 1)
    }

    fn find_plain(&mut self, start: usize, wanted: &[u8]) -> Result<()> {
        let mut rest = &self.text[start..];
        while !rest.is_empty() && !rest.starts_with(wanted) {
            let skipped = 1 + rest[1..].iter().take_while(|byte| Some(*byte) != wanted.first()).count();
            self.count(1 + (skipped + wanted.len()) / BYTES_PER_STEP)?;
            rest = &rest[skipped..];
        }
        Ok(())
    }

    fn gmatch(&mut self, pattern: &[u8]) -> Result<usize> {
        self.scan(0, pattern, false, usize::MAX)
    }

    /// Searches for the matches to replace. Returns their maximum number, in the range of a C `int`.
    fn gsub(&mut self, pattern: &[u8]) -> Result<usize> {
        let matches_max = (self.call.number_or(4, f64::INFINITY)? as i32).max(0) as usize;
        let matches = self.scan(0, pattern, true, matches_max)?;
        // A replacement such as `%0%0` can take long although it adds nothing.
        if let Value::String(replacement) = self.call.value(3)? {
            self.count(matches.saturating_mul(replacement.as_bytes().len()) / 4)?;
        }
        Ok(matches_max)
    }

    /// Searches for up to `matches_max` matches, and returns their number. With `has_anchors`, a leading `^` matches only at `at`.
    fn scan(&mut self, mut at: usize, pattern: &[u8], has_anchors: bool, matches_max: usize) -> Result<usize> {
        let pattern = until_zero(pattern);
        if pattern.len() > PATTERN_BYTES_MAX && pattern.iter().any(|byte| b"*+-?".contains(byte)) {
            let bytes = pattern.len();
            return Err(Error::runtime(format_args!("the pattern is {bytes} bytes; the limit is {PATTERN_BYTES_MAX}")));
        }
        let (pattern, last) = match pattern {
            [b'^', rest @ ..] if has_anchors => (rest, at),
            _ => (pattern, self.text.len()),
        };
        let mut matches = 0;
        while at <= last && matches < matches_max {
            self.captures.clear();
            let end = match self.match_at(at, pattern) {
                Ok(end) => end,
                Err(Interruption::Malformed) => break,
                Err(Interruption::Stopped(error)) => return Err(error),
            };
            matches += usize::from(end.is_some());
            at = end.unwrap_or(at).max(at + 1);
        }
        Ok(matches)
    }

    /// Matches a pattern against the text that starts at `at`.
    fn match_at(&mut self, mut at: usize, mut pattern: &[u8]) -> Matched {
        loop {
            self.count(1)?;
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position, at, rest),
                [b'(', rest @ ..] => return self.open(Capture::Open { start: at }, at, rest),
                [b')', rest @ ..] => return self.close(at, rest),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, [*open, *close])?, rest),
                [b'%', b'f', rest @ ..] if rest.starts_with(b"[") => {
                    let (set, rest) = split_class(rest).ok_or(Interruption::Malformed)?;
                    self.count(set.len())?;
                    let is_member = |at: usize| is_in_class(set, self.text.get(at).copied().unwrap_or(0));
                    ((!is_member(at.wrapping_sub(1)) && is_member(at)).then_some(at), rest)
                }
                [b'%', b'b' | b'f', ..] => return Err(Interruption::Malformed),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated_capture(at, *digit)?, rest),
                _ => match split_class(pattern).ok_or(Interruption::Malformed)? {
                    (class, [kind @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repetition(at, class, *kind, rest);
                    }
                    (class, rest) => (self.is_next(at, class)?.then_some(at + 1), rest),
                },
            };
            let Some(end) = end else { return Ok(None) };
            (at, pattern) = (end, rest);
        }
    }

    fn is_next(&mut self, at: usize, class: &[u8]) -> Result<bool> {
        self.count(class.len() / 2)?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_class(class, *byte)))
    }

    /// Matches a class that is followed by `?`, `*`, `+` or `-`, and the rest of the pattern.
    fn repetition(&mut self, at: usize, class: &[u8], kind: u8, rest: &[u8]) -> Matched {
        let mut end = at;
        if kind == b'-' {
            loop {
                let matched = self.match_at(end, rest)?;
                if matched.is_some() || !self.is_next(end, class)? {
                    return Ok(matched);
                }
                end += 1;
            }
        }
        while (kind != b'?' || end == at) && self.is_next(end, class)? {
            self.count(1)?;
            end += 1;
        }
        let mut attempts = (at + usize::from(kind == b'+')..=end).rev().map(|end| self.match_at(end, rest));
        attempts.find(|matched| !matches!(matched, Ok(None))).unwrap_or(Ok(None))
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8]) -> Matched {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Interruption::Malformed);
        }
        self.captures.push(capture);
        let matched = self.match_at(at, rest);
        self.captures.pop();
        matched
    }

    fn close(&mut self, at: usize, rest: &[u8]) -> Matched {
        let last_open = self.captures.iter().enumerate().rev().find_map(|(index, capture)| match capture {
            Capture::Open { start } => Some((index, *start)),
            Capture::Closed(_) | Capture::Position => None,
        });
        let (index, start) = last_open.ok_or(Interruption::Malformed)?;
        self.captures[index] = Capture::Closed(start..at);
        let matched = self.match_at(at, rest);
        self.captures[index] = Capture::Open { start };
        matched
    }

    /// Matches `%1` to `%9`.
    fn repeated_capture(&mut self, at: usize, digit: u8) -> Matched {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))).cloned() {
            None | Some(Capture::Open { .. }) => Err(Interruption::Malformed),
            Some(Capture::Position) => Ok(None),
            Some(Capture::Closed(range)) => {
                let end = at + range.len();
                self.count(range.len() / BYTES_PER_STEP)?;
                Ok((self.text.get(at..end) == Some(&self.text[range])).then_some(end))
            }
        }
    }

    /// Matches `%b`.
    fn balanced(&mut self, at: usize, [open, close]: [u8; 2]) -> Matched {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        let length = self.text[at + 1..].iter().position(|&byte| {
            depth = if byte == close { depth - 1 } else { depth + usize::from(byte == open) };
            depth == 0
        });
        self.count(length.unwrap_or(self.text.len() - at))?;
        Ok(length.map(|length| at + length + 2))
    }
}

/// Returns the part of a pattern that Lua 5.1 reads.
fn until_zero(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Splits a pattern after its first class: a byte, `%` and a byte, or a set in brackets. Returns `None` if the class is incomplete.
fn split_class(pattern: &[u8]) -> Option<(&[u8], &[u8])> {
    let width = |at: usize| pattern.get(at).map(|byte| if *byte == b'%' { 2 } else { 1 });
    if !pattern.starts_with(b"[") {
        return pattern.split_at_checked(width(0)?);
    }
    let mut end = if pattern.starts_with(b"[^") { 2 } else { 1 };
    loop {
        end += width(end)?; // the first member may be `]`
        if pattern.get(end) == Some(&b']') {
            return Some(pattern.split_at(end + 1));
        }
    }
}

fn is_in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'%', letter] => is_in_named_class(*letter, byte),
        [b'[', b'^', members @ .., b']'] => !is_in_set(members, byte),
        [b'[', members @ .., b']'] => is_in_set(members, byte),
        _ => class == b"." || class == [byte],
    }
}

fn is_in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            [b'%'] => (byte == b']', &[][..]), // after a range that ends with `%`, Lua escapes the closing bracket
            [b'%', letter, rest @ ..] => (is_in_named_class(*letter, byte), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

/// Matches `%` and a letter. An upper-case letter is the complement, and other bytes match themselves.
fn is_in_named_class(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member == letter.is_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::super::meter::{Budget, Meter};
    use super::*;
    use mlua::{Function, Lua};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    const PARTS: &[&str] = &[
        "a", "b", ".", ".", "*", "*", "+", "-", "-", "?", "(", ")", "(.)", "(a*)", "()", "$", "^", "%", "%1", "%2",
        "%0", "%a", "%S", "%z", "%p", "%b", "%bab", "%baa", "%f", "%f[a]", "%f[%z]", "[", "[^", "]", "[a-b]", "[^a]",
        "[]a]", "[!-%%]", "\0",
    ];

    proptest! {
        /// A dry run that ends earlier than Lua's search would let that search run without a limit.
        #[test]
        fn dry_run_ends_where_lua_does(cases in vec(("[aaabb \\]%^\\x00\\x0b-]{0,8}", vec(select(PARTS), 0..6)), 100)) {
            let (lua, meter) = (Lua::new(), Meter::new());
            meter.start(&lua, Budget { time: std::time::Duration::from_secs(3_600), ..Budget::of(crate::storage::capacity::Capacity::Large) });
            let call = Call { lua: &lua, meter: &meter, name: "find", arguments: Default::default(), count: 0 };
            let find: Function = lua.load("return string.find").eval().unwrap();
            for (text, parts) in cases {
                let pattern = parts.concat();
                let expected = match find.call::<(Option<usize>, Option<usize>)>((&text[..], format!("^{pattern}"))) {
                    Err(error) if error.to_string().contains("unfinished capture") => continue, // found after the match
                    result => result.ok().map(|(_, end)| end),
                };
                let mut search = Search { call: &call, text: text.as_bytes(), captures: vec![], steps: 0 };
                let found = search.match_at(0, until_zero(pattern.as_bytes())).ok();
                prop_assert_eq!(found, expected, "{:?} in {:?}", pattern, text);
            }
        }
    }
}
