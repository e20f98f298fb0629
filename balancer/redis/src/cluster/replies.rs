//! The replies to `CLUSTER`. Pure.

use super::layout::Layout;
use super::table::Member;
use crate::commands::table::unknown_subcommand;
use crate::resp::arguments::wrong_argument_count;
use crate::resp::reply::Reply;
use bytes::Bytes;
use shkv_net::addr;
use shkv_proto::slots::{SLOTS, slot_of};

/// The subcommands that manage a Redis Cluster, and what replaces them.
const REFUSED: [(&str, &str); 6] = [
    (
        "ADDSLOTS ADDSLOTSRANGE BUMPEPOCH DELSLOTS DELSLOTSRANGE FLUSHSLOTS MIGRATESLOTS MIGRATION SET-CONFIG-EPOCH SETSLOT",
        "slots move automatically; `shkv keyspace reshard` sets their ranges",
    ),
    ("FAILOVER", "`shkv transfer` moves the leader of a shard"),
    ("MEET REPLICATE", "`shkv serve --join` adds a member"),
    ("FORGET RESET", "`shkv rm` removes a member"),
    ("COUNT-FAILURE-REPORTS LINKS SAVECONFIG", "`shkv status` shows the state of the cluster"),
    ("COUNTKEYSINSLOT GETKEYSINSLOT", "keys are not indexed by slot; use SCAN, or `shkv shards` for sizes"),
];

impl Member {
    /// Returns its id in 40 digits. Tools show only the first ones.
    fn name(&self) -> String {
        format!("{:016x}{:024}", self.id, 0)
    }

    /// Returns the first and the last slot of each of its ranges.
    fn bounds(&self) -> impl Iterator<Item = [u16; 2]> {
        self.slots.ranges().map(|range| [range.start, range.end - 1])
    }

    /// Returns the host, without the brackets of IPv6, and the port.
    pub(super) fn endpoint(&self) -> (&str, u16) {
        let (host, port) = addr::split(&self.addr);
        (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
    }
}

fn bulk(text: impl Into<String>) -> Reply {
    Reply::Bulk(text.into().into())
}

fn map_of(fields: Vec<(&'static str, Reply)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::text(name), value)).collect())
}

impl Layout {
    /// Returns the reply to `CLUSTER` with these arguments.
    pub(super) fn reply(&self, words: &[Bytes], has_tls: bool) -> Reply {
        let Some((first, rest)) = words.split_first() else { return wrong_argument_count("CLUSTER") };
        let name = String::from_utf8_lossy(first).to_ascii_uppercase();
        match (&name[..], rest) {
            ("SLOTS", []) => self.slots(),
            ("SHARDS", []) => Reply::Array(self.masters().map(|master| self.shard(master, has_tls)).collect()),
            ("NODES", []) => {
                let members = self.table.members.iter().chain((!self.is_in_table()).then_some(&self.own));
                bulk(members.map(|member| self.line(member) + "\n").collect::<String>())
            }
            ("INFO", []) => bulk(self.info()),
            ("MYID", []) => bulk(self.own.name()),
            ("MYSHARDID", []) => bulk(self.master_for(&self.own).name()),
            ("KEYSLOT", [key]) => Reply::Int(slot_of(key).into()),
            ("REPLICAS" | "SLAVES", [id]) => match self.masters().find(|master| master.name() == *id) {
                Some(master) => Reply::Array(self.replicas(master).map(|it| bulk(self.line(it))).collect()),
                None => Reply::error("The specified node is not a master"),
            },
            _ => match REFUSED.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) {
                Some((_, advice)) => Reply::error(format_args!("shkv has no CLUSTER {name}: {advice}")),
                None => unknown_subcommand("CLUSTER", first),
            },
        }
    }

    /// Returns a master, and then its replicas.
    fn group<'a>(&'a self, master: &'a Member) -> impl Iterator<Item = &'a Member> {
        [master].into_iter().chain(self.replicas(master))
    }

    fn slots(&self) -> Reply {
        let describe = |member: &Member| {
            let (host, port) = member.endpoint();
            Reply::Array(vec![bulk(host), Reply::Int(port.into()), bulk(member.name()), Reply::Map(vec![])])
        };
        let mut ranges = Vec::from_iter(self.masters().flat_map(|master| master.bounds().map(move |it| (it, master))));
        ranges.sort_by_key(|(bounds, _)| *bounds);
        let entries = ranges.into_iter().map(|(bounds, master)| {
            let bounds = bounds.map(|slot| Reply::Int(slot.into()));
            Reply::Array(bounds.into_iter().chain(self.group(master).map(describe)).collect())
        });
        Reply::Array(entries.collect())
    }

    fn shard(&self, master: &Member, has_tls: bool) -> Reply {
        let describe = |member: &Member| {
            let (host, port) = member.endpoint();
            let mut fields = vec![("id", bulk(member.name())), ("port", Reply::Int(port.into()))];
            fields.extend(has_tls.then(|| ("tls-port", Reply::Int(port.into()))));
            fields.extend([
                ("ip", bulk(host)),
                ("endpoint", bulk(host)),
                ("role", Reply::text(if member.id == master.id { "master" } else { "replica" })),
                ("replication-offset", Reply::Int(0)),
                ("health", Reply::text("online")),
            ]);
            map_of(fields)
        };
        map_of(vec![
            ("slots", Reply::Array(master.bounds().flatten().map(|slot| Reply::Int(slot.into())).collect())),
            ("nodes", Reply::Array(self.group(master).map(describe).collect())),
        ])
    }

    /// Returns a member's line in `CLUSTER NODES`. The client port replaces the bus port.
    fn line(&self, member: &Member) -> String {
        let (host, port) = member.endpoint();
        let myself = if member.id == self.own.id { "myself," } else { "" };
        let master = self.master_for(member);
        let role = if master.id == member.id { "master -".to_owned() } else { format!("slave {}", master.name()) };
        let slots: String = member.bounds().map(|[first, last]| format!(" {first}-{last}")).collect();
        format!("{} {host}:{port}@{port} {myself}{role} 0 0 {} connected{slots}", member.name(), master.epoch)
    }

    fn info(&self) -> String {
        format!(
            "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:0\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:{}\r\n\
             cluster_my_epoch:{}\r\n",
            self.table.members.len(),
            self.masters().count(),
            self.table.epoch,
            self.master_for(&self.own).epoch,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::table::tests::first;

    #[test]
    fn member_without_slots_is_a_replica() {
        let table = first([2, 1, 1, 2]);
        let [one, two, three] = [1, 2, 3].map(|id| table.member(id).unwrap().name());
        let layout = Layout::new(table, &Member { id: 1, ..Member::default() }, true);
        assert_eq!(one.len(), 40);
        let expected = format!(
            "{one} m1:7@7 myself,master - 0 0 1 connected 4096-12287\n\
             {two} m2:7@7 master - 0 0 1 connected 0-4095 12288-16383\n\
             {three} m3:7@7 slave {two} 0 0 1 connected\n"
        );
        assert_eq!(layout.reply(&["nodes".into()], false), bulk(expected));
    }
}
