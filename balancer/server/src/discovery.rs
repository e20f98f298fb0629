//! The configuration by which clients of Redis and etcd find the balancers. Pure.

use crate::{BalancerConfig, Listeners, SentinelEndpoint};
use shkv_balancer::Published;
use shkv_net::addr;
use shkv_proto::message::{Listener, ListenerKind, ListenerTls};
use std::net::SocketAddr;
use std::str::FromStr;

/// The listeners for clients of Sentinel and Redis Cluster, and the addresses of listeners that cannot be derived.
#[derive(Clone, Debug, Default)]
pub struct Discovery {
    /// `host:port` of the listener for clients of Redis Cluster. With it, a new cluster partitions database 0 by slots.
    pub redis_cluster: Option<String>,
    /// Where clients reach it.
    pub advertise_redis_cluster: Option<Advertised>,
    /// The listener that answers as Redis Sentinel does. It needs [`BalancerConfig::redis`].
    pub sentinel: Option<SentinelEndpoint>,
    /// Whether the Redis listener reports the role of a replica while Sentinel names another one.
    pub sentinel_roles: bool,
    /// Whether the nearest replica answers the serializable reads of etcd clients.
    pub etcd_local_reads: bool,
    /// Where clients reach the Redis listener.
    pub advertise_redis: Option<Advertised>,
    /// Where clients reach the Sentinel listener.
    pub advertise_sentinel: Option<Advertised>,
    /// Where clients reach the etcd listeners, in order. The last one also applies to further listeners.
    pub advertise_etcd: Vec<Advertised>,
}

/// Where clients reach a listener, written as `HOST` or `HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advertised {
    /// A name, or an IP address; in brackets for IPv6.
    pub host: String,
    /// `None` is the listener's port.
    pub port: Option<u16>,
}

impl FromStr for Advertised {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || "expected HOST or HOST:PORT without a scheme, such as db-1.example or [2001:db8::1]:2379".to_owned();
        let text = text.trim();
        let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?)),
            None => (text, None),
        };
        let is_ipv6 = format!("{host}:1").parse::<SocketAddr>().is_ok();
        let is_name =
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if !is_ipv6 && !is_name {
            return Err(invalid());
        }
        if addr::check(&format!("{host}:1")).is_err() {
            return Err(format!("{host} is only valid for listening; name a host that clients can reach"));
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

/// Returns the listeners that a balancer publishes. Its Redis listener is announced only if it has Sentinel.
pub(crate) fn published(config: &BalancerConfig, open: &Listeners) -> Published {
    let Discovery { sentinel, advertise_redis, advertise_sentinel, advertise_etcd, .. } = &config.discovery;
    let mut listeners = Vec::new();
    let mut unannounced = config.redis.as_ref().zip(open.redis.as_ref()).map(|(redis, (_, bound))| {
        let addr = client_addr(redis, *bound, advertise_redis.as_ref());
        Listener { kind: ListenerKind::Redis, addr, keyspace: None }
    });
    if let Some((sentinel, (_, sentinel_addr))) = sentinel.as_ref().zip(open.sentinel.as_ref())
        && let Some(redis) = unannounced.take()
    {
        listeners.push(redis);
        let same_host = advertise_redis.clone().map(|redis| Advertised { port: None, ..redis });
        let addr = client_addr(&sentinel.addr, *sentinel_addr, advertise_sentinel.as_ref().or(same_host.as_ref()));
        listeners.push(Listener { kind: ListenerKind::Sentinel, addr, keyspace: None });
    }
    if let Some((configured, (_, bound))) = config.discovery.redis_cluster.as_ref().zip(open.redis_cluster.as_ref()) {
        let addr = client_addr(configured, *bound, config.discovery.advertise_redis_cluster.as_ref());
        listeners.push(Listener { kind: ListenerKind::RedisCluster, addr, keyspace: None });
    }
    for (at, (endpoint, (_, bound))) in config.etcd.iter().zip(&open.etcd).enumerate() {
        let addr = client_addr(&endpoint.addr, *bound, advertise_etcd.get(at).or(advertise_etcd.last()));
        listeners.push(Listener { kind: ListenerKind::Etcd, addr, keyspace: endpoint.keyspace.clone() });
    }
    let tls = match &config.web_tls {
        None => ListenerTls::Off,
        Some(tls) if tls.is_also_plain() => ListenerTls::Optional,
        Some(_) => ListenerTls::Required,
    };
    Published { listeners, unannounced, tls }
}

/// Returns the address of a listener for clients. The configured host is kept, because certificates are valid for it.
fn client_addr(configured: &str, bound: SocketAddr, advertised: Option<&Advertised>) -> String {
    let host = match advertised {
        Some(advertised) => &advertised.host,
        // A name that resolves to loopback or to a wildcard here would mislead clients on other machines.
        None if bound.ip().is_loopback() || bound.ip().is_unspecified() => return bound.to_string(),
        None => addr::split(configured).0,
    };
    format!("{host}:{}", advertised.and_then(|advertised| advertised.port).unwrap_or(bound.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_overrides_host_and_port() {
        let addr = |configured, bound: &str, advertised: Option<&str>| {
            client_addr(configured, bound.parse().unwrap(), advertised.map(|text| text.parse().unwrap()).as_ref())
        };
        assert_eq!(addr("db-1:0", "10.0.0.1:4000", None), "db-1:4000");
        assert_eq!(addr("db-1:2379", "127.0.1.1:2379", None), "127.0.1.1:2379");
        assert_eq!(addr("0.0.0.0:2379", "0.0.0.0:2379", None), "0.0.0.0:2379");
        assert_eq!(addr("0.0.0.0:2379", "0.0.0.0:2379", Some(" db.example\r")), "db.example:2379");
        assert_eq!(addr("[::]:2379", "[::]:2379", Some("[2001:db8::1]")), "[2001:db8::1]:2379");
        assert_eq!(addr("[::]:2379", "[::]:2379", Some("[2001:db8::1]:80")), "[2001:db8::1]:80");
    }

    #[test]
    fn unusable_addresses_are_refused() {
        for text in
            ["", ":1", "a:", "a:0", "a:65536", "0.0.0.0", "[::]:1", "::1", "http://a:1", "a b", "a:1,b:1", "a=k"]
        {
            assert!(text.parse::<Advertised>().is_err(), "{text}");
        }
    }
}
