//! Formats and parses rows as lines: JSON, which `range` prints and `load` reads, and tab-separated text. Pure.

use crate::args::Format;
use crate::load::text_input::{TextEncoding, looks_binary};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

/// The fields that shkv prints for a row. Those that `load` does not use are not data of the user.
const OWN_FIELDS: [&str; 11] =
    ["key", "key_b64", "value", "value_b64", "version", "shkv_ttl_ms", "ttl", "found", "consistency", "token", "txn"];
/// Maximum number of ignored fields that a warning names.
const IGNORED_NAMES_MAX: usize = 20;

/// Key, value, and time to live in milliseconds.
pub type Row = (Vec<u8>, Vec<u8>, Option<u64>);

/// A row in JSON output. Keys and values that are not UTF-8 are base64 in separate fields.
#[derive(Debug, Serialize)]
pub struct RowJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    shkv_ttl_ms: Option<u64>,
}

impl RowJson<'_> {
    /// Sets the time to live in milliseconds.
    pub fn expiring_in(mut self, ms: Option<u64>) -> Self {
        self.shkv_ttl_ms = ms;
        self
    }
}

/// A row in JSON input.
#[derive(Debug, Deserialize)]
struct RowInput<'a> {
    #[serde(borrow, default)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    key_b64: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "raw_value")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    value_b64: Option<Cow<'a, str>>,
    #[serde(default)]
    shkv_ttl_ms: Option<u64>,
    /// Same format as in the operations of `/v1/txn`: `"30s"`, or a number of seconds.
    #[serde(borrow, default)]
    ttl: Option<&'a RawValue>,
}

/// The name of a field, which is borrowed unless it has escapes.
#[derive(Debug, Deserialize)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

/// The names of the fields that a load has ignored, up to [`IGNORED_NAMES_MAX`].
#[derive(Clone, Debug, Default)]
pub struct IgnoredFields(BTreeSet<String>);

impl IgnoredFields {
    /// Adds the ignored fields of a row.
    pub fn add(&mut self, names: Vec<String>) {
        for name in names {
            if self.0.len() < IGNORED_NAMES_MAX {
                self.0.insert(name);
            }
        }
    }

    /// Returns the warning about them, if there are any.
    pub fn warning(&self) -> Option<String> {
        let names: Vec<String> = self.0.iter().map(|name| format!("{name:?}")).collect();
        let text = format!("only key, value and expiry are loaded, not the fields {}", names.join(", "));
        let origin = ENCODING_SYSTEMS.iter().find(|(field, _)| self.0.contains(*field));
        let advice = origin.map_or(String::new(), |(_, system)| {
            format!(
                "; if the rows are from {system}, their base64 was stored as text: load its export unchanged instead"
            )
        });
        (!names.is_empty()).then(|| text + &advice)
    }
}

/// Systems whose exports have values in base64, each with a field of its rows.
const ENCODING_SYSTEMS: [(&str, &str); 3] =
    [("flags", "Consul"), ("create_revision", "etcd"), ("mod_revision", "etcd")];

/// A visitor of a row's fields, which collects the names of ignored ones. Its result is the error message for the first field that must
/// not be ignored.
struct UnknownFields<'a>(&'a mut Vec<String>);

impl<'de> Visitor<'de> for UnknownFields<'_> {
    type Value = Option<String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut refusal = None;
        while let Some(FieldName(name)) = fields.next_key()? {
            // A watch prints "op":"put" with each row.
            let (has_data, is_flag) = match &*name {
                "op" => (fields.next_value::<Option<Value>>()?.is_some_and(|op| op != "put"), false),
                name => {
                    let text = fields.next_value::<&RawValue>()?.get();
                    // A null is no expiry, but as a condition it would mean a missing row.
                    let is_set = text != "null" || name.starts_with("if_");
                    (is_set && !OWN_FIELDS.contains(&name), matches!(text, "true" | "false"))
                }
            };
            if has_data {
                refusal = refusal.or_else(|| field_refusal(&name, is_flag));
                self.0.push(name.into_owned());
            }
        }
        Ok(refusal)
    }
}

