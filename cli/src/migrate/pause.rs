//! Pauses the writes of a source: at its masters, and at the replicas that could take their place.

#![expect(clippy::disallowed_methods, reason = "waits between checks")]

use super::changes::Changes;
use super::command::{Command, Failure, Result};
use super::link::{Link, Location};
use super::server::Server;
use crate::load::sources::resp::RedisEndpoint;
use crate::load::sources::resp_value::Value;
use shkv_net::addr;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval at which a held pause is checked.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Length of the pause once the copy is complete. It outlasts this process: the source would otherwise acknowledge the
/// waiting writes, which the copy never gets.
pub const ENDLESS: Duration = Duration::from_hours(10 * 365 * 24);

/// The connections for a pause. They are separate from the copy's, so they also work after its failure.
#[derive(Default)]
pub struct Pause {
    masters: Vec<Link>,
    /// By endpoint; `None` for one that cannot be paused.
    replicas: BTreeMap<String, Option<Link>>,
}

/// How a held pause has ended.
pub enum PauseEnd {
    ShutDown,
    Cancelled,
}

fn pause_for(time: Duration) -> Command {
    Command::new("CLIENT PAUSE").number(time.as_millis()).with("WRITE")
}

impl Pause {
    /// Connects to all servers of the source, and checks that they accept a pause. Can be repeated.
    pub fn prepare(&mut self, source: &mut Server, warn: &impl Fn(&str)) -> Result<()> {
        let known = std::mem::take(self).replicas;
        let is_behind_sentinel = source.has_sentinel();
        for master in &source.masters {
            let mut master = master.location.connect()?;
            let info = master.info("replication")?;
            if info.get("role") != "master" {
                return Err(Failure::Fatal("the source is a replica; --cut-over needs its master".into()));
            }
            master.call(&pause_for(Duration::ZERO))?;
            let lines = (0..).map(|number| info.get(&format!("slave{number}"))).take_while(|line| !line.is_empty());
            for replica in Vec::from_iter(lines.filter_map(|line| replica_location(&master.location, line))) {
                let name = replica.endpoint();
                // Another attempt could wait for a timeout again.
                if let Some(None) = known.get(&name) {
                    self.replicas.insert(name, None);
                    continue;
                }
                let link = connect_to_replica(&replica, info.get("master_replid"));
                if let Err(failure) = &link {
                    let text = format!("the replica {name} cannot be paused ({})", failure.text());
                    // The pause also blocks a Sentinel's own messages, so it takes the master for dead.
                    if is_behind_sentinel || has_sentinel(&mut master)? {
                        return Err(Failure::Fatal(format!(
                            "{text}, and Sentinel would make it the master. Wait until it is in sync, \
                             give it the master's login, stop it, or send SENTINEL REMOVE to each Sentinel"
                        )));
                    }
                    if master.info("cluster")?.get("cluster_enabled") == "1" {
                        return Err(Failure::Fatal(format!(
                            "{text}, and the Redis Cluster would make it a master. Wait until it is in sync, give it \
                             the master's login, or stop it"
                        )));
                    }
                    warn(&format!("{text}; it accepts writes if it becomes a master"));
                }
                self.replicas.insert(name, link.ok());
            }
            self.masters.push(master);
        }
        Ok(())
    }

    fn links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.masters.iter_mut().chain(self.replicas.values_mut().flatten())
    }

    /// Returns the addresses of the paused servers.
    pub fn servers_text(&mut self) -> String {
        Vec::from_iter(self.links().map(|link| link.location.endpoint())).join(", ")
    }

    /// Pauses writes from now on for `time`.
    pub fn extend(&mut self, time: Duration) -> Result<()> {
        self.links().try_for_each(|link| link.call(&pause_for(time)).map(drop))
    }

    /// Ends the pause over new connections, because the old ones may have failed.
    pub fn end(&mut self, warn: &impl Fn(&str)) {
        for Link { location, .. } in self.links() {
            if location.connect().and_then(|mut link| link.call(&Command::new("CLIENT UNPAUSE"))).is_err() {
                warn(&format!("{} may still be paused; CLIENT UNPAUSE ends that", location.endpoint()));
            }
        }
    }

    /// Waits until no server is left, or until `stop`. Fails if `changes` shows that the pause has ended.
    pub fn hold(&mut self, changes: &mut Changes, stop: &CancellationToken) -> Result<PauseEnd> {
        let mut links = std::mem::take(&mut self.masters);
        links.extend(std::mem::take(&mut self.replicas).into_values().flatten());
        while !links.is_empty() && !stop.is_cancelled() {
            std::thread::sleep(CHECK_EVERY);
            if !changes.take_known().is_empty() {
                return Err(Failure::Fatal("the pause has ended, and the source has executed writes".into()));
            }
            for mut link in std::mem::take(&mut links) {
                if link.call(&Command::new("PING")).is_ok() {
                    links.push(link);
                } else if link.location.connect().is_ok() {
                    let name = link.location.endpoint();
                    return Err(Failure::Fatal(format!("{name} was restarted or cut off, and may accept writes")));
                }
            }
        }
        self.masters = links;
        Ok(if stop.is_cancelled() { PauseEnd::Cancelled } else { PauseEnd::ShutDown })
    }
}

/// Parses a line such as `ip=10.0.0.2,port=6379,state=online`. Returns `None` for a program that only copies data.
fn replica_location(master: &Location, line: &str) -> Option<Location> {
    let field = |name| line.split(',').find_map(|field| field.strip_prefix(name));
    let port = field("port=")?.parse().ok().filter(|port| *port != 0)?;
    let host = match (field("ip=")?, &master.address.server) {
        (host, RedisEndpoint::Tcp(own, _)) if host == "::1" || addr::is_loopback(&format!("{host}:{port}")) => own,
        (host, _) => host,
    };
    let location = master.at(RedisEndpoint::Tcp(host.to_owned(), port));
    Some(Location { name: location.endpoint(), ..location })
}

fn connect_to_replica(location: &Location, replication_id: &str) -> Result<Link> {
    let mut link = location.connect()?;
    // Behind NAT, another server may have that address.
    if link.info("replication")?.get("master_replid") != replication_id {
        return Err(location.lost("it has other data"));
    }
    link.call(&pause_for(Duration::ZERO))?;
    Ok(link)
}

fn has_sentinel(master: &mut Link) -> Result<bool> {
    let subscribers = master.call(&Command::new("PUBSUB NUMSUB __sentinel__:hello").optional())?;
    let clients = master.call(&Command::new("CLIENT LIST TYPE pubsub").optional())?;
    Ok(subscribers.array().and_then(<[Value]>::last).and_then(Value::number) > Some(0)
        || clients.string().is_some_and(|list| list.contains(" name=sentinel-")))
}
