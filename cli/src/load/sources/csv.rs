//! Converts CSV files with any delimiter.

use super::csv_quotes::QuoteChecker;
use super::{Out, object, write_row};
use crate::args::Table;
use csv::{ByteRecord, ErrorKind, ReaderBuilder};
use std::io::{self, BufRead, Write};

/// Delimiters that are detected.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// Converts all rows to lines of JSON. Each row keeps its line number in the CSV file, so that errors can be located.
///
/// # Errors
/// The file is malformed, or does not have the selected columns.
pub fn write(mut text: impl BufRead, table: &Table, out: &mut Out) -> Result<(), String> {
    let to_text = |error: io::Error| error.to_string();
    let mut lines = 0;
    let mut delimiter = table.delimiter;
    // Some programs declare the delimiter in an extra first line, such as `sep=;`.
    if let Some([detected, end @ (b'\r' | b'\n'), rest @ ..]) = text.fill_buf().map_err(to_text)?.strip_prefix(b"sep=")
    {
        let is_crlf = *end == b'\r' && rest.starts_with(b"\n");
        delimiter = delimiter.or(Some(*detected));
        text.consume("sep=;\n".len() + usize::from(is_crlf));
        out.write_all(b"\n").map_err(to_text)?;
        lines = 1;
    }
    let delimiter = delimiter.unwrap_or_else(|| delimiter_of(text.fill_buf().unwrap_or_default()));
    let skips_spaces = has_spaces(text.fill_buf().unwrap_or_default(), delimiter);
    let skipped_lines = lines;
    let mut rows = ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(QuoteChecker::new(text, delimiter, skipped_lines + 1, skips_spaces));
    let (mut row, mut columns) = (ByteRecord::new(), None);
    loop {
        let read = rows.read_byte_record(&mut row);
        // Keep the line numbers aligned: add blank lines for rows that span several lines, and for skipped rows.
        let line = skipped_lines + row.position().map_or(0, csv::Position::line);
        while lines + 1 < line {
            out.write_all(b"\n").map_err(to_text)?;
            lines += 1;
        }
        let has_row = read.map_err(|error| match error.into_kind() {
            ErrorKind::Io(error) => error.to_string(),
            other => format!("{other:?}"),
        })?;
        if !has_row {
            return Ok(());
        }
        let is_first = columns.is_none();
        if row.iter().all(is_blank) {
            continue; // spreadsheets leave empty cells in cleared rows
        }
        let columns = match &columns {
            Some(columns) => columns,
            None => columns.insert(Columns::of(&row, table, delimiter)?),
        };
        if is_first && !table.no_header {
            continue;
        }
        check_no_mark(&row)?;
        columns.check(&row)?;
        let value = match columns.value {
            Some(value) => row.get(value).unwrap_or_default().to_vec(),
            None => columns.other_columns_json(&row)?,
        };
        write_row(out, row.get(columns.key).unwrap_or_default(), &value, None)?;
        lines += 1;
    }
}

/// Refuses a row that starts with a byte-order mark, such as the titles of a second file that was appended.
pub(super) fn check_no_mark(row: &ByteRecord) -> Result<(), String> {
    if row.get(0).is_some_and(|cell| cell.starts_with("\u{feff}".as_bytes())) {
        return Err("a byte-order mark within the file; if several files were joined, load each of them".into());
    }
    Ok(())
}

pub(super) fn is_blank(cell: &[u8]) -> bool {
    cell.trim_ascii().is_empty()
}

/// Returns the most frequent delimiter in the first line that is not empty, outside of quotation marks.
fn delimiter_of(head: &[u8]) -> u8 {
    let (mut counts, mut is_quoted) = ([0; DELIMITERS.len()], false);
    for byte in head.iter().skip_while(|byte| matches!(byte, b'\n' | b'\r')) {
        match DELIMITERS.iter().position(|delimiter| delimiter == byte) {
            _ if *byte == b'"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            Some(at) => counts[at] += 1,
            None if matches!(byte, b'\n' | b'\r') => break,
            None => {}
        }
    }
    let best = (0..DELIMITERS.len()).rev().max_by_key(|at| counts[*at]).unwrap_or(0);
    DELIMITERS[best]
}

/// Returns whether there is a space after each delimiter of the first line, as in tables that are typed by hand.
fn has_spaces(head: &[u8], delimiter: u8) -> bool {
    let line = head.split(|byte| matches!(byte, b'\n' | b'\r')).next().unwrap_or_default();
    let mut cells = line.split(|byte| *byte == delimiter).skip(1).peekable();
    cells.peek().is_some() && cells.all(|cell| cell.starts_with(b" "))
}

struct Columns {
    /// Titles of all columns; empty for a column without a title.
    titles: Vec<String>,
    key: usize,
    value: Option<usize>,
}

