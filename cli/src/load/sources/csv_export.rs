//! Converts the output of `range --output csv`, also after a spreadsheet or a data frame has saved it again.

use super::csv::{check_no_mark, is_blank};
use super::csv_quotes::QuoteChecker;
use super::{Out, Warnings, write_row};
use crate::args::Table;
use crate::rows::csv_format::{KEY_TITLE, TTL_TITLE, VALUE_TITLE, bytes_of, may_be_converted, may_be_cut};
use csv::{ByteRecord, ReaderBuilder};
use std::io::{BufRead, Write};

/// The positions of the columns of an export.
struct ExportColumns {
    key: usize,
    value: usize,
    ttl: Option<usize>,
    count: usize,
}

/// The rows that have cells of one suspicious kind.
#[derive(Default)]
struct SuspectRows {
    count: u64,
    first_key: String,
}

/// Converts all rows to lines of JSON. Adds a warning for whatever may differ from the exported rows.
///
/// # Errors
/// The file is malformed, or lacks the column of the keys or of the values.
pub fn write(
    text: impl BufRead,
    delimiter: u8,
    table: &Table,
    out: &mut Out,
    warnings: &Warnings,
) -> Result<(), String> {
    let text = QuoteChecker::new(text, delimiter, 1, false);
    let mut reader = ReaderBuilder::new().delimiter(delimiter).flexible(true).from_reader(text);
    let columns = ExportColumns::of(reader.byte_headers().map_err(|error| error.to_string())?, warnings)?;
    if table.key.as_ref().is_some_and(|key| key != KEY_TITLE)
        || table.value.as_ref().is_some_and(|it| it != VALUE_TITLE)
    {
        warnings
            .add(format!("--key and --value are ignored: the file is an export, with {KEY_TITLE} and {VALUE_TITLE}"));
    }
    out.write_all(b"\n").map_err(|error| error.to_string())?; // in place of the titles
    let mut cut = SuspectRows::default();
    let mut converted = SuspectRows::default();
    for row in reader.byte_records() {
        let row = row.map_err(|error| error.to_string())?;
        if row.iter().all(is_blank) {
            out.write_all(b"\n").map_err(|error| error.to_string())?; // spreadsheets leave empty cells in cleared rows
            continue;
        }
        check_no_mark(&row)?;
        if row.len() < columns.count || !row.iter().skip(columns.count).all(is_blank) {
            return Err(format!("it has {} columns, and the first line {}", row.len(), columns.count));
        }
        let cells = [&row[columns.key], &row[columns.value]];
        cut.add_if(cells.into_iter().any(may_be_cut), cells[0]);
        converted.add_if(cells.into_iter().any(may_be_converted), cells[0]);
        let ttl_ms = columns.ttl.map_or(Ok(None), |at| ttl_ms(&row[at]))?;
        write_row(out, &bytes_of(cells[0])?, &bytes_of(cells[1])?, ttl_ms)?;
    }
    cut.report("have a cell of exactly the length at which spreadsheets cut text", warnings);
    converted
        .report("have a cell that was edited, or that a spreadsheet has converted to a number or a date", warnings);
    Ok(())
}

impl ExportColumns {
    fn of(titles: &ByteRecord, warnings: &Warnings) -> Result<Self, String> {
        let titles: Vec<_> = titles.iter().map(|title| String::from_utf8_lossy(title.trim_ascii())).collect();
        let find = |wanted: &str| match titles.iter().filter(|title| *title == wanted).count() {
            0 | 1 => Ok(titles.iter().position(|title| title == wanted)),
            _ => Err(format!("several columns are called {wanted}")),
        };
        let required = |wanted| find(wanted)?.ok_or(format!("the column {wanted} of the export is missing"));
        let columns = Self {
            key: required(KEY_TITLE)?,
            value: required(VALUE_TITLE)?,
            ttl: find(TTL_TITLE)?,
            count: titles.len(),
        };
        if columns.ttl.is_none() {
            warnings.add(format!("the column {TTL_TITLE} of the export is missing, so no row expires"));
        }
        let others = titles.iter().filter(|title| !["", KEY_TITLE, VALUE_TITLE, TTL_TITLE].contains(&&***title));
        let others: Vec<String> = others.map(|title| format!("{title:?}")).collect();
        if !others.is_empty() {
            warnings.add(format!("only key, value and expiry are loaded, not the columns {}", others.join(", ")));
        }
        Ok(columns)
    }
}

