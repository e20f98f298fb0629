//! Peers: other systems that the same benchmarks run against. They are named by their addresses on the command line.

use crate::measure::Outcome;
use crate::plan::Plan;
use crate::redis;
use std::fmt;
use std::num::NonZeroU32;

/// A system to compare with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// One or several Redis servers.
    Redis(Redis),
    /// The members of an etcd cluster.
    #[cfg(feature = "etcd")]
    Etcd(Vec<String>),
}

/// One Redis server, or several that share the keys, and how to use them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Redis {
    /// Their addresses.
    pub addrs: Vec<String>,
    /// Number of replicas that must have a write before it counts.
    pub wait: Option<NonZeroU32>,
    /// Whether the master and these replicas must have synced the write, too.
    pub waits_for_disks: bool,
    /// Whether the servers are Valkey. Only their name differs.
    pub is_valkey: bool,
    /// Number of clients that share all requests in flight, each with a connection to every server. `None` means the plan's number.
    pub conns: Option<NonZeroU32>,
}

impl Redis {
    /// Parses the part after `redis://`.
    fn parse(text: &str) -> Result<Self, String> {
        let (addrs, options) = text.split_once('?').unwrap_or((text, ""));
        let mut redis = Self { addrs: addrs.split(',').map(str::to_owned).collect(), ..Self::default() };
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let count = value.parse().map_err(|_| format!("invalid {name} {value:?}: expected a number from 1"));
            match name {
                "wait" | "waitaof" => (redis.wait, redis.waits_for_disks) = (Some(count?), name == "waitaof"),
                "conns" => redis.conns = Some(count?),
                _ => return Err(format!("unknown option {name:?}: expected wait, waitaof or conns")),
            }
        }
        Ok(redis)
    }

    fn options(&self) -> impl Iterator<Item = (&'static str, NonZeroU32)> {
        let wait = if self.waits_for_disks { "waitaof" } else { "wait" };
        [(wait, self.wait), ("conns", self.conns)].into_iter().filter_map(|(name, count)| Some((name, count?)))
    }
}

/// Parses the address of a peer.
///
/// # Errors
/// A message with the invalid part.
pub fn parse(text: &str) -> Result<Peer, String> {
    if let Some(rest) = text.strip_prefix("redis://") {
        return Redis::parse(rest).map(Peer::Redis);
    }
    if let Some(rest) = text.strip_prefix("valkey://") {
        return Redis::parse(rest).map(|redis| Peer::Redis(Redis { is_valkey: true, ..redis }));
    }
    #[cfg(feature = "etcd")]
    if let Some(rest) = text.strip_prefix("etcd://") {
        return Ok(Peer::Etcd(rest.split(',').map(str::to_owned).collect()));
    }
    let etcd = if cfg!(feature = "etcd") { "or etcd://" } else { "(this build lacks the feature `etcd`)" };
    Err(format!("a peer begins with redis:// or valkey:// {etcd}"))
}

impl Peer {
    /// Runs the plan against the peer.
    ///
    /// # Errors
    /// When it cannot be reached, or refuses a key while the keys are loaded.
    pub async fn run(&self, plan: &Plan) -> anyhow::Result<Outcome> {
        match self {
            Self::Redis(redis) => redis::run(redis, plan).await,
            #[cfg(feature = "etcd")]
            Self::Etcd(addrs) => crate::etcd::run(addrs, plan).await,
        }
    }

    /// Returns its name for tables and charts: its kind, or its full address if `peers` contains several of this kind.
    #[must_use]
    pub fn name_among(&self, peers: &[Self]) -> String {
        let kind = self.kind();
        let is_only_one = peers.iter().filter(|peer| peer.kind() == kind).count() <= 1;
        if is_only_one { kind } else { self.to_string() }
    }

    /// Returns the addresses of its servers. Peers with the same servers have the same data, regardless of their options.
    #[must_use]
    pub fn server_addrs(&self) -> String {
        match self {
            Self::Redis(redis) => redis.addrs.join(","),
            #[cfg(feature = "etcd")]
            Self::Etcd(addrs) => addrs.join(","),
        }
    }

    fn kind(&self) -> String {
        match self {
            Self::Redis(redis) => {
                let command = if redis.waits_for_disks { "WAITAOF 1" } else { "WAIT" };
                let wait = redis.wait.map_or_else(String::new, |replicas| format!(", {command} {replicas}"));
                let conns = redis.conns.map_or_else(String::new, |conns| format!(", {conns} connections"));
                let masters = match redis.addrs.len() {
                    0 | 1 => String::new(),
                    masters => format!(", {masters} masters"),
                };
                format!("{}{masters}{wait}{conns}", if redis.is_valkey { "Valkey" } else { "Redis" })
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(_) => "etcd".into(),
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Redis(redis) => {
                write!(f, "{}://{}", if redis.is_valkey { "valkey" } else { "redis" }, redis.addrs.join(","))?;
                redis.options().zip(['?', '&']).try_for_each(|((name, count), mark)| write!(f, "{mark}{name}={count}"))
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(addrs) => write!(f, "etcd://{}", addrs.join(",")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_round_trips() {
        for name in ["redis://127.0.0.1:6379", "redis://h:1?wait=2", "redis://h:1?wait=2&conns=3", "redis://a:1,b:2"] {
            assert_eq!(parse(name).unwrap().to_string(), name);
        }
        let three = NonZeroU32::new(3);
        let redis = Redis { addrs: vec!["h:1".into()], conns: three, ..Redis::default() };
        assert_eq!(parse("redis://h:1?conns=3"), Ok(Peer::Redis(redis)));
        for (bad, expected) in [("wait=x", "\"x\""), ("conns=0", "from 1"), ("depth=2", "\"depth\"")] {
            assert!(parse(&format!("redis://h:1?{bad}")).unwrap_err().contains(expected), "{bad}");
        }
        let [a, b, waits] =
            ["redis://a:1", "redis://b:1", "redis://a:1?wait=1&conns=3"].map(|name| parse(name).unwrap());
        assert_eq!(a.name_among(&[a.clone(), waits.clone()]), "Redis");
        assert_eq!(waits.name_among(&[a.clone(), waits.clone()]), "Redis, WAIT 1, 3 connections");
        assert_eq!(a.name_among(&[a.clone(), b]), "redis://a:1", "two peers of the same kind");
        assert_eq!(parse("redis://a:1,b:2").unwrap().name_among(&[]), "Redis, 2 masters");
        let valkey = parse("valkey://a:1?waitaof=2").unwrap();
        assert_eq!([valkey.to_string(), valkey.name_among(&[])], ["valkey://a:1?waitaof=2", "Valkey, WAITAOF 1 2"]);
        assert!(parse("mysql://h:1").unwrap_err().contains("redis://"));
        #[cfg(feature = "etcd")]
        assert_eq!(parse("etcd://a:1,b:2"), Ok(Peer::Etcd(vec!["a:1".into(), "b:2".into()])));
    }
}
