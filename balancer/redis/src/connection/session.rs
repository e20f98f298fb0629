//! Connection state: database, protocol version, client identity, and an open transaction. Decides how each command is executed, but does
//! not execute it.

use super::clients::{check_writer, user_name};
use super::login::Login;
use crate::channels::ChannelCommand;
use crate::commands::blocking::BlockingCommand;
use crate::commands::command::Command;
use crate::commands::config::Config;
use crate::commands::databases::DatabaseCommand;
use crate::commands::info;
use crate::commands::role::Role;
use crate::commands::{nested, table};
use crate::executor::Watched;
use crate::passwords::has_password;
use crate::resp::arguments::{not_an_integer, syntax_error, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::{Protocol, Reply};
use crate::script::{Preparation, ScriptCommand, Scripts};
use crate::tracking::Settings;
use crate::{COMMAND_BYTES_MAX, DATABASES};
use bytes::Bytes;
use shkv_net::access::{AccessCheck, Keyring};
use shkv_proto::access::Caller;
use shkv_proto::limits::BATCH_OPS_MAX;
use std::sync::Arc;

/// Maximum length of a connection name.
const NAME_BYTES_MAX: usize = 128;
/// Maximum number of commands between MULTI and EXEC.
const TRANSACTION_COMMANDS_MAX: usize = 200_000;
/// Maximum number of [harmless](is_harmless) commands between MULTI and EXEC. Their replies can be large.
const HARMLESS_COMMANDS_MAX: usize = 100;
/// Maximum length of a command name.
const COMMAND_NAME_BYTES_MAX: usize = 20;

/// The state of a connection.
#[derive(Debug)]
pub(crate) struct Session {
    /// Number of the database.
    pub(crate) database: usize,
    /// Protocol version of replies.
    pub(crate) protocol: Protocol,
    /// Connection name, set by CLIENT SETNAME or HELLO.
    pub(crate) name: Bytes,
    /// Watched keys.
    pub(crate) watched: Vec<Watched>,
    /// The code that the connection can call.
    pub(crate) scripts: Scripts,
    /// Numbers of subscribed channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    /// `None` while `CLIENT TRACKING` is off.
    pub(crate) tracking: Option<Settings>,
    /// Whether the database, protocol version, name or identity may have changed since the reader last reset this.
    pub(crate) has_changed: bool,
    /// Whether the connection has closed itself with CLIENT KILL.
    pub(crate) is_killed: bool,
    /// The connection is closed when it changes.
    pub(crate) role: Role,
    /// Whether the client is one of Redis Cluster.
    pub(crate) is_cluster: bool,
    /// Whether it has sent READONLY, and so may read at a replica.
    pub(crate) is_readonly: bool,
    pub(crate) login: Login,
    reply_mode: ReplyMode,
    keyring: Option<Arc<Keyring>>,
    /// Identity of the client; `None` before it has authenticated.
    caller: Option<Caller>,
    /// Checks that the client's access token is still valid.
    token_check: Option<AccessCheck>,
    txn: Option<OpenTransaction>,
}

/// Which replies are sent, as set by CLIENT REPLY.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplyMode {
    On,
    Off,
    /// Neither the current command nor the next has a reply.
    SkipTwo,
    /// The current command has no reply.
    SkipOne,
}

/// Commands between MULTI and EXEC.
#[derive(Debug, Default)]
struct OpenTransaction {
    commands: Vec<Command>,
    bytes: usize,
    /// The part of `bytes` in messages. They have their own limit, so that a value can be stored and published.
    message_bytes: usize,
    /// The index, the name and the arguments of each FCALL. It calls the code that is current at EXEC.
    function_calls: Vec<(usize, String, Vec<Bytes>)>,
    /// The same for each [harmless](is_harmless) command.
    harmless: Vec<(usize, String, Vec<Bytes>)>,
    /// Whether a command was refused, so that EXEC fails.
    is_aborted: bool,
}

