//! Counts the writes of a server's clients, by `INFO commandstats`. Unlike invalidations, it omits expiries.
//! For shkv, it covers only the Redis clients of one member.

use super::command::{Command, Result};
use super::link::{CLIENT_NAME, Link};
use super::server::Server;
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use std::collections::BTreeMap;

/// shkv counts a script, and not the commands in it.
const SCRIPTS: [&str; 3] = ["eval", "evalsha", "fcall"];
/// Each round copies the functions anyway, and the others only move keys within a Redis Cluster.
const UNCOUNTED: [&str; 3] = ["function", "migrate", "restore-asking"];
/// Maximum number of connections that a message names.
const NAMED_CLIENTS_MAX: usize = 10;

/// Numbers of calls, by the name of the command in lower case.
pub type Calls = BTreeMap<String, u64>;

/// The writing commands that one server has executed.
#[derive(Default)]
pub struct WriteCounter {
    is_write: BTreeMap<String, bool>,
    /// The numbers at the start, plus the commands of the migration.
    expected: Calls,
}

impl WriteCounter {
    pub fn start(server: &mut Server) -> Result<Self> {
        let mut counter = Self::default();
        counter.expected = counter.read(server)?;
        Ok(counter)
    }

    /// Records a command that the migration sends.
    pub fn expect(&mut self, command: &Command) {
        *self.expected.entry(String::from_utf8_lossy(&command.words[0]).to_lowercase()).or_default() += 1;
    }

    /// Returns the calls of all clients since the server has started.
    pub fn read(&mut self, server: &mut Server) -> Result<Calls> {
        let is_shkv = server.shkv_cluster.is_some();
        let mut total = Calls::new();
        for master in &mut server.masters {
            self.add_calls(master, is_shkv, &mut total)?;
        }
        Ok(total)
    }

    /// Returns the calls of other clients since [`WriteCounter::start`].
    pub fn foreign(&mut self, server: &mut Server) -> Result<Calls> {
        let mut calls = self.read(server)?;
        calls.retain(|name, calls| {
            *calls = calls.saturating_sub(self.expected.get(name).copied().unwrap_or(0));
            *calls > 0
        });
        Ok(calls)
    }

    fn add_calls(&mut self, link: &mut Link, is_shkv: bool, writes: &mut Calls) -> Result<()> {
        for (name, calls) in link.info("commandstats")?.counts("cmdstat_") {
            let command = name.split('|').next().unwrap_or(name);
            if !self.is_write.contains_key(name) {
                let is_write =
                    (is_shkv && SCRIPTS.contains(&name)) || (!UNCOUNTED.contains(&command) && writes_keys(link, name)?);
                self.is_write.insert(name.to_owned(), is_write);
            }
            if self.is_write[name] {
                *writes.entry(command.to_owned()).or_default() += calls;
            }
        }
        Ok(())
    }
}

fn writes_keys(link: &mut Link, name: &str) -> Result<bool> {
    let reply = link.call(&Command::new("COMMAND INFO").args([&Bytes::from(name.to_owned())]).optional())?;
    let flags = reply.array().and_then(|all| all.first()?.array()?.get(2)?.each(Value::string));
    Ok(flags.is_some_and(|flags| flags.iter().any(|flag| flag == "write")))
}

/// Returns a list such as `2 BLPOP, 1 SET`.
pub fn calls_text(calls: &Calls) -> String {
    Vec::from_iter(calls.iter().map(|(name, calls)| format!("{calls} {}", name.to_uppercase().escape_debug())))
        .join(", ")
}

/// Returns the addresses, names and libraries of a server's other clients, as far as it shows them.
pub fn clients_text(server: &mut Server) -> String {
    let own = format!(" name={CLIENT_NAME} ");
    let is_shown = |field: &&str| {
        field
            .split_once('=')
            .is_some_and(|(name, value)| ["addr", "name", "lib-name"].contains(&name) && !value.is_empty())
    };
    let mut clients = Vec::new();
    for link in &mut server.masters {
        let list = link.call(&Command::new("CLIENT LIST")).ok().and_then(|list| list.string()).unwrap_or_default();
        let others = list.lines().filter(|line| !line.contains(&own));
        clients.extend(others.map(|line| Vec::from_iter(line.split(' ').filter(is_shown)).join(" ")));
    }
    let count = clients.len();
    clients.truncate(NAMED_CLIENTS_MAX);
    if count == 0 {
        return format!("{} has no other client now", server.name);
    }
    format!("{} has {count} other clients: {}", server.name, clients.join(", ").escape_debug())
}
