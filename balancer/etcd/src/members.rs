//! The members that clients see: the balancers with a listener for their keyspace.
//!
//! As in etcd, a member is listed while it is down, because health checks ask each listed one.

use crate::call::{Call, Peer};
use crate::messages::{Member, MemberListResponse};
use crate::server::Server;
use crate::status::{Code, Status};
use crate::transport::Encoding;
use hyper::HeaderMap;
use hyper::header::HOST;
use hyper::http::request::Parts;
use shkv_net::addr;
use shkv_net::directory::Directory;
use shkv_net::distance::PeerTime;
use shkv_proto::Map;
use shkv_proto::message::{Announcement, Listener, ListenerKind, ListenerTls};
use std::net::Ipv6Addr;
use std::time::Duration;

/// Time for which `MemberList` waits for the current announcements, before it uses the last ones.
const REFRESH_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(500), 4);
/// The only error after which Go's client repeats a write, at its next endpoint.
const NOT_SENT: &str = "there is no connection available";

/// Returns the id of a balancer. Some clients read it as a signed number, and 0 means none.
pub(crate) fn member_id(balancer: &Announcement) -> u64 {
    (balancer.member & (u64::MAX >> 1)).max(1)
}

/// What decides which listeners a client can use.
struct Reach<'a> {
    /// The keyspace of the call.
    keyspace: &'a str,
    /// Whether a listener without a keyspace gives the client the same one.
    is_default: bool,
    is_tls: bool,
    is_remote: bool,
}

impl<'a> Reach<'a> {
    fn of(call: &'a Call, peer: &Peer) -> Self {
        let is_default = call.default_keyspace() == call.keyspace();
        Self { keyspace: call.keyspace(), is_default, is_tls: peer.client.is_tls, is_remote: peer.is_remote }
    }

    /// Returns the addresses of a balancer at which the client's calls would succeed.
    fn addrs<'b>(&self, balancer: &'b Announcement) -> Vec<&'b str> {
        let serves = |keyspace: Option<&str>| keyspace.map_or(self.is_default, |keyspace| keyspace == self.keyspace);
        let accepts = |addr: &str| match balancer.tls {
            ListenerTls::Off => !self.is_tls,
            ListenerTls::Optional => true,
            ListenerTls::Required => self.is_tls || addr::is_loopback(addr),
        };
        let is_reachable = |addr: &str| addr::check(addr).is_ok() && !(self.is_remote && addr::is_loopback(addr));
        let listeners = balancer.listeners.iter().filter(|listener| listener.kind == ListenerKind::Etcd);
        let serving = listeners.filter(|listener| serves(listener.keyspace.as_deref()));
        serving.map(|listener| &listener.addr[..]).filter(|addr| is_reachable(addr) && accepts(addr)).collect()
    }

    /// Returns the balancers with their addresses, by id. `used` is the address that the client has used, which may be a
    /// proxy, and the only one in its reach.
    fn members<'b>(
        &self,
        own: &'b Announcement,
        others: &'b [Announcement],
        used: Option<&'b str>,
    ) -> Vec<(&'b Announcement, Vec<&'b str>)> {
        let all = std::iter::once(own).chain(others);
        let mut members: Vec<_> = all.map(|balancer| (balancer, self.addrs(balancer))).collect();
        // Go's client names its first endpoint in all calls, so `used` may belong to another member.
        if let Some(used) = used.filter(|used| members.iter().all(|(_, addrs)| !addrs.contains(used))) {
            members[0].1.insert(0, used);
        }
        members.retain(|(balancer, addrs)| !addrs.is_empty() || balancer.process == own.process);
        members.sort_by_key(|(balancer, _)| member_id(balancer));
        members
    }
}