/// How a command is executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Send this reply.
    Reply(Reply),
    /// Reply to HELLO, in the protocol version that it has selected.
    Hello,
    /// Reply to INFO with these sections.
    Info(Vec<Bytes>),
    /// Reply to CLUSTER.
    Cluster(Vec<Bytes>),
    /// Reply to ROLE.
    Role,
    /// Execute SLOWLOG.
    SlowLog(Vec<Bytes>),
    /// Reply to CLIENT.
    Client(Vec<Bytes>),
    /// Apply these settings of CLIENT TRACKING, or turn it off.
    Track(Option<Box<Settings>>),
    /// Execute FUNCTION.
    Function(Vec<Bytes>),
    /// Execute CONFIG.
    Config(Config),
    /// Execute a command for subscriptions, or PUBSUB.
    Channels(ChannelCommand),
    /// End all subscriptions, and reply to RESET.
    Reset,
    /// Reply to WAIT or WAITAOF (`is_for_disk`) with the minimum number of replicas besides the leader that store each acknowledged write.
    Wait { is_for_disk: bool },
    /// Execute a command on the rows whose keys are among its arguments.
    Rows(Command),
    /// Execute a command that may block. Later commands of the connection wait for it.
    Block(BlockingCommand),
    /// Execute a command on a whole database.
    Database(DatabaseCommand),
    /// Read the versions of these keys for WATCH.
    Watch(Vec<Bytes>),
    /// Execute a transaction. First, the command at each index is replaced by the reply to its action.
    Exec(Vec<Command>, Vec<(usize, Action)>),
    /// Reply `OK` and close the connection.
    Close,
}

/// Returns the reply to a command of a client without a valid access token.
pub(crate) fn not_authenticated() -> Reply {
    Reply::Error("NOAUTH Authentication required.".into())
}

impl Session {
    /// Creates the state of a new connection. Without a keyring, or with `--also-open`, the client need not authenticate.
    pub(crate) fn new(keyring: Option<Arc<Keyring>>) -> Self {
        let is_open = keyring.as_ref().is_none_or(|keyring| keyring.is_also_open());
        Self {
            database: 0,
            protocol: Protocol::Resp2,
            name: Bytes::new(),
            watched: vec![],
            scripts: Scripts::default(),
            subscriptions: [0; 3],
            tracking: None,
            has_changed: false,
            is_killed: false,
            role: Role::Master,
            is_cluster: false,
            is_readonly: false,
            login: Login::default(),
            reply_mode: ReplyMode::On,
            keyring,
            caller: is_open.then_some(Caller::Trusted),
            token_check: None,
            txn: None,
        }
    }

    /// Checks the client's access token again. If it was revoked or has expired, the client becomes unauthenticated.
    pub(crate) fn check_token(&mut self) {
        if self.token_check.as_ref().is_some_and(|token_check| !token_check.is_valid()) {
            (self.caller, self.token_check) = (None, None);
        }
    }

    /// Returns the check of the client's access token, for a command that blocks.
    pub(crate) fn token_check(&self) -> Option<AccessCheck> {
        self.token_check.clone()
    }

