//! Dumps of etcd: the output of `etcdctl get --prefix "" -w json`, an object whose array `kvs` is parsed as a stream.

use super::{Out, Warnings, write_row};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::fmt;
use std::io::Read;

#[derive(Deserialize)]
struct Pair {
    key: String,
    /// etcd omits empty values.
    #[serde(default)]
    value: String,
    #[serde(default)]
    lease: Value,
}

/// Converts a dump to JSON rows, one per line.
///
/// # Errors
/// The dump is malformed or incomplete, or reading or writing fails.
pub fn write(text: impl Read, out: &mut Out, warnings: &Warnings) -> Result<(), String> {
    let mut leases = 0_u64;
    let mut text = serde_json::Deserializer::from_reader(text);
    let read = Dump { out, leases: &mut leases }.deserialize(&mut text).and_then(|()| text.end());
    if leases > 0 {
        warnings.add(format!("{leases} rows had a lease in etcd; here they do not expire"));
    }
    read.map_err(|error| format!("the dump of etcd is incomplete or malformed: {error}"))
}

struct Dump<'a> {
    out: &'a mut Out,
    leases: &'a mut u64,
}

impl<'de> DeserializeSeed<'de> for Dump<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Dump<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with kvs")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut has_more = false;
        while let Some(name) = map.next_key::<String>()? {
            if name == "kvs" {
                map.next_value_seed(Pairs { out: &mut *self.out, leases: &mut *self.leases })?;
            } else if name == "more" {
                has_more = map.next_value()?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        if has_more {
            return Err(A::Error::custom("it says that etcd has more rows; dump them again without --limit"));
        }
        Ok(())
    }
}

struct Pairs<'a> {
    out: &'a mut Out,
    leases: &'a mut u64,
}

impl<'de> DeserializeSeed<'de> for Pairs<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Pairs<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys with their values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<(), A::Error> {
        while let Some(Pair { key, value, lease }) = all.next_element()? {
            let bytes = |text: &str| BASE64.decode(text).map_err(A::Error::custom);
            write_row(self.out, &bytes(&key)?, &bytes(&value)?, None).map_err(A::Error::custom)?;
            // The JSON gateway of etcd writes 64-bit integers as strings.
            *self.leases += u64::from(!matches!(lease.to_string().trim_matches('"'), "null" | "0"));
        }
        Ok(())
    }
}
