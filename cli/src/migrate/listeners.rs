//! Finds this cluster's listeners for Redis and etcd, through which a migration reads and writes.

use super::command::{Failure, Result};
use super::link::Location;
use super::server::Server;
use crate::args::{Global, OtherServer};
use crate::cluster::access;
use crate::load::sources::resp::RedisEndpoint;
use crate::terminal::outcome::CliError;
use crate::tls_files::{TlsFiles, system_authorities};
use shkv_client::Client;
use shkv_net::addr;
use shkv_proto::message::{ListenerKind, ListenerTls};
use tokio::runtime::Handle;

pub struct Listeners {
    pub client: Client,
    global: Global,
    given: Option<String>,
    tls: TlsFiles,
}

impl Listeners {
    pub fn new(client: Client, global: &Global, other: &OtherServer, tls: &TlsFiles) -> Self {
        let own = access::keyring(global).map(|keyring| keyring.with_authority(|authority| authority.certificate()));
        let authorities = [own.unwrap_or_default(), tls.authorities.clone().unwrap_or_else(system_authorities)];
        let tls = TlsFiles { authorities: Some(authorities.join("\n")), identity: None };
        Self { client, global: global.clone(), given: other.listener.clone(), tls }
    }

    pub fn password(&self) -> std::result::Result<Option<String>, CliError> {
        Ok(access::token(&self.global)?.map(|token| token.as_text().to_owned()))
    }

    /// Returns the addresses at which a listener may be, with their TLS. Another server may be at any of them.
    pub async fn candidates(&self, kind: ListenerKind) -> Result<Vec<(String, Option<TlsFiles>)>> {
        let listeners = self.client.listeners().await.map_err(|error| Failure::Lost(error.to_string()))?;
        let listeners =
            listeners.ok_or_else(|| Failure::Fatal("--addr must name a balancer of this release".into()))?;
        let mut addrs = Vec::from_iter(self.given.clone());
        let serves = |other| other == kind || (kind == ListenerKind::Redis && other == ListenerKind::RedisCluster);
        for listener in listeners.all.iter().filter(|listener| serves(listener.kind) && self.given.is_none()) {
            match addr::check(&listener.addr) {
                Ok(()) => addrs.push(listener.addr.clone()),
                Err(_) => addrs.extend(
                    self.global
                        .addr
                        .iter()
                        .map(|it| format!("{}:{}", addr::split(it).0, addr::split(&listener.addr).1)),
                ),
            }
        }
        let tls = (listeners.tls != ListenerTls::Off).then_some(&self.tls);
        // A certificate is rarely valid for a loopback address. A forwarded port only looks like one.
        let tls_for = |addr: &str| tls.filter(|_| self.given.is_some() || !addr::is_loopback(addr)).cloned();
        Ok(addrs.iter().map(|addr| (addr.clone(), tls_for(addr))).collect())
    }

    /// Connects to the Redis listener. Blocks the thread.
    pub fn redis(&self) -> Result<Server> {
        let mut failure = Failure::Fatal("the balancer has no listener for Redis; start it with --redis".into());
        for (addr, tls) in Handle::current().block_on(self.candidates(ListenerKind::Redis))? {
            let (host, port) = addr::split(&addr);
            let endpoint = RedisEndpoint::Tcp(host.trim_matches(['[', ']']).into(), port.parse().unwrap_or(0));
            let mut location = Location { tls, ..Location::without_login(format!("shkv at {addr}"), endpoint) };
            location.address.password = self.password().map_err(|error| Failure::Fatal(error.text()))?;
            failure = match Server::connect(&location) {
                Ok(server) if server.shkv_cluster == Some(self.client.cluster().to_string()) => return Ok(server),
                Ok(_) => Failure::Lost(format!("{addr} is not of this cluster; name its Redis port with --listener")),
                Err(failure) => failure,
            };
        }
        Err(failure)
    }
}
