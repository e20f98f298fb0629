//! Conversions between replies and Lua values. Tables are read without their metatables, so no Lua code runs here.

use super::meter::Meter;
use super::native::{Call, DEPTH_MAX, as_number};
use crate::resp::numbers::{Score, format_float};
use crate::resp::reply::{Protocol, Reply};
use bytes::{Bytes, BytesMut};
use mlua::{IntoLua, Lua, Result, Table, Value};
use std::fmt::Write;

/// Initial size of the buffer that the words of a command share.
const WORDS_BYTES: usize = 128;

/// Converts values for one evaluation.
pub(super) struct Converter<'a> {
    lua: &'a Lua,
    meter: &'a Meter,
    /// The protocol that the script has chosen with `redis.setresp`.
    protocol: Protocol,
}

impl<'a> Converter<'a> {
    pub(super) fn new(lua: &'a Lua, meter: &'a Meter, is_resp3: bool) -> Self {
        Self { lua, meter, protocol: if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 } }
    }

    /// Returns the value of a command's reply.
    pub(super) fn value(&self, reply: &Reply) -> Result<Value> {
        self.meter.charge_value(self.lua, if let Reply::Bulk(bytes) = reply { bytes.len() } else { 0 })?;
        let is_resp3 = self.protocol == Protocol::Resp3;
        match reply {
            Reply::Simple(text) => self.tagged("ok", *text),
            Reply::Status(text) => self.tagged("ok", text.as_str()),
            Reply::Error(text) => self.tagged("err", text.as_str()),
            Reply::Int(number) => Ok(Value::Number(*number as f64)),
            Reply::Bulk(bytes) => self.lua.create_string(bytes).map(Value::String),
            Reply::Null | Reply::NullArray => Ok(if is_resp3 { Value::Nil } else { Value::Boolean(false) }),
            Reply::Bool(is) => Ok(if is_resp3 { Value::Boolean(*is) } else { Value::Number(u8::from(*is).into()) }),
            Reply::Double(score) if is_resp3 => self.tagged("double", score.number()),
            Reply::Double(score) => format_float(score.number()).into_lua(self.lua),
            Reply::Set(members) if is_resp3 => {
                let table = self.lua.create_table()?;
                members.iter().try_for_each(|member| table.raw_set(self.value(member)?, true))?;
                self.tagged("set", table)
            }
            Reply::Map(pairs) | Reply::Keyed(pairs) if is_resp3 => {
                let table = self.lua.create_table()?;
                pairs.iter().try_for_each(|(name, value)| table.raw_set(self.value(name)?, self.value(value)?))?;
                self.tagged("map", table)
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) if !is_resp3 => {
                self.array(pairs.iter().flat_map(|(a, b)| [a, b]).map(|one| self.value(one)))
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Keyed(pairs) => {
                self.array(pairs.iter().map(|(a, b)| self.array([a, b].into_iter().map(|one| self.value(one)))))
            }
            Reply::Array(all) | Reply::Set(all) | Reply::Push(all) => self.array(all.iter().map(|one| self.value(one))),
        }
    }

    /// Returns a table of strings.
    pub(super) fn strings(&self, all: &[Bytes]) -> Result<Value> {
        self.array(all.iter().map(|bytes| {
            self.meter.charge_value(self.lua, bytes.len())?;
            self.lua.create_string(bytes).map(Value::String)
        }))
    }

    fn array(&self, values: impl Iterator<Item = Result<Value>>) -> Result<Value> {
        let table = self.lua.create_table_with_capacity(values.size_hint().0, 0)?;
        (1..).zip(values).try_for_each(|(position, value)| table.raw_seti(position, value?))?;
        Ok(Value::Table(table))
    }

    fn tagged(&self, tag: &str, value: impl IntoLua) -> Result<Value> {
        self.lua.create_table_from([(tag, value)]).map(Value::Table)
    }

    /// Returns the reply for the result of a script.
    pub(super) fn reply(&self, value: &Value, depth: usize) -> Result<Reply> {
        self.count(if let Value::String(string) = value { string.as_bytes().len() } else { 0 })?;
        Ok(match value {
            Value::String(string) => Reply::Bulk(Bytes::copy_from_slice(&string.as_bytes())),
            Value::Boolean(is) if self.protocol == Protocol::Resp3 => Reply::Bool(*is),
            Value::Boolean(true) => Reply::Int(1),
            Value::Table(_) if depth >= DEPTH_MAX => Reply::error("reached lua stack limit"),
            Value::Table(table) => self.table_reply(table, depth + 1)?,
            _ => as_number(value).map_or(Reply::Null, |number| Reply::Int(number as i64)),
        })
    }

    /// Counts a part of the reply. A table that is referenced many times is copied as often.
    fn count(&self, bytes: usize) -> Result<()> {
        self.meter.retain(self.lua, size_of::<Reply>() + bytes)
    }

    /// Returns a field that is a string as one line of text.
    fn line(&self, table: &Table, name: &str) -> Result<Option<String>> {
        let Value::String(text) = table.raw_get(name)? else { return Ok(None) };
        self.count(text.as_bytes().len())?;
        Ok(Some(text.to_string_lossy().replace(['\r', '\n'], " ")))
    }

    fn table_reply(&self, table: &Table, depth: usize) -> Result<Reply> {
        if let Some(text) = self.line(table, "err")? {
            return Ok(Reply::Error(text.strip_prefix('-').unwrap_or(&text).to_owned()));
        }
        if let Some(text) = self.line(table, "ok")? {
            return Ok(Reply::Status(text));
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return Ok(if number.is_nan() { Reply::text("nan") } else { Reply::Double(Score::new(number)) });
        }
        if let Some(text) = self.line(table, "big_number")? {
            return Ok(Reply::Bulk(text.into()));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")? {
            return self.reply(&verbatim.raw_get("string")?, depth);
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let pair = |(name, value)| Ok((self.reply(&name, depth)?, self.reply(&value, depth)?));
            return map.pairs().map(|entry| pair(entry?)).collect::<Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|entry| self.reply(&entry?.0, depth));
            return members.collect::<Result<_>>().map(Reply::Set);
        }
        table.sequence_values().map(|value| self.reply(&value?, depth)).collect::<Result<_>>().map(Reply::Array)
    }
}

/// Returns the words of the command that `redis.call` is called with, or the error for it.
pub(super) fn command_words(call: &Call<'_>) -> Result<std::result::Result<Vec<Bytes>, Reply>> {
    let mut words = Vec::with_capacity(call.count);
    let mut buffer = BytesMut::with_capacity(WORDS_BYTES);
    for position in 1..=call.count {
        let append = |value: &Value| match (value, as_number(value)) {
            (Value::String(string), _) => {
                buffer.extend_from_slice(&string.as_bytes());
                Some(())
            }
            // Commands that expect an integer would refuse `-0` and `1e+18`.
            (_, Some(number)) if number.fract() == 0.0 && number.abs() < i64::MAX as f64 => {
                write!(buffer, "{}", number as i64).ok()
            }
            (_, Some(number)) => buffer.write_str(&format_float(number)).ok(),
            _ => None,
        };
        if call.inspect(position, append)?.is_none() {
            return Ok(Err(Reply::error("Lua redis lib command arguments must be strings or integers")));
        }
        // The rows keep what a command writes.
        call.meter.retain(call.lua, buffer.len())?;
        words.push(buffer.split().freeze());
    }
    if words.is_empty() {
        return Ok(Err(Reply::error("Please specify at least one argument for this redis lib call")));
    }
    Ok(Ok(words))
}