/// Returns an error message if an unknown field looks like an expiry or a condition. A flag such as `"expired": false` is no expiry.
fn field_refusal(name: &str, is_flag: bool) -> Option<String> {
    let letters = name.replace(|letter: char| !letter.is_ascii_alphabetic(), "").to_ascii_lowercase();
    if ["ifabsent", "ifpresent", "ifversion", "ifvalue"].iter().any(|condition| letters.starts_with(condition)) {
        return Some(format!(
            "unknown field {name:?}: a row has no condition of its own; use --if-absent or `shkv txn`, or remove it"
        ));
    }
    // In the middle of a name, "ttl" is usually part of another word, such as "settled".
    let is_expiry = ["shkv", "ttl", "pttl", "timetolive"].iter().any(|start| letters.starts_with(start))
        || letters.ends_with("ttl")
        || letters.contains("expir");
    (is_expiry && !is_flag).then(|| format!("unknown field {name:?}: {EXPIRY_ADVICE}"))
}

/// Advice for a field that looks like an expiry, but sets none.
const EXPIRY_ADVICE: &str =
    "write an expiry as \"ttl\": \"30s\" or \"shkv_ttl_ms\": 30000, or remove the field if the row must not expire";

/// Deserializes a value without parsing it. Unlike a missing field, `null` becomes `Some`.
pub fn raw_value<'de, D: Deserializer<'de>>(source: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(source).map(Some)
}

/// Returns a row for JSON output; without a value if only keys are printed.
pub fn row_json<'a>(key: &'a [u8], value: Option<&'a [u8]>, version: u64) -> RowJson<'a> {
    let (key, key_b64) = text_or_base64(key);
    let (value, value_b64) = value.map_or((None, None), text_or_base64);
    RowJson { key, key_b64, value, value_b64, version, shkv_ttl_ms: None }
}

/// Returns the JSON result of reading one of several keys.
pub fn lookup_json(key: &[u8], row: Option<&shkv_client::Row>) -> Value {
    let mut json = match (row, text_or_base64(key)) {
        (Some(row), _) => json!(row_json(&row.key, Some(&row.value), row.version)),
        (None, (Some(text), _)) => json!({ "key": text }),
        (None, (None, base64)) => json!({ "key_b64": base64 }),
    };
    json["found"] = json!(row.is_some());
    json
}

/// Returns the bytes as text if they are UTF-8, otherwise as base64.
fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

/// Detects the format of a file from its first row.
pub fn format_of(line: &[u8]) -> Format {
    if !line.starts_with(QUOTED) && is_json(line) { Format::Jsonl } else { Format::Tsv }
}

/// Returns whether a line starts a JSON object or an array of objects. A key such as `{user1}.name` does not.
fn is_json(line: &[u8]) -> bool {
    let inner = |line: &[u8], mark| {
        line.trim_ascii_start().strip_prefix(&[mark]).map(|inner| inner.trim_ascii_start().first().copied())
    };
    match inner(line, b'{') {
        Some(next) => matches!(next, None | Some(b'"' | b'}')),
        None => matches!(inner(line, b'['), Some(None | Some(b'{'))),
    }
}

/// Prefix of a quoted row: text output has a tab and JSON for a row that cannot be written as key, tab and value. An empty key
/// is invalid, so the leading tab is unambiguous.
const QUOTED: &[u8] = b"\t{";

/// Parses a line without its line ending. Returns `None` for a blank line. Adds the fields that it ignores to `ignored`.
pub fn parse_noting(format: Format, line: &[u8], ignored: &mut Vec<String>) -> Result<Option<Row>, String> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    match (format, line.iter().position(|byte| *byte == b'\t')) {
        (Format::Jsonl, _) => parse_json(line, ignored).map(Some),
        (Format::Tsv, Some(0)) if line.starts_with(QUOTED) => parse_json(line, ignored).map(Some),
        (Format::Tsv, Some(tab)) => Ok(Some((line[..tab].to_vec(), line[tab + 1..].to_vec(), None))),
        (Format::Tsv, None) => Err("no tab between key and value".into()),
    }
}

