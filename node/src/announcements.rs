//! Relays announcements and statistics between balancers, which have no connections to each other. Pure: the time is
//! an argument.

use parking_lot::Mutex;
use shkv_proto::limits::{ANNOUNCEMENT_BYTES_MAX, ANNOUNCEMENTS_MAX};
use shkv_proto::message::{AnnounceDone, Announcement, Failure, RedisLoad, RefusalCode, Relayed};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Time for which an announcement is relayed. A balancer sends three in this time, or more.
const VALID_FOR: Duration = Duration::from_millis(1_500);
/// Time for which the statistics of a balancer are relayed: six of its heartbeats.
const LOAD_VALID_FOR: Duration = Duration::from_secs(3);

/// The connection of a balancer. Its announcement is withdrawn when this is dropped.
#[derive(Debug)]
pub struct Announcer {
    /// The IP address of the balancer.
    pub source: Option<IpAddr>,
}

/// The last announcement of each balancer's process, at most [`ANNOUNCEMENTS_MAX`].
#[derive(Debug, Default)]
pub struct Announcements(Mutex<BTreeMap<u64, Entry>>);

#[derive(Debug)]
struct Entry {
    announcement: Announcement,
    announcer: Weak<Announcer>,
    received_ns: u64,
}

impl Announcements {
    /// Stores an encoded announcement, and returns all current ones.
    ///
    /// # Errors
    /// The announcement is malformed or too large.
    pub fn exchange(&self, head: &[u8], from: &Arc<Announcer>, now_ns: u64) -> Result<AnnounceDone, Failure> {
        if head.len() > ANNOUNCEMENT_BYTES_MAX {
            let text = format!("the announcement is {} bytes; the limit is {ANNOUNCEMENT_BYTES_MAX}", head.len());
            return Err(Failure::refusal(RefusalCode::Malformed, text));
        }
        let announcement: Announcement = shkv_proto::codec::decode(head).map_err(|error| Failure::malformed(&error))?;
        let mut entries = self.0.lock();
        entries.retain(|_, entry| {
            let age = Duration::from_nanos(now_ns.saturating_sub(entry.received_ns));
            entry.announcer.strong_count() > 0 && age < VALID_FOR
        });
        entries
            .insert(announcement.process, Entry { announcement, announcer: Arc::downgrade(from), received_ns: now_ns });
        if entries.len() > ANNOUNCEMENTS_MAX {
            entries.pop_last(); // all nodes keep the same ones
        }
        let relay = |entry: &Entry| {
            let is_same_host = entry.announcer.upgrade()?.source == from.source;
            Some(Relayed { announcement: entry.announcement.clone(), is_same_host })
        };
        Ok(AnnounceDone { balancers: entries.values().filter_map(relay).collect() })
    }
}

/// The last Redis statistics of each balancer with the time of their arrival, at most [`ANNOUNCEMENTS_MAX`].
#[derive(Debug, Default)]
pub struct RedisLoads(Mutex<BTreeMap<u64, (RedisLoad, u64)>>);

impl RedisLoads {
    /// Stores the statistics of a balancer, if it has any, and returns all current ones.
    pub fn exchange(&self, load: Option<RedisLoad>, now_ns: u64) -> Vec<RedisLoad> {
        let mut loads = self.0.lock();
        loads.retain(|_, (_, received_ns)| Duration::from_nanos(now_ns.saturating_sub(*received_ns)) < LOAD_VALID_FOR);
        loads.extend(load.map(|load| (load.balancer, (load, now_ns))));
        if loads.len() > ANNOUNCEMENTS_MAX {
            loads.pop_last();
        }
        loads.values().map(|(load, _)| *load).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcer(host: u8) -> Arc<Announcer> {
        Arc::new(Announcer { source: Some([10, 0, 0, host].into()) })
    }

    fn exchange(table: &Announcements, process: u64, from: &Arc<Announcer>, now_ms: u64) -> Vec<(u64, bool)> {
        let head = shkv_proto::codec::encode(&Announcement { process, ..Announcement::default() }).unwrap();
        let done = table.exchange(&head, from, now_ms * 1_000_000).unwrap();
        done.balancers.iter().map(|relayed| (relayed.announcement.process, relayed.is_same_host)).collect()
    }

    #[test]
    fn announcement_ends_with_its_connection_or_its_time() {
        let table = Announcements::default();
        let [first, neighbour, remote] = [1, 1, 2].map(announcer);
        exchange(&table, 2, &neighbour, 0);
        exchange(&table, 3, &remote, 0);
        assert_eq!(exchange(&table, 1, &first, 1_000), [(1, true), (2, true), (3, false)]);
        drop(neighbour);
        assert_eq!(exchange(&table, 1, &first, 1_499), [(1, true), (3, false)]);
        assert_eq!(exchange(&table, 1, &first, 1_500), [(1, true)]);
    }

    #[test]
    fn statistics_of_a_silent_balancer_end() {
        let table = RedisLoads::default();
        let load = RedisLoad::default();
        table.exchange(Some(load), 0);
        assert_eq!(table.exchange(None, 2_999_999_999), [load]);
        assert_eq!(table.exchange(None, 3_000_000_000), []);
    }

    #[test]
    fn number_and_size_of_announcements_are_limited() {
        let table = Announcements::default();
        let from = announcer(1);
        let last = (1..300).rev().map(|process| exchange(&table, process, &from, 0)).last().unwrap();
        assert_eq!(last, Vec::from_iter((1..=ANNOUNCEMENTS_MAX as u64).map(|process| (process, true))));
        assert!(table.exchange(&[0; ANNOUNCEMENT_BYTES_MAX + 1], &from, 0).is_err());
        assert!(table.exchange(&[1], &from, 0).is_err());
    }
}
