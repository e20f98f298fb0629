//! Executes FUNCTION, and keeps the balancer's copy of the libraries up to date.

use crate::commands::table::unknown_subcommand;
use crate::executor::Executor;
use crate::library_rows::{LIBRARY_PREFIX, STAMP, library_key, new_stamp};
use crate::resp::arguments::wrong_argument_count;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::script::{Libraries, Library};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_proto::limits::REPLICAS_DEFAULT;
use shkv_proto::message::{Failure, RefusalCode, Scan};
use shkv_proto::{KeyspaceId, keys};
use std::sync::Arc;

/// The keyspace of the libraries. The first FUNCTION LOAD creates it.
const KEYSPACE: &str = shkv_proto::reserved::REDIS_FUNCTIONS;
/// Maximum number of attempts of a command while other clients change the libraries.
const ATTEMPTS_MAX: usize = 100;

/// The libraries of the cluster, as this balancer has last read them.
#[derive(Debug, Default)]
pub(crate) struct Functions {
    current: Mutex<Stamped>,
    /// Held while the libraries are read again, so that the connections of a balancer do that once.
    reading: tokio::sync::Mutex<()>,
}

#[derive(Clone, Debug, Default)]
struct Stamped {
    /// `None` before the first change.
    stamp: Option<Bytes>,
    libraries: Arc<Libraries>,
}

/// What FUNCTION needs.
pub(crate) struct FunctionContext<'a> {
    pub(crate) executor: &'a Executor,
    pub(crate) options: &'a RequestOptions,
    /// Whether the client sends each change to all members. They share their libraries, so a repetition must succeed.
    pub(crate) is_broadcast: bool,
}

fn failed(failure: &Failure) -> Reply {
    Reply::from_failure(failure)
}

fn changed_concurrently() -> Reply {
    failed(&Failure::Busy { retry_after_ms: 0, text: "other clients keep changing the libraries".into() })
}

/// Returns the keyspace and the stamp. Every client may call functions, so the read needs no right.
async fn read_stamp(store: &Store, options: &RequestOptions) -> Result<(Option<KeyspaceId>, Option<Bytes>), Failure> {
    let options = RequestOptions::until(options.deadline);
    let Some(keyspace) = store.find_keyspace(KEYSPACE, &options).await? else { return Ok((None, None)) };
    match store.get(keyspace, STAMP, &options).await {
        Err(Failure::Refusal { code: RefusalCode::UnknownKeyspace, .. }) => Ok((None, None)), // it was just dropped
        read => Ok((Some(keyspace), read?.row.map(|row| Bytes::copy_from_slice(&row.value)))),
    }
}

impl Functions {
    /// Returns the libraries, with all changes that were acknowledged before this call.
    pub(crate) async fn libraries(&self, context: &FunctionContext<'_>) -> Result<Arc<Libraries>, Reply> {
        Ok(self.read(context).await?.libraries)
    }

    async fn read(&self, context: &FunctionContext<'_>) -> Result<Stamped, Reply> {
        let stamp = async || read_stamp(&context.executor.store, context.options).await.map_err(|it| failed(&it));
        let (_, found) = stamp().await?;
        let current = self.current.lock().clone();
        if current.stamp == found {
            return Ok(current);
        }
        let _reading = self.reading.lock().await;
        let mut read = self.current.lock().clone();
        for _ in 0..ATTEMPTS_MAX {
            // The libraries belong to a stamp if it is the same before and after they were read.
            let (keyspace, found) = stamp().await?;
            if read.stamp == found {
                *self.current.lock() = read.clone();
                return Ok(read);
            }
            let libraries = match keyspace {
                Some(keyspace) => read_libraries(keyspace, &read.libraries, context).await.map_err(|it| failed(&it))?,
                None => Libraries::default(),
            };
            read = Stamped { stamp: found, libraries: Arc::new(libraries) };
        }
        Err(changed_concurrently())
    }

    /// Executes FUNCTION.
    ///
    /// # Errors
    /// The error is the reply.
    pub(crate) async fn run(&self, words: &[Bytes], context: &FunctionContext<'_>) -> Result<Reply, Reply> {
        let Some((subcommand, words)) = words.split_first() else { return Err(wrong_argument_count("FUNCTION")) };
        let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        let delete = |name: &Bytes| Op::Delete { key: library_key(name), condition: Check::Always };
        match (&subcommand.to_ascii_uppercase()[..], words) {
            (b"LOAD", [text]) => self.load(text, false, context).await,
            (b"LOAD", [option, text]) if is(option, "REPLACE") => self.load(text, true, context).await,
            (b"LOAD", [option, _, ..]) => {
                Err(Reply::error(format_args!("Unknown option given: {:.128}", option.escape_ascii().to_string())))
            }
            (b"DELETE", [name]) => {
                let found =
                    |all: &Libraries| all.get(name).map(|_| vec![delete(name)]).or(context.is_broadcast.then(Vec::new));
                self.change(|all| found(all).ok_or_else(|| Reply::error("Library not found")), context).await?;
                Ok(Reply::OK)
            }
            (b"FLUSH", [] | [_]) if words.iter().all(|mode| is(mode, "SYNC") || is(mode, "ASYNC")) => {
                self.change(|all| Ok(all.names().map(delete).collect()), context).await?;
                Ok(Reply::OK)
            }
            (b"FLUSH", _) => Err(Reply::error("FUNCTION FLUSH only supports SYNC|ASYNC option")),
            (b"LIST", _) => self.list(words, context).await,
            (b"STATS", []) => Ok(self.libraries(context).await?.stats()),
            (b"KILL", []) => Err(Reply::Error("NOTBUSY No scripts in execution right now.".into())),
            (b"DUMP" | b"RESTORE", _) => Err(Reply::error(
                "FUNCTION DUMP and RESTORE are not supported; copy libraries with FUNCTION LIST WITHCODE and FUNCTION LOAD",
            )),
            (b"LOAD" | b"DELETE" | b"STATS" | b"KILL", _) => {
                Err(wrong_argument_count(&format!("function|{}", subcommand.escape_ascii())))
            }
            _ => Err(unknown_subcommand("FUNCTION", subcommand)),
        }
    }

