//! One side of a migration: a Redis, the master of a Sentinel, all masters of a Redis Cluster, or shkv's listener.

use super::command::{Command, Failure, Result, SLOTS, well_formed};
use super::link::{Link, Location, mode_of};
use crate::load::sources::redis::now_ms;
use crate::load::sources::resp::RedisEndpoint;
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::reserved;
use shkv_server::{REDIS_DATABASES, RedisGlob};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Number of keys that are processed together.
pub const BATCH_KEYS: usize = 1_000;

/// The patterns of the keys that a migration ignores.
#[derive(Clone, Default)]
pub struct Exclusions(pub Vec<RedisGlob>);

impl Exclusions {
    pub fn has(&self, key: &[u8]) -> bool {
        self.0.iter().any(|pattern| pattern.matches(key))
    }
}

/// The two servers of a migration.
pub struct Sides {
    pub source: Server,
    pub target: Server,
}

impl Sides {
    /// Continues a scan of the target. Returns a database, which it selects, and keys of it that the source lacks.
    pub fn next_surplus(&mut self, scan: &mut Scan) -> Result<Option<(u32, Vec<Bytes>)>> {
        let Some((database, keys)) = scan.next(&mut self.target)? else { return Ok(None) };
        Ok(Some((database, self.source.missing(database, keys)?)))
    }

    pub fn have_stream_counters(&self) -> bool {
        self.source.has_version_7 && self.target.has_version_7
    }
}

impl Link {
    /// Asks a server in this mode for the masters, and returns them with their slots, in order.
    fn topology(&mut self, mode: &str) -> Result<Vec<(RangeInclusive<usize>, RedisEndpoint)>> {
        let own = self.location.address.server.clone();
        if mode != "cluster" {
            return Ok(vec![(0..=SLOTS - 1, if mode == "sentinel" { self.named_master()? } else { own })]);
        }
        let mut ranges = well_formed(self.call(&Command::new("CLUSTER SLOTS"))?.each(|range| {
            let [first, last, master, ..] = range.array()? else { return None };
            let [host, port, ..] = master.array()? else { return None };
            let host = match (host.string().unwrap_or_default(), &own) {
                (host, RedisEndpoint::Tcp(own, _)) if host.is_empty() => own.clone(),
                (host, _) => host,
            };
            Some((first.number()? as usize..=last.number()? as usize, RedisEndpoint::Tcp(host, port.number()? as u16)))
        }))?;
        ranges.sort_by_key(|(slots, _)| *slots.start());
        let is_complete = ranges.iter().flat_map(|(slots, _)| slots.clone()).eq(0..SLOTS);
        if is_complete { Ok(ranges) } else { Err(self.location.lost("some slots have no master")) }
    }

    fn named_master(&mut self) -> Result<RedisEndpoint> {
        let mut names = well_formed(self.call(&Command::new("SENTINEL MASTERS"))?.each(|it| it.field("name")?.text()))?;
        names.retain(|name| self.location.master.as_ref().is_none_or(|master| name == master));
        if names.len() != 1 {
            return Err(Failure::Fatal(format!(
                "{} masters of the Sentinel match; select one with ?master=NAME",
                names.len()
            )));
        }
        let reply = self.call(&Command::new("SENTINEL GET-MASTER-ADDR-BY-NAME").args(&names))?;
        let [host, port]: [String; 2] = well_formed(reply.each(Value::string).and_then(|it| it.try_into().ok()))?;
        Ok(RedisEndpoint::Tcp(host, well_formed(port.parse().ok())?))
    }
}

/// The masters of one side. All have selected the same database.
pub struct Server {
    pub masters: Vec<Link>,
    pub name: String,
    pub exclusions: Exclusions,
    /// The lead of its clock, if it reports its time.
    pub clock_offset_ms: Option<i64>,
    /// The id of the cluster, if this is shkv.
    pub shkv_cluster: Option<String>,
    /// Whether it has the commands of Redis 7.
    pub has_version_7: bool,
    pub has_field_expiry: bool,
    database_count: u32,
    /// The connection to the given address, and the mode of that server.
    entry: (Link, String),
    topology: Vec<(RangeInclusive<usize>, RedisEndpoint)>,
    /// The index of each slot's master.
    owners: Vec<usize>,
}

