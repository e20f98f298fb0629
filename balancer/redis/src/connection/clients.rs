//! The connections of a listener, for `CLIENT LIST`, `CLIENT KILL` and `CLIENT UNBLOCK`.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the age of a connection")]

use crate::resp::arguments::{not_an_integer, syntax_error, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::{Protocol, Reply};
use crate::tracking::{Inbox, Mode};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_proto::access::{Caller, Rights};
use shkv_proto::message::{Failure, RefusalCode};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Weak;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The state of a connection that other connections can see.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientState {
    /// Connection name.
    pub(crate) name: Bytes,
    /// Number of the database.
    pub(crate) database: usize,
    /// Protocol version.
    pub(crate) protocol: Protocol,
    /// Identity of the client; `None` before it has authenticated.
    pub(crate) caller: Option<Caller>,
    /// Numbers of channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    /// The mode of `CLIENT TRACKING`, and the id that it redirects to, or 0.
    pub(crate) tracking: Option<(Mode, i64)>,
    /// Receives invalidations.
    pub(crate) inbox: Weak<Inbox>,
}

#[derive(Debug)]
struct Client {
    state: ClientState,
    addr: String,
    connected: Instant,
    kill: CancellationToken,
    /// Ends the last blocking command. It is closed once that command has ended.
    unblock: Option<oneshot::Sender<Option<Reply>>>,
}

/// The open connections, by id.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<BTreeMap<u64, Client>>);

/// Registration of a connection. Dropping it removes the connection.
pub(crate) struct ClientGuard<'a>(&'a Clients, u64);

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// Checks that a caller has a right to write some rows, which it needs for an action that affects other clients.
pub(crate) fn check_writer(caller: &Caller, action: &str) -> Result<(), Failure> {
    let Caller::Token(grant) = caller else { return Ok(()) };
    match &grant.rights {
        Rights::Rows(rights) if !rights.iter().any(|right| right.writes) => {
            let text = format!("the access token {} may not {action}; its rights are: {}", grant.name, grant.rights);
            Err(Failure::refusal(RefusalCode::NotAllowed, text))
        }
        Rights::Rows(_) | Rights::Admin => Ok(()),
    }
}

/// Returns the name that `ACL WHOAMI` reports.
pub(crate) fn user_name(caller: Option<&Caller>) -> &str {
    match caller {
        Some(Caller::Token(grant)) => &grant.name,
        Some(Caller::Trusted) | None => "default",
    }
}

impl Client {
    /// Returns whether `viewer` may list and close the connection: it has admin rights, or the same access token.
    fn is_visible_to(&self, viewer: &Caller) -> bool {
        match (viewer, &self.state.caller) {
            // A killed connection stays registered until its task runs again.
            _ if self.kill.is_cancelled() => false,
            (Caller::Trusted, _) => true,
            (Caller::Token(grant), _) if grant.rights == Rights::Admin => true,
            (Caller::Token(grant), Some(Caller::Token(own))) => grant.id == own.id,
            (Caller::Token(_), Some(Caller::Trusted) | None) => false,
        }
    }

    fn is_subscriber(&self) -> bool {
        self.state.subscriptions != [0; 3]
    }

    fn line(&self, id: u64) -> String {
        let ClientState { name, database, protocol, caller, subscriptions: [sub, psub, ssub], tracking, .. } =
            &self.state;
        let (addr, name, age) = (&self.addr, name.escape_ascii(), self.connected.elapsed().as_secs());
        let is_blocked = self.unblock.as_ref().is_some_and(|unblock| !unblock.is_closed());
        let activity = match (is_blocked, self.is_subscriber()) {
            (true, _) => "b",
            (false, true) => "P",
            (false, false) => "",
        };
        let flags = match (activity, tracking) {
            ("", None) => "N".into(),
            (_, None) => activity.into(),
            (_, Some((Mode::Broadcast, _))) => format!("{activity}tB"),
            (_, Some(_)) => format!("{activity}t"),
        };
        let redirect = tracking.map_or(-1, |(_, id)| id);
        let user = user_name(caller.as_ref());
        let version = if *protocol == Protocol::Resp3 { 3 } else { 2 };
        // The last command is not recorded. Tools find subscribers by it.
        let cmd = if self.is_subscriber() { "subscribe" } else { "client" };
        // Clients parse all of these as numbers. Values that shkv does not measure are 0.
        let unknown = "qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0";
        format!(
            "id={id} addr={addr} laddr= fd=0 name={name} age={age} idle=0 flags={flags} db={database} sub={sub} psub={psub} \
             ssub={ssub} multi=-1 {unknown} events=r cmd={cmd} user={user} redir={redirect} resp={version} lib-name= lib-ver=\n"
        )
    }
}

