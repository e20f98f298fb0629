//! Commands on the expiry of the fields of a hash. Replies and errors are those of Valkey 9. Pure.

use super::OpResult;
use crate::commands::command::expire_condition;
use crate::commands::evaluate::time_left;
use crate::commands::table;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::{Field, HashFields};
use crate::storage::rows::RowSet;
use crate::storage::tree;
use bytes::Bytes;
use shkv_proto::message::{ExpireIf, Expiry, NEVER};

/// An operation on a hash that sets or reports expiries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FieldExpiryOp {
    /// HEXPIRE, HPEXPIRE, HEXPIREAT, HPEXPIREAT. With `requires_expiry`, a field without an expiry is not changed.
    Expire { names: Vec<Bytes>, expiry: Expiry, only: ExpireIf, requires_expiry: bool },
    /// HTTL, HPTTL, HEXPIRETIME, HPEXPIRETIME.
    TimeLeft { names: Vec<Bytes>, is_ms: bool, is_absolute: bool },
    /// HPERSIST.
    Persist { names: Vec<Bytes> },
    /// HGETEX, HGETDEL. `None` keeps the expiry.
    Get { names: Vec<Bytes>, expiry: Option<Expiry> },
    /// HSETEX. `None` keeps the expiry, and does not require that the key or all fields exist or are absent.
    Set { fields: Vec<(Bytes, Bytes)>, expiry: Option<Expiry>, key_exists: Option<bool>, fields_exist: Option<bool> },
    /// Removes expired fields for [`crate::executor::sweep`], and replies with their number.
    Reclaim { count_max: usize },
}

impl FieldExpiryOp {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<(Bytes, Self)>, Reply> {
        let parse: fn(&mut Arguments<'_>) -> Result<Self, Reply> = match name {
            "HEXPIRE" | "HPEXPIRE" | "HEXPIREAT" | "HPEXPIREAT" => parse_expire,
            "HTTL" | "HPTTL" | "HEXPIRETIME" | "HPEXPIRETIME" => |rest| {
                let (is_ms, is_absolute) = (rest.name.starts_with("HP"), rest.name.ends_with("TIME"));
                Ok(Self::TimeLeft { names: field_words(rest, 1)?, is_ms, is_absolute })
            },
            "HPERSIST" => |rest| Ok(Self::Persist { names: field_words(rest, 1)? }),
            "HGETDEL" => |rest| Ok(Self::Get { names: field_words(rest, 1)?, expiry: Some(Expiry::At { unix_ms: 0 }) }),
            "HGETEX" | "HSETEX" => parse_get_or_set,
            _ => return Ok(None),
        };
        if !table::arity(name).is_some_and(|arity| arity.fits(arguments.len())) {
            return Err(wrong_argument_count(name));
        }
        let rest = &mut Arguments::new(name, arguments);
        Ok(Some((rest.key()?, parse(rest)?)))
    }

    /// Returns whether the operation may change the hash.
    pub(crate) fn writes(&self) -> bool {
        !matches!(self, Self::TimeLeft { .. } | Self::Get { expiry: None, .. })
    }

    /// Executes the operation. The error is the reply.
    pub(crate) fn run(&self, key: &Bytes, rows: &mut RowSet) -> Result<Reply, Reply> {
        if let Self::Expire { expiry, .. }
        | Self::Get { expiry: Some(expiry), .. }
        | Self::Set { expiry: Some(expiry), .. } = self
        {
            rows.check_expiry(expiry.at(rows.now));
        }
        rows.with_hash(key, |hash| self.apply(hash))
    }

    fn apply(&self, hash: &mut HashFields) -> Result<OpResult, Reply> {
        let now = hash.now();
        match self {
            Self::Expire { names, expiry, only, requires_expiry } => {
                let expires = expiry.at(now);
                let allows = |before| only.allows(before, expires) && !(*requires_expiry && before == NEVER);
                change_expiries(hash, names, |field| match field {
                    None => (Reply::Int(-2), None),
                    Some(field) if !allows(field.expires) => (Reply::Int(0), None),
                    Some(_) => (Reply::Int(if expires > now { 1 } else { 2 }), Some(expires)),
                })
            }
            Self::TimeLeft { names, is_ms, is_absolute } => change_expiries(hash, names, |field| {
                (Reply::Int(time_left(field.map(|field| field.expires), now, *is_ms, *is_absolute)), None)
            }),
            Self::Persist { names } => change_expiries(hash, names, |field| match field {
                None => (Reply::Int(-2), None),
                Some(Field { expires: NEVER, .. }) => (Reply::Int(-1), None),
                Some(_) => (Reply::Int(1), Some(NEVER)),
            }),
            Self::Get { names, expiry } => change_expiries(hash, names, |field| {
                (field.map_or(Reply::Null, |field| Reply::Bulk(field.value.clone())), expiry.map(|it| it.at(now)))
            }),
            Self::Set { fields, expiry, key_exists, fields_exist } => {
                let before = tree::all(fields.iter().map(|(name, _)| hash.field(name)))?;
                if key_exists.is_some_and(|exists| exists != hash.exists())
                    || fields_exist.is_some_and(|exists| before.iter().any(|field| field.is_some() != exists))
                {
                    return Ok(OpResult::count(0));
                }
                tree::all(fields.iter().zip(before).map(|((name, value), before)| {
                    let expires = expiry.map_or(before.map_or(NEVER, |field| field.expires), |expiry| expiry.at(now));
                    hash.set(name, Field { value: value.clone(), expires })
                }))?;
                Ok(OpResult::count(1))
            }
            Self::Reclaim { count_max } => hash.reclaim(*count_max).map(OpResult::count),
        }
    }
}