fn parse_json(line: &[u8], ignored: &mut Vec<String>) -> Result<Row, String> {
    if !line.trim_ascii_start().starts_with(b"{") {
        return Err("not an object in JSON".into()); // serde would also accept an array with the fields in order
    }
    let invalid = |error: serde_json::Error| error.to_string().replace(" at line 1 column ", " at column ");
    let input: RowInput<'_> = serde_json::from_slice(line).map_err(invalid)?;
    if input.key.is_none() && input.key_b64.is_none() {
        return Err(
            "neither key nor key_b64; if these are records, name the field that has the keys: --key FIELD".into()
        );
    }
    let key = decode_field("key", input.key, input.key_b64)?;
    // A second pass, because serde cannot collect the unknown fields of a struct that borrows raw values.
    if let Some(refusal) =
        serde_json::Deserializer::from_slice(line).deserialize_map(UnknownFields(ignored)).map_err(invalid)?
    {
        return Err(refusal);
    }
    let expires_in_ms = match (input.shkv_ttl_ms, input.ttl) {
        (None, None) => None,
        (Some(_), Some(_)) => return Err("both shkv_ttl_ms and ttl; remove one of them".into()),
        (Some(ms), None) => Some(ms),
        (None, Some(ttl)) => Some(ttl_ms(ttl.get())?),
    };
    Ok((key, decode_value("value", input.value, input.value_b64)?, expires_in_ms))
}

fn ttl_ms(json: &str) -> Result<u64, String> {
    let text = json.trim_matches('"');
    let time = text.parse().map(Duration::from_secs).ok().or_else(|| humantime::parse_duration(text).ok());
    let ms = time.filter(|time| !time.is_zero()).and_then(|time| u64::try_from(time.as_millis()).ok());
    ms.ok_or_else(|| format!("invalid ttl {json}: expected for example \"30s\", \"500ms\" or \"12h\""))
}

/// Returns whether `load` parses a line of `key`, tab and `value` as the same row, at any position in a file.
fn fits_a_line(key: &[u8], value: &[u8]) -> bool {
    let line = || [key, b"\t", value].concat();
    let has_separator =
        key.contains(&b'\t') || key.contains(&b'\n') || value.contains(&b'\n') || value.ends_with(b"\r");
    let is_blank = key.trim_ascii().is_empty() && value.trim_ascii().is_empty();
    // As the first line of a file it could be mistaken for another encoding, a file that is not text, or a row in JSON.
    let looks_encoded = TextEncoding::of(key) != TextEncoding::Plain || (key.contains(&0) && looks_binary(&line()));
    let is_json =
        || matches!(key.trim_ascii_start().first(), None | Some(b'{')) && parse_json(&line(), &mut Vec::new()).is_ok();
    let may_be_titles = [key, value].into_iter().any(crate::rows::csv_format::may_have_title);
    let is_other_input = may_be_titles && crate::rows::csv_format::export_delimiter(&line()).is_some();
    !(has_separator || is_blank || looks_encoded || is_other_input || is_json())
}

/// Writes a row as a line of key, tab and value, or only the key. If that would not be parsed as the same row, writes [`QUOTED`]
/// JSON.
pub fn write_line(out: &mut impl Write, key: &[u8], value: Option<&[u8]>, version: u64) -> io::Result<()> {
    let fits_line = match value {
        Some(value) => fits_a_line(key, value),
        None => !key.contains(&b'\n') && !key.starts_with(QUOTED),
    };
    if !fits_line {
        out.write_all(b"\t")?;
        serde_json::to_writer(&mut *out, &row_json(key, value, version))?;
        return out.write_all(b"\n");
    }
    out.write_all(key)?;
    if let Some(value) = value {
        out.write_all(b"\t")?;
        out.write_all(value)?;
    }
    out.write_all(b"\n")
}

/// Advice for text that may be in another encoding.
const CODE_PAGE: &str = "if it is text in another encoding: `iconv -f WINDOWS-1252 -t UTF-8 FILE | shkv load -`";

