//! Converts JSON with an array of rows, which is parsed as a stream: a plain array, an export of Consul, the output of
//! `range --output json`, and a list of the HTTP API.

use super::{Out, Warnings, write_row};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use std::fmt;
use std::io::{Read, Write};

/// A row of `consul kv export`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConsulRow {
    key: String,
    flags: u64,
    /// In base64.
    value: String,
}

/// Writes each row of the array as one line.
///
/// # Errors
/// The input is malformed or incomplete, or reading or writing fails.
pub fn write(text: impl Read, out: &mut Out, warnings: &Warnings) -> Result<(), String> {
    let mut rows = ArrayRows { out, with_flags: 0, is_partial: false };
    let mut text = serde_json::Deserializer::from_reader(text);
    let read = (&mut rows).deserialize(&mut text).and_then(|()| text.end());
    if rows.with_flags > 0 {
        warnings.add(format!("{} rows had flags in Consul; the flags are not loaded", rows.with_flags));
    }
    read.map_err(|error| format!("the JSON is incomplete or malformed: {error}"))?;
    if rows.is_partial {
        return Err("the export says that it is incomplete: export the rows again without a limit".into());
    }
    Ok(())
}

struct ArrayRows<'a> {
    out: &'a mut Out,
    with_flags: u64,
    /// Whether the input states that more rows exist.
    is_partial: bool,
}

impl<'de> DeserializeSeed<'de> for &mut ArrayRows<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut ArrayRows<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of rows")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if name == "rows" {
                map.next_value_seed(&mut *self)?;
                continue;
            }
            let value: Value = map.next_value()?;
            self.is_partial |= (name == "more" && value == true) || (name == "cursor" && value.is_string());
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<(), A::Error> {
        while let Some(row) = all.next_element::<Box<RawValue>>()? {
            if let Ok(ConsulRow { key, flags, value }) = serde_json::from_str(row.get()) {
                let invalid = |_| A::Error::custom(format!("{key:?} has flags as in Consul, but no value in base64"));
                let value = BASE64.decode(value).map_err(invalid)?;
                write_row(&mut *self.out, key.as_bytes(), &value, None).map_err(A::Error::custom)?;
                self.with_flags += u64::from(flags != 0);
                continue;
            }
            // In JSON, line breaks and the indentation after them are never part of a string.
            let line: String = row.get().split(['\n', '\r']).map(str::trim_ascii_start).collect();
            writeln!(self.out, "{line}").map_err(A::Error::custom)?;
        }
        Ok(())
    }
}
