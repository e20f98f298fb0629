//! Recognises the format of an input by its start, and converts it to lines of rows.

use crate::args::{Format, Load, Table};
use crate::load::sources::{ConvertedLines, Warnings, csv, csv_export, etcd, json_array, json_records, redis};
use crate::load::text_input::{MARK_BYTES_MAX, looks_binary};
use crate::rows::csv_format;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};

/// Number of bytes from which no more are read to recognise the format.
const HEAD_BYTES_MAX: u64 = 64 << 10;
/// Number of bytes at the start that show whether an input is text.
const SAMPLE_BYTES: usize = 8 << 10;
/// The fields that show that an object is a single row.
const ROW_FIELDS: [&str; 4] = ["key", "key_b64", "value", "value_b64"];

/// The format of an input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InputFormat {
    /// Lines of text or of JSON, each with a row.
    Lines,
    /// The output of `range --output csv`, with its delimiter.
    CsvExport(u8),
    /// CSV with a column for the keys.
    Csv,
    /// JSON objects with a field for the keys.
    JsonRecords,
    /// The JSON output of `etcdctl get`.
    EtcdDump,
    /// An array of rows, perhaps in the field `rows` of an object.
    JsonArray,
}

/// Reads the start of an input, and returns how many of these bytes are its sample: [`SAMPLE_BYTES`], or the whole lines
/// that a pipe has at once, because it may pause after them.
pub fn read_sample(reader: &mut impl BufRead, is_pipe: bool) -> io::Result<(Vec<u8>, usize)> {
    let mut start = Vec::new();
    loop {
        let available = reader.fill_buf()?;
        let bytes = available.len().min(SAMPLE_BYTES - start.len());
        start.extend_from_slice(&available[..bytes]);
        reader.consume(bytes);
        let sample_bytes = match start.iter().rposition(|byte| *byte == b'\n') {
            _ if bytes == 0 || start.len() == SAMPLE_BYTES => start.len(),
            // The incomplete line at the end may be all that shows that binary data are not rows.
            Some(end) if end + 1 < start.len() && is_binary(&start) => continue,
            Some(end) if is_pipe && end >= MARK_BYTES_MAX as usize => end + 1,
            Some(_) | None => continue,
        };
        return Ok((start, sample_bytes));
    }
}

/// Checks that an input is text, by its [sample](read_sample) after decoding.
///
/// Text has no zero bytes, except in lines of key, tab and value, as `range` prints them. An archive of such lines
/// differs from them only by its first key, which may [look binary](looks_binary) only if `format` is given.
pub fn check_is_text(sample: &[u8], format: Option<Format>) -> Result<(), String> {
    if redis::is_rdb(sample) {
        return Err("this is an RDB file of Redis; load it with `shkv migrate from FILE`".into());
    }
    let is_row = |line: &[u8]| match line.ends_with(b"\n") {
        true => line.contains(&b'\t') || line.trim_ascii().is_empty(),
        false => sample.len() == SAMPLE_BYTES, // the line continues after the sample
    };
    let are_rows = sample.split_inclusive(|byte| *byte == b'\n').all(is_row);
    let first_line = sample.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if is_binary(sample) && (!are_rows || looks_binary(first_line) && format != Some(Format::Tsv)) {
        return Err("the input is not text; unpack it or save it as UTF-8. Only gzip, and UTF-16 with a byte-order \
                    mark, are converted. For rows with zero bytes in their keys, use --format tsv"
            .into());
    }
    Ok(())
}

fn is_binary(sample: &[u8]) -> bool {
    // A short input may lack a zero byte by chance. Text in a single-byte encoding has none of these control bytes.
    sample.contains(&0)
        || sample.iter().any(|byte| (2..=8).contains(byte))
            && str::from_utf8(sample).is_err_and(|error| error.error_len().is_some())
}

/// Reads as much of an input as shows its format.
pub fn read_head(reader: &mut impl BufRead) -> io::Result<Vec<u8>> {
    // Whole lines, because a single read may return too little. Blank lines and a lone `[` show nothing.
    let mut head = Vec::new();
    while (head.len() as u64) < HEAD_BYTES_MAX
        && matches!(head.trim_ascii(), b"" | b"[")
        && reader.take(HEAD_BYTES_MAX).read_until(b'\n', &mut head)? > 0
    {}
    let is_open_object = head.trim_ascii_start().starts_with(b"{")
        && serde_json::from_slice::<IgnoredAny>(&head).is_err_and(|error| error.is_eof());
    if is_open_object {
        reader.take(HEAD_BYTES_MAX).read_to_end(&mut head)?;
    }
    Ok(head)
}

/// Collects the names of an object's fields.
struct FieldNames<'a>(&'a mut Vec<String>);