    async fn load(&self, text: &Bytes, replaces: bool, context: &FunctionContext<'_>) -> Result<Reply, Reply> {
        let text = text.clone();
        let inspected = context.executor.on_thread(context.options.deadline, move || Library::inspect(&text)).await;
        let library = Arc::new(inspected.map_err(|failure| failed(&failure))??);
        let put = |all: &Libraries| match all.get(&library.name) {
            Some(stored) if context.is_broadcast && stored.text == library.text => Ok(vec![]),
            Some(_) if !replaces => {
                Err(Reply::error(format_args!("Library '{}' already exists", library.name.escape_ascii())))
            }
            // Programs load their library at each start. That needs no write, and no right to write.
            Some(stored) if stored.text == library.text => Ok(vec![]),
            Some(_) | None => {
                all.clone().insert(&library)?;
                Ok(vec![Op::Put {
                    key: library_key(&library.name),
                    value: library.text.clone(),
                    condition: Check::Always,
                }])
            }
        };
        self.change(put, context).await?;
        Ok(Reply::Bulk(library.name.clone()))
    }

    async fn list(&self, mut words: &[Bytes], context: &FunctionContext<'_>) -> Result<Reply, Reply> {
        let (mut pattern, mut with_code) = (None, false);
        while let Some((option, rest)) = words.split_first() {
            words = match (&option.to_ascii_uppercase()[..], rest) {
                (b"WITHCODE", _) if !with_code => {
                    with_code = true;
                    rest
                }
                (b"LIBRARYNAME", [name, rest @ ..]) if pattern.is_none() => {
                    pattern = Some(Glob::parse(&name.to_ascii_lowercase())?);
                    rest
                }
                (b"LIBRARYNAME", []) => return Err(Reply::error("library name argument was not given")),
                _ => {
                    return Err(Reply::error(format_args!(
                        "Unknown argument {:.128}",
                        option.escape_ascii().to_string()
                    )));
                }
            };
        }
        let libraries = self.libraries(context).await?;
        let routes = context.executor.store.routes();
        if let Some(keyspace) = routes.map().keyspace(KEYSPACE).filter(|_| with_code) {
            let right = context.options.caller.check_key(routes.map(), keyspace.id, LIBRARY_PREFIX, false);
            right.map_err(|failure| failed(&failure))?;
        }
        Ok(libraries.list(pattern.as_ref(), with_code))
    }

    /// Writes the operations that `change` returns for the current libraries. The caller needs the right to write the keyspace: functions
    /// run with the rights of those who call them.
    async fn change(
        &self,
        change: impl Fn(&Libraries) -> Result<Vec<Op>, Reply>,
        context: &FunctionContext<'_>,
    ) -> Result<(), Reply> {
        let (store, options) = (&context.executor.store, context.options);
        for _ in 0..ATTEMPTS_MAX {
            let Stamped { stamp, libraries } = self.read(context).await?;
            let mut ops = change(&libraries)?;
            if ops.is_empty() {
                return Ok(());
            }
            let value = new_stamp();
            ops.push(Op::Put {
                key: Bytes::from_static(STAMP),
                value,
                condition: stamp.map_or(Check::Absent, Check::Value),
            });
            let keyspace =
                store.ensure_hashed(KEYSPACE, 1, REPLICAS_DEFAULT, options).await.map_err(|it| failed(&it))?;
            match store.batch(keyspace, &ops, options).await {
                Ok(_) => return Ok(()),
                Err(Failure::Condition { .. }) => {}
                Err(failure) => return Err(failed(&failure)),
            }
        }
        Err(changed_concurrently())
    }
}

/// Reads all libraries, and inspects those that differ from the `known` ones.
async fn read_libraries(
    keyspace: KeyspaceId,
    known: &Libraries,
    context: &FunctionContext<'_>,
) -> Result<Libraries, Failure> {
    let (executor, options) = (context.executor, RequestOptions::until(context.options.deadline));
    let mut scan = Scan::range(keyspace, LIBRARY_PREFIX.to_vec(), keys::prefix_end(LIBRARY_PREFIX));
    let mut libraries = Libraries::default();
    loop {
        let page = executor.store.scan(&scan, None, &options).await?;
        for row in page.rows {
            let library = match known.get(&row.key[LIBRARY_PREFIX.len()..]).filter(|known| known.text == row.value) {
                Some(known) => Ok(known.clone()),
                None => executor.on_thread(options.deadline, move || Library::inspect(&row.value)).await?.map(Arc::new),
            };
            if let Err(error) = library.and_then(|library| libraries.insert(&library)) {
                tracing::warn!(key = ?row.key, ?error, "ignored a row of the keyspace {KEYSPACE} that is no valid library");
            }
        }
        let Some(next) = page.next else { return Ok(libraries) };
        scan = scan.resumed(next);
    }
}
