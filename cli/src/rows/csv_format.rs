//! The CSV that `range` prints and `load` reads back exactly. Pure.
//!
//! A spreadsheet runs a cell such as `=1+1`, and changes one such as `0810`, even within quotes. So such a cell starts with an apostrophe.
//! Bytes that are not text are in base64, after a prefix.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

/// Title of the column of the keys. `load` recognizes the file by the titles.
pub const KEY_TITLE: &str = "shkv_key";
/// Title of the column of the values.
pub const VALUE_TITLE: &str = "shkv_value";
/// Title of the column of the times to live.
pub const TTL_TITLE: &str = "shkv_ttl_ms";
const TITLES: [&str; 3] = [KEY_TITLE, VALUE_TITLE, TTL_TITLE];
/// Number of bytes at the start of a file in which the titles are searched.
const TITLES_BYTES_MAX: usize = 1 << 10;
/// The numbers of UTF-16 code units at which Excel and LibreOffice cut a cell.
const CELL_LENGTHS_MAX: [usize; 2] = [32_767, 65_535];
/// Maximum number of rows in a spreadsheet, besides the titles.
const ROWS_MAX: u64 = (1 << 20) - 1;
/// Maximum length of a date or an amount that starts with a word, such as `Freitag, 4. Juni 2027` or `CHF 5.00`.
const WORDED_NUMBER_BYTES_MAX: usize = 48;
/// Words that spreadsheets and pandas take for a truth value, a missing value or a number.
const KEYWORDS: [&str; 15] = [
    "true",
    "false",
    "wahr",
    "falsch",
    "vrai",
    "faux",
    "verdadero",
    "falso",
    "na",
    "n/a",
    "nan",
    "null",
    "none",
    "inf",
    "infinity",
];
const BASE64_PREFIX: &str = "base64:";
/// The first letters of the months. Spreadsheets take them for a date if a number follows.
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Returns the first line. Its byte-order mark tells spreadsheets that the file is UTF-8.
pub fn header(keys_only: bool) -> String {
    format!("\u{feff}{}", if keys_only { KEY_TITLE.to_owned() } else { TITLES.join(",") })
}

/// Returns whether a text starts with something like a title. This is faster than [`export_delimiter`].
pub fn may_have_title(text: &[u8]) -> bool {
    text[..text.len().min(TITLES_BYTES_MAX)].windows(5).any(|part| part == b"shkv_")
}

/// Returns the delimiter of a text whose first line has at least two titles of an export. A spreadsheet may have saved
/// it with another delimiter and with quotes, and with columns added, removed or moved.
pub fn export_delimiter(head: &[u8]) -> Option<u8> {
    let line = head.iter().take(TITLES_BYTES_MAX).take_while(|byte| !b"\r\n".contains(byte));
    let unquoted: Vec<u8> = line.copied().filter(|byte| *byte != b'"').collect();
    let has_titles = |delimiter: &u8| {
        let is_cell =
            |title: &&str| unquoted.split(|byte| byte == delimiter).any(|cell| cell.trim_ascii() == title.as_bytes());
        TITLES.into_iter().filter(is_cell).count() >= 2
    };
    (1..=b'~').filter(|byte| unquoted.contains(byte)).filter(has_titles).min_by_key(|byte| *byte == b' ')
}

/// Finds what a spreadsheet would cut off from an export.
#[derive(Debug, Default)]
pub struct SpreadsheetLimits {
    rows: u64,
    long_rows: u64,
    first_long_key: String,
}

impl SpreadsheetLimits {
    /// Adds a row.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.rows += 1;
        // A cell has at most twice as many characters as its value has bytes.
        let length_max = CELL_LENGTHS_MAX[0];
        if value.len() > length_max / 2 && unquoted_cell(value).encode_utf16().count() > length_max {
            if self.long_rows == 0 {
                self.first_long_key = String::from_utf8_lossy(key).into_owned();
            }
            self.long_rows += 1;
        }
    }

    /// Returns the warning for the rows so far, if they do not fit.
    pub fn warning(&self) -> Option<String> {
        let Self { rows, long_rows, first_long_key } = self;
        let problem = if *long_rows > 0 {
            format!(
                "{long_rows} values are longer than the {} characters of a cell, first that of {first_long_key:?}",
                CELL_LENGTHS_MAX[0]
            )
        } else if *rows > ROWS_MAX {
            format!("its {rows} rows are more than the {ROWS_MAX} of a sheet")
        } else {
            return None;
        };
        Some(format!(
            "the export is complete, but a spreadsheet would cut it: {problem}; do not load a copy that one has saved"
        ))
    }
}