pub(crate) async fn list(call: &Call, peer: &Peer, head: &Parts) -> Result<MemberListResponse, Status> {
    let store = &peer.server.store;
    let shared = store.balancer().directory();
    let directory =
        tokio::time::timeout(REFRESH_TIME_MAX.get(), shared.refreshed()).await.unwrap_or_else(|_| shared.get());
    let reach = Reach::of(call, peer);
    // In HTTP/2 the last `host` is the authority.
    let named = head.uri.authority().map(|authority| authority.as_str());
    let named = named.or_else(|| head.headers.get_all(HOST).iter().next_back()?.to_str().ok());
    let named = named.filter(|named| is_usable(named, Encoding::of(&head.headers)));
    let reached = peer.reached.map(|addr| addr.to_string()).filter(|_| reach.addrs(&directory.own).is_empty());
    let scheme = if reach.is_tls { "https" } else { "http" };
    let routes = store.routes();
    let describe = |(balancer, addrs): (&Announcement, Vec<&str>)| {
        let id = member_id(balancer);
        let node = balancer.node.and_then(|node| routes.map().node(node));
        let name = node.map_or_else(|| format!("shkv-{id:x}"), |node| node.name.clone());
        let client_urls: Vec<_> = addrs.iter().map(|addr| format!("{scheme}://{addr}")).collect();
        Member { id, name, peer_urls: client_urls.clone(), client_urls }
    };
    let others = Vec::from_iter(directory.others.iter().cloned().chain(lost(&directory, routes.map())));
    let members = reach.members(&directory.own, &others, named.or(reached.as_deref()));
    Ok(MemberListResponse { header: call.header(0), members: members.into_iter().map(describe).collect() })
}

/// Returns the members that are down or not ready, and whose nodes are in the map.
fn lost<'a>(directory: &'a Directory, map: &'a Map) -> impl Iterator<Item = Announcement> + 'a {
    let is_in_map = |member: &&Announcement| member.node.is_some_and(|node| map.node(node).is_some());
    // This process has never learnt their listeners. The address of their node fails in the same way.
    let unseen = directory.unseen_members.iter().filter_map(|node| map.node(*node)).map(|node| Announcement {
        member: node.id.0,
        node: Some(node.id),
        tls: ListenerTls::Optional,
        listeners: vec![Listener { kind: ListenerKind::Etcd, addr: node.addr.clone(), keyspace: None }],
        ..Announcement::default()
    });
    directory.missing.iter().filter(is_in_map).cloned().chain(unseen)
}

/// Returns whether a client can connect to the authority that it has sent. In gRPC, one without a port is only a
/// socket file, or the name in a certificate.
fn is_usable(authority: &str, encoding: Encoding) -> bool {
    let has_port = authority.contains(':') && !authority.ends_with(']');
    let with_port = if has_port { authority.to_owned() } else { format!("{authority}:80") };
    let (host, port) = addr::split(&with_port);
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let is_ipv6 = host.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')?.parse::<Ipv6Addr>().ok()).is_some();
    (is_name || is_ipv6)
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && addr::check(&with_port).is_ok()
        && (has_port || encoding == Encoding::Gateway)
}

/// Returns the id of the member whose node leads the keyspace, or else the lowest id.
pub(crate) fn leader(call: &Call, peer: &Peer) -> u64 {
    let balancer = peer.server.store.balancer();
    let directory = balancer.directory().get();
    let members = Reach::of(call, peer).members(&directory.own, &directory.others, None);
    let node = balancer.leader_of(call.shard.keyspace);
    let leader = members.iter().find(|(member, _)| node.is_some() && member.node == node);
    member_id(leader.unwrap_or(&members[0]).0)
}

/// Refuses a call at a balancer that is cut off from the keyspace, so that the client tries another member.
pub(crate) fn check_not_cut_off(server: &Server, call: &Call, headers: &HeaderMap) -> Result<(), Status> {
    let balancer = server.store.balancer();
    if !balancer.directory().get().is_cut_off || balancer.leader_of(call.shard.keyspace).is_some() {
        return Ok(());
    }
    Err(if needs_leader(headers) {
        Status::NO_LEADER
    } else {
        Status { code: Code::Unavailable, text: NOT_SENT.into() }
    })
}

