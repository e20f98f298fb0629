//! Reads rows from lines of text for `load`: detects the format and the line endings, and tracks the position with a checksum. Pure,
//! except for the reader.

use crate::args::{Format, LineEnds};
use crate::load::text_input::{READ_BYTES, is_unmarked_utf16};
use crate::rows::row_format::{self, IgnoredFields, Row};
use crate::terminal::sizes;
use std::io::{BufRead, BufReader, Read};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum length of a line: the largest Redis collection that `range` prints, in base64, and a margin.
const LINE_BYTES_MAX: u64 = 400 << 20;

/// A position in the text, at the end of a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinePosition {
    /// Number of bytes before it.
    pub offset: u64,
    /// Number of lines before it.
    pub lines: u64,
    /// Hash of all lines before it.
    pub hash: u64,
}

/// The row of a line, unless that is blank, and the position after it; or what is wrong with the line.
pub type Line = Result<(Option<Row>, LinePosition), String>;

/// Parser of the lines of a text.
pub struct RowReader {
    reader: BufReader<Box<dyn BufRead + Send>>,
    line: Vec<u8>,
    at: LinePosition,
    format: Option<Format>,
    /// Line endings: given, or detected at the first row.
    ends: Option<LineEnds>,
    ends_are_given: bool,
    has_started: bool,
    warning: Option<String>,
    /// The fields of JSON rows that were not loaded.
    pub ignored_fields: IgnoredFields,
}

impl RowReader {
    /// Creates a parser. `format` and `ends` are detected at the first row if they are `None`.
    pub fn new(reader: Box<dyn BufRead + Send>, format: Option<Format>, ends: Option<LineEnds>) -> Self {
        let ends_are_given = ends.is_some();
        let (line, at) = (Vec::new(), LinePosition::default());
        Self {
            reader: BufReader::with_capacity(READ_BYTES, reader),
            line,
            at,
            format,
            ends,
            ends_are_given,
            has_started: false,
            warning: None,
            ignored_fields: IgnoredFields::default(),
        }
    }

    /// Returns this parser, and leaves one without input that has the warnings so far.
    pub fn take_input(&mut self) -> Self {
        let Self { at, format, ends, ends_are_given, has_started, .. } = *self;
        let (warning, ignored_fields) = (self.warning.clone(), self.ignored_fields.clone());
        let reader = BufReader::with_capacity(0, Box::new(std::io::empty()) as Box<dyn BufRead + Send>);
        let rest =
            Self { reader, line: vec![], at, format, ends, ends_are_given, has_started, warning, ignored_fields };
        std::mem::replace(self, rest)
    }

    /// Returns the position after the last valid line.
    pub fn at(&self) -> LinePosition {
        self.at
    }

    /// Returns whether lines end in CR LF. `false` before the first row unless the line endings were given.
    pub fn end_in_crlf(&self) -> bool {
        self.ends == Some(LineEnds::Crlf)
    }

    /// Returns a warning about a row that was loaded unchanged, but may be in the wrong encoding or format.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Skips lines until the position is `offset` or greater.
    ///
    /// # Errors
    /// The same as for [`RowReader::next`], except that rows are not parsed.
    pub fn skip_to(&mut self, offset: u64) -> Result<(), String> {
        while self.at.offset < offset && self.read()? {
            self.text()?;
            self.at = self.position_after_line();
        }
        Ok(())
    }

    /// Returns the next line, and those after it that need no further wait for input; none at the end. An error is last.
    pub fn next_lines(&mut self) -> Vec<Line> {
        let mut lines = Vec::new();
        while lines.last().is_none_or(|last: &Line| last.is_ok() && self.reader.buffer().contains(&b'\n'))
            && let Some(row) = self.next().transpose()
        {
            lines.push(row.map(|row| (row, self.at)));
        }
        lines
    }