/// Returns a warning about a row of text that is loaded unchanged, but looks like a mistake.
pub fn warning(key: &[u8], value: &[u8]) -> Option<String> {
    let is_quoted = |bytes: &[u8]| bytes.len() > 1 && bytes.starts_with(b"\"") && bytes.ends_with(b"\"");
    if std::str::from_utf8(key).and_then(|_| std::str::from_utf8(value)).is_err() {
        return Some(format!("not UTF-8, and loaded as it is; {CODE_PAGE}"));
    }
    (is_quoted(key) && is_quoted(value)).then(|| "the quotes around key and value are loaded, too".into())
}

/// Returns the probable format of a file with a malformed line, and how to load it.
pub fn format_advice(line: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(line);
    let jq_advice = |problem: &str, filter: &str| Some(format!("{problem}: `jq -c {filter} FILE | shkv load -`"));
    match text.trim_start().chars().next()? {
        '{' if std::str::from_utf8(line).is_err() => Some(format!("the line is not UTF-8; {CODE_PAGE}")),
        '[' => Some("if this is a JSON array of rows, load it without --format".into()),
        '{' if serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof()) => {
            jq_advice("each object must be on one line; load", ".")
        }
        '{' if text.contains('\t') => Some("if this is key, tab, value, use --format tsv".into()),
        '{' => None,
        _ if !text.contains('\t') && text.contains([',', ';']) => {
            Some("if this is CSV, name the column that has the keys, by its title or number: --key COLUMN".into())
        }
        _ => None,
    }
}

/// Returns the bytes of a field that is given either as text or as base64.
pub fn decode_field(name: &str, text: Option<Cow<'_, str>>, base64: Option<Cow<'_, str>>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_owned().into_bytes()),
        (None, Some(encoded)) => BASE64.decode(encoded.as_bytes()).map_err(|error| format!("{name}_b64: {error}")),
        (None, None) => Err(format!("neither {name} nor {name}_b64")),
        (Some(_), Some(_)) => Err(format!("both {name} and {name}_b64")),
    }
}

