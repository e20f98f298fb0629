//! The commands of one connection to Sentinel. Shared commands, such as `AUTH`, are left to Redis's [`Session`].

use super::subscriptions::Subscriptions;
use super::topology::{Address, ClientPlace, Topology, id_of};
use crate::channels::ChannelCommand;
use crate::commands::info::{REDIS_VERSION, hello, includes};
use crate::commands::table::unknown_subcommand;
use crate::connection::server::Server;
use crate::connection::session::{Action, Session, not_authenticated};
use crate::resp::arguments::wrong_argument_count;
use crate::resp::reply::{Protocol, Reply};
use bytes::Bytes;
use shkv_net::addr;
use shkv_net::directory::Directory;
use shkv_net::distance::PeerTime;
use shkv_proto::message::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

/// Time for which a query waits for the next primary. That covers an election, and is below the timeouts of most clients.
const PRIMARY_WAIT_MAX: PeerTime = PeerTime::new(Duration::from_millis(800), 6);
/// Maximum length of a name that an error repeats.
const SHOWN_BYTES_MAX: usize = 64;
/// Time after its start in which a balancer lets queries wait although it is not ready.
const START_TIME: Duration = Duration::from_secs(2);

/// Returns a directory with a ready primary, after a short wait if an election or a start may bring one.
pub(super) async fn directory_with_primary(server: &Server) -> Option<Arc<Directory>> {
    let balancer = server.store.balancer();
    let shared = balancer.directory();
    let last = shared.get();
    // A client that has just lost its connection must not be sent back to a member that was killed.
    let node = last.primary.as_ref().and_then(|primary| primary.node);
    if last.is_primary_ready && node.is_none_or(|node| balancer.is_connected(node)) {
        shared.request_round(); // after other faults, its next query gets the news
        return Some(last);
    }
    let with_primary = async {
        let mut directory = shared.refreshed().await;
        let expects_primary = |directory: &Directory| {
            directory.own.is_ready || directory.is_withdrawn || server.started.elapsed() < START_TIME
        };
        while !directory.is_primary_ready && expects_primary(&directory) {
            directory = shared.refreshed().await;
        }
    };
    if !last.is_cut_off && !last.is_absent {
        let time_max = PRIMARY_WAIT_MAX.get().max(START_TIME.saturating_sub(server.started.elapsed()));
        let _ = tokio::time::timeout(time_max, with_primary).await; // the last directory decides
    }
    Some(shared.get()).filter(|directory| directory.is_primary_ready)
}

/// The state of a connection.
pub(super) struct SentinelSession<'a> {
    server: &'a Server,
    /// The name of the master.
    name: &'a str,
    place: ClientPlace,
    id: u64,
    session: Session,
    subscriptions: Subscriptions,
    /// The primary at the last switch, or at the start of the connection.
    primary: Option<Address>,
    has_ended: bool,
}

impl<'a> SentinelSession<'a> {
    pub(super) fn new(server: &'a Server, name: &'a str, place: ClientPlace, id: u64) -> Self {
        let primary = Topology { directory: &server.store.balancer().directory().get(), name, place }.primary();
        // Clients of `requirepass` send Sentinel no password. One that is sent is not checked, so it cannot be guessed here.
        let is_open = server.passwords.is_some();
        let mut session = Session::new(server.store.process().keyring.clone().filter(|_| !is_open));
        session.login.is_ignored = is_open;
        Self { server, name, place, id, session, subscriptions: Subscriptions::default(), primary, has_ended: false }
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        self.session.is_unauthenticated()
    }

    /// Makes the client unauthenticated if its access token was revoked or has expired.
    pub(super) fn check_token(&mut self) {
        self.session.check_token();
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.session.protocol
    }