    /// Returns the row of the next line, `Some(None)` for a blank line, or `None` at the end.
    ///
    /// # Errors
    /// Describes what is wrong with the line, and how to fix it.
    fn next(&mut self) -> Result<Option<Option<Row>>, String> {
        if !self.read()? {
            return Ok(None);
        }
        let mut ignored = Vec::new();
        let (format, text) = self.text()?;
        let is_plain = format == Format::Tsv && !text.starts_with(b"\t");
        let parsed = row_format::parse_noting(format, text, &mut ignored);
        self.ignored_fields.add(ignored);
        let row = match parsed {
            Ok(row) => row,
            Err(error) => return Err(self.with_advice(error)),
        };
        self.at = self.position_after_line();
        if let (None, true, Some((key, value, _))) = (&self.warning, is_plain, &row) {
            self.warning = row_format::warning(key, value).map(|warning| format!("line {}: {warning}", self.at.lines));
        }
        Ok(Some(row))
    }

    /// Adds the probable format of the file to the error of its first line.
    fn with_advice(&self, error: String) -> String {
        if self.at.lines > 0 {
            return error; // earlier lines were valid, so the format is right
        }
        match row_format::format_advice(&self.line) {
            Some(cause) => format!("{error}; {cause}"),
            None => error,
        }
    }

    /// Reads a line. Returns `false` at the end.
    fn read(&mut self) -> Result<bool, String> {
        self.line.clear();
        let mut reader = (&mut self.reader).take(LINE_BYTES_MAX);
        reader.read_until(b'\n', &mut self.line).map_err(|error| error.to_string())?;
        if self.line.len() as u64 == LINE_BYTES_MAX && !self.line.ends_with(b"\n") {
            return Err(format!("the line is longer than {}", sizes::show(LINE_BYTES_MAX)));
        }
        Ok(!self.line.is_empty())
    }

    fn position_after_line(&self) -> LinePosition {
        LinePosition {
            offset: self.at.offset + self.line.len() as u64,
            lines: self.at.lines + 1,
            hash: xxh3_64_with_seed(&self.line, self.at.hash),
        }
    }

    /// Returns the line without its line ending, and its format.
    fn text(&mut self) -> Result<(Format, &[u8]), String> {
        let line = self.line.strip_suffix(b"\n");
        let mut text = line.unwrap_or(&self.line);
        if text.trim_ascii().is_empty() {
            return Ok((Format::Tsv, b""));
        }
        let is_first = !std::mem::replace(&mut self.has_started, true);
        if is_first && is_unmarked_utf16(text) {
            return Err("UTF-16 without a byte-order mark; save the file as UTF-8".into());
        }
        let format = *self.format.get_or_insert_with(|| row_format::format_of(text));
        if let Some(rest) = text.strip_prefix(b"\xef\xbb\xbf") {
            if format == Format::Tsv {
                return Err("a byte-order mark within the file; remove it".into());
            }
            text = rest;
        }
        if format == Format::Jsonl {
            return Ok((format, text)); // JSON treats a CR at the end as whitespace
        }
        let without_cr = text.strip_suffix(b"\r");
        if is_first && !self.ends_are_given {
            if line.is_none() && text.contains(&b'\r') {
                return Err(
                    "lines end in CR alone: `tr '\\r' '\\n' <FILE | shkv load -`; if CR is part of the value, use \
                            --line-ends lf"
                        .into(),
                );
            }
            self.ends = Some(if without_cr.is_some() { LineEnds::Crlf } else { LineEnds::Lf });
        }
        match (self.ends, without_cr) {
            (Some(LineEnds::Crlf), Some(text)) => Ok((format, text)),
            (Some(LineEnds::Crlf), None) if line.is_some() && !self.ends_are_given => {
                Err(mixed_endings_error("LF", "CR LF"))
            }
            (Some(LineEnds::Lf), Some(_)) if !self.ends_are_given => Err(mixed_endings_error("CR LF", "LF")),
            _ => Ok((format, text)),
        }
    }
}

