//! Libraries of functions for FCALL: their names and flags, and the replies of FUNCTION. Pure.
//!
//! A library is a script that registers functions. Each call runs that script first, so a library has no state between calls.

use super::meter::Budget;
use super::sandbox::{self, Entry, Host, Input};
use super::source::Script;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::capacity::Capacity;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of libraries in a cluster.
const LIBRARIES_MAX: usize = 1_000;
/// Maximum size of all libraries of a cluster.
const LIBRARIES_BYTES_MAX: usize = 32 << 20;
/// Maximum length of the name of a library or a function.
const NAME_BYTES_MAX: usize = 1_024;
/// The flags of a function. Only the first has an effect.
const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A library whose functions are known.
#[derive(Debug)]
pub(crate) struct Library {
    pub(crate) name: Bytes,
    /// The code as it was loaded, with its shebang.
    pub(crate) text: Bytes,
    pub(super) script: Arc<Script>,
    /// By their names in lower case, because the case of a function's name does not matter.
    functions: BTreeMap<Bytes, Function>,
}

#[derive(Debug)]
struct Function {
    name: Bytes,
    description: Reply,
    flags: Vec<&'static str>,
}

/// All libraries of a cluster at one moment.
///
/// Invariant: no two libraries have a function of the same name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Libraries {
    by_name: BTreeMap<Bytes, Arc<Library>>,
    by_function: BTreeMap<Bytes, Arc<Library>>,
}

/// The host of a library that is being loaded. The interpreter does not let it call commands.
struct NoRows;

impl Host for NoRows {
    fn run(&mut self, _: &[Bytes]) -> Reply {
        Reply::error("a library cannot call commands while it is loaded")
    }

    fn added_bytes(&self) -> usize {
        0
    }

    fn is_speculative(&self) -> bool {
        false
    }
}

fn check_name(kind: &str, name: &[u8]) -> Result<(), Reply> {
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
    {
        return Ok(());
    }
    Err(Reply::error(format_args!(
        "{kind} names can only contain letters, numbers, or underscores(_) and must be at least one character long, and at most {NAME_BYTES_MAX}"
    )))
}

/// Returns the name in a shebang such as `#!lua name=queue`.
fn name_in(shebang: &[u8]) -> Result<Bytes, Reply> {
    let shebang =
        String::from_utf8_lossy(shebang.strip_prefix(b"#!").ok_or_else(|| Reply::error("Missing library metadata"))?);
    let mut words = shebang.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(Reply::error(format_args!("Engine '{engine}' not found")));
    }
    let mut name = None;
    for word in words {
        let invalid = || Reply::error(format_args!("Invalid metadata value given: {word}"));
        if name.replace(word.strip_prefix("name=").ok_or_else(invalid)?).is_some() {
            return Err(Reply::error("Invalid metadata value, name argument was given multiple times"));
        }
    }
    let name = name.ok_or_else(|| Reply::error("Library name was not given"))?.trim_matches(['"', '\'']);
    check_name("Library", name.as_bytes())?;
    Ok(Bytes::copy_from_slice(name.as_bytes()))
}

impl Library {
    /// Runs the code of a library to find its functions. That may take as long as a script, and needs a thread of its own.
    ///
    /// # Errors
    /// The code is no valid library.
    pub(crate) fn inspect(text: &[u8]) -> Result<Self, Reply> {
        let shebang_bytes = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
        let script = Arc::new(Script::of_library(text, shebang_bytes)?);
        let name = name_in(&text[..shebang_bytes])?;
        let budget = Budget::of(Capacity::Thread);
        let input = Input { script: &script, entry: Entry::Registration, keys: &[], arguments: &[], seed: 0, budget };
        let registered = match sandbox::evaluate(&input, Box::new(NoRows)).0 {
            Ok(Reply::Array(registered)) if registered.is_empty() => Err(Reply::error("No functions registered")),
            Ok(Reply::Array(registered)) => Ok(registered),
            Ok(Reply::Error(text)) => {
                Err(Reply::Error(text.replacen("compiling script (new function)", "compiling function", 1)))
            }
            Ok(other) => Err(other),
            Err(_) => Err(Reply::error("FUNCTION LOAD timeout, or the library needs too much memory")),
        }?;
        let functions = registered.into_iter().map(Function::parse).collect::<Result<_, _>>()?;
        Ok(Self { name, text: Bytes::copy_from_slice(text), script, functions })
    }

    /// Returns whether a function of this library has the flag `no-writes`.
    pub(super) fn is_read_only(&self, function: &[u8]) -> bool {
        self.functions
            .get(&function.to_ascii_lowercase()[..])
            .is_some_and(|function| function.flags.contains(&FLAGS[0]))
    }

    fn describe(&self, with_code: bool) -> Reply {
        let describe = |Function { name, description, flags }: &Function| {
            Reply::Map(vec![
                (Reply::text("name"), Reply::Bulk(name.clone())),
                (Reply::text("description"), description.clone()),
                (Reply::text("flags"), Reply::Set(flags.iter().copied().map(Reply::Simple).collect())),
            ])
        };
        let mut fields = vec![
            (Reply::text("library_name"), Reply::Bulk(self.name.clone())),
            (Reply::text("engine"), Reply::text("LUA")),
            (Reply::text("functions"), Reply::Array(self.functions.values().map(describe).collect())),
        ];
        fields.extend(with_code.then(|| (Reply::text("library_code"), Reply::Bulk(self.text.clone()))));
        Reply::Map(fields)
    }
}