impl SuspectRows {
    fn add_if(&mut self, is_suspect: bool, key: &[u8]) {
        if is_suspect && self.count == 0 {
            self.first_key = String::from_utf8_lossy(key).into_owned();
        }
        self.count += u64::from(is_suspect);
    }

    fn report(&self, problem: &str, warnings: &Warnings) {
        if self.count > 0 {
            warnings
                .add(format!("{} rows {problem}, first {:?}; they are loaded as they are", self.count, self.first_key));
        }
    }
}

/// Parses a time to live. pandas writes a column with empty cells as floating-point numbers, such as `60000.0`.
fn ttl_ms(cell: &[u8]) -> Result<Option<u64>, String> {
    let text = String::from_utf8_lossy(cell.trim_ascii());
    let parsed = (!text.is_empty()).then(|| text.strip_suffix(".0").unwrap_or(&text).parse()).transpose();
    parsed.map_err(|_| format!("invalid {TTL_TITLE} {text:?}; expected milliseconds, or an empty cell"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::sources::converted_rows;
    use crate::rows::csv_format::export_delimiter;

    /// Returns the rows and the warnings.
    fn load(text: &str) -> Result<(Vec<String>, String), String> {
        let text = text.to_owned();
        let delimiter = export_delimiter(text.as_bytes()).unwrap();
        let warnings = Warnings::default();
        let added = warnings.clone();
        let rows = converted_rows(move |out| write(text.as_bytes(), delimiter, &Table::default(), out, &added))?;
        Ok((rows, warnings.take().0.join("\n")))
    }

    #[test]
    fn columns_are_found_by_their_titles() {
        for (text, warning) in [
            ("shkv_key,shkv_value,shkv_ttl_ms\na,'1,5\nb,x,\n", ""),
            (",shkv_key,shkv_value,shkv_ttl_ms\n0,a,'1,5.0\n1,b,x,\n", ""),
            ("\"shkv_ttl_ms\";\"shkv_value\";\"shkv_key\"\r\n5;'1;a\r\n;;\r\n;x;b\r\n", ""),
            ("shkv_key\tnote\tshkv_value\tshkv_ttl_ms\na\tn\t'1\t5\nb\t\tx\t\n", r#"not the columns "note""#),
        ] {
            let (rows, warnings) = load(text).unwrap();
            assert_eq!(rows, ["a=1@5", "b=x"], "{text}");
            assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{text}: {warnings}");
        }
    }

    #[test]
    fn changed_export_is_refused_or_reported() {
        assert!(load("shkv_key,shkv_ttl_ms\na,\n").unwrap_err().contains("shkv_value of the export is missing"));
        assert!(load("shkv_key,shkv_value,shkv_value\n").unwrap_err().contains("several columns"));
        assert!(load("shkv_key,shkv_value,shkv_ttl_ms\na,b,6E+04\n").unwrap_err().contains("invalid shkv_ttl_ms"));
        let warnings = |rows: &str| load(&format!("shkv_key,shkv_value\n{rows}\n")).unwrap().1;
        assert!(warnings("a,b").contains("no row expires"));
        assert!(warnings("a,b\nc,06/04/27").contains(r#"a number or a date, first "c""#));
        assert!(warnings(&format!("a,{}", "é".repeat(32_767))).contains("spreadsheets cut text"));
    }
}