/// Returns whether a status tells the client to repeat its call at another member.
pub(crate) fn is_dismissal(status: &Status) -> bool {
    status.text == NOT_SENT
}

/// Returns whether a call is to fail while the keyspace has no leader.
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    ["hasleader", "grpc-metadata-hasleader"]
        .into_iter()
        .filter_map(|name| headers.get(name))
        .any(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Reach<'static> = Reach { keyspace: "etcd", is_default: true, is_tls: false, is_remote: true };

    fn balancer(id: u64, tls: ListenerTls, endpoints: &[&str]) -> Announcement {
        let listener = |text: &&str| {
            let crate::Endpoint { addr, keyspace } = text.parse().unwrap();
            Listener { kind: ListenerKind::Etcd, addr, keyspace }
        };
        Announcement {
            process: id,
            member: id,
            tls,
            listeners: endpoints.iter().map(listener).collect(),
            ..Announcement::default()
        }
    }

    #[test]
    fn client_gets_only_listeners_of_its_keyspace() {
        let member = balancer(1, ListenerTls::Off, &["a:1", "a:2=etcd", "a:3=staging", "127.0.0.1:4", "0.0.0.0:5"]);
        assert_eq!(PLAIN.addrs(&member), ["a:1", "a:2"]);
        assert_eq!(Reach { is_remote: false, ..PLAIN }.addrs(&member), ["a:1", "a:2", "127.0.0.1:4"]);
        assert_eq!(Reach { keyspace: "staging", is_default: false, ..PLAIN }.addrs(&member), ["a:3"]);
        assert_eq!(Reach { keyspace: "staging", ..PLAIN }.addrs(&member), ["a:1", "a:3"]);
    }

    #[test]
    fn client_gets_only_listeners_that_accept_it() {
        let count = |reach: &Reach<'_>, tls| reach.addrs(&balancer(1, tls, &["a:1"])).len();
        let all = [ListenerTls::Off, ListenerTls::Optional, ListenerTls::Required];
        assert_eq!(all.map(|tls| count(&PLAIN, tls)), [1, 1, 0]);
        assert_eq!(all.map(|tls| count(&Reach { is_tls: true, ..PLAIN }, tls)), [0, 1, 1]);
    }

    #[test]
    fn only_an_address_is_a_usable_authority() {
        let usable = |authority| [Encoding::Grpc, Encoding::Gateway].map(|encoding| is_usable(authority, encoding));
        for authority in ["proxy:2379", "etcd_1.example-a.org:1", "10.0.0.1:2379", "[::1]:2379"] {
            assert_eq!(usable(authority), [true, true], "{authority}");
        }
        for authority in ["localhost", "[::1]"] {
            assert_eq!(usable(authority), [false, true], "{authority}");
        }
        let lists = ["#initially=[a:1]", "a:1,b:2", "a,b:2", "a:1;b:2"];
        let others =
            ["", "a%3A1", "/run/etcd.sock", "etcd.sock:0", "a:1/b", "u@a:1", "0.0.0.0:1", "::1:1", "a:+1", "a:"];
        for authority in lists.into_iter().chain(others) {
            assert_eq!(usable(authority), [false, false], "{authority}");
        }
    }

    #[test]
    fn client_keeps_the_address_that_it_has_used() {
        let own = balancer(2, ListenerTls::Off, &["b:1"]);
        let others = [balancer(1, ListenerTls::Off, &["a:1"]), balancer(3, ListenerTls::Off, &["c:1=other"])];
        let listed = |used| Vec::from_iter(PLAIN.members(&own, &others, used).iter().map(|(_, addrs)| addrs.join(",")));
        assert_eq!(listed(Some("proxy:1")), ["a:1", "proxy:1,b:1"]);
        for used in [None, Some("a:1"), Some("b:1")] {
            assert_eq!(listed(used), ["a:1", "b:1"]);
        }
    }
}