/// Returns the bytes of a value: the characters of a string, the source text of other JSON except `null`, or decoded base64.
pub fn decode_value(name: &str, json: Option<&RawValue>, base64: Option<Cow<'_, str>>) -> Result<Vec<u8>, String> {
    let text = match json.map(RawValue::get) {
        Some("null") if base64.is_none() => {
            return Err(format!("{name} is null, which is not a value; the empty value is \"\""));
        }
        None | Some("null") => None,
        Some(text) if text.starts_with('"') => {
            Some(serde_json::from_str(text).map_err(|error| format!("{name}: {error}"))?)
        }
        Some(json) => Some(Cow::Borrowed(json)),
    };
    decode_field(name, text, base64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(format: Format, line: &[u8]) -> Result<Option<Row>, String> {
        parse_noting(format, line, &mut Vec::new())
    }

    #[test]
    fn json_rows_round_trip() {
        let texts: [&[u8]; 7] =
            [b"a", b"tab\tand\nline", "h\u{e9}llo \"quoted\" \u{0}".as_bytes(), &[0xff, 0, 0xfe], b"\\", b"{", b" "];
        for key in texts {
            for value in texts.iter().copied().chain([&b""[..]]) {
                let line = serde_json::to_vec(&row_json(key, Some(value), 7)).unwrap();
                assert!(!line.contains(&b'\n'));
                let read = parse(Format::Jsonl, &line).unwrap().unwrap();
                assert_eq!(read, (key.to_vec(), value.to_vec(), None));
            }
        }
    }

    #[test]
    fn a_row_has_the_documented_form() {
        let line = |key, value| serde_json::to_string(&row_json(key, value, 3)).unwrap();
        assert_eq!(line(b"k", Some(b"v")), r#"{"key":"k","value":"v","version":3}"#);
        assert_eq!(line(b"\xff", Some(b"\xfe")), r#"{"key_b64":"/w==","value_b64":"/g==","version":3}"#);
        assert_eq!(line(b"k", None), r#"{"key":"k","version":3}"#);
    }

    #[test]
    fn malformed_line_error_names_cause() {
        let error = |line: &str| parse(Format::Jsonl, line.as_bytes()).unwrap_err();
        assert!(error(r#"{"key":"a"}"#).contains("neither value"));
        assert!(error(r#"{"key":"a","key_b64":"YQ==","value":"b"}"#).contains("both key"));
        assert!(error(r#"{"key_b64":"?","value":"b"}"#).contains("key_b64"));
        assert!(error(r#"{"key":1,"value":"b"}"#).contains("expected"));
        assert!(!error("nonsense").is_empty());
        assert!(parse(Format::Tsv, b"no tab here").unwrap_err().contains("tab"));
    }

    #[test]
    fn operation_other_than_put_is_reported() {
        for (op, expected) in [("put", &[][..]), ("append", &["op"])] {
            let (line, mut ignored) = (format!(r#"{{"op":"{op}","key":"a","value":"b"}}"#), Vec::new());
            parse_noting(Format::Jsonl, line.as_bytes(), &mut ignored).unwrap();
            assert_eq!(ignored, expected);
        }
    }

    #[test]
    fn json_value_is_stored_verbatim() {
        let value = |json: &str| {
            let line = format!(r#"{{"key":"k","value": {json} }}"#);
            parse(Format::Jsonl, line.as_bytes()).map(|row| String::from_utf8(row.unwrap().1).unwrap())
        };
        let long = "123456789012345678901234567890";
        for json in ["7", "-0.50", "1e400", long, "true", "[1, 2]", r#"{"b": 1, "a":"\u00e9"}"#] {
            assert_eq!(value(json).as_deref(), Ok(json));
        }
        for (json, text) in [(r#""7""#, "7"), (r#""""#, ""), (r#""null""#, "null"), (r#""\u00e9\n""#, "\u{e9}\n")] {
            assert_eq!(value(json).as_deref(), Ok(text));
        }
        assert!(value("null").unwrap_err().contains("value is null"));
        assert!(value(r#""\ud800""#).unwrap_err().contains("value: "));
        let both = br#"{"key":"k","value":null,"value_b64":"/w=="}"#;
        assert_eq!(parse(Format::Jsonl, both).unwrap().unwrap().1, [0xff], "null must be ignored if value_b64 is set");
    }

    #[test]
    fn ttl_parses_in_both_forms() {
        let ttl = |field: &str| {
            let line = format!(r#"{{"key":"k","value":"v",{field}}}"#);
            parse(Format::Jsonl, line.as_bytes()).map(|row| row.unwrap().2)
        };
        assert_eq!(ttl(r#""version":1"#), Ok(None));
        for field in [r#""shkv_ttl_ms":90000"#, r#""ttl":"90s""#, r#""ttl":90"#, r#""ttl":"1m 30s""#] {
            assert_eq!(ttl(field), Ok(Some(90_000)), "{field}");
        }
        for field in [r#""ttl":"soon""#, r#""ttl":0"#, r#""ttl":-1"#, r#""ttl":{}"#] {
            assert!(ttl(field).unwrap_err().contains("invalid ttl"), "{field}");
        }
        let printed = serde_json::to_string(&row_json(b"k", Some(b"v"), 1).expiring_in(Some(5))).unwrap();
        assert_eq!(parse(Format::Jsonl, printed.as_bytes()).unwrap().unwrap().2, Some(5));
    }

    #[test]
    fn load_refuses_a_field_that_would_drop_an_expiry() {
        let load = |fields: &str| parse(Format::Jsonl, format!(r#"{{"key":"k","value":"v",{fields}}}"#).as_bytes());
        for name in ["TTL", "ttl_ms", "ttlSeconds", "shkv_ttl", "shkv_tll_ms", "expires_in_ms", "expiry", "if_version"]
        {
            assert!(load(&format!(r#""{name}":5"#)).unwrap_err().contains(name), "{name}");
        }
        assert!(load(r#""if_version":null"#).unwrap_err().contains("if_version"));
        for fields in [r#""ttl":null"#, r#""shkv_ttl_ms":null"#] {
            assert_eq!(load(fields).unwrap().unwrap().2, None, "{fields}");
        }
        for fields in [r#""ttl":5,"ttl":6"#, r#""ttl":5,"shkv_ttl_ms":6"#] {
            assert!(load(fields).unwrap_err().contains("ttl"), "{fields}");
        }
        // Fields of the output of `get` and `watch`, and of other programs.
        let harmless = r#""found":true,"op":"put","token":"t","expires_in_ms":null,"settled":1,"a\nb":{"ttl":5}"#;
        assert_eq!(load(harmless), Ok(Some((b"k".to_vec(), b"v".to_vec(), None))));
        assert_eq!(load(r#""ttl":5,"shkv_ttl_ms":null"#).unwrap().unwrap().2, Some(5_000));
    }

    #[test]
    fn tsv_value_may_contain_tabs() {
        assert_eq!(parse(Format::Tsv, b"k\tv\tw").unwrap(), Some((b"k".to_vec(), b"v\tw".to_vec(), None)));
        let line = br#"{"version":9,"key":"k","extra":{"a":[1]},"value":"v"}"#;
        assert_eq!(parse(Format::Jsonl, line).unwrap(), Some((b"k".to_vec(), b"v".to_vec(), None)));
        assert_eq!(parse(Format::Jsonl, b"  ").unwrap(), None);
    }

    #[test]
    fn first_line_determines_format() {
        for line in [&b" {\"key\""[..], b"{", b"{ \"", b"\t\t{\"key\"", b"[", b"[{"] {
            assert_eq!(format_of(line), Format::Jsonl, "{line:?}");
        }
        for line in [&b"k\tv"[..], b"{user1}.name\tAna", b"[1]\tv", b"\t{\"key\""] {
            assert_eq!(format_of(line), Format::Tsv, "{line:?}");
        }
    }

    /// Returns a row as `range` prints it.
    fn line(key: &[u8], value: &[u8]) -> Vec<u8> {
        let mut line = Vec::new();
        write_line(&mut line, key, Some(value), 3).unwrap();
        line
    }

    #[test]
    fn printed_rows_parse_to_same_rows() {
        let odd: [&[u8]; 22] = [
            b"a",
            b"a\tb",
            b"\tb",
            b"a\nb",
            b"\n",
            b"a\r",
            b"\ra",
            b" ",
            b"\xff\xfe",
            b"\xef\xbb\xbfa",
            b"\x1f\x8b\x08",
            b"{",
            b"{\"key\":",
            b"\"a\",\"value\":\"b\"}",
            b"{\"key\":\"a\",\"value\":\"b\"}",
            b"\t{\"key\":\"a\",\"value\":\"b\"}",
            b"{user1}.name",
            b"[1]",
            b"\0a\0",
            b"a\0",
            b"PK\x03\x04",
            b"a,b",
        ];
        for key in odd {
            for value in odd.iter().copied().chain([&b""[..]]) {
                let printed = line(key, value);
                let text = printed.strip_suffix(b"\n").unwrap();
                assert!(!text.contains(&b'\n') && !text.ends_with(b"\r"));
                assert_eq!(parse(Format::Tsv, text), Ok(Some((key.to_vec(), value.to_vec(), None))), "{printed:?}");
                assert_eq!(TextEncoding::of(text), TextEncoding::Plain);
                let read_first = parse(format_of(text), text);
                assert!(read_first.is_err() || read_first == parse(Format::Tsv, text), "{printed:?}");
            }
        }
    }

    #[test]
    fn ordinary_rows_are_printed_verbatim() {
        for (key, value) in
            [("k", "v"), ("k", ""), ("{user1}.name", "a\tb"), ("k", "{\"key\":1}"), ("k", " \"q\" \r x")]
        {
            assert_eq!(line(key.as_bytes(), value.as_bytes()), format!("{key}\t{value}\n").as_bytes());
        }
        assert_eq!(line(b"M\xfcller", b"\xff"), b"M\xfcller\t\xff\n");
        assert_eq!(line(b"a\tb", b"c\nd"), b"\t{\"key\":\"a\\tb\",\"value\":\"c\\nd\",\"version\":3}\n");
        let key = |key: &[u8]| {
            let mut line = Vec::new();
            write_line(&mut line, key, None, 3).unwrap();
            line
        };
        assert_eq!(
            (key(b"a\tb"), key(b"a\nb")),
            (b"a\tb\n".to_vec(), b"\t{\"key\":\"a\\nb\",\"version\":3}\n".to_vec())
        );
    }
}
