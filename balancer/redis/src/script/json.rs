//! The `cjson` library. It does not use serde_json, because Lua strings need not be UTF-8, and pass through unchanged.

use super::native::{Call, DEPTH_MAX, Native, array_shape, as_number};
use mlua::{Error, FromLua, Result, Table, Value};
use std::io::Write;

/// The functions. `sandbox.lua` passes the settings that a script has changed as the second argument.
pub(super) const FUNCTIONS: [(&str, Native); 2] = [("encode", encode), ("decode", decode)];

/// Returns a setting, if the script has changed it.
fn setting<T: FromLua>(call: &Call<'_>, name: &str) -> Result<Option<T>> {
    call.inspect(2, |settings| settings.as_table().map_or(Ok(None), |settings| settings.raw_get(name)))?
}

fn depth_max(call: &Call<'_>, name: &str) -> Result<usize> {
    Ok(setting(call, name)?.map_or(DEPTH_MAX, |depth: usize| depth.min(DEPTH_MAX)))
}

fn encode(call: &Call<'_>) -> Result<Value> {
    let mut encoder = Encoder {
        call,
        out: Vec::with_capacity(256),
        depth_max: depth_max(call, "encode_max_depth")?,
        digits: setting(call, "encode_number_precision")?.unwrap_or(14).clamp(1, 17),
        allows_invalid_numbers: setting(call, "encode_invalid_numbers")?.unwrap_or(false),
        allows_sparse_arrays: setting(call, "encode_sparse_array")?.unwrap_or(false),
    };
    call.inspect(1, |value| encoder.value(value, 1))??;
    call.new_string(&encoder.out)
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    out: Vec<u8>,
    depth_max: usize,
    /// Significant digits of numbers.
    digits: usize,
    allows_invalid_numbers: bool,
    /// Whether an array with many holes becomes an object instead of an error.
    allows_sparse_arrays: bool,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.charge_output(self.out.len())?;
        if let Some(number) = as_number(value) {
            return self.number(number);
        }
        match value {
            Value::Nil | Value::LightUserData(_) => self.out.extend(b"null"),
            Value::Boolean(is) => self.out.extend(if *is { "true" } else { "false" }.bytes()),
            Value::String(string) => self.string(&string.as_bytes())?,
            Value::Table(_) if depth > self.depth_max => {
                return Err(Error::runtime(format_args!("Cannot serialise, excessive nesting ({depth})")));
            }
            Value::Table(table) => match array_shape(self.call, table)? {
                Some((entries, last @ 1..)) if last <= 10 || last <= 2 * entries => self.array(table, last, depth)?,
                Some((1.., _)) if !self.allows_sparse_arrays => {
                    return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
                }
                _ => self.object(table, depth)?,
            },
            _ => {
                return Err(Error::runtime(format_args!("Cannot serialise {}: type not supported", value.type_name())));
            }
        }
        Ok(())
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        for position in 1..=length {
            self.out.push(if position == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(position)?, depth + 1)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b'{');
        let start = self.out.len();
        table.for_each(|key: Value, value: Value| {
            if self.out.len() > start {
                self.out.push(b',');
            }
            if let Value::String(key) = &key {
                self.string(&key.as_bytes())?;
            } else if let Some(key) = as_number(&key) {
                self.out.push(b'"');
                self.number(key)?;
                self.out.push(b'"');
            } else {
                let kind = key.type_name();
                return Err(Error::runtime(format_args!(
                    "Cannot serialise {kind}: table key must be a number or string"
                )));
            }
            self.out.push(b':');
            self.value(&value, depth + 1)
        })?;
        self.out.push(b'}');
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() && !self.allows_invalid_numbers {
            return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
        }
        if number.to_bits() != (-0.0_f64).to_bits()
            && number.fract() == 0.0
            && number.abs() < 10_f64.powi(self.digits as i32)
        {
            write!(self.out, "{}", number as i64)?;
        } else {
            self.out.extend(format_significant(number, self.digits).bytes());
        }
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<()> {
        self.call.meter.charge(self.call.lua, bytes.len() as u64 / 4)?;
        self.out.push(b'"');
        for &byte in bytes {
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                8 => self.out.extend(b"\\b"),
                12 => self.out.extend(b"\\f"),
                b'\t' => self.out.extend(b"\\t"),
                b'\n' => self.out.extend(b"\\n"),
                b'\r' => self.out.extend(b"\\r"),
                ..32 | 127 => {
                    self.call.charge_output(self.out.len())?;
                    self.out.extend(format!("\\u{byte:04x}").bytes());
                }
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}

/// Formats a number like `%.{digits}g` in C.
fn format_significant(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.0$e}", digits - 1);
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific.to_lowercase() };
    let exponent: i32 = exponent.parse().expect("Rust formats the exponent as an integer");
    let trimmed = |text: &str| {
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }.to_owned()
    };
    if (-4..digits as i32).contains(&exponent) {
        trimmed(&format!("{number:.0$}", (digits as i32 - 1 - exponent) as usize))
    } else {
        format!("{}e{exponent:+03}", trimmed(mantissa))
    }
}