    /// Returns the identity of the client, or `None` if it is unauthenticated.
    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.caller.as_ref()
    }

    /// Returns whether the client still has to authenticate.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.caller.is_none()
    }

    /// Returns the memory of the commands that wait for EXEC.
    pub(crate) fn queued_bytes(&self) -> usize {
        let txn = self.txn.as_ref().filter(|txn| !txn.is_aborted);
        txn.map_or(0, |txn| txn.bytes + txn.commands.len() * size_of::<Command>())
    }

    /// Returns the protocol version of the reply to the current command; `None` if the reply is not sent.
    pub(crate) fn reply_protocol(&self) -> Option<Protocol> {
        (self.reply_mode == ReplyMode::On).then_some(self.protocol)
    }

    /// Returns how to execute the next command.
    pub(crate) fn next_action(&mut self, words: &[Bytes]) -> Action {
        let mut name = [0; COMMAND_NAME_BYTES_MAX];
        let (first, words) = words.split_first().expect("a command has a name");
        let name = match name.get_mut(..first.len()) {
            Some(name) => {
                name.copy_from_slice(first);
                name.make_ascii_uppercase();
                std::str::from_utf8(name).unwrap_or_default()
            }
            None => "",
        };
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipTwo => ReplyMode::SkipOne,
            ReplyMode::SkipOne | ReplyMode::On => ReplyMode::On,
            ReplyMode::Off => ReplyMode::Off,
        };
        if let Some(tracking) = &mut self.tracking {
            tracking.begin_command(name, self.txn.is_some());
        }
        if self.is_unauthenticated() && !["AUTH", "HELLO", "QUIT", "RESET"].contains(&name) {
            return Action::Reply(not_authenticated());
        }
        if self.subscriptions != [0; 3]
            && self.protocol == Protocol::Resp2
            && let Some(reply) = ChannelCommand::reply_while_subscribed(name, first, words)
        {
            return Action::Reply(reply);
        }
        if name == "SCRIPT"
            && words.first().is_some_and(|word| word.eq_ignore_ascii_case(b"FLUSH"))
            && let Some(Err(failure)) = self.caller().map(|caller| check_writer(caller, "flush the scripts"))
        {
            self.abort_transaction();
            return Action::Reply(Reply::from_failure(&failure));
        }
        if self.txn.is_some() && !["EXEC", "DISCARD", "MULTI", "WATCH", "QUIT", "RESET"].contains(&name) {
            return Action::Reply(self.queue(name, first, words));
        }
        match Command::parse(name, words) {
            Ok(Some(command)) => return Action::Rows(command),
            Ok(None) => {}
            Err(reply) => return Action::Reply(reply),
        }
        match ScriptCommand::parse(name, words, &self.scripts) {
            Ok(Some(ScriptCommand::Call(call))) => return Action::Rows(Command::Script(call)),
            Ok(None) => {}
            Ok(Some(ScriptCommand::Reply(reply))) | Err(reply) => return Action::Reply(reply),
        }
        match BlockingCommand::parse(name, words) {
            Ok(Some(blocking)) => return Action::Block(blocking),
            Ok(None) => {}
            Err(reply) => return Action::Reply(reply),
        }
        match DatabaseCommand::parse(name, words) {
            Ok(Some(command)) => Action::Database(command),
            Ok(None) => match ChannelCommand::parse(name, words) {
                Ok(Some(command)) => Action::Channels(command),
                Ok(None) => {
                    let action = self.connection_command(name, first, words.to_vec());
                    self.has_changed |= ["AUTH", "CLIENT", "HELLO", "RESET", "SELECT"].contains(&name);
                    action
                }
                Err(reply) => Action::Reply(reply),
            },
            Err(reply) => Action::Reply(reply),
        }
    }

    /// Makes EXEC fail, and frees the queued commands.
    pub(crate) fn abort_transaction(&mut self) {
        if let Some(txn) = &mut self.txn {
            let OpenTransaction { bytes, message_bytes, .. } = *txn;
            *txn = OpenTransaction { is_aborted: true, bytes, message_bytes, ..OpenTransaction::default() };
        }
    }

    /// Returns what must be done before a command is parsed. `words` start with its name.
    pub(crate) fn preparation(&self, words: &[Bytes]) -> Option<Preparation> {
        match (&self.txn, Preparation::of(words, &self.scripts.cache)) {
            _ if self.is_unauthenticated() => None,
            (Some(txn), _) if is_exec(words) => (!txn.function_calls.is_empty()).then_some(Preparation::Libraries),
            (Some(_), Some(Preparation::Libraries)) => None,
            (_, preparation) => preparation,
        }
    }

    /// Records that the preparation of a command has failed.
    pub(crate) fn refuse(&mut self, words: &[Bytes]) {
        self.abort_transaction();
        if is_exec(words) {
            self.txn = None;
            self.watched.clear();
        }
    }

    fn queue(&mut self, name: &str, first: &Bytes, words: &[Bytes]) -> Reply {
        let is_harmless = is_harmless(name, words);
        let command = nested::parse(name, words).and_then(|command| match (command, name) {
            (Some(command), _) => Ok(command),
            (None, _) if let Some(command) = ScriptCommand::parse(name, words, &self.scripts)? => Ok(queued(command)),
            (None, "UNWATCH") if words.is_empty() => Ok(Command::Reply(Reply::OK)), // EXEC unwatches all keys anyway
            (None, "SELECT") => nested::select(words, self.database),
            (None, "CLIENT")
                if let [subcommand, answer] = words
                    && subcommand.eq_ignore_ascii_case(b"CACHING") =>
            {
                Ok(Command::Reply(Settings::caching(self.tracking.as_mut(), answer, true)))
            }
            (None, _) if is_harmless => Ok(Command::Reply(Reply::Null)),
            (None, "SAVE" | "SHUTDOWN") => Err(not_in_transaction(name)),
            (None, "CLIENT" | "CONFIG") if let [subcommand, ..] = words => {
                Err(not_in_transaction(&format!("{name} {}", table::shown(subcommand))))
            }
            (None, _) if DatabaseCommand::parse(name, words)?.is_some() || is_connection_command(name) => {
                Err(not_in_transaction(name))
            }
            (None, _) => Err(table::unknown_command(first, words)),
        });
        let Some(txn) = &mut self.txn else { return Reply::OK }; // the caller has checked that a transaction is open
        let bytes: usize = words.iter().map(Bytes::len).sum();
        txn.bytes += bytes;
        txn.message_bytes += if matches!(command, Ok(Command::Publish(_))) { bytes } else { 0 };
        let command = command.and_then(|command| match txn.commands.len() < TRANSACTION_COMMANDS_MAX {
            _ if txn.message_bytes.max(txn.bytes - txn.message_bytes) > COMMAND_BYTES_MAX => {
                Err(Reply::error(format_args!("the transaction is more than {COMMAND_BYTES_MAX} bytes")))
            }
            _ if is_harmless && txn.harmless.len() == HARMLESS_COMMANDS_MAX => Err(Reply::error(format_args!(
                "the transaction has more than {HARMLESS_COMMANDS_MAX} commands on the connection or the server"
            ))),
            true => Ok(command),
            false => {
                Err(Reply::error(format_args!("the transaction has more than {TRANSACTION_COMMANDS_MAX} commands")))
            }
        });
        match command {
            Ok(_) if txn.is_aborted => Reply::Simple("QUEUED"),
            Ok(command) => {
                if name.starts_with("FCALL") {
                    txn.function_calls.push((txn.commands.len(), name.to_owned(), words.to_vec()));
                } else if is_harmless {
                    txn.harmless.push((txn.commands.len(), name.to_owned(), words.to_vec()));
                }
                txn.commands.push(command);
                Reply::Simple("QUEUED")
            }
            Err(reply) => {
                self.abort_transaction();
                reply
            }
        }
    }

    /// Returns how to execute a command on the connection or the server.
    fn connection_command(&mut self, name: &str, first: &Bytes, words: Vec<Bytes>) -> Action {
        let error = |text: &str| Action::Reply(Reply::error(text));
        match (name, &words[..]) {
            ("PING" | "ECHO" | "TIME", _) => {
                Action::Reply(stateless_reply(name, &words).unwrap_or_else(|| wrong_argument_count(name)))
            }
            ("MULTI", []) if self.txn.is_some() => error("MULTI calls can not be nested"),
            ("MULTI", []) => {
                self.txn = Some(OpenTransaction::default());
                Action::Reply(Reply::OK)
            }
            ("EXEC", []) => match self.txn.take() {
                None => error("EXEC without MULTI"),
                Some(OpenTransaction { is_aborted: true, .. }) => {
                    self.watched.clear();
                    Action::Reply(Reply::Error("EXECABORT Transaction discarded because of previous errors.".into()))
                }
                Some(OpenTransaction { mut commands, function_calls, harmless, .. }) => {
                    for (index, name, words) in function_calls {
                        if let Ok(Some(call)) = ScriptCommand::parse(&name, &words, &self.scripts) {
                            commands[index] = queued(call);
                        }
                    }
                    self.has_changed |= !harmless.is_empty();
                    let action = |(index, name, words): (usize, String, _)| {
                        (index, self.connection_command(&name, first, words))
                    };
                    Action::Exec(commands, harmless.into_iter().map(action).collect())
                }
            },
            ("DISCARD", []) if self.txn.is_none() => error("DISCARD without MULTI"),
            ("DISCARD" | "UNWATCH", []) => {
                self.txn = None;
                self.watched.clear();
                Action::Reply(Reply::OK)
            }
            ("WATCH", [_, ..]) if self.txn.is_some() => error("WATCH inside MULTI is not allowed"),
            ("WATCH", [_, ..]) if self.watched.len() + words.len() > BATCH_OPS_MAX => {
                Action::Reply(Reply::error(format_args!("more than {BATCH_OPS_MAX} keys are watched")))
            }
            ("WATCH", [_, ..]) => match Command::parse("EXISTS", &words) {
                Err(reply) => Action::Reply(reply), // an invalid key
                Ok(_) => Action::Watch(words.iter().map(|key| Bytes::copy_from_slice(key)).collect()),
            },
            ("SELECT", [number]) => match integer(number) {
                None => Action::Reply(not_an_integer()),
                Some(1..) if self.is_cluster => error("SELECT is not allowed in cluster mode"),
                Some(number) => match usize::try_from(number).ok().filter(|number| *number < DATABASES.len()) {
                    None => error("DB index is out of range"),
                    Some(number) => {
                        self.database = number;
                        Action::Reply(Reply::OK)
                    }
                },
            },
            ("AUTH", [user, _]) if self.accepts_any_password(user) => Action::Reply(Reply::OK),
            ("AUTH", [password] | [_, password]) => {
                Action::Reply(self.authenticate(password).err().unwrap_or(Reply::OK))
            }
            ("AUTH", [_, _, _, ..]) => Action::Reply(syntax_error()),
            ("HELLO", _) => match self.hello(&words) {
                Ok(()) => Action::Hello,
                Err(reply) => Action::Reply(reply),
            },
            ("CLIENT", [subcommand, name]) if subcommand.eq_ignore_ascii_case(b"SETNAME") => {
                Action::Reply(self.set_name(name).err().unwrap_or(Reply::OK))
            }
            ("CLIENT", [subcommand, mode]) if subcommand.eq_ignore_ascii_case(b"REPLY") => {
                self.reply_mode = match &mode.to_ascii_uppercase()[..] {
                    b"ON" => ReplyMode::On,
                    b"SKIP" if self.reply_mode != ReplyMode::Off => ReplyMode::SkipTwo,
                    b"OFF" | b"SKIP" => ReplyMode::Off,
                    _ => return Action::Reply(syntax_error()),
                };
                Action::Reply(Reply::OK)
            }
            ("CLIENT", [subcommand, rest @ ..]) if subcommand.eq_ignore_ascii_case(b"TRACKING") => {
                Settings::parse(rest, self.tracking.as_ref())
                    .map_or_else(Action::Reply, |new| Action::Track(new.map(Box::new)))
            }
            ("CLIENT", [subcommand, answer]) if subcommand.eq_ignore_ascii_case(b"CACHING") => {
                Action::Reply(Settings::caching(self.tracking.as_mut(), answer, false))
            }
            ("CLIENT", _) => Action::Client(words),
            ("RESET", []) => {
                *self = Self {
                    scripts: self.scripts.clone(),
                    role: self.role.clone(),
                    is_cluster: self.is_cluster,
                    login: std::mem::take(&mut self.login),
                    ..Self::new(self.keyring.take())
                };
                Action::Reset
            }
            ("QUIT", _) => Action::Close,
            ("COMMAND", [subcommand, words @ ..]) if subcommand.eq_ignore_ascii_case(b"GETKEYS") => {
                Action::Reply(nested::keys_of(words))
            }
            ("COMMAND", _) => Action::Reply(table::command(&words)),
            ("CONFIG", _) => Config::parse(&words).map_or_else(Action::Reply, Action::Config),
            ("SLOWLOG", _) => Action::SlowLog(words),
            ("ACL" | "LATENCY", _) => Action::Reply(info::monitoring(name, &words, user_name(self.caller()))),
            // Every acknowledged write is on disk.
            ("LASTSAVE", []) => Action::Reply(Reply::Int(shkv_net::platform::unix_time().as_secs() as i64)),
            ("FUNCTION", _) => Action::Function(words),
            ("INFO", _) => Action::Info(words),
            ("ROLE", []) => Action::Role,
            ("READONLY" | "READWRITE", []) => {
                self.is_readonly = name == "READONLY";
                Action::Reply(Reply::OK)
            }
            ("WAIT" | "WAITAOF", [counts @ .., timeout]) if counts.len() == 1 + usize::from(name == "WAITAOF") => {
                match integer(timeout).filter(|_| counts.iter().all(|count| integer(count) >= Some(0))) {
                    Some(0..) => Action::Wait { is_for_disk: name == "WAITAOF" },
                    Some(..0) => error("timeout is negative"),
                    None => Action::Reply(not_an_integer()),
                }
            }
            ("ASKING", []) if self.is_cluster => Action::Reply(Reply::OK),
            ("CLUSTER", _) if self.is_cluster => Action::Cluster(words),
            // Some clients use the cluster protocol unless they receive this error.
            ("ASKING" | "CLUSTER", _) => error("This instance has cluster support disabled"),
            _ if is_connection_command(name) => Action::Reply(wrong_argument_count(name)),
            _ => Action::Reply(table::unknown_command(first, &words)),
        }
    }

    /// Returns whether any password is accepted. This is the case for the user `default` of an open cluster, as in Redis without a
    /// password.
    fn accepts_any_password(&self, user: &Bytes) -> bool {
        self.keyring.is_none() && user == "default"
    }

    fn authenticate(&mut self, password: &Bytes) -> Result<(), Reply> {
        if self.login.is_ignored {
            return Ok(());
        }
        let Some(keyring) = &self.keyring else {
            let text = "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
            return Err(Reply::error(text));
        };
        let caller = self.login.check(keyring, password)?;
        // A password does not depend on the cluster's secret, so it survives a change of that.
        self.token_check = (!has_password(&caller)).then(|| keyring.access_check(caller.clone()));
        self.caller = Some(caller);
        Ok(())
    }

    /// Applies HELLO. Changes neither protocol version nor name if an argument is invalid.
    fn hello(&mut self, words: &[Bytes]) -> Result<(), Reply> {
        let (protocol, mut options) = match words.split_first() {
            None => (self.protocol, words),
            Some((version, options)) => {
                let version = integer(version);
                let version =
                    version.ok_or_else(|| Reply::error("Protocol version is not an integer or out of range"))?;
                match version {
                    2 => (Protocol::Resp2, options),
                    3 => (Protocol::Resp3, options),
                    _ => return Err(Reply::Error("NOPROTO unsupported protocol version".into())),
                }
            }
        };
        let (mut password, mut client) = (None, None);
        while let Some((option, rest)) = options.split_first() {
            options = match (&option.to_ascii_uppercase()[..], rest) {
                (b"AUTH", [user, _, rest @ ..]) if self.accepts_any_password(user) => rest,
                (b"AUTH", [_, word, rest @ ..]) => {
                    password = Some(word);
                    rest
                }
                (b"SETNAME", [name, rest @ ..]) => {
                    client = Some(name);
                    rest
                }
                _ => {
                    let shown = option[..option.len().min(NAME_BYTES_MAX)].escape_ascii();
                    return Err(Reply::error(format_args!("Syntax error in HELLO option '{shown}'")));
                }
            };
        }
        if let Some(password) = password {
            self.authenticate(password)?;
        }
        if self.is_unauthenticated() {
            let text = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
                        option can be used to authenticate the client and select the RESP protocol version at the same time";
            return Err(Reply::Error(text.into()));
        }
        if let Some(name) = client {
            self.set_name(name)?;
        }
        self.protocol = protocol;
        Ok(())
    }

    /// Sets the name of the connection, unless it is invalid.
    pub(crate) fn set_name(&mut self, name: &Bytes) -> Result<(), Reply> {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Err(Reply::error("Client names cannot contain spaces, newlines or special characters."));
        }
        self.name = Bytes::copy_from_slice(name);
        Ok(())
    }
}