/// The conditions of `CLIENT LIST` and `CLIENT KILL`. A connection must meet all of them.
#[derive(Default)]
struct Filter<'a> {
    ids: Option<Vec<i64>>,
    addr: Option<&'a [u8]>,
    user: Option<&'a [u8]>,
    kind: Option<Vec<u8>>,
    includes_self: bool,
}

impl<'a> Filter<'a> {
    fn parse(mut words: &'a [Bytes]) -> Result<Self, Reply> {
        let mut filter = Self::default();
        while let [name, value, rest @ ..] = words {
            let lower = value.to_ascii_lowercase();
            words = rest;
            match (&name.to_ascii_uppercase()[..], &lower[..]) {
                (b"ID", _) => {
                    let first = integer(value).filter(|id| *id > 0);
                    let mut ids = vec![first.ok_or_else(|| Reply::error("client-id should be greater than 0"))?];
                    ids.extend(rest.iter().map_while(|id| integer(id)));
                    words = &rest[ids.len() - 1..];
                    ids.sort_unstable();
                    filter.ids = Some(ids);
                }
                (b"ADDR", _) => filter.addr = Some(value),
                (b"USER", _) => filter.user = Some(value),
                (b"TYPE", b"normal" | b"pubsub" | b"master" | b"replica" | b"slave") => filter.kind = Some(lower),
                (b"TYPE", _) => return Err(Reply::error("Unknown client type")),
                (b"SKIPME", b"yes" | b"no") => filter.includes_self = lower == b"no",
                _ => return Err(syntax_error()),
            }
        }
        if words.is_empty() { Ok(filter) } else { Err(syntax_error()) }
    }

    fn matches(&self, id: u64, client: &Client) -> bool {
        self.ids.as_ref().is_none_or(|ids| ids.binary_search(&(id as i64)).is_ok())
            && self.addr.is_none_or(|addr| addr == client.addr.as_bytes())
            && self.user.is_none_or(|user| user == user_name(client.state.caller.as_ref()).as_bytes())
            && self.kind.as_ref().is_none_or(|kind| kind == if client.is_subscriber() { b"pubsub" } else { b"normal" })
    }
}