impl Server {
    pub fn connect(location: &Location) -> Result<Self> {
        let mut entry = location.connect()?;
        let info = entry.info("server")?;
        let mode = mode_of(&info).to_owned();
        if mode == "cluster" && info.get("server_name") == "shkv" && !location.is_cluster_port {
            return Self::connect(&Location { is_cluster_port: true, ..location.clone() });
        }
        if location.master.is_some() && mode != "sentinel" {
            return Err(Failure::Fatal(format!("{} is no Sentinel; remove ?master= from its address", location.name)));
        }
        let topology = entry.topology(&mode)?;
        let mut masters = Vec::<Link>::new();
        let mut owners = Vec::new();
        for (slots, endpoint) in &topology {
            let known = masters.iter().position(|master| master.location.address.server == *endpoint);
            owners.resize(slots.end() + 1, known.unwrap_or(masters.len()));
            if known.is_none() {
                masters.push(location.at(endpoint.clone()).connect()?);
            }
        }
        let info = masters[0].info("server")?;
        let major = info.get("redis_version").split('.').next().and_then(|major| major.parse::<u32>().ok());
        let probe = masters[0].call(&Command::new("HPEXPIRETIME").optional())?;
        let is_shkv = info.get("server_name") == "shkv";
        Ok(Self {
            database_count: if is_shkv { REDIS_DATABASES.len() as u32 } else { masters[0].database_count()? },
            name: location.name.clone(),
            exclusions: Exclusions::default(),
            clock_offset_ms: clock_offset_ms(&mut masters[0])?,
            shkv_cluster: is_shkv.then(|| info.get("shkv_cluster").to_owned()),
            has_version_7: major >= Some(7),
            has_field_expiry: !probe.is_error("ERR unknown command"),
            entry: (entry, mode),
            masters,
            topology,
            owners,
        })
    }

    pub fn has_sentinel(&self) -> bool {
        self.entry.1 == "sentinel"
    }

    /// Fails if a master has changed or is out of date, or if keys move between masters, which hides them from scans.
    pub fn check_topology(&mut self) -> Result<()> {
        let (entry, mode) = &mut self.entry;
        if entry.topology(mode)? != self.topology {
            return Err(entry.location.lost("its masters have changed"));
        }
        for master in &mut self.masters {
            if master.info("replication")?.get("master_link_status") == "down" {
                return Err(master.location.lost("it is a replica that has lost its master"));
            }
            if mode == "cluster"
                && master.call(&Command::new("CLUSTER NODES"))?.string().is_some_and(|it| it.contains(" ["))
            {
                return Err(master.location.lost("slots are being moved"));
            }
        }
        Ok(())
    }

    /// Sends a command to each master.
    pub fn call_all(&mut self, command: &Command) -> Result<Vec<Value>> {
        self.masters.iter_mut().map(|master| master.call(command)).collect()
    }

    /// Returns a field of `INFO` from each master.
    pub fn info(&mut self, section: &'static str, field: &str) -> Result<Vec<String>> {
        self.masters.iter_mut().map(|master| Ok(master.info(section)?.get(field).to_owned())).collect()
    }