impl Columns {
    fn of(first: &ByteRecord, table: &Table, delimiter: u8) -> Result<Self, String> {
        let text = |title: &[u8]| String::from_utf8(title.trim_ascii().to_vec()).map_err(|_| not_utf8());
        let titles = match table.no_header {
            true => (1..=first.len()).map(|number| number.to_string()).collect(),
            false => first.iter().map(text).collect::<Result<Vec<_>, _>>()?,
        };
        let find = |column: &String| {
            let titles_where = |is: &dyn Fn(&str) -> bool| -> Vec<usize> {
                titles.iter().enumerate().filter(|(_, title)| is(title)).map(|(at, _)| at).collect()
            };
            let by_title = match titles_where(&|title| title == column) {
                exact_matches if exact_matches.is_empty() => {
                    titles_where(&|title| title.eq_ignore_ascii_case(column.trim()))
                }
                exact_matches => exact_matches,
            };
            match (&by_title[..], column.parse::<usize>()) {
                ([at], _) => Ok(*at),
                ([], Ok(number @ 1..)) if number <= titles.len() => Ok(number - 1),
                ([], _) => {
                    let delimiter_text = delimiter.escape_ascii();
                    Err(format!(
                        "there is no column {column:?}; separated by '{delimiter_text}' there are: {}",
                        titles.join(", ")
                    ))
                }
                _ => Err(format!("several columns are called {column:?}; select one by its number")),
            }
        };
        let key = find(table.key.as_ref().ok_or("no column was named for the keys")?)?;
        let value = table.value.as_ref().map(find).transpose()?;
        let is_duplicate =
            |title: &String| !title.is_empty() && titles.iter().filter(|other| *other == title).count() > 1;
        match titles.iter().find(|title| value.is_none() && is_duplicate(title)) {
            Some(title) => {
                Err(format!("several columns are called {title:?}; name the one of the values with --value"))
            }
            None => Ok(Self { titles, key, value }),
        }
    }

    /// Checks that a row has a cell for each title. Spreadsheets add or omit empty cells at the end.
    fn check(&self, row: &ByteRecord) -> Result<(), String> {
        let is_short = self.titles.iter().skip(row.len()).any(|title| !title.is_empty());
        if is_short || !row.iter().skip(self.titles.len()).all(is_blank) {
            return Err(format!("it has {} columns, and the first line {}", row.len(), self.titles.len()));
        }
        Ok(())
    }

    /// Returns all columns but the key as a JSON object. Columns without a title are omitted where they are empty.
    fn other_columns_json(&self, row: &ByteRecord) -> Result<Vec<u8>, String> {
        let texts: Result<Vec<&str>, _> = row.iter().map(std::str::from_utf8).collect();
        let texts = texts.map_err(|_| not_utf8())?;
        let fields = self.titles.iter().map(String::as_str).zip(texts).enumerate();
        let fields =
            fields.filter(|(at, (title, text))| *at != self.key && !(title.is_empty() && text.trim().is_empty()));
        let fields: Vec<(usize, (&str, &str))> = fields.collect();
        let mut untitled = fields.iter().filter(|(_, (title, _))| title.is_empty());
        if let (Some((first, _)), Some((second, _))) = (untitled.next(), untitled.next()) {
            let (first, second) = (first + 1, second + 1);
            return Err(format!(
                "columns {first} and {second} have values and no titles; add titles, or name the column of the values with --value"
            ));
        }
        Ok(object(fields.into_iter().map(|(_, field)| field)))
    }
}

fn not_utf8() -> String {
    "it is not UTF-8; if it is text in another encoding: `iconv -f WINDOWS-1252 -t UTF-8 FILE | shkv load - --key …`"
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::sources::ConvertedLines;
    use std::io::Read;

    /// Converts a table whose keys are in the column `id`, and returns its keys and values.
    fn rows(text: &'static str) -> Result<Vec<(String, String)>, String> {
        let table = Table { key: Some("id".into()), ..Table::default() };
        let mut converted = ConvertedLines::new(move |out| write(text.as_bytes(), &table, out)).unwrap();
        let mut lines = String::new();
        converted.read_to_string(&mut lines).map_err(|error| error.to_string())?;
        let row = |line: &str| -> (String, String) {
            let row: serde_json::Value = serde_json::from_str(line).unwrap();
            (row["key"].as_str().unwrap().into(), row["value"].as_str().unwrap().into())
        };
        Ok(lines.lines().filter(|line| !line.is_empty()).map(row).collect())
    }

    #[test]
    fn empty_cells_around_a_table_are_ignored() {
        let expected = [("1", r#"{"name":"Ana"}"#), ("2", r#"{"name":"Ivo"}"#)];
        let expected = Ok(expected.map(|(key, value)| (key.to_owned(), value.to_owned())).to_vec());
        for text in [
            "id,name\r\n1,Ana\r\n2,Ivo\r\n,\r\n,\r\n",
            "id;name\r\n1;Ana\r\n;\r\n2;Ivo\r\n",
            ",,\nid,name,\n1,Ana,\n  \n2,Ivo,\n",
            "\r\nid;name\r\n1;Ana\r\n2;Ivo\r\n",
            "id,name,,\r\n1,Ana,,\r\n2,Ivo,,\r\n",
            "id,,name\n1,,Ana\n2, ,Ivo\n",
            "id,name,,\n1,Ana\n2,Ivo,,,,\n",
            "id, name\n1, Ana\n2, \"Ivo\"\n",
            "sep=;\rid;name\r1;Ana\r2;Ivo\r",
        ] {
            assert_eq!(rows(text), expected, "{text:?}");
        }
    }

    #[test]
    fn columns_without_title_are_kept_or_refused() {
        let row = |value: &str| Ok(vec![("a".to_owned(), value.to_owned())]);
        assert_eq!(rows(",id,n\n0,a,x\n"), row(r#"{"":"0","n":"x"}"#), "the index column of pandas must be kept");
        assert!(rows("id,n,,\na,x,1,2\n").unwrap_err().contains("columns 3 and 4 have values and no titles"));
        assert!(rows("id,n\na,x,1\n").unwrap_err().contains("it has 3 columns"));
        assert!(rows("id,n\na\n").unwrap_err().contains("it has 1 columns"));
    }
}
