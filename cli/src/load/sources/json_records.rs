//! Converts JSON records, as applications export them: an array of objects, or one object after another.

use super::{Out, write_row};
use crate::args::Table;
use crate::rows::row_format::decode_value;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;
use std::io::BufRead;

/// Maximum number of fields that an error message names.
const NAMED_FIELDS_MAX: usize = 20;

/// The fields of a record, in their order and with the source text of their values.
struct Record(Vec<(String, Box<RawValue>)>);

/// Writes each record as a line, so that the number of a line is that of its record.
///
/// # Errors
/// The input is malformed, a record lacks a selected field, or reading or writing fails.
pub fn write(text: impl BufRead, table: &Table, out: &mut Out) -> Result<(), String> {
    let mut text = serde_json::Deserializer::from_reader(text);
    let mut records = Records { table, out, refusal: None };
    while text.end().is_err() {
        if let Err(error) = text.deserialize_any(&mut records) {
            return Err(records.refusal.unwrap_or_else(|| format!("the JSON is incomplete or malformed: {error}")));
        }
    }
    Ok(())
}

/// Visits a record, or an array of records.
struct Records<'a> {
    table: &'a Table,
    out: &'a mut Out,
    /// Why a record that is valid JSON cannot be loaded.
    refusal: Option<String>,
}

impl Records<'_> {
    fn add<E: Error>(&mut self, record: &Record) -> Result<(), E> {
        let written = record.row(self.table).and_then(|(key, value)| write_row(self.out, &key, &value, None));
        written.map_err(|text| E::custom(self.refusal.insert(text)))
    }
}

impl<'de> Visitor<'de> for &mut Records<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a record, or an array of records")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<(), A::Error> {
        self.add(&RecordVisitor.visit_map(fields)?)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<(), A::Error> {
        while let Some(record) = all.next_element()? {
            self.add(&record)?;
        }
        Ok(())
    }
}

struct RecordVisitor;

impl<'de> Visitor<'de> for RecordVisitor {
    type Value = Record;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a record: an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Record, A::Error> {
        std::iter::from_fn(|| fields.next_entry().transpose()).collect::<Result<_, _>>().map(Record)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        source.deserialize_map(RecordVisitor)
    }
}

impl Record {
    /// Returns the key and the value.
    fn row(&self, table: &Table) -> Result<(Vec<u8>, Vec<u8>), String> {
        let key_name = table.key.as_deref().ok_or("no field was named for the keys")?;
        let key = self.field(key_name)?;
        if !key.get().starts_with(|first: char| first == '"' || first == '-' || first.is_ascii_digit()) {
            return Err(format!(
                "the field {key_name:?} of the JSON record is {:.40}; expected a string or a number",
                key.get()
            ));
        }
        let value = match &table.value {
            Some(name) => decode_value(&format!("the field {name:?}"), Some(self.field(name)?), None)?,
            None => self.without(key_name).into_bytes(),
        };
        Ok((decode_value(&format!("the field {key_name:?}"), Some(key), None)?, value))
    }

    fn field(&self, wanted: &str) -> Result<&RawValue, String> {
        let mut found = self.0.iter().filter(|(name, _)| name == wanted);
        match (found.next(), found.next()) {
            (Some((_, value)), None) => Ok(value),
            (Some(_), Some(_)) => Err(format!("the JSON record has the field {wanted:?} twice")),
            (None, _) => {
                let names: Vec<String> =
                    self.0.iter().take(NAMED_FIELDS_MAX).map(|(name, _)| format!("{name:?}")).collect();
                Err(format!("the JSON record has no field {wanted:?}; its fields are: {}", names.join(", ")))
            }
        }
    }

    /// Returns the other fields as an object. Numbers keep their digits.
    fn without(&self, omitted: &str) -> String {
        let field = |(name, value): &(String, Box<RawValue>)| {
            // In JSON, line breaks and the indentation after them are never part of a string.
            let value: String = value.get().split(['\n', '\r']).map(str::trim_ascii_start).collect();
            format!("{}:{value}", serde_json::Value::from(name.as_str()))
        };
        let fields: Vec<String> = self.0.iter().filter(|(name, _)| name != omitted).map(field).collect();
        format!("{{{}}}", fields.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::sources::converted_rows;

    fn rows(text: &'static str, value: Option<&str>) -> Result<Vec<String>, String> {
        let table = Table { key: Some("id".into()), value: value.map(str::to_owned), ..Table::default() };
        converted_rows(move |out| write(text.as_bytes(), &table, out))
    }

    #[test]
    fn records_load_in_every_layout() {
        for text in [
            r#"[{"id":1,"z":1.50,"a":[]},{"z":"x","id":"b"}]"#,
            "{\"id\":1,\"z\":1.50,\"a\":[]}\r\n\r\n{\"z\":\"x\",\"id\":\"b\"}\r\n",
            "{\n  \"id\": 1,\n  \"z\": 1.50,\n  \"a\": [\n  ]\n}\n[{\"z\":\"x\",\"id\":\"b\"}]",
        ] {
            assert_eq!(rows(text, None).unwrap(), [r#"1={"z":1.50,"a":[]}"#, r#"b={"z":"x"}"#], "{text}");
            assert_eq!(rows(text, Some("z")).unwrap(), ["1=1.50", "b=x"], "{text}");
        }
        assert_eq!(rows(r#"{"id":12345678901234567890123}"#, None).unwrap(), ["12345678901234567890123={}"]);
    }

    #[test]
    fn unusable_record_is_refused_with_the_cause() {
        for (text, expected) in [
            (r#"{"users":[{"id":1}]}"#, r#"no field "id"; its fields are: "users""#),
            (r#"{"id":null}"#, "is null; expected a string or a number"),
            (r#"{"id":{"$oid":"1"}}"#, "expected a string or a number"),
            (r#"{"id":1,"id":2}"#, "twice"),
            (r#"[{"id":1},7]"#, "expected a record"),
            (r#"[{"id":1},"#, "incomplete"),
            (r#"{"id":1},"#, "malformed"),
        ] {
            let error = rows(text, None).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