/// Returns the line of a row, or of its key.
pub fn line(key: &[u8], value: Option<&[u8]>, ttl_ms: Option<u64>) -> String {
    match value {
        Some(value) => format!("{},{},{}", cell(key), cell(value), ttl_ms.map(|ms| ms.to_string()).unwrap_or_default()),
        None => cell(key),
    }
}

fn unquoted_cell(bytes: &[u8]) -> String {
    let is_text = |text: &&str| !text.contains(|letter: char| letter.is_control() && !matches!(letter, '\n' | '\t'));
    match std::str::from_utf8(bytes).ok().filter(is_text) {
        None => format!("{BASE64_PREFIX}{}", BASE64.encode(bytes)),
        Some(text) if stays_text(text) => text.to_owned(),
        Some(text) => format!("'{text}"),
    }
}

fn cell(bytes: &[u8]) -> String {
    let text = unquoted_cell(bytes);
    // Also quotes for the other delimiters, at which a spreadsheet may split the line.
    if text.contains([',', ';', '\t', '\n', '"']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

/// Returns whether neither a spreadsheet, pandas nor `load` interprets a text.
fn stays_text(text: &str) -> bool {
    let is_month = text.get(..3).is_some_and(|start| MONTHS.iter().any(|month| start.eq_ignore_ascii_case(month)));
    // Weekdays, months and currencies have other names in each language.
    let is_worded = text.len() <= WORDED_NUMBER_BYTES_MAX
        && text.starts_with(char::is_alphabetic)
        && text.contains([' ', '\u{a0}', ',', '$']);
    let is_number = (is_month || is_worded) && text.contains(|letter: char| letter.is_ascii_digit());
    let is_keyword = KEYWORDS.iter().any(|word| text.trim_end().eq_ignore_ascii_case(word));
    starts_as_text(text) && !is_number && !is_keyword && !text.starts_with(BASE64_PREFIX)
}

fn starts_as_text(text: &str) -> bool {
    text.chars().next().is_none_or(|first| first.is_alphabetic() || matches!(first, '{' | '['))
}

/// Returns whether a cell has a length at which spreadsheets cut text.
pub fn may_be_cut(cell: &[u8]) -> bool {
    cell.len() >= CELL_LENGTHS_MAX[0]
        && CELL_LENGTHS_MAX.contains(&String::from_utf8_lossy(cell).encode_utf16().count())
}

/// Returns whether a cell looks like a number or a date, which no export has without an apostrophe.
pub fn may_be_converted(cell: &[u8]) -> bool {
    !cell.starts_with(b"'") && !starts_as_text(&String::from_utf8_lossy(&cell[..cell.len().min(4)]))
}

/// Returns the bytes of a cell whose quotes were removed.
pub fn bytes_of(cell: &[u8]) -> Result<Vec<u8>, String> {
    match cell.strip_prefix(BASE64_PREFIX.as_bytes()) {
        Some(encoded) => BASE64.decode(encoded).map_err(|error| format!("invalid cell after {BASE64_PREFIX} {error}")),
        None => Ok(cell.strip_prefix(b"'").unwrap_or(cell).to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_cell_stays_text() {
        for text in ["=1+1", "+1", "-1", "@a", "0810", "1e5", "TRUE", "March1", " =1", "'a", "base64:YQ=="] {
            assert_eq!(cell(text.as_bytes()), format!("'{text}"));
        }
        for text in ["Fri 4 June 2027", "Okt 24", "R$5", "NA", "null", "NaN", "WAHR"] {
            assert_eq!(cell(text.as_bytes()), format!("'{text}"));
        }
        assert_eq!(cell(b"user/17"), "user/17");
        assert_eq!(line(b"city/split", Some(b"a;=1"), Some(5)), "city/split,\"a;=1\",5");
        assert_eq!(line(b"\x1b", Some(b"caf\xe9"), None), "base64:Gw==,base64:Y2Fm6Q==,");
    }

    #[test]
    fn export_beyond_a_spreadsheet_has_a_warning() {
        let warning = |value: &[u8]| {
            let mut limits = SpreadsheetLimits::default();
            limits.add(b"k", value);
            limits.warning()
        };
        assert_eq!(warning("é".repeat(32_767).as_bytes()), None);
        assert!(warning(&[b'a'; 32_768]).is_some() && warning(&[0xff; 25_000]).is_some());
        assert!(SpreadsheetLimits { rows: 1 << 20, ..Default::default() }.warning().unwrap().contains("rows"));
    }
}
