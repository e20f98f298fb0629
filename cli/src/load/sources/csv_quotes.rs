//! Checks the quotation marks of a CSV file while it is read. The parser is lenient: it would treat everything after an unclosed
//! quotation mark as one long value.

use crate::terminal::sizes;
use std::io::{self, Read};

/// Maximum length of a row: the same as for a line of any other input.
const ROW_BYTES_MAX: u64 = 100 << 20;

/// State of the parser before the next byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CellState {
    /// At the start of a cell.
    Start,
    /// In an unquoted cell, where quotation marks are text.
    Bare,
    /// In a quoted cell.
    Quoted,
    /// After a quotation mark in a quoted cell. It closes the cell, unless another one follows.
    Closed,
}

/// Reader of a CSV file that converts row endings to LF, because the parser would attribute the LF of CR LF to the next row. If a quoted
/// cell is not closed properly, it returns everything before the error, and then fails.
#[derive(Debug)]
pub struct QuoteChecker<R> {
    text: R,
    delimiter: u8,
    /// Whether spaces after delimiters are removed.
    skips_spaces: bool,
    state: CellState,
    /// Line number of the next byte.
    line: u64,
    /// Line number of the last opening quotation mark.
    quote_line: u64,
    row_bytes: u64,
    /// Whether the last byte was a CR outside of quoted cells.
    is_after_cr: bool,
    error: Option<String>,
}

impl<R: Read> QuoteChecker<R> {
    /// Creates a reader. `line` is the number of the first line.
    pub fn new(text: R, delimiter: u8, line: u64, skips_spaces: bool) -> Self {
        Self {
            text,
            delimiter,
            skips_spaces,
            state: CellState::Start,
            line,
            quote_line: line,
            row_bytes: 0,
            is_after_cr: false,
            error: None,
        }
    }

    fn check_byte(&mut self, byte: u8) -> Result<(), String> {
        self.line += u64::from(byte == b'\n');
        self.row_bytes += 1;
        self.state = match (self.state, byte) {
            (CellState::Start, b'"') => {
                self.quote_line = self.line;
                CellState::Quoted
            }
            (CellState::Quoted, b'"') => CellState::Closed,
            (CellState::Quoted, _) => CellState::Quoted,
            (CellState::Closed, b'"') => CellState::Quoted,
            (_, byte) if byte == self.delimiter => CellState::Start,
            (_, b'\n') => {
                self.row_bytes = 0;
                CellState::Start
            }
            (CellState::Closed, b' ') => CellState::Closed,
            (CellState::Closed, _) => {
                let text = "text follows the quotation mark that closes it; write \" in a cell as \"\"";
                return Err(format!("the cell that is quoted from line {} on: {text}", self.quote_line));
            }
            (CellState::Start | CellState::Bare, _) => CellState::Bare,
        };
        if self.row_bytes > ROW_BYTES_MAX {
            return Err(format!("the row is longer than {}", sizes::show(ROW_BYTES_MAX)));
        }
        Ok(())
    }
}

impl<R: Read> Read for QuoteChecker<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(error) = self.error.take() {
                return Err(io::Error::other(error));
            }
            let read = self.text.read(out)?;
            if read == 0 {
                if !out.is_empty() && self.state == CellState::Quoted {
                    let text = format!(
                        "the quotation mark in line {} is not closed before the end of the file",
                        self.quote_line
                    );
                    return Err(io::Error::other(text));
                }
                return Ok(0);
            }
            let mut bytes_kept = 0;
            for at in 0..read {
                let mut byte = out[at];
                let is_after_cr = std::mem::take(&mut self.is_after_cr);
                if self.state != CellState::Quoted && matches!(byte, b'\r' | b'\n') {
                    if is_after_cr && byte == b'\n' {
                        continue;
                    }
                    self.is_after_cr = byte == b'\r';
                    byte = b'\n';
                }
                if byte == b' ' && self.skips_spaces && self.state == CellState::Start && self.row_bytes > 0 {
                    continue;
                }
                if let Err(error) = self.check_byte(byte) {
                    self.error = Some(error);
                    break;
                }
                out[bytes_kept] = byte;
                bytes_kept += 1;
            }
            if bytes_kept > 0 {
                return Ok(bytes_kept);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let mut read = String::new();
        QuoteChecker::new(text.as_bytes(), b',', 1, false)
            .read_to_string(&mut read)
            .map_err(|error| error.to_string())?;
        Ok(read)
    }

    #[test]
    fn closed_quotes_are_passed_through() {
        for text in ["", "a,b\n", "\"a\",\"b\"\"c\r\nd\"\n\"\",e", "5\" pipe,\"x\" ,y\n", "\"a,b\""] {
            assert_eq!(read(text).as_deref(), Ok(text));
        }
    }

    #[test]
    fn rows_end_with_lf() {
        assert_eq!(read("a\r\nb\rc\n\r\n\"d\r\ne\"\r\n").as_deref(), Ok("a\nb\nc\n\n\"d\r\ne\"\n"));
    }

    #[test]
    fn spaces_after_delimiters_are_skipped() {
        let (mut read, text) = (String::new(), " a,  b, \"c, d\" ,, e f\n g, h");
        QuoteChecker::new(text.as_bytes(), b',', 1, true).read_to_string(&mut read).unwrap();
        assert_eq!(read, " a,b,\"c, d\" ,,e f\n g,h");
    }

    #[test]
    fn unclosed_quote_error_names_line() {
        let wrong = [
            ("id,n\n1,\"12 inches\n2,x\n", "line 2 is not closed"),
            ("id,n\n1,a\n2,\"cut o", "line 3 is not closed"),
            ("id,n\n1,\"see below\n2,x\n3,\"y\"\n", "from line 2 on: text follows"),
            ("id,n\n1,\"12\" pipe\"\n", "from line 2 on: text follows"),
        ];
        for (text, reason) in wrong {
            let error = read(text).unwrap_err();
            assert!(error.contains(reason), "{text:?}: {error}");
        }
    }
}