    /// Returns whether the connection is to be closed after the last replies.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    fn topology<'b>(&'b self, directory: &'b Directory) -> Topology<'b> {
        Topology { directory, name: self.name, place: self.place }
    }

    fn directory(&self) -> Arc<Directory> {
        self.server.store.balancer().directory().get()
    }

    /// Returns the messages of `+switch-master` if the primary has changed.
    pub(super) fn report_switch(&mut self) -> Vec<Reply> {
        self.session.check_token();
        let Some(new) = self.topology(&self.directory()).primary() else { return vec![] };
        let old = self.primary.replace(new.clone());
        if self.is_unauthenticated() || old.as_ref() == Some(&new) {
            return vec![];
        }
        // A balancer that has just started has no earlier primary, but its client may use one.
        let old = old.as_ref().unwrap_or(&new);
        let payload = format!("{} {} {} {} {}", self.name, old.host, old.port, new.host, new.port);
        self.subscriptions.messages("+switch-master", &payload.into())
    }

    /// Executes a command, and returns its replies. `words` start with its name.
    pub(super) async fn execute(&mut self, words: Vec<Bytes>) -> Vec<Reply> {
        self.session.check_token();
        let upper = words[0].to_ascii_uppercase();
        let name = std::str::from_utf8(&upper).unwrap_or_default();
        let arguments = &words[1..];
        let is_for_session = matches!(name, "AUTH" | "HELLO" | "PING" | "ECHO" | "QUIT" | "RESET")
            || matches!(name, "SUBSCRIBE" | "PSUBSCRIBE" | "UNSUBSCRIBE" | "PUNSUBSCRIBE");
        if is_for_session {
            return self.execute_in_session(&words);
        }
        if self.is_unauthenticated() {
            return vec![not_authenticated()];
        }
        if self.subscriptions.counts() != [0; 3]
            && self.protocol() == Protocol::Resp2
            && let Some(reply) = ChannelCommand::reply_while_subscribed(name, &words[0], arguments)
        {
            return vec![reply];
        }
        vec![match (name, arguments) {
            ("SENTINEL", [subcommand, arguments @ ..]) => {
                let reply = self.sentinel(subcommand, arguments).await;
                self.has_ended = reply.is_none();
                return Vec::from_iter(reply);
            }
            ("CLIENT", [subcommand, arguments @ ..]) => self.client(subcommand, arguments),
            ("INFO", sections) => self.info(sections),
            ("ROLE", []) => Reply::Array(vec![Reply::text("sentinel"), Reply::Array(vec![bulk(self.name)])]),
            ("COMMAND", _) => Reply::Array(vec![]), // redis-cli requests its hints
            ("SENTINEL" | "CLIENT" | "ROLE", _) => wrong_argument_count(name),
            _ => {
                let shown = words[0][..words[0].len().min(SHOWN_BYTES_MAX)].escape_ascii();
                Reply::error(format_args!("unknown command '{shown}': this is the port of Sentinel, not of Redis"))
            }
        }]
    }

    fn execute_in_session(&mut self, words: &[Bytes]) -> Vec<Reply> {
        let replies = match self.session.next_action(words) {
            Action::Reply(reply) => vec![reply],
            Action::Hello => vec![hello(self.protocol(), self.id, "sentinel", &self.session.role)],
            Action::Channels(ChannelCommand::Subscribe(kind, names)) => self.subscriptions.subscribe(kind, names),
            Action::Channels(ChannelCommand::Unsubscribe(kind, names)) => self.subscriptions.unsubscribe(kind, names),
            Action::Reset => {
                self.subscriptions = Subscriptions::default();
                vec![Reply::Simple("RESET")]
            }
            action => {
                debug_assert_eq!(action, Action::Close);
                self.has_ended = true;
                vec![Reply::OK]
            }
        };
        self.session.subscriptions = self.subscriptions.counts();
        replies
    }

    /// Returns `None` if no master can be named. Clients take a null for an unknown name, and ask no other Sentinel.
    async fn sentinel(&self, subcommand: &Bytes, arguments: &[Bytes]) -> Option<Reply> {
        // Valkey has a second name for each subcommand.
        let upper = String::from_utf8_lossy(subcommand).to_ascii_uppercase();
        let upper = upper.replace("PRIMARIES", "MASTERS").replace("PRIMARY", "MASTER").replace("SLAVES", "REPLICAS");
        let no_master = || Reply::error("No such master with that name");
        Some(match (&upper[..], arguments) {
            ("GET-MASTER-ADDR-BY-NAME", [name]) if name != self.name => Reply::NullArray,
            ("MASTER" | "REPLICAS" | "SENTINELS" | "CKQUORUM", [name]) if name != self.name => no_master(),
            ("GET-MASTER-ADDR-BY-NAME", [_]) => {
                let directory = directory_with_primary(self.server).await?;
                self.topology(&directory).primary_address()?
            }
            ("MASTERS", []) => {
                let directory = directory_with_primary(self.server).await?;
                Reply::Array(Vec::from_iter(self.topology(&directory).master()))
            }
            ("MASTER", [_]) => {
                let directory = directory_with_primary(self.server).await?;
                self.topology(&directory).master().unwrap_or_else(no_master)
            }
            ("REPLICAS", [_]) => self.topology(&self.directory()).replicas(),
            ("SENTINELS", [_]) => self.topology(&self.directory()).sentinels(),
            ("CKQUORUM", [_]) => {
                let directory = self.directory();
                let count = self.topology(&directory).usable_sentinels();
                match directory.is_primary_ready {
                    true => Reply::Status(format!(
                        "OK {count} usable Sentinels. Quorum and failover authorization can be reached"
                    )),
                    false => {
                        Reply::Error("NOQUORUM this member is not ready, or reaches no majority of the nodes".into())
                    }
                }
            }
            ("MYID", []) => bulk(&id_of(&self.directory().own)),
            ("GET-MASTER-ADDR-BY-NAME" | "MASTERS" | "MASTER" | "REPLICAS" | "SENTINELS" | "CKQUORUM" | "MYID", _) => {
                wrong_argument_count(&format!("SENTINEL|{upper}"))
            }
            ("FAILOVER" | "MONITOR" | "REMOVE" | "RESET" | "SET" | "CONFIG" | "FLUSHCONFIG", _) => {
                Reply::error(format_args!(
                    "SENTINEL {upper} is not supported: the master follows the leader of database 0, which shkv transfer moves"
                ))
            }
            _ => unknown_subcommand("SENTINEL", subcommand),
        })
    }

    fn client(&mut self, subcommand: &Bytes, arguments: &[Bytes]) -> Reply {
        match (&subcommand.to_ascii_uppercase()[..], arguments) {
            (b"ID", []) => Reply::Int(self.id as i64),
            (b"SETNAME", [name]) => self.session.set_name(name).err().unwrap_or(Reply::OK),
            (b"GETNAME", []) if self.session.name.is_empty() => Reply::Null,
            (b"GETNAME", []) => Reply::Bulk(self.session.name.clone()),
            (b"SETINFO", [_, _]) | (b"NO-EVICT" | b"NO-TOUCH", [_]) | (b"CAPA", [_, ..]) => Reply::OK,
            // rueidis turns tracking on for all its connections. There are no keys to track here.
            (b"TRACKING", [_, ..]) => Reply::OK,
            _ => unknown_subcommand("CLIENT", subcommand),
        }
    }

    fn info(&self, sections: &[Bytes]) -> Reply {
        let directory = self.directory();
        let port = addr::split(directory.own.addr(ListenerKind::Sentinel).unwrap_or_default()).1;
        let server = format!(
            "redis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nserver_name:shkv\r\nshkv_version:{}\r\nrun_id:{}\r\n\
             tcp_port:{port}\r\nuptime_in_seconds:{}\r\n",
            self.server.build,
            id_of(&directory.own),
            self.server.started.elapsed().as_secs()
        );
        let parts = [("Server", server), ("Sentinel", self.topology(&directory).info())];
        let wanted = parts.iter().filter(|(name, _)| includes(sections, name));
        bulk(&wanted.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect::<Vec<_>>().join("\r\n"))
    }
}

fn bulk(text: &str) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(text.as_bytes()))
}