fn mixed_endings_error(this: &str, before: &str) -> String {
    format!(
        "the line ends with {this}, those before it with {before}; use --line-ends crlf if CR LF ends a line, or --line-ends lf \
         if CR is part of the value"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    /// Returns the rows before the end or the first error, and that error.
    fn read(text: &[u8], ends: Option<LineEnds>) -> (Vec<(String, String)>, String) {
        let mut lines = RowReader::new(Box::new(Cursor::new(text.to_vec())), None, ends);
        let mut rows = Vec::new();
        loop {
            match lines.next() {
                Ok(Some(row)) => rows.extend(row.map(|(key, value, _)| (string(key), string(value)))),
                Ok(None) => return (rows, String::new()),
                Err(error) => return (rows, error),
            }
        }
    }

    fn string(bytes: Vec<u8>) -> String {
        String::from_utf8(bytes).unwrap()
    }

    fn rows(text: &str, ends: Option<LineEnds>) -> Vec<String> {
        let (rows, error) = read(text.as_bytes(), ends);
        assert_eq!(error, "", "{text:?}");
        rows.into_iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    #[test]
    fn mixed_line_endings_are_refused() {
        for text in ["a\t1\r\n\r\nb\t2\r\n", "\na\t1\r\nb\t2", "a\t1\n\nb\t2\n", "a\t1\nb\t2"] {
            assert_eq!(rows(text, None), ["a=1", "b=2"], "{text:?}");
        }
        for text in ["a\t1\r\nb\t2\n", "a\t1\nb\t2\r\n", "a\t1\nb\t2\r"] {
            let (rows, error) = read(text.as_bytes(), None);
            assert!(rows.len() == 1 && error.contains("--line-ends"), "{text:?}: {error}");
        }
        let mixed = "a\t1\r\nb\t2\nc\t\r3\n";
        assert_eq!(rows(mixed, Some(LineEnds::Crlf)), ["a=1", "b=2", "c=\r3"]);
        assert_eq!(rows(mixed, Some(LineEnds::Lf)), ["a=1\r", "b=2", "c=\r3"]);
        assert!(read(b"a\t1\rb\t2\r", None).1.contains("CR alone"));
        assert_eq!(rows("{\"key\":\"a\",\"value\":\"1\"}\r\n{\"key\":\"b\",\"value\":\"2\"}\n", None), ["a=1", "b=2"]);
    }

    #[test]
    fn unsupported_file_error_has_advice() {
        let wrong = [
            ("a,1\nb,2\n", "--key COLUMN"),
            ("a;1\n", "CSV"),
            ("[{\"key\":\"a\",\"value\":\"1\"}]", "without --format"),
            ("{\n\t\"key\": \"a\",\n\t\"value\": \"1\"\n}\n", "jq -c ."),
            ("k\0\t\0v\0\n\0", "UTF-16"),
            ("a\t1\n\u{feff}b\t2\n", "byte-order mark"),
        ];
        for (text, expected) in wrong {
            let (_, error) = read(text.as_bytes(), None);
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn suspicious_row_causes_warning() {
        let remark = |text: &[u8]| {
            let mut lines = RowReader::new(Box::new(Cursor::new(text.to_vec())), None, None);
            while lines.next().unwrap().is_some() {}
            lines.warning().unwrap_or_default().to_owned()
        };
        assert!(remark(b"a\t1\nb\tM\xfcller\nc\t\xff\n").starts_with("line 2: not UTF-8"));
        assert!(remark(b"\"a\"\t\"1\"\n").contains("quotes"));
        assert_eq!(remark("a\tM\u{fc}ller\nb\t\"1\"\n".as_bytes()), "");
        assert_eq!(remark(b"{\"key_b64\":\"/w==\",\"value\":\"1\"}\n"), "");
    }

    #[test]
    fn position_hash_covers_preceding_lines() {
        let lines = |text: &str| RowReader::new(Box::new(Cursor::new(text.as_bytes().to_vec())), None, None);
        let (mut before, mut corrected, mut other) =
            (lines("a\t1\nb\t2\nc"), lines("a\t1\nb\t2\nc\t3\n"), lines("a\t1\nb\t3\nc"));
        for lines in [&mut before, &mut corrected, &mut other] {
            lines.skip_to(8).unwrap();
        }
        assert!(before.next().is_err());
        assert_eq!((before.at().offset, before.at().lines), (8, 2), "the position must stay after the last valid line");
        assert_eq!(before.at(), corrected.at());
        assert_ne!(before.at(), other.at());
    }
}