impl<'de> Visitor<'de> for FieldNames<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key()? {
            self.0.push(name);
            fields.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

impl InputFormat {
    /// Returns the format of the input that starts with `head`.
    pub fn of(head: &[u8], args: &Load) -> Self {
        let mut fields = Vec::new();
        // The head may end within the object.
        let _ = serde_json::Deserializer::from_slice(head).deserialize_map(FieldNames(&mut fields));
        let has = |names: &[&str]| fields.iter().any(|field| names.contains(&field.as_str()));
        let start: Vec<u8> = head.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).take(2).collect();
        let is_array = start == b"[]" || start == b"[{";
        let may_be_json = !args.table.no_header && args.table.delimiter.is_none();
        match csv_format::export_delimiter(head) {
            _ if args.format.is_some() => Self::Lines,
            _ if args.table.key.is_some() && may_be_json && (is_array || !fields.is_empty()) => Self::JsonRecords,
            Some(delimiter) if fields.is_empty() && !is_array => Self::CsvExport(delimiter),
            _ if args.table.key.is_some() => Self::Csv,
            _ if has(&ROW_FIELDS) => Self::Lines,
            _ if has(&["kvs", "header"]) => Self::EtcdDump,
            _ if is_array || has(&["rows"]) => Self::JsonArray,
            _ => Self::Lines,
        }
    }

    /// Returns the input as lines of rows.
    pub fn lines(
        self,
        text: Box<dyn BufRead + Send>,
        is_pipe: bool,
        table: Table,
        warnings: Warnings,
    ) -> io::Result<Box<dyn BufRead + Send>> {
        if self == Self::Lines {
            return Ok(text);
        }
        let converted = ConvertedLines::new(move |out| {
            out.flushes_lines = is_pipe;
            match self {
                Self::Lines => Ok(()),
                Self::CsvExport(delimiter) => csv_export::write(text, delimiter, &table, out, &warnings),
                Self::Csv => csv::write(text, &table, out),
                Self::JsonRecords => json_records::write(text, &table, out),
                Self::EtcdDump => etcd::write(text, out, &warnings),
                Self::JsonArray => json_array::write(text, out, &warnings),
            }
        });
        Ok(Box::new(BufReader::new(converted?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser;

    fn format_of(text: &str, options: &[&str]) -> InputFormat {
        let Command::Load(args) = Cli::parse_from([&["shkv", "load", "-"], options].concat()).command else { panic!() };
        InputFormat::of(&read_head(&mut text.as_bytes()).unwrap(), &args)
    }

    #[test]
    fn binary_pipe_is_refused_although_its_lines_have_tabs() {
        let check = |input: &[u8]| {
            let (start, sample_bytes) = read_sample(&mut &*input, true).unwrap();
            check_is_text(&start[..sample_bytes], None)
        };
        assert!(check(b"\x91\x00a\tb\n\x92\tc").is_err());
        assert!(check(b"\x28\xb5\x2f\xfd\x00a\tb\n").is_err());
        assert!(check(b"\x91\x00a\tb\n").is_ok() && check(b"key\tb\nc").is_ok());
    }

    #[test]
    fn order_of_fields_does_not_matter() {
        let long = format!(r#"{{"count":9,"kvs":[{}"#, r#"{"key":"YQ=="},"#.repeat(20_000));
        for (text, expected) in [
            (r#"{"header":{},"kvs":[]}"#, InputFormat::EtcdDump),
            ("{\n  \"count\": 1,\n  \"header\": {},\n  \"kvs\": []\n}\n", InputFormat::EtcdDump),
            (&long, InputFormat::EtcdDump),
            (r#"{"count":0,"more":false,"rows":[]}"#, InputFormat::JsonArray),
            ("\n[\n  {\n", InputFormat::JsonArray),
            (r#"{"header":"x","rows":[1],"key":"a","value":"b"}"#, InputFormat::Lines),
            (r#"{"key":"a","value":",shkv_key,shkv_value,"}"#, InputFormat::Lines),
            ("{user}.name\tAna\n", InputFormat::Lines),
            (",shkv_value,shkv_key\n", InputFormat::CsvExport(b',')),
        ] {
            assert_eq!(format_of(text, &[]), expected, "{text:.80}");
        }
    }

    #[test]
    fn key_option_reads_csv_or_records() {
        for text in [r#"[{"id":1}]"#, "{\"id\":1}\n", "{\n \"id\": 1\n}\n", "[]"] {
            assert_eq!(format_of(text, &["--key", "id"]), InputFormat::JsonRecords, "{text}");
        }
        assert_eq!(format_of("[id],name\n", &["--key", "1"]), InputFormat::Csv);
        assert_eq!(format_of("{\"a\":1};k\n", &["--key", "2", "--value", "1", "--no-header"]), InputFormat::Csv);
    }
}