/// Calls `decide` with each field, and replies with an array. `decide` returns an element, and the new expiry if it may change.
fn change_expiries(
    hash: &mut HashFields,
    names: &[Bytes],
    decide: impl Fn(Option<&Field>) -> (Reply, Option<u64>),
) -> Result<OpResult, Reply> {
    let mut is_changed = false;
    let replies = tree::all(names.iter().map(|name| {
        let field = hash.field(name)?;
        let (reply, expires) = decide(field.as_ref());
        // As for keys, WATCH notices the same expiry time.
        let is_written = |(field, expires): &(Field, u64)| field.expires != NEVER || *expires != NEVER;
        if let Some((field, expires)) = field.zip(expires).filter(is_written) {
            hash.set(name, Field { expires, ..field })?;
            is_changed = true;
        }
        Ok(reply)
    }))?;
    Ok(OpResult::changed(Reply::Array(replies), is_changed))
}

fn parse_expire(rest: &mut Arguments<'_>) -> Result<FieldExpiryOp, Reply> {
    let expiry = parse_time(rest, !rest.name.starts_with("HP"), rest.name.ends_with("AT"))?;
    let (only, requires_expiry) = expire_condition(std::iter::from_fn(|| option_before_fields(rest)))?;
    Ok(FieldExpiryOp::Expire { names: field_words(rest, 1)?, expiry, only, requires_expiry })
}

fn parse_get_or_set(rest: &mut Arguments<'_>) -> Result<FieldExpiryOp, Reply> {
    let is_set = rest.name == "HSETEX";
    let (mut expiry, mut has_expiry) = (is_set.then_some(Expiry::Never), false);
    let (mut key_exists, mut fields_exist) = (None, None);
    while let Some(option) = option_before_fields(rest) {
        match (&option[..], is_set) {
            ("NX" | "XX", true) if key_exists.is_none() => key_exists = Some(option == "XX"),
            ("FNX" | "FXX", true) if fields_exist.is_none() => fields_exist = Some(option == "FXX"),
            _ if std::mem::replace(&mut has_expiry, true) => return Err(syntax_error()),
            ("EX" | "PX" | "EXAT" | "PXAT", _) => {
                expiry = Some(parse_time(rest, option.starts_with('E'), option.ends_with("AT"))?);
            }
            ("KEEPTTL", true) => expiry = None,
            ("PERSIST", false) => expiry = Some(Expiry::Never),
            _ => return Err(syntax_error()),
        }
    }
    if !is_set {
        return Ok(FieldExpiryOp::Get { names: field_words(rest, 1)?, expiry });
    }
    let fields = Arguments::new(rest.name, &field_words(rest, 2)?).pairs()?;
    Ok(FieldExpiryOp::Set { fields, expiry, key_exists, fields_exist })
}

/// Removes and returns the next option, unless the list of fields follows.
fn option_before_fields(rest: &mut Arguments<'_>) -> Option<String> {
    if rest.count() > 3 && rest.peek()? != "FIELDS" { rest.option() } else { None }
}

/// Parses a time. Unlike in SET, it may be 0.
fn parse_time(rest: &mut Arguments<'_>, is_seconds: bool, is_absolute: bool) -> Result<Expiry, Reply> {
    match rest.integer()? {
        0 => Ok(Expiry::At { unix_ms: 0 }),
        time => rest.expiry(time, is_seconds, is_absolute),
    }
}

/// Parses `FIELDS` and a count, and returns the remaining arguments: `words_per_field` for each field.
fn field_words(rest: &mut Arguments<'_>, words_per_field: i64) -> Result<Vec<Bytes>, Reply> {
    let is_list = rest.option().is_some_and(|word| word == "FIELDS") && rest.count() > 1;
    if !is_list || rest.integer()?.checked_mul(words_per_field) != Some(rest.count() as i64) {
        return Err(Reply::error("numfields should be greater than 0 and match the provided number of fields"));
    }
    rest.all()
}

#[cfg(test)]
mod tests;