fn not_in_transaction(name: &str) -> Reply {
    Reply::error(format_args!("Command not allowed inside a transaction: {name}"))
}

fn is_exec(words: &[Bytes]) -> bool {
    matches!(words, [name] if name.eq_ignore_ascii_case(b"EXEC"))
}

fn queued(command: ScriptCommand) -> Command {
    match command {
        ScriptCommand::Call(call) => Command::Script(call),
        ScriptCommand::Reply(reply) => Command::Reply(reply),
    }
}

/// Returns whether a command on the connection or the server may be between MULTI and EXEC, because it affects neither rows
/// nor other commands. It is executed just before the transaction.
fn is_harmless(name: &str, words: &[Bytes]) -> bool {
    let subcommands = "GETNAME GETREDIR ID INFO NO-EVICT NO-TOUCH SETINFO SETNAME TRACKINGINFO";
    match (name, words) {
        ("CLIENT", [first, ..]) => subcommands.split(' ').any(|known| first.eq_ignore_ascii_case(known.as_bytes())),
        ("CONFIG", _) => !matches!(Config::parse(words), Ok(Config::Set { .. } | Config::ResetStats)),
        ("ACL" | "COMMAND" | "INFO" | "LASTSAVE" | "LATENCY" | "ROLE" | "SLOWLOG", _) => true,
        ("READONLY" | "READWRITE" | "WAIT" | "WAITAOF", _) => true,
        _ => false,
    }
}

fn is_connection_command(name: &str) -> bool {
    let names = "ACL AUTH CLIENT CLUSTER COMMAND CONFIG DISCARD EXEC FUNCTION HELLO INFO LASTSAVE LATENCY MULTI PSUBSCRIBE PUNSUBSCRIBE \
                 READONLY READWRITE RESET ROLE SELECT SLOWLOG SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE UNSUBSCRIBE UNWATCH WAIT WAITAOF WATCH";
    names.split(' ').any(|known| known == name)
}

/// Returns the reply to PING, ECHO and TIME, or `None` if the number of arguments is wrong.
fn stateless_reply(name: &str, words: &[Bytes]) -> Option<Reply> {
    Some(match (name, words) {
        ("PING", []) => Reply::Simple("PONG"),
        ("PING" | "ECHO", [word]) => Reply::Bulk(word.clone()),
        ("TIME", []) => {
            let now = shkv_net::agreed_time::now();
            let part = |number: u64| Reply::Bulk(number.to_string().into());
            Reply::Array(vec![part(now.as_secs()), part(now.subsec_micros().into())])
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
