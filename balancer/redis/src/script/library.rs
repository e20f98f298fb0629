//! The `bit` library, the small functions of the `redis` library, and the check of `loadstring`.

use super::native::{Call, Native};
use super::source::{Digest, check_jumps, compile_steps};
use mlua::{Error, Result, Value};

/// The functions of `bit`. They compute with 32 bits, and return signed numbers.
pub(super) const BIT: [(&str, Native); 12] = [
    ("tobit", |call| signed(bits(call, 1)?)),
    ("bnot", |call| signed(!bits(call, 1)?)),
    ("bswap", |call| signed(bits(call, 1)?.swap_bytes())),
    ("band", |call| fold(call, |a, b| a & b)),
    ("bor", |call| fold(call, |a, b| a | b)),
    ("bxor", |call| fold(call, |a, b| a ^ b)),
    ("lshift", |call| signed(bits(call, 1)?.wrapping_shl(bits(call, 2)?))),
    ("rshift", |call| signed(bits(call, 1)?.wrapping_shr(bits(call, 2)?))),
    ("arshift", |call| signed((bits(call, 1)? as i32).wrapping_shr(bits(call, 2)?) as u32)),
    ("rol", |call| signed(bits(call, 1)?.rotate_left(bits(call, 2)?))),
    ("ror", |call| signed(bits(call, 1)?.rotate_right(bits(call, 2)?))),
    ("tohex", to_hex),
];
/// The functions of `redis` that `sandbox.lua` does not define.
pub(super) const REDIS: [(&str, Native); 2] = [("sha1hex", sha1_hex), ("log", log)];
/// The check of the code that `loadstring` compiles.
pub(super) const COMPILER: [(&str, Native); 1] = [("check", check_code)];

/// Maximum length of a message in the log.
const LOG_BYTES_MAX: usize = 1024;

fn check_code(call: &Call<'_>) -> Result<Value> {
    let code = call.string(1)?;
    check_jumps(&code.as_bytes()).map_err(Error::RuntimeError)?;
    call.meter.charge(call.lua, compile_steps(&code.as_bytes())).map(|()| Value::Nil)
}

fn bits(call: &Call<'_>, position: usize) -> Result<u32> {
    Ok(call.number(position)?.round_ties_even() as i128 as u32)
}

fn signed(bits: u32) -> Result<Value> {
    Ok(Value::Number((bits as i32).into()))
}

fn fold(call: &Call<'_>, combine: fn(u32, u32) -> u32) -> Result<Value> {
    signed(
        (2..=call.count).try_fold(bits(call, 1)?, |all, position| bits(call, position).map(|one| combine(all, one)))?,
    )
}

/// Returns the last digits of a number; in upper case if their count is negative.
fn to_hex(call: &Call<'_>) -> Result<Value> {
    let (bits, count) = (bits(call, 1)?, call.number_or(2, 8.0)?);
    let digits = if count < 0.0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    call.new_string(&digits.as_bytes()[8 - (count.abs() as usize).min(8)..])
}

fn sha1_hex(call: &Call<'_>) -> Result<Value> {
    if call.count != 1 {
        return Err(Error::runtime("wrong number of arguments"));
    }
    let string = call.lua.coerce_string(call.value(1)?)?;
    let bytes = string.as_ref().map(mlua::LuaString::as_bytes);
    let bytes = bytes.as_deref().unwrap_or_default();
    call.meter.charge(call.lua, bytes.len() as u64)?;
    call.new_string(Digest::of(bytes).to_string().as_bytes())
}

/// Logs at the level `debug`, whatever the script requests: a script runs several times, and must not be able to fill the log.
fn log(call: &Call<'_>) -> Result<Value> {
    if call.count < 2 {
        return Err(Error::runtime("redis.log() requires two arguments or more."));
    }
    let level = call.number(1).map_err(|_| Error::runtime("First argument must be a number (log level)."))?;
    if !(0.0..=3.0).contains(&level) {
        return Err(Error::runtime("Invalid debug level."));
    }
    let mut text = Vec::new();
    for word in (2..=call.count).filter_map(|position| call.string(position).ok()) {
        text.extend(word.as_bytes().iter().chain(b" ").take(LOG_BYTES_MAX - text.len()));
    }
    tracing::debug!(level, "script: {}", text.trim_ascii_end().escape_ascii());
    Ok(Value::Nil)
}
