//! The CSV that `range` prints and `load` reads back exactly. Pure.
//!
//! A spreadsheet runs a cell such as `=1+1`, and changes one such as `0810`, even within quotes. So such a cell starts with an apostrophe.
//! Bytes that are not text are in base64, after a prefix.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The titles, by which `load` recognizes the file.
const TITLES: &str = "shkv_key,shkv_value,shkv_ttl_ms";
const BASE64_PREFIX: &str = "base64:";
/// The first letters of the months. Spreadsheets take them for a date if a number follows.
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Returns the first line. Its byte-order mark tells spreadsheets that the file is UTF-8.
pub fn header(keys_only: bool) -> String {
    format!("\u{feff}{}", if keys_only { "shkv_key" } else { TITLES })
}

/// Returns the delimiter of a text that starts with the titles of an export. A spreadsheet may have saved it with another
/// delimiter, and with quotes.
pub fn export_delimiter(head: &[u8]) -> Option<u8> {
    let unquoted: Vec<u8> = head.iter().copied().filter(|byte| *byte != b'"').take(TITLES.len()).collect();
    let delimiter = *unquoted.get(TITLES.find(',')?)?;
    TITLES.bytes().map(|byte| if byte == b',' { delimiter } else { byte }).eq(unquoted).then_some(delimiter)
}

/// Returns the line of a row, or of its key.
pub fn line(key: &[u8], value: Option<&[u8]>, ttl_ms: Option<u64>) -> String {
    match value {
        Some(value) => format!("{},{},{}", cell(key), cell(value), ttl_ms.map(|ms| ms.to_string()).unwrap_or_default()),
        None => cell(key),
    }
}

fn cell(bytes: &[u8]) -> String {
    let is_text = |text: &&str| !text.contains(|letter: char| letter.is_control() && !matches!(letter, '\n' | '\t'));
    let Some(text) = std::str::from_utf8(bytes).ok().filter(is_text) else {
        return format!("{BASE64_PREFIX}{}", BASE64.encode(bytes));
    };
    let mark = if stays_text(text) { "" } else { "'" };
    // Also quotes for the other delimiters, at which a spreadsheet may split the line.
    if text.contains([',', ';', '\t', '\n', '"']) {
        return format!("\"{mark}{}\"", text.replace('"', "\"\""));
    }
    format!("{mark}{text}")
}

/// Returns whether neither a spreadsheet nor `load` interprets a text.
fn stays_text(text: &str) -> bool {
    let is_month = text.get(..3).is_some_and(|start| MONTHS.iter().any(|month| start.eq_ignore_ascii_case(month)));
    let is_date = is_month && text.contains(|letter: char| letter.is_ascii_digit());
    let is_boolean = ["true", "false"].iter().any(|word| text.trim_end().eq_ignore_ascii_case(word));
    let starts_as_text = text.chars().next().is_none_or(|first| first.is_alphabetic() || matches!(first, '{' | '['));
    starts_as_text && !is_date && !is_boolean && !text.starts_with(BASE64_PREFIX)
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
        assert_eq!(line(b"city/split", Some(b"a;=1"), Some(5)), "city/split,\"a;=1\",5");
        assert_eq!(line(b"\x1b", Some(b"caf\xe9"), None), "base64:Gw==,base64:Y2Fm6Q==,");
    }
}
