//! The JSON mapping of protocol buffers, as etcd's gateway uses it: 64-bit numbers are strings, bytes are base64,
//! enums are names, and fields with default values are omitted. Pure.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use serde_json::Value;

/// A message, or the type of a field. `names` are the names of an enum's values.
pub(crate) trait Json: Default + PartialEq + Sized {
    /// Appends the JSON text.
    fn write(&self, names: &[&str], out: &mut String);

    /// Converts a JSON value that is not null. The error names the expected type.
    fn read(value: &Value, names: &[&str]) -> Result<Self, String>;
}

/// Appends a field to an object that is being written, unless it has its default value.
pub(crate) fn write_field<T: Json>(name: &str, value: &T, names: &[&str], out: &mut String) {
    if *value != T::default() {
        out.extend([if out.ends_with('{') { "\"" } else { ",\"" }, name, "\":"]);
        value.write(names, out);
    }
}

/// Reads a field of an object by its name, or by that name in lower camel case.
pub(crate) fn read_field<T: Json>(object: &Value, name: &str, names: &[&str]) -> Result<T, String> {
    let object = object.as_object().ok_or("expected an object")?;
    let camel_case = || {
        let mut words = name.split('_');
        let first = words.next().unwrap_or_default().to_owned();
        words.fold(first, |text, word| text + &word[..1].to_uppercase() + &word[1..])
    };
    match object.get(name).or_else(|| object.get(&camel_case())) {
        None | Some(Value::Null) => Ok(T::default()),
        Some(value) => T::read(value, names).map_err(|error| format!("{name}: {error}")),
    }
}

impl Json for bool {
    fn write(&self, _: &[&str], out: &mut String) {
        out.push_str(if *self { "true" } else { "false" });
    }

    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        value.as_bool().ok_or_else(|| "expected true or false".into())
    }
}

macro_rules! integers {
    ($($type:ty)*) => {$(
        impl Json for $type {
            fn write(&self, _: &[&str], out: &mut String) {
                out.extend(["\"", &self.to_string(), "\""]);
            }

            fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
                let number = value.as_str().map_or_else(|| value.to_string().parse(), str::parse);
                number.map_err(|_| "expected an integer of 64 bits".into())
            }
        }
    )*};
}

integers!(i64 u64);

/// An enum.
impl Json for i32 {
    fn write(&self, names: &[&str], out: &mut String) {
        out.extend(["\"", names.get(*self as usize).unwrap_or(&""), "\""]);
    }

    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        let is_given = |number: &usize| *value == names[*number] || *value == *number;
        let number = (0..names.len()).find(is_given).ok_or_else(|| format!("expected one of {}", names.join(", ")))?;
        Ok(number as Self)
    }
}

impl Json for String {
    fn write(&self, _: &[&str], out: &mut String) {
        out.push_str(&Value::from(&self[..]).to_string());
    }

    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        value.as_str().map(str::to_owned).ok_or_else(|| "expected a string".into())
    }
}

impl Json for Bytes {
    fn write(&self, _: &[&str], out: &mut String) {
        out.push('"');
        STANDARD.encode_string(self, out);
        out.push('"');
    }

    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        // Like etcd, accepts the alphabet for URLs, missing padding, and the line breaks that `base64` prints.
        let normalize = |text: &str| text.replace(['\r', '\n'], "").replace('-', "+").replace('_', "/");
        let decoded =
            value.as_str().and_then(|text| STANDARD_NO_PAD.decode(normalize(text).trim_end_matches('=')).ok());
        decoded.map(Self::from).ok_or_else(|| "expected a string in base64".into())
    }
}

impl<T: Json> Json for Vec<T> {
    fn write(&self, names: &[&str], out: &mut String) {
        out.push('[');
        for (number, item) in self.iter().enumerate() {
            out.push_str(if number == 0 { "" } else { "," });
            item.write(names, out);
        }
        out.push(']');
    }

    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        value.as_array().ok_or("expected an array")?.iter().map(|item| T::read(item, names)).collect()
    }
}

impl<T: Json> Json for Option<T> {
    fn write(&self, names: &[&str], out: &mut String) {
        self.iter().for_each(|value| value.write(names, out));
    }

    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        T::read(value, names).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{Event, KeyValue, RangeRequest};
    use serde_json::json;

    #[test]
    fn numbers_names_and_null_are_read_in_each_form() {
        let value = json!({"key": "YQ==\n", "rangeEnd": "Yg", "limit": "5", "revision": 7, "sort_order": "DESCEND",
                           "sort_target": 2, "keys_only": null});
        let read = RangeRequest::read(&value, &[]).unwrap();
        assert_eq!((&read.key[..], &read.range_end[..], read.limit, read.revision), (&b"a"[..], &b"b"[..], 5, 7));
        assert_eq!((read.sort_order, read.sort_target, read.keys_only), (2, 2, false));
    }

    #[test]
    fn invalid_field_is_named() {
        let error = |value| RangeRequest::read(&value, &[]).unwrap_err();
        assert_eq!(error(json!({"key": "a b"})), "key: expected a string in base64");
        assert_eq!(error(json!({"limit": 1.5})), "limit: expected an integer of 64 bits");
        assert_eq!(error(json!({"sort_order": 3})), "sort_order: expected one of NONE, ASCEND, DESCEND");
        assert_eq!(error(json!([])), "expected an object");
    }

    #[test]
    fn defaults_are_omitted() {
        let kv = KeyValue { key: "a".into(), mod_revision: 3, ..KeyValue::default() };
        let mut out = String::new();
        Event { kind: 1, kv: Some(kv), prev_kv: None }.write(&[], &mut out);
        assert_eq!(out, r#"{"type":"DELETE","kv":{"key":"YQ==","mod_revision":"3"}}"#);
    }
}