impl Function {
    /// Parses what `redis.register_function` has recorded: the name, the description and the flags.
    fn parse(registered: Reply) -> Result<(Bytes, Self), Reply> {
        let unknown_flag = || Reply::error("unknown flag given");
        let Reply::Array(parts) = registered else { return Err(unknown_flag()) };
        let [Reply::Bulk(name), description, Reply::Array(flags)] = &parts[..] else { return Err(unknown_flag()) };
        check_name("Function", name)?;
        let known = |flag: &Reply| FLAGS.into_iter().find(|known| *flag == Reply::text(known)).ok_or_else(unknown_flag);
        let flags = flags.iter().map(known).collect::<Result<_, _>>()?;
        Ok((name.to_ascii_lowercase().into(), Self { name: name.clone(), description: description.clone(), flags }))
    }
}

impl Libraries {
    /// Returns the library of this name.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<Library>> {
        self.by_name.get(name)
    }

    /// Returns the names of the libraries.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.by_name.keys()
    }

    /// Returns the library of a function.
    pub(super) fn of_function(&self, function: &[u8]) -> Option<&Arc<Library>> {
        self.by_function.get(&function.to_ascii_lowercase()[..])
    }

    /// Adds a library, or replaces the one of the same name.
    ///
    /// # Errors
    /// Another library has one of its functions, or a limit is exceeded. Nothing is changed.
    pub(crate) fn insert(&mut self, library: &Arc<Library>) -> Result<(), Reply> {
        let is_taken = |function: &&Bytes| self.of_function(function).is_some_and(|other| other.name != library.name);
        if let Some(function) = library.functions.keys().find(is_taken) {
            return Err(Reply::error(format_args!("Function {} already exists", function.escape_ascii())));
        }
        let others = || self.by_name.values().filter(|other| other.name != library.name);
        let bytes = others().chain([library]).map(|library| library.text.len()).sum::<usize>();
        if others().count() >= LIBRARIES_MAX || bytes > LIBRARIES_BYTES_MAX {
            return Err(Reply::error(format_args!(
                "the limit is {LIBRARIES_MAX} libraries with {LIBRARIES_BYTES_MAX} bytes in all; delete others first"
            )));
        }
        self.by_function.retain(|_, other| other.name != library.name);
        self.by_function.extend(library.functions.keys().map(|function| (function.clone(), library.clone())));
        self.by_name.insert(library.name.clone(), library.clone());
        Ok(())
    }

    /// Returns the reply to FUNCTION LIST. The pattern is in lower case.
    pub(crate) fn list(&self, pattern: Option<&Glob>, with_code: bool) -> Reply {
        let listed = self
            .by_name
            .values()
            .filter(|library| pattern.is_none_or(|pattern| pattern.matches(&library.name.to_ascii_lowercase())));
        Reply::Array(listed.map(|library| library.describe(with_code)).collect())
    }

    /// Returns the reply to FUNCTION STATS.
    pub(crate) fn stats(&self) -> Reply {
        let counts = Reply::Map(vec![
            (Reply::text("libraries_count"), Reply::Int(self.by_name.len() as i64)),
            (Reply::text("functions_count"), Reply::Int(self.by_function.len() as i64)),
        ]);
        Reply::Map(vec![
            (Reply::text("running_script"), Reply::Null),
            (Reply::text("engines"), Reply::Map(vec![(Reply::text("LUA"), counts)])),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_libraries_are_refused() {
        let register = "redis.register_function('f', function() end)";
        for (shebang, code, error) in [
            ("", register, "Missing library metadata"),
            ("#!js name=a", register, "Engine 'js' not found"),
            ("#!lua", register, "Library name was not given"),
            ("#!lua name=a b", register, "Invalid metadata value given: b"),
            ("#!lua name=a-b", register, "Library names can only"),
            ("#!lua name=a", "return 1", "No functions registered"),
            ("#!lua name=a", "return (", "Error compiling"),
            ("#!lua name=a", "redis.call('GET', 'a')", "cannot call commands"),
            (
                "#!lua name=a",
                &format!("{register} {}", register.replace("'f'", "'F'")),
                "Function already exists in the library",
            ),
            ("#!lua name=a", "redis.register_function('f g', function() end)", "Function names can only"),
            ("#!lua name=a", "redis.register_function('f', 1)", "must be a function"),
            ("#!lua name=a", "redis.register_function('f', error, {'no-writes'})", "wrong number of arguments"),
            ("#!lua name=a", "redis.register_function{function_name='f', callback=error, flags={'x'}}", "unknown flag"),
            ("#!lua name=a", "redis.register_function{function_name='f', callback=error, flag={}}", "unknown argument"),
        ] {
            let result = Library::inspect(format!("{shebang}\n{code}").as_bytes());
            assert!(matches!(&result, Err(Reply::Error(text)) if text.contains(error)), "{code}: {result:?}");
        }
        assert_eq!(Library::inspect(format!("#!lua name=a\r\n{register}\r\n").as_bytes()).unwrap().name, "a");
    }
}