fn decode(call: &Call<'_>) -> Result<Value> {
    let text = call.string(1)?;
    let depth_max = depth_max(call, "decode_max_depth")?;
    let mut decoder = Decoder { call, text: &text.as_bytes(), at: 0, depth_max };
    let value = decoder.value(1)?;
    if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    text: &'a [u8],
    /// At most the length of `text`.
    at: usize,
    depth_max: usize,
}

impl Decoder<'_> {
    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.at += self.text[self.at..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.text.get(self.at).copied()
    }

    /// Skips white space, and then `token` if it is next.
    fn accept(&mut self, token: &[u8]) -> bool {
        let is_next = self.peek().is_some() && self.text[self.at..].starts_with(token);
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    fn expected(&self, what: &str) -> Error {
        let found = if self.at == self.text.len() { "T_END" } else { "invalid token" };
        Error::runtime(format_args!("Expected {what} but found {found} at character {}", self.at + 1))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.meter.charge_value(self.call.lua, 0)?;
        match self.peek() {
            Some(b'[' | b'{') if depth > self.depth_max => Err(Error::runtime(format_args!(
                "Found too many nested data structures ({depth}) at character {}",
                self.at + 1
            ))),
            Some(b'[') => self.table(b"]", depth),
            Some(b'{') => self.table(b"}", depth),
            Some(b'"') => self.string(),
            _ if self.accept(b"null") => Ok(Value::NULL),
            _ if self.accept(b"true") => Ok(Value::Boolean(true)),
            _ if self.accept(b"false") => Ok(Value::Boolean(false)),
            _ => self.number(),
        }
    }

    /// Reads an array or an object, depending on the bracket that ends it.
    fn table(&mut self, end: &[u8], depth: usize) -> Result<Value> {
        self.at += 1;
        let table = self.call.lua.create_table()?;
        let mut count = 0;
        while !self.accept(end) {
            if count > 0 && !self.accept(b",") {
                return Err(self.expected(if end == b"]" { "comma or array end" } else { "comma or object end" }));
            }
            count += 1;
            let key = if end == b"]" { Value::Integer(count) } else { self.key()? };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        if self.peek() != Some(b'"') {
            return Err(self.expected("object key string"));
        }
        let key = self.string()?;
        if self.accept(b":") { Ok(key) } else { Err(self.expected("colon")) }
    }

    /// Reads a number. Like cjson, accepts `NaN` and `Infinity`, which Python writes.
    fn number(&mut self) -> Result<Value> {
        let rest = &self.text[self.at..];
        let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let number = str::from_utf8(&rest[..length]).ok().and_then(|text| text.parse().ok());
        let number = number.ok_or_else(|| self.expected("value"))?;
        self.at += length;
        Ok(Value::Number(number))
    }

    fn string(&mut self) -> Result<Value> {
        let rest = &self.text[self.at + 1..];
        let plain = &rest[..memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len())];
        self.at += 1 + plain.len();
        if self.text.get(self.at) == Some(&b'"') {
            self.at += 1;
            return self.call.new_string(plain);
        }
        let mut bytes = plain.to_vec();
        loop {
            let (byte, length) = match self.text[self.at..] {
                [b'"', ..] => break,
                [b'\\', b'u', ..] => {
                    let letter = self.unicode_escape().ok_or_else(|| self.expected("unicode escape code"))?;
                    bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes());
                    continue;
                }
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (byte, 2),
                [b'\\', b'b', ..] => (8, 2),
                [b'\\', b'f', ..] => (12, 2),
                [b'\\', b't', ..] => (b'\t', 2),
                [b'\\', b'n', ..] => (b'\n', 2),
                [b'\\', b'r', ..] => (b'\r', 2),
                [] | [b'\\', ..] => return Err(self.expected("the end of the string")),
                [byte, ..] => (byte, 1),
            };
            bytes.push(byte);
            self.at += length;
        }
        self.at += 1;
        self.call.new_string(&bytes)
    }

    /// Reads one `\uXXXX`, or two that form a surrogate pair.
    fn unicode_escape(&mut self) -> Option<char> {
        let unit = |at: usize| {
            let digits = self.text.get(at..at + 6)?.strip_prefix(b"\\u")?;
            digits.iter().try_fold(0, |unit: u16, &digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
        };
        let letter = char::decode_utf16([unit(self.at)?].into_iter().chain(unit(self.at + 6))).next()?.ok()?;
        self.at += 6 * letter.len_utf16();
        Some(letter)
    }
}
