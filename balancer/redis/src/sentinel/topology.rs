//! The balancers, as Sentinel describes them to one client. Pure.

use crate::resp::reply::Reply;
use shkv_net::addr;
use shkv_net::directory::Directory;
use shkv_proto::message::{Announcement, ListenerKind};
use std::net::SocketAddr;

/// Where a client is.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientPlace {
    /// Whether it is on another machine.
    pub(super) is_remote: bool,
    /// The address at which it has reached this balancer.
    pub(super) reached: Option<SocketAddr>,
}

/// The address of a listener. The host of IPv6 has no brackets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: String,
}

impl Address {
    fn of(addr: &str) -> Self {
        let (host, port) = addr::split(addr);
        Self { host: host.trim_matches(['[', ']']).to_owned(), port: port.to_owned() }
    }
}

/// A directory with the name of its master, for one client.
pub(super) struct Topology<'a> {
    pub(super) directory: &'a Directory,
    pub(super) name: &'a str,
    pub(super) place: ClientPlace,
}

impl Topology<'_> {
    /// Returns the address of a listener, if the client can reach it.
    fn reachable(&self, balancer: &Announcement, kind: ListenerKind) -> Option<Address> {
        let addr = balancer.addr(kind)?;
        let is_reachable = addr::check(addr).is_ok() && !(self.place.is_remote && addr::is_loopback(addr));
        is_reachable.then(|| Address::of(addr))
    }

    /// Returns the address of the last primary. A client that cannot reach it is sent to this balancer instead.
    pub(super) fn primary(&self) -> Option<Address> {
        let own = &self.directory.own;
        let primary = self.directory.primary.as_ref()?;
        self.reachable(primary, ListenerKind::Redis).or_else(|| self.reachable(own, ListenerKind::Redis)).or_else(
            || {
                let port = addr::split(own.addr(ListenerKind::Redis)?).1.to_owned();
                Some(Address { host: self.place.reached?.ip().to_string(), port })
            },
        )
    }

    /// Returns the reply to `SENTINEL GET-MASTER-ADDR-BY-NAME`.
    pub(super) fn primary_address(&self) -> Option<Reply> {
        self.primary().map(|Address { host, port }| Reply::bulks([host.into(), port.into()].into_iter()))
    }

    /// Returns the reply to `SENTINEL MASTER`; `None` before the first primary.
    pub(super) fn master(&self) -> Option<Reply> {
        let primary = self.directory.primary.as_ref()?;
        let mut fields = instance(self.name, self.primary()?, primary, "master");
        fields.extend([
            ("info-refresh", "0".to_owned()),
            ("role-reported", "master".to_owned()),
            ("role-reported-time", "0".to_owned()),
            ("config-epoch", primary.term.to_string()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", (self.sentinel_count() - 1).to_string()),
            ("quorum", "1".to_owned()),
            ("failover-timeout", "5000".to_owned()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        Some(map_of(fields))
    }

    fn other_sentinels(&self) -> impl Iterator<Item = (&Announcement, Address)> {
        let others = self.directory.others.iter().chain(&self.directory.missing);
        others.filter_map(|other| Some((other, self.reachable(other, ListenerKind::Sentinel)?)))
    }

    /// Returns the number of Sentinels, including this one and unreachable ones.
    fn sentinel_count(&self) -> usize {
        1 + self.other_sentinels().count() + self.directory.unseen_members.len()
    }

    /// Returns the number of ready Sentinels, including this one.
    pub(super) fn usable_sentinels(&self) -> usize {
        1 + self.other_sentinels().filter(|(other, _)| other.is_ready).count()
    }

    /// Returns the reply to `SENTINEL SENTINELS`.
    pub(super) fn sentinels(&self) -> Reply {
        let describe = |(other, address)| {
            let is_missing = self.directory.missing.contains(other);
            let flags = if is_missing { "s_down,sentinel,disconnected" } else { "sentinel" };
            map_of(instance(&id_of(other), address, other, flags))
        };
        Reply::Array(self.other_sentinels().map(describe).collect())
    }

    /// Returns the reply to `SENTINEL REPLICAS`: the members that may become the primary. StackExchange.Redis keeps to
    /// one master only among listed servers. They are marked as down, because other clients would read from them, and
    /// refuse their role.
    pub(super) fn replicas(&self) -> Reply {
        let Directory { own, others, missing, .. } = self.directory;
        let describe = |balancer| {
            let primary = self.primary()?;
            let address = self.reachable(balancer, ListenerKind::Redis).filter(|address| *address != primary)?;
            let mut fields =
                instance(balancer.addr(ListenerKind::Redis)?, address, balancer, "s_down,slave,disconnected");
            fields.extend([
                ("role-reported", "master".to_owned()),
                ("master-link-status", "err".to_owned()),
                ("master-host", primary.host),
                ("master-port", primary.port),
                ("slave-priority", "100".to_owned()),
            ]);
            let unmeasured =
                ["s-down-time", "info-refresh", "role-reported-time", "master-link-down-time", "slave-repl-offset"];
            fields.extend(unmeasured.map(|name| (name, "0".to_owned())));
            Some(map_of(fields))
        };
        Reply::Array(others.iter().chain([own]).chain(missing).filter_map(describe).collect())
    }

    /// Returns the section `Sentinel` of `INFO`.
    pub(super) fn info(&self) -> String {
        let Some(Address { host, port }) = self.primary() else { return "sentinel_masters:0\r\n".into() };
        let status = if self.directory.is_primary_ready { "ok" } else { "sdown" };
        format!(
            "sentinel_masters:1\r\nsentinel_tilt:0\r\nsentinel_running_scripts:0\r\nsentinel_scripts_queue_length:0\r\n\
             master0:name={},status={status},address={host}:{port},slaves=0,sentinels={}\r\n",
            self.name,
            self.sentinel_count()
        )
    }
}

/// Returns the id of a balancer, in the 40 hexadecimal digits of Sentinel.
pub(super) fn id_of(balancer: &Announcement) -> String {
    format!("{:040x}", balancer.member)
}

/// Returns the fields that masters, replicas and Sentinels have in common. Times that shkv does not measure are 0.
fn instance(name: &str, address: Address, balancer: &Announcement, flags: &str) -> Vec<(&'static str, String)> {
    let mut fields = vec![
        ("name", name.to_owned()),
        ("ip", address.host),
        ("port", address.port),
        ("runid", id_of(balancer)),
        ("flags", flags.to_owned()),
        ("link-refcount", "1".to_owned()),
        ("down-after-milliseconds", "1500".to_owned()),
    ];
    let unmeasured = ["link-pending-commands", "last-ping-sent", "last-ok-ping-reply", "last-ping-reply"];
    fields.extend(unmeasured.map(|name| (name, "0".to_owned())));
    fields
}

fn map_of(fields: Vec<(&'static str, String)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::text(name), Reply::Bulk(value.into()))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::Listener;

    #[test]
    fn client_gets_an_address_that_it_can_reach() {
        let balancer = |addr: &str| Announcement {
            listeners: vec![Listener { kind: ListenerKind::Redis, addr: addr.into(), keyspace: None }],
            ..Announcement::default()
        };
        let named = |own, primary, is_remote| {
            let directory = Directory { own: balancer(own), primary: Some(balancer(primary)), ..Directory::default() };
            let place = ClientPlace { is_remote, reached: "10.0.0.9:26379".parse().ok() };
            let Address { host, port } = Topology { directory: &directory, name: "m", place }.primary().unwrap();
            format!("{host} {port}")
        };
        assert_eq!(named("a:1", "[2001:db8::2]:2", true), "2001:db8::2 2");
        assert_eq!(named("a:1", "127.0.0.1:2", false), "127.0.0.1 2");
        assert_eq!(named("a:1", "127.0.0.1:2", true), "a 1");
        assert_eq!(named("127.0.0.1:1", "127.0.0.1:1", true), "10.0.0.9 1");
        assert_eq!(named("0.0.0.0:1", "0.0.0.0:1", false), "10.0.0.9 1");
    }
}