    pub fn libraries(&mut self) -> Result<BTreeMap<Bytes, Bytes>> {
        Ok(self.masters.iter_mut().map(Link::libraries).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    /// Returns whether the server can have a key with this name.
    pub fn accepts_name(&self, key: &[u8]) -> bool {
        self.shkv_cluster.is_none() || ((1..=KEY_BYTES_MAX).contains(&key.len()) && !key.starts_with(reserved::PREFIX))
    }

    pub fn select(&mut self, database: u32) -> Result<()> {
        if database >= self.database_count {
            return Err(Failure::Fatal(format!("{} has no database {database}", self.name)));
        }
        self.masters.iter_mut().try_for_each(|master| master.select(database))
    }

    /// Selects a database, and returns `false` if the server has fewer.
    pub fn try_select(&mut self, database: u32) -> Result<bool> {
        match self.select(database) {
            Err(Failure::Fatal(_)) => Ok(false),
            selected => selected.map(|()| true),
        }
    }

    /// Returns whether the user may send `MULTI`.
    pub fn allows_transactions(&mut self) -> Result<bool> {
        let is_allowed = !self.masters[0].call(&Command::new("MULTI").optional())?.is_error("");
        self.masters[0].call(&Command::new("EXEC").optional())?;
        Ok(is_allowed)
    }

    /// Returns the number of all keys, which is 0 only if a scan finds none. May select any database.
    pub fn key_count(&mut self) -> Result<u64> {
        let mut total = 0;
        for database in self.databases(BTreeSet::new())? {
            self.select(database)?;
            let reported: u64 = self.call_all(&Command::new("DBSIZE"))?.iter().filter_map(Value::number).sum();
            total += reported;
            // Kvrocks reports 0 until `DBSIZE SCAN` has counted.
            let mut scan = Scan::new([database].into());
            while reported == 0
                && let Some((_, keys)) = scan.next(self)?
            {
                total += keys.len() as u64;
            }
        }
        Ok(total)
    }

    /// Returns `known`, and the other databases in which a scan finds keys. May select any database.
    pub fn databases(&mut self, mut known: BTreeSet<u32>) -> Result<BTreeSet<u32>> {
        if self.shkv_cluster.is_none() {
            for master in &mut self.masters {
                known.extend(master.occupied_databases(self.database_count)?);
            }
            return Ok(known);
        }
        // In shkv, a scan of an empty database can have several pages.
        for database in &BTreeSet::from_iter(0..self.database_count) - &known {
            let mut scan = Scan::new([database].into());
            while !known.contains(&database)
                && let Some((_, keys)) = scan.next(self)?
            {
                known.extend(keys.first().map(|_| database));
            }
        }
        Ok(known)
    }

    /// Sends each read to the master of its key, in pipelines.
    pub fn read(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<Vec<Value>> {
        self.run(&Vec::from_iter(commands), true)
    }

    /// Like [`Server::read`], for writes. After an error, any of the other commands may have taken effect.
    pub fn write(&mut self, commands: &[Command]) -> Result<Vec<Value>> {
        self.run(commands, false)
    }

    fn run(&mut self, commands: &[Command], retries: bool) -> Result<Vec<Value>> {
        let owners =
            Vec::from_iter(commands.iter().map(|it| if self.masters.len() > 1 { self.owners[it.slot()] } else { 0 }));
        self.masters.iter_mut().for_each(|master| master.set_retries(retries));
        commands.iter().zip(&owners).for_each(|(command, owner)| self.masters[*owner].send(command));
        // All replies are read before any is checked, so that the connections stay usable.
        let replies = owners.iter().map(|owner| self.masters[*owner].receive()).collect::<Result<Vec<_>>>()?;
        self.masters.iter_mut().for_each(|master| master.set_retries(true));
        commands.iter().zip(replies).map(|(command, reply)| command.check(reply, &self.name)).collect()
    }

    /// Returns the keys that a database does not have.
    pub fn missing(&mut self, database: u32, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        if !self.try_select(database)? {
            return Ok(keys);
        }
        let (keys, mut missing): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| self.accepts_name(key));
        let replies = self.read(keys.iter().map(|key| Command::on("EXISTS", key)))?;
        missing.extend(keys.into_iter().zip(replies).filter(|(_, count)| count.number() != Some(1)).map(|it| it.0));
        Ok(missing)
    }
}

fn clock_offset_ms(link: &mut Link) -> Result<Option<i64>> {
    let time = link.call(&Command::new("TIME").optional())?.each(|it| it.string()?.parse::<u32>().ok());
    let Some(&[seconds, micros]) = time.as_deref() else { return Ok(None) };
    Ok(Some(i64::from(seconds) * 1_000 + i64::from(micros / 1_000) - now_ms() as i64))
}

/// A scan of some databases at all masters. It may return a key twice.
pub struct Scan {
    databases: BTreeSet<u32>,
    master: usize,
    cursor: Bytes,
    /// Number of keys that it has skipped, because they are excluded.
    pub excluded: u64,
}

impl Scan {
    pub fn new(databases: BTreeSet<u32>) -> Self {
        Self { databases, master: 0, cursor: "0".into(), excluded: 0 }
    }

    /// Creates a scan of the databases that have keys now.
    pub fn of_all(server: &mut Server) -> Result<Self> {
        server.databases(BTreeSet::new()).map(Self::new)
    }

    /// Returns a database, which it selects, and its next keys.
    pub fn next(&mut self, server: &mut Server) -> Result<Option<(u32, Vec<Bytes>)>> {
        let Some(&database) = self.databases.first() else { return Ok(None) };
        server.select(database)?;
        let command = Command::new("SCAN").args([&self.cursor]).with("COUNT").number(BATCH_KEYS);
        let page = server.masters[self.master].call(&command)?;
        let Some([cursor, keys]) = page.array() else { return well_formed(None) };
        self.cursor = well_formed(cursor.text())?;
        self.master += usize::from(self.cursor == "0");
        if self.master == server.masters.len() {
            self.master = 0;
            self.databases.remove(&database);
        }
        let mut keys = well_formed(keys.each(Value::text))?;
        self.excluded += keys.extract_if(.., |key| server.exclusions.has(key)).count() as u64;
        Ok(Some((database, keys)))
    }
}
