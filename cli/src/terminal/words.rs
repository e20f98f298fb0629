//! Splits a line of the prompt into words. Pure.
//!
//! A word that starts with a quotation mark is read as a shell reads it. Any other word is taken as it was typed, and JSON may contain
//! spaces. A line that a shell would read in another way is refused, if it is likely to be meant for a shell.

use serde::de::IgnoredAny;

/// Why a line has no words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitError {
    /// A quotation or the line itself continues in the next line.
    Incomplete,
    /// It is not clear whether quotation marks or a backslash belong to a word.
    Ambiguous,
    /// The line has a pipe, a redirection or several commands.
    ShellOperator,
}

impl SplitError {
    /// Returns the message for the user.
    pub fn text(self) -> &'static str {
        match self {
            Self::Incomplete => "a quotation mark is missing, or the line ends with a backslash",
            Self::Ambiguous => r#"put single quotes around the whole word, as in 'a "b" c' or 'C:\'"#,
            Self::ShellOperator => {
                "the prompt has no pipes, redirections or lists of commands: use a shell, or quote the word if it is a key or a value"
            }
        }
    }
}

/// Returns the words of a line, without a comment.
pub fn split(line: &str) -> Result<Vec<String>, SplitError> {
    let mut words = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        if let Some(next_line) = rest.strip_prefix("\\\n") {
            rest = next_line;
            continue;
        }
        if rest.is_empty() || rest.starts_with('#') {
            return Ok(words);
        }
        let (word, length) = first_word(rest, lacks_operand(&words))?;
        words.push(word);
        rest = &rest[length..];
    }
}

/// Returns the first word of a text, and its length in the text.
fn first_word(text: &str, is_operand: bool) -> Result<(String, usize), SplitError> {
    let bare = text.split_ascii_whitespace().next().unwrap_or_default();
    let value_at = bare.find('=').filter(|_| bare.starts_with("--")).map_or(0, |at| at + 1);
    let value = &text[value_at..];
    if value.starts_with(['\'', '"']) {
        let length = value_at + quoted_length(value)?;
        let word = shlex::split(&text[..length]).ok_or(SplitError::Incomplete)?;
        return Ok((word.concat(), length));
    }
    if let Some(length) = json_length(value) {
        return Ok((text[..value_at + length].to_owned(), value_at + length));
    }
    if !is_operand && (bare.starts_with(['|', '>']) || ["<", "&", "&&", ";", "2>", "2>&1"].contains(&bare)) {
        return Err(SplitError::ShellOperator);
    }
    if text == "\\" {
        return Err(SplitError::Incomplete);
    }
    // In a shell, these would join the word with the next one.
    let is_open = |mark| bare.matches(mark).count() % 2 == 1 && text[bare.len()..].contains(mark);
    if is_open('"') || is_open('\'') || (bare.ends_with('\\') && bare.len() < text.trim_ascii_end().len()) {
        return Err(SplitError::Ambiguous);
    }
    Ok((bare.to_owned(), bare.len()))
}

/// Returns the length of the JSON object or array that is the first word of a text.
fn json_length(text: &str) -> Option<usize> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    text.starts_with(['{', '[']).then(|| values.next()?.ok())??;
    let length = values.byte_offset();
    text.as_bytes().get(length).is_none_or(u8::is_ascii_whitespace).then_some(length)
}

/// Returns the length of a word that consists of quotations and escaped characters, such as `'it'\''s'`.
fn quoted_length(text: &str) -> Result<usize, SplitError> {
    let mut bytes = text.bytes().enumerate();
    let mut open_mark = None;
    while let Some((at, byte)) = bytes.next() {
        match (open_mark, byte) {
            (None | Some(b'"'), b'\\') => drop(bytes.next()),
            (None, b'\'' | b'"') => open_mark = Some(byte),
            (None, _) if byte.is_ascii_whitespace() => return Ok(at),
            (None, _) => return Err(SplitError::Ambiguous),
            (Some(mark), _) if mark == byte => open_mark = None,
            (Some(_), _) => {}
        }
    }
    if open_mark.is_none() { Ok(text.len()) } else { Err(SplitError::Incomplete) }
}

/// Returns whether the command still needs a key or a value, so that the next word cannot be meant for a shell.
fn lacks_operand(words: &[String]) -> bool {
    matches!(words, [command] | [command, _] if ["put", "append"].contains(&&command[..]))
        || matches!(words, [command] if ["get", "del", "incr"].contains(&&command[..]))
}

/// Returns bytes as one word of a POSIX shell. `printf` writes control characters and bytes that are not UTF-8.
pub fn shell_word(bytes: &[u8]) -> String {
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control));
    if let Some(quoted) = text.and_then(|text| shlex::try_quote(text).ok()) {
        return quoted.into_owned();
    }
    // A shell removes line breaks from the end of a command's output.
    let breaks = bytes.iter().rev().take_while(|byte| **byte == b'\n').count();
    let escape =
        |byte: &u8| if byte.is_ascii_alphanumeric() { char::from(*byte).into() } else { format!("\\{byte:03o}") };
    let escaped: String = bytes[..bytes.len() - breaks].iter().map(escape).collect();
    format!("\"$(printf '{escaped}'){}\"", "\n".repeat(breaks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_without_quotes_is_taken_as_typed() {
        for word in
            [r#"{"name":"Ana"}"#, r#"{"name": "Ana Ivić", "n": [1, 2]}"#, r"C:\temp", "O'Brien", "{a}.b", "<b>", ">5"]
        {
            assert_eq!(split(&format!("put k {word} --ttl 5s")).unwrap(), ["put", "k", word, "--ttl", "5s"]);
        }
        assert_eq!(split(r#"'it'\''s' --prefix="a b" '|' # rest"#).unwrap(), ["it's", "--prefix=a b", "|"]);
    }

    #[test]
    fn line_for_a_shell_is_refused() {
        for line in ["range | head", "range >rows", "get a && get b"] {
            assert_eq!(split(line), Err(SplitError::ShellOperator), "{line}");
        }
        for line in [r#"put k "{"a":1}""#, r"get a\ b", r#"get k/"a b""#] {
            assert_eq!(split(line), Err(SplitError::Ambiguous), "{line}");
        }
    }
}
