//! A connection to one Redis process, which stays open while it is idle.

#![expect(clippy::disallowed_methods, reason = "keeps each connection alive from a thread")]

use super::command::{Command, Failure, Result, well_formed};
use crate::load::sources::redis::libraries_of;
use crate::load::sources::resp::{Address, RedisEndpoint, RespConnection};
use crate::load::sources::resp_value::{Info, Value};
use crate::tls_files::TlsFiles;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The name of all connections of a migration in `CLIENT LIST`.
pub const CLIENT_NAME: &str = "shkv-migrate";
/// Half of the shortest `timeout` of Redis.
const KEEP_ALIVE_EVERY: Duration = Duration::from_millis(500);

/// Where a server is, and how to log in.
#[derive(Clone)]
pub struct Location {
    /// Its name in messages.
    pub name: String,
    pub address: Address,
    /// Whether the password may be meant for another server, so that this one need not have any.
    pub is_password_optional: bool,
    pub tls: Option<TlsFiles>,
    /// Selects one of a Sentinel's masters.
    pub master: Option<String>,
    /// Whether it is a listener of shkv for Redis Cluster, which is to act as a single server.
    pub is_cluster_port: bool,
}

impl Location {
    pub fn without_login(name: String, server: RedisEndpoint) -> Self {
        Self {
            name,
            address: Address { server, user: None, password: None, database: 0 },
            is_password_optional: false,
            tls: None,
            master: None,
            is_cluster_port: false,
        }
    }

    pub fn lost(&self, error: &str) -> Failure {
        Failure::Lost(format!("{}: {}", self.name, error.trim_start_matches("Redis: ")))
    }

    /// Returns `HOST:PORT`, or the path of the socket.
    pub fn endpoint(&self) -> String {
        match &self.address.server {
            RedisEndpoint::Tcp(host, port) => format!("{host}:{port}"),
            RedisEndpoint::Unix(path) => path.display().to_string(),
        }
    }

    /// Returns the location of another process with the same login.
    pub fn at(&self, server: RedisEndpoint) -> Self {
        Self { address: Address { server, ..self.address.clone() }, ..self.clone() }
    }

    pub fn connect(&self) -> Result<Link> {
        let mut redis =
            RespConnection::connect(&self.address.server, self.tls.as_ref()).map_err(|it| self.lost(&it))?;
        let refusal = redis.log_in(&self.address).map_err(|it| self.lost(&it))?;
        let mut link = Link { location: self.clone(), database: 0, redis: Arc::new(Mutex::new(redis)) };
        // A Sentinel often has no password although its master has one.
        if let Some(refusal) = refusal
            && !link.info("server").is_ok_and(|info| self.is_password_optional || mode_of(&info) == "sentinel")
        {
            Command::new("AUTH").check(Value::Error(refusal), &self.name)?;
        }
        link.call(&Command::new("CLIENT SETNAME").with(CLIENT_NAME).expecting(&[""]))?;
        if self.is_cluster_port {
            link.call(&Command::new("CLUSTER STANDALONE"))?;
        }
        let redis = Arc::downgrade(&link.redis);
        std::thread::spawn(move || keep_alive(&redis));
        Ok(link)
    }
}

/// Runs until the connection is dropped. One side is idle for as long as a step at the other takes.
fn keep_alive(redis: &Weak<Mutex<RespConnection>>) {
    loop {
        std::thread::sleep(KEEP_ALIVE_EVERY);
        let Some(redis) = redis.upgrade() else { return };
        if let Some(mut idle) = redis.try_lock() {
            idle.send_empty_line();
        }
    }
}

pub fn mode_of(info: &Info) -> &str {
    info.get("redis_mode").max(info.get("server_mode"))
}

/// A connection to one process.
pub struct Link {
    pub location: Location,
    database: u32,
    redis: Arc<Mutex<RespConnection>>,
}

impl Link {
    /// Adds a command to the pipeline.
    pub fn send(&mut self, command: &Command) {
        self.redis.lock().add(&Vec::from_iter(command.words.iter().map(|word| &word[..])));
    }

    pub fn receive(&mut self) -> Result<Value> {
        Value::read(&mut self.redis.lock()).map_err(|error| self.location.lost(&error))
    }

    pub fn call(&mut self, command: &Command) -> Result<Value> {
        self.send(command);
        command.check(self.receive()?, &self.location.name)
    }

    /// Sets whether `TRYAGAIN` repeats the rest of a pipeline, which is safe only for reads.
    pub fn set_retries(&mut self, retries: bool) {
        self.redis.lock().retries = retries;
    }

    pub fn select(&mut self, database: u32) -> Result<()> {
        if self.database != database {
            self.call(&Command::new("SELECT").number(database))?;
            self.database = database;
        }
        Ok(())
    }

    /// Returns the number of databases that can be selected. Fails if the user may not find that out.
    pub fn database_count(&mut self) -> Result<u32> {
        let mut exists = |database: u32| -> Result<bool> {
            let reply = self.call(&Command::new("SELECT").number(database).expecting(&["ERR"]))?;
            if !reply.is_error("") {
                self.database = database;
            }
            Ok(!reply.is_error(""))
        };
        let mut count = 1;
        // A server without databases, such as Kvrocks, may accept every number.
        if !exists(i32::MAX as u32)? {
            while exists(count)? {
                count += 1;
            }
        }
        self.select(0)?;
        // `SELECT` may be disabled. Then the keys of other databases make the copy fail.
        Ok(self.info("keyspace")?.databases().map(|(database, _)| database + 1).fold(count, u32::max))
    }

    /// Returns the databases below `count` whose scan does not end at once without a key. Takes one round trip.
    pub fn occupied_databases(&mut self, count: u32) -> Result<Vec<u32>> {
        let mut commands = Vec::new();
        for database in 0..count {
            // A server with one database need not have `SELECT`.
            commands.extend((count > 1).then(|| (database, Command::new("SELECT").number(database))));
            commands.push((database, Command::new("SCAN").with("0 COUNT 1")));
        }
        commands.iter().for_each(|(_, command)| self.send(command));
        let replies = commands.iter().map(|_| self.receive()).collect::<Result<Vec<_>>>()?;
        self.database = count - 1;
        let mut occupied = Vec::new();
        for ((database, command), reply) in commands.iter().zip(replies) {
            if let Some([cursor, keys]) = command.check(reply, &self.location.name)?.array()
                && (well_formed(cursor.text())? != "0" || !well_formed(keys.array())?.is_empty())
            {
                occupied.push(*database);
            }
        }
        Ok(occupied)
    }

    pub fn info(&mut self, section: &'static str) -> Result<Info> {
        Ok(Info::of(&self.call(&Command::new("INFO").with(section))?))
    }

    /// Returns the code of the libraries of functions by their names.
    pub fn libraries(&mut self) -> Result<BTreeMap<Bytes, Bytes>> {
        let list = self.call(&Command::new("FUNCTION LIST WITHCODE").expecting(&["ERR unknown command"]))?;
        libraries_of(&list).map(BTreeMap::from_iter).map_err(Failure::Fatal)
    }
}