impl Clients {
    /// Adds a connection. Cancelling `kill` closes it.
    pub(crate) fn register(&self, id: u64, addr: Option<SocketAddr>, kill: CancellationToken) -> ClientGuard<'_> {
        let addr = addr.map_or_else(String::new, |addr| addr.to_string());
        self.0
            .lock()
            .insert(id, Client { state: ClientState::default(), addr, connected: Instant::now(), kill, unblock: None });
        ClientGuard(self, id)
    }

    /// Replaces the state of a connection.
    pub(crate) fn update(&self, id: u64, state: ClientState) {
        if let Some(client) = self.0.lock().get_mut(&id) {
            client.state = state;
        }
    }

    /// Returns the inbox of a connection that `viewer` may see.
    pub(crate) fn inbox(&self, id: u64, viewer: &Caller) -> Option<Weak<Inbox>> {
        self.0.lock().get(&id).filter(|client| client.is_visible_to(viewer)).map(|client| client.state.inbox.clone())
    }

    /// Closes a connection at once.
    pub(crate) fn disconnect(&self, id: u64) {
        self.0.lock().get(&id).into_iter().for_each(|client| client.kill.cancel());
    }

    /// Closes the connections of some callers.
    pub(crate) fn disconnect_callers(&self, matches: impl Fn(&Caller) -> bool) {
        let all = self.0.lock();
        let found = all.values().filter(|client| client.state.caller.as_ref().is_some_and(&matches));
        found.for_each(|client| client.kill.cancel());
    }

    /// Closes all connections.
    pub(crate) fn disconnect_all(&self) {
        self.0.lock().values().for_each(|client| client.kill.cancel());
    }

    /// Marks a connection as blocked until the receiver is dropped. `CLIENT UNBLOCK` sends an error, or `None` for a timeout.
    pub(crate) fn block(&self, id: u64) -> oneshot::Receiver<Option<Reply>> {
        let (sender, receiver) = oneshot::channel();
        if let Some(client) = self.0.lock().get_mut(&id) {
            client.unblock = Some(sender);
        }
        receiver
    }

    /// Executes `CLIENT UNBLOCK`.
    pub(crate) fn unblock(&self, viewer: &Caller, words: &[Bytes]) -> Result<Reply, Reply> {
        let error = match words {
            [_] => None,
            [_, reason] if reason.eq_ignore_ascii_case(b"TIMEOUT") => None,
            [_, reason] if reason.eq_ignore_ascii_case(b"ERROR") => {
                Some(Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into()))
            }
            [_, _] => return Err(Reply::error("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
            _ => return Err(wrong_argument_count("CLIENT|UNBLOCK")),
        };
        let (id, mut all) = (integer(&words[0]).ok_or_else(not_an_integer)?, self.0.lock());
        let client = all.get_mut(&(id as u64)).filter(|client| client.is_visible_to(viewer));
        Ok(Reply::from_bool(
            client.and_then(|client| client.unblock.take()).is_some_and(|unblock| unblock.send(error).is_ok()),
        ))
    }

    /// Returns the reply to `CLIENT INFO`.
    pub(crate) fn info(&self, id: u64) -> Reply {
        Reply::Bulk(self.0.lock().get(&id).map(|client| client.line(id)).unwrap_or_default().into())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the reply to `CLIENT LIST`.
    pub(crate) fn list(&self, viewer: &Caller, words: &[Bytes]) -> Result<Reply, Reply> {
        let (filter, all) = (Filter::parse(words)?, self.0.lock());
        let found = all.iter().filter(|(id, client)| client.is_visible_to(viewer) && filter.matches(**id, client));
        Ok(Reply::Bulk(found.map(|(id, client)| client.line(*id)).collect::<String>().into()))
    }

    /// Executes `CLIENT KILL` for the connection `own`. Returns the reply, and whether that connection must be closed after it.
    pub(crate) fn kill(&self, own: u64, viewer: &Caller, words: &[Bytes]) -> Result<(Reply, bool), Reply> {
        let filter = match words {
            [] => return Err(wrong_argument_count("CLIENT|KILL")),
            [addr] => Filter { addr: Some(addr), includes_self: true, ..Filter::default() },
            _ => Filter::parse(words)?,
        };
        let (mut count, mut closes) = (0, false);
        for (id, client) in self.0.lock().iter() {
            if client.is_visible_to(viewer) && filter.matches(*id, client) && (*id != own || filter.includes_self) {
                count += 1;
                if *id == own {
                    closes = true;
                } else {
                    client.kill.cancel();
                }
            }
        }
        match (words.len(), count) {
            (1, 0) => Err(Reply::error("No such client")),
            (1, _) => Ok((Reply::OK, closes)),
            _ => Ok((Reply::Int(count), closes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kill_closes_the_matching_connections() {
        let (clients, tokens) = (Clients::default(), [(); 3].map(|()| CancellationToken::new()));
        let register = |id: u16| {
            clients.register(id.into(), Some(([127, 0, 0, 1], id).into()), tokens[usize::from(id) - 1].clone())
        };
        let _guards = [1, 2, 3].map(register);
        clients.update(3, ClientState { subscriptions: [0, 1, 0], ..ClientState::default() });
        let kill = |line: &'static str| {
            clients.kill(1, &Caller::Trusted, &line.split(' ').map(Bytes::from).collect::<Vec<_>>())
        };
        assert_eq!(kill("ID 1 9"), Ok((Reply::Int(0), false)));
        assert_eq!(kill("ID 1 SKIPME no"), Ok((Reply::Int(1), true)));
        assert_eq!(kill("127.0.0.1:9"), Err(Reply::error("No such client")));
        assert_eq!(kill("TYPE pubsub ID"), Err(syntax_error()));
        assert_eq!(kill("TYPE pubsub"), Ok((Reply::Int(1), false)));
        assert_eq!(tokens.each_ref().map(CancellationToken::is_cancelled), [false, false, true]);
    }

    #[test]
    fn killed_connection_is_gone_before_its_task_ends() {
        let clients = Clients::default();
        let _registered = clients.register(2, None, CancellationToken::new());
        let kill = || clients.kill(1, &Caller::Trusted, &["ID".into(), "2".into()]).unwrap().0;
        assert_eq!([kill(), kill()], [Reply::Int(1), Reply::Int(0)]);
        assert_eq!(clients.list(&Caller::Trusted, &[]), Ok(Reply::Bulk(Bytes::new())));
    }
}
