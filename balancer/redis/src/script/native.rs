//! The arguments and results of library functions that are written in Rust.
//!
//! Long lists of values cross the boundary in a table, because mlua panics if Rust holds about 8,000 Lua values.

use super::meter::Meter;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use std::fmt::Display;

/// Maximum depth of nested tables in replies, JSON and MessagePack. They are converted recursively.
pub(super) const DEPTH_MAX: usize = 128;

/// Maximum number of arguments that are passed without a table.
pub(super) const DIRECT_ARGUMENTS_MAX: usize = 64;

/// A library function.
pub(super) type Native = fn(&Call<'_>) -> Result<Value>;

/// A call of a library function.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) meter: &'a Meter,
    pub(super) name: &'a str,
    /// The arguments; if there are more than [`DIRECT_ARGUMENTS_MAX`], a table with them.
    pub(super) arguments: MultiValue,
    pub(super) count: usize,
}

impl Call<'_> {
    /// Calls `function`, and returns its result or the text of its error. Scripts expect errors to be strings, but mlua raises userdata.
    pub(super) fn run(
        &self,
        function: impl FnOnce(&Self) -> Result<Value>,
    ) -> Result<(Value, Option<mlua::LuaString>)> {
        self.meter.enforce_memory(self.lua, false)?;
        let result = self.meter.charge_value(self.lua, 0).and_then(|()| function(self));
        let result = match result {
            Ok(value) => (value, None),
            Err(Error::RuntimeError(text)) => (Value::Nil, Some(self.lua.create_string(text)?)),
            Err(error) => (Value::Nil, Some(self.lua.create_string(error.to_string())?)),
        };
        self.meter.enforce_memory(self.lua, true)?;
        Ok(result)
    }

    /// Returns the argument at `position`, which starts at 1; nil if it is missing.
    pub(super) fn value(&self, position: usize) -> Result<Value> {
        self.inspect(position, Value::clone)
    }

    /// Like [`Call::value`], without a copy.
    pub(super) fn inspect<T>(&self, position: usize, inspect: impl FnOnce(&Value) -> T) -> Result<T> {
        match self.arguments.front() {
            Some(Value::Table(all)) if self.count > DIRECT_ARGUMENTS_MAX => Ok(inspect(&all.raw_get(position)?)),
            _ => Ok(inspect(self.arguments.get(position - 1).unwrap_or(&Value::Nil))),
        }
    }

    /// Returns an argument that is a number, or a string with a number.
    pub(super) fn number(&self, position: usize) -> Result<f64> {
        self.lua.coerce_number(self.value(position)?)?.ok_or_else(|| self.bad_argument(position, "number expected"))
    }

    /// Returns an argument that is a number, or `default` for nil.
    pub(super) fn number_or(&self, position: usize, default: f64) -> Result<f64> {
        if self.value(position)?.is_nil() { Ok(default) } else { self.number(position) }
    }

    /// Returns an argument that is a string or a number, and counts the work of reading it.
    pub(super) fn string(&self, position: usize) -> Result<mlua::LuaString> {
        let string = self.lua.coerce_string(self.value(position)?)?;
        let string = string.ok_or_else(|| self.bad_argument(position, "string expected"))?;
        self.meter.charge_value(self.lua, string.as_bytes().len())?;
        Ok(string)
    }

    pub(super) fn bad_argument(&self, position: usize, reason: impl Display) -> Error {
        Error::runtime(format_args!("bad argument #{position} to '{}' ({reason})", self.name))
    }

    /// Creates a Lua string.
    pub(super) fn new_string(&self, bytes: &[u8]) -> Result<Value> {
        self.meter.charge_value(self.lua, bytes.len())?;
        self.lua.create_string(bytes).map(Value::String)
    }

    /// Counts one more value of an output that has grown to `bytes`.
    pub(super) fn charge_output(&self, bytes: usize) -> Result<()> {
        self.meter.charge_value(self.lua, 0)?;
        self.meter.check_memory(self.lua, bytes)
    }
}

/// The results of a function that returns several. Its wrapper in `sandbox.lua` unpacks them.
pub(super) struct Results {
    table: Table,
    count: usize,
}

impl Results {
    pub(super) fn new(lua: &Lua) -> Result<Self> {
        Ok(Self { table: lua.create_table()?, count: 0 })
    }

    pub(super) fn push(&mut self, value: Value) -> Result<()> {
        self.count += 1;
        self.set(self.count, value)
    }

    /// Replaces the result at `position`, which starts at 1.
    pub(super) fn set(&self, position: usize, value: Value) -> Result<()> {
        self.table.raw_set(position, value)
    }

    pub(super) fn finish(self) -> Result<Value> {
        self.table.raw_set("n", self.count)?;
        Ok(Value::Table(self.table))
    }
}

/// Returns the value if it is a number. Lua 5.1 has one type of numbers, but mlua presents whole numbers as integers.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the number of entries and the largest key, if all keys of the table are positive integers.
pub(super) fn array_shape(call: &Call<'_>, table: &Table) -> Result<Option<(usize, usize)>> {
    let (mut entries, mut last) = (0, 0);
    for entry in table.pairs::<Value, Value>() {
        call.meter.charge_value(call.lua, 0)?;
        let Value::Integer(key @ 1..) = entry?.0 else { return Ok(None) };
        entries += 1;
        last = last.max(key as usize);
    }
    Ok(Some((entries, last)))
}
