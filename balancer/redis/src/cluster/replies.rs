//! The replies to `CLUSTER`. Pure.

use super::layout::{Layout, Member};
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
            ("SHARDS", []) => Reply::Array(self.master_ids().map(|master| self.shard(master, has_tls)).collect()),
            ("NODES", []) => bulk(self.members.iter().map(|member| self.line(member) + "\n").collect::<String>()),
            ("INFO", []) => bulk(self.info()),
            ("MYID", []) => bulk(self.own().name()),
            ("MYSHARDID", []) => bulk(self.member(self.masters[&self.own().id]).name()),
            ("KEYSLOT", [key]) => Reply::Int(slot_of(key).into()),
            ("REPLICAS" | "SLAVES", [id]) => match self.master_ids().find(|it| self.member(*it).name() == *id) {
                Some(master) => Reply::Array(self.group(master).skip(1).map(|it| bulk(self.line(it))).collect()),
                None => Reply::error("The specified node is not a master"),
            },
            _ => match REFUSED.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) {
                Some((_, advice)) => Reply::error(format_args!("shkv has no CLUSTER {name}: {advice}")),
                None => unknown_subcommand("CLUSTER", first),
            },
        }
    }

    fn master_ids(&self) -> impl Iterator<Item = u64> {
        self.masters.iter().filter(|(member, master)| member == master).map(|(member, _)| *member)
    }

    /// Returns the first and the last slot of each range of a member.
    fn bounds(&self, id: u64) -> impl Iterator<Item = [u16; 2]> {
        self.ranges.iter().filter(move |range| range.master == id).map(|range| [range.slots.start, range.slots.end - 1])
    }

    fn slots(&self) -> Reply {
        let describe = |member: &Member| {
            let (host, port) = member.endpoint();
            Reply::Array(vec![bulk(host), Reply::Int(port.into()), bulk(member.name()), Reply::Map(vec![])])
        };
        let ranges = self.ranges.iter().map(|range| {
            let bounds = [range.slots.start, range.slots.end - 1].map(|slot| Reply::Int(slot.into()));
            Reply::Array(bounds.into_iter().chain(self.group(range.master).map(describe)).collect())
        });
        Reply::Array(ranges.collect())
    }

    fn shard(&self, master: u64, has_tls: bool) -> Reply {
        let describe = |member: &Member| {
            let (host, port) = member.endpoint();
            let mut fields = vec![("id", bulk(member.name())), ("port", Reply::Int(port.into()))];
            fields.extend(has_tls.then(|| ("tls-port", Reply::Int(port.into()))));
            fields.extend([
                ("ip", bulk(host)),
                ("endpoint", bulk(host)),
                ("role", Reply::text(if member.id == master { "master" } else { "replica" })),
                ("replication-offset", Reply::Int(0)),
                ("health", Reply::text("online")),
            ]);
            map_of(fields)
        };
        map_of(vec![
            ("slots", Reply::Array(self.bounds(master).flatten().map(|slot| Reply::Int(slot.into())).collect())),
            ("nodes", Reply::Array(self.group(master).map(describe).collect())),
        ])
    }

    /// Returns a member's line in `CLUSTER NODES`. The client port replaces the bus port.
    fn line(&self, member: &Member) -> String {
        let (host, port) = member.endpoint();
        let myself = if member.is_own { "myself," } else { "" };
        let master = self.member(self.masters[&member.id]);
        let role = if master.id == member.id { "master -".to_owned() } else { format!("slave {}", master.name()) };
        let slots: String = self.bounds(member.id).map(|[first, last]| format!(" {first}-{last}")).collect();
        format!("{} {host}:{port}@{port} {myself}{role} 0 0 1 connected{slots}", member.name())
    }

    fn info(&self) -> String {
        format!(
            "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:0\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:1\r\n\
             cluster_my_epoch:1\r\n",
            self.members.len(),
            self.master_ids().count()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::layout::tests::layout;
    use shkv_proto::slots::FIRST_WITH_SLOTS;

    #[test]
    fn member_without_slots_is_a_replica() {
        let layout = layout(FIRST_WITH_SLOTS, &[2, 1, 2], &Layout::default(), tokio::time::Instant::now());
        let [one, two, three] = [1, 2, 3].map(|id| layout.member(id).name());
        assert_eq!(one.len(), 40);
        let expected = format!(
            "{one} m1:7@7 myself,master - 0 0 1 connected 5462-10922\n\
             {two} m2:7@7 master - 0 0 1 connected 0-5461 10923-16383\n\
             {three} m3:7@7 slave {two} 0 0 1 connected\n"
        );
        assert_eq!(layout.reply(&["nodes".into()], false), bulk(expected));
    }
}
