//! The listener that answers as Redis Sentinel does. It names the primary: the one balancer that all clients should use.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

mod commands;
mod subscriptions;
mod topology;

use crate::connection::listen::{self, Admitted};
use crate::connection::reader::AUTHENTICATION_TIMEOUT;
use crate::connection::server::Server;
use crate::resp::parse::{Parser, Request};
use crate::resp::reply::Reply;
use bytes::BytesMut;
use commands::{SentinelSession, directory_with_primary};
use shkv_net::admission::{self, ConnectionPermit};
use shkv_net::distance::PeerTime;
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote, local_addr};
use shkv_net::task::boxed;
use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use topology::ClientPlace;

/// The name of the master in the examples of Redis and of most clients.
const NAME_DEFAULT: &str = "mymaster";
/// Maximum length of the name of the master.
const NAME_BYTES_MAX: usize = 255;
/// Maximum size of an incomplete command, with the positions of its arguments.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// Delay of `+switch-master`. A client that has lost its connection finds the next primary first: an event during that
/// search makes ioredis stop reconnecting.
const SWITCH_DELAY: PeerTime = PeerTime::new(Duration::from_millis(300), 3);
/// Interval at which the access token of an idle client is checked.
const TOKEN_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Interval at which a balancer that is cut off closes the connections of Redis clients again.
const DISMISS_EVERY: Duration = Duration::from_secs(3);

/// The configuration of the listener, written as `ADDRESS` or `ADDRESS=NAME`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SentinelEndpoint {
    /// `host:port`; port 0 selects a free one.
    pub addr: String,
    /// The name of the master in the configuration of clients.
    pub name: String,
}

impl FromStr for SentinelEndpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (addr, name) = text.split_once('=').unwrap_or((text, NAME_DEFAULT));
        if addr.contains('/') || addr.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return Err("expected HOST:PORT or HOST:PORT=NAME, such as 127.0.0.1:26379".into());
        }
        // Clients split events at spaces, and INFO at commas.
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b',';
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(format!(
                "the name must have 1 to {NAME_BYTES_MAX} ASCII characters, without spaces and commas"
            ));
        }
        Ok(Self { addr: addr.to_owned(), name: name.to_owned() })
    }
}

/// Accepts clients until the balancer stops. `server` is its Redis listener. Cancelling `kill` closes the connections that are still open.
pub async fn serve_sentinel(server: Arc<Server>, listener: TcpListener, name: String, kill: CancellationToken) {
    let process = server.store.process();
    let name: Arc<str> = name.into();
    process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(dismiss_clients(server.clone()))));
    for id in 1.. {
        let report = |error| tracing::warn!(%error, "cannot accept a client of Sentinel");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, handshake)) = process.stop.run_until_cancelled(accepted).await else { return };
        let server = server.clone();
        let name = name.clone();
        process.tasks.spawn(boxed(kill.child_token().run_until_cancelled_owned(async move {
            server.store.balancer().add_connections(1);
            if let Err(error) = serve_connection(&server, stream, handshake, &name, id).await {
                tracing::debug!(%error, "the connection of a client of Sentinel ended");
            }
            server.store.balancer().add_connections(-1);
        })));
    }
}

/// Closes the connections of the Redis listener whenever the balancer is cut off. Most clients ask Sentinel only when they connect.
async fn dismiss_clients(server: Arc<Server>) {
    let directory = server.store.balancer().directory();
    loop {
        let dismissed = directory.get().dismissed.clone();
        // Subscribers and blocked clients that connect later would wait for as long as the balancer is cut off.
        let is_dismissed = tokio::time::timeout(DISMISS_EVERY, dismissed.cancelled()).await.is_ok();
        if is_dismissed || directory.get().is_cut_off || directory.get().is_absent {
            server.clients.disconnect_all();
        }
    }
}

async fn serve_connection(
    server: &Server,
    stream: TcpStream,
    handshake: ConnectionPermit,
    name: &str,
    id: u64,
) -> io::Result<()> {
    let place = ClientPlace { is_remote: is_remote(&stream), reached: local_addr(&stream) };
    let Some(Admitted { stream, permit: _permit, .. }) = listen::admit(server, stream, handshake).await? else {
        return Ok(());
    };
    // Lettuce asks only the first Sentinel that completes its handshake.
    if directory_with_primary(server).await.is_none() {
        return Ok(());
    }
    let (mut reader, mut writer) = stream.into_split();
    let stop = server.store.process().stop.child_token();
    let directory = server.store.balancer().directory();
    let dismissed = directory.get().dismissed.clone();
    let mut switches = directory.subscribe_to_switches();
    let mut session = SentinelSession::new(server, name, place, id);
    let authentication_deadline = Instant::now() + AUTHENTICATION_TIMEOUT;
    let is_closed_cluster = server.store.process().keyring.is_some();
    let mut report_at = None;
    let mut parser = Parser::default();
    let mut input = BytesMut::new();
    let mut output = BytesMut::new();
    loop {
        let mut is_closing = false;
        let mut refuse = |text: &dyn std::fmt::Display| {
            is_closing = true;
            vec![Reply::error(text)]
        };
        let too_large = "the command is too large for Sentinel";
        let replies = match parser.next(&mut input, session.is_unauthenticated()) {
            Err(error) => refuse(&error),
            Ok(Some(Request::TooLarge(_))) => refuse(&too_large),
            Ok(None) if input.len() + parser.held_bytes() > COMMAND_BYTES_MAX => refuse(&too_large),
            Ok(Some(Request::Command(words))) => session.execute(words).await,
            Ok(None) => tokio::select! { // every arm is cancel-safe
                biased;
                () = stop.cancelled() => return Ok(()),
                () = dismissed.cancelled() => return Ok(()), // a subscriber would miss the next switch
                () = tokio::time::sleep_until(authentication_deadline), if session.is_unauthenticated() => return Ok(()),
                () = tokio::time::sleep(TOKEN_CHECK_EVERY), if is_closed_cluster => {
                    session.check_token();
                    continue;
                }
                () = switches.changed() => {
                    report_at.get_or_insert(Instant::now() + SWITCH_DELAY.get());
                    continue;
                }
                () = tokio::time::sleep_until(report_at.unwrap_or(authentication_deadline)), if report_at.is_some() => {
                    report_at = None;
                    session.report_switch()
                }
                read = reader.read_buf(&mut input) => if read? == 0 { return Ok(()) } else { continue },
            },
        };
        replies.iter().for_each(|reply| reply.encode(session.protocol(), &mut output));
        let written = tokio::time::timeout(AUTHENTICATION_TIMEOUT, async {
            writer.write_all_buf(&mut output).await?;
            writer.flush().await
        });
        written.await??;
        if is_closing || session.has_ended() {
            return writer.shutdown().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_has_a_name_that_clients_can_parse() {
        let name = |text: &str| text.parse::<SentinelEndpoint>().map(|endpoint| endpoint.name);
        assert_eq!(name("0.0.0.0:26379").unwrap(), "mymaster");
        assert_eq!(name("[::]:26379=gitlab-redis").unwrap(), "gitlab-redis");
        for text in ["26379", "a:x", "redis://a:1", "a:1=", "a:1=two words", "a:1=a,b"] {
            assert!(name(text).is_err(), "{text}");
        }
    }
}
