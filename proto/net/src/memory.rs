//! The memory of a member for its clients, and the pools into which it is divided.
//!
//! The pools are separate, so that the clients of one protocol cannot starve another's, and a request that holds memory of
//! one pool can wait for another without a deadlock.

use crate::budget::Budget;
use crate::member::{self, Limits};
use crate::platform;
use std::path::Path;

/// The least budget: the sum of the least sizes of the pools.
pub const BUDGET_BYTES_MIN: usize = sum_mib().0 << 20;
/// The default budget on a large machine: the sum of the usual sizes of the pools.
pub const BUDGET_BYTES_USUAL: usize = sum_mib().1 << 20;
/// The greatest budget.
pub const BUDGET_BYTES_MAX: usize = 64 * BUDGET_BYTES_USUAL;
/// The default budget is the memory of the machine or the control group divided by this. The rest is for nodes and for the allocator.
const LIMIT_DIVISOR: u64 = 2;
/// The least memory of a machine or control group in which a server starts. One of 1 GB leaves it a little more.
pub const LIMIT_BYTES_MIN: u64 = 896 << 20;

macro_rules! pools {
    ($($(#[$doc:meta])* $pool:ident $name:literal: $least_mib:literal, $usual_mib:literal, $tiny_kib:literal;)*) => {
        /// A part of the budget.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Pool {
            $($(#[$doc])* $pool,)*
        }

        impl Pool {
            /// Returns its name in status.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$pool => concat!("memory for ", $name),)* }
            }

            const fn mib(self) -> (usize, usize) {
                match self { $(Self::$pool => ($least_mib, $usual_mib),)* }
            }

            const fn tiny_bytes(self) -> usize {
                match self { $(Self::$pool => $tiny_kib << 10,)* }
            }
        }

        const fn sum_mib() -> (usize, usize) {
            (0 $(+ $least_mib)*, 0 $(+ $usual_mib)*)
        }
    };
}

// Pool and name: least MiB, usual MiB, tiny KiB;
pools! {
    /// Native and Redis requests that are being received or executed.
    Requests "native and Redis requests": 64, 640, 512;
    /// Native and Redis responses that clients have not read yet.
    Responses "native and Redis responses": 16, 256, 1_024;
    /// Bodies of HTTP requests.
    HttpBodies "HTTP bodies": 32, 256, 256;
    /// The same as parsed JSON.
    HttpJson "parsed JSON": 40, 256, 1_024;
    /// HTTP responses that clients have not read yet, with the reserve for responses to writes.
    HttpResponses "HTTP responses": 57, 320, 1_280;
    /// Redis commands that are being evaluated.
    RedisCommands "Redis commands": 40, 128, 4_096;
    /// The one Redis command that may need more.
    RedisLargeCommand "large Redis commands": 80, 320, 81_920;
    /// Redis commands of clients that do not read their replies yet.
    RedisPipelines "Redis pipelines": 16, 512, 256;
    /// Messages of Redis channels that wait to be written.
    RedisMessages "Redis messages": 8, 256, 256;
    /// Subscriptions to Redis channels.
    RedisSubscriptions "Redis subscriptions": 4, 64, 256;
    /// Cached Redis scripts.
    RedisScripts "Redis scripts": 7, 64, 256;
    /// Cached pages of Redis collections.
    RedisPages "pages of Redis collections": 4, 256, 64;
    /// etcd requests and responses.
    Etcd "etcd calls": 48, 768, 3_072;
}

impl Pool {
    /// Returns the size of the pool in the current member.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.bytes_with(member::limits())
    }

    /// Creates the budget of a pool that one front end owns.
    #[must_use]
    pub fn new_budget(self) -> Budget {
        member::new_budget(self.name(), self.bytes())
    }

    pub(crate) fn bytes_with(self, limits: Limits) -> usize {
        limits.pools.select(self.bytes_of(limits.memory_bytes), self.tiny_bytes())
    }

    /// Returns the least size, and a share of what the budget has beyond the least one.
    fn bytes_of(self, budget_bytes: usize) -> usize {
        let (least_mib, usual_mib) = self.mib();
        let extra_kib = (budget_bytes.saturating_sub(BUDGET_BYTES_MIN) >> 10) as u64;
        let share_kib =
            extra_kib * (usual_mib - least_mib) as u64 / ((BUDGET_BYTES_USUAL - BUDGET_BYTES_MIN) >> 20) as u64;
        (least_mib << 20) + ((share_kib as usize) << 10)
    }
}

/// Returns the budget of a member without `--balancer-memory-bytes` that may use this much memory, and the bytes by
/// which its share of that memory is larger.
pub(crate) fn default_budget_bytes(limit_bytes: Option<u64>) -> (usize, usize) {
    let share = limit_bytes.and_then(|limit| usize::try_from(limit / LIMIT_DIVISOR).ok()).unwrap_or(BUDGET_BYTES_USUAL);
    let budget = share.clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_USUAL);
    (budget, share.saturating_sub(budget))
}

/// Returns the size of the cache of Redis pages. It equals [`Pool::RedisPages`], but continues to grow with the
/// machine where the default budget ends.
#[must_use]
pub fn page_cache_bytes() -> usize {
    let limits = member::limits();
    Pool::RedisPages.bytes_with(Limits { memory_bytes: limits.memory_bytes + limits.spare_bytes, ..limits })
}

/// Returns the memory that this process may use: that of the machine, or the limit of its control group.
#[must_use]
pub fn limit_bytes() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let machine = machine_bytes(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default());
    group_limit(Path::new("/sys/fs/cgroup"), &groups).into_iter().chain(machine).min()
}

/// Returns the machine's memory from the text of `/proc/meminfo`.
fn machine_bytes(meminfo: &str) -> Option<u64> {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix(" kB")?;
    kib.parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// Returns the lowest memory limit of the groups in `/proc/self/cgroup` and of their ancestors.
fn group_limit(mount: &Path, groups: &str) -> Option<u64> {
    // No limit is written as `max`, or as a huge number.
    let limit_in = |file| std::fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    let directories = platform::control_groups(mount, groups, "memory");
    directories
        .flat_map(|group| ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|name| group.join(name)))
        .filter_map(limit_in)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_grow_from_their_least_to_their_usual_size() {
        assert_eq!((BUDGET_BYTES_MIN, BUDGET_BYTES_USUAL), (416 << 20, 4 << 30), "the manual has these figures");
        assert_eq!(Pool::Responses.bytes_of(BUDGET_BYTES_MIN), 16 << 20);
        assert_eq!(Pool::Responses.bytes_of(BUDGET_BYTES_USUAL), 256 << 20);
        assert_eq!(Pool::Responses.bytes_of(BUDGET_BYTES_MIN.midpoint(BUDGET_BYTES_USUAL)), 136 << 20);
    }

    #[test]
    fn cache_of_pages_follows_the_machine() {
        let cache_mib = |machine_gib: u64| {
            let (budget_bytes, spare_bytes) = default_budget_bytes(Some(machine_gib << 30));
            Pool::RedisPages.bytes_of(budget_bytes + spare_bytes) >> 20
        };
        assert_eq!([1, 8, 64].map(cache_mib), [10, 256, 2_219]);
    }

    #[test]
    fn memory_of_the_machine_is_read() {
        assert_eq!(machine_bytes("MemTotal:        2097152 kB\nMemFree: 1 kB\n"), Some(2 << 30));
        assert_eq!(machine_bytes(""), None);
    }

    #[test]
    fn lowest_limit_of_a_group_and_its_ancestors_counts() {
        let mount = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = mount.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("pod/app/memory.max", "max\n");
        assert_eq!(group_limit(mount.path(), "0::/pod/app\n"), None);
        write("pod/memory.max", "1073741824\n");
        assert_eq!(group_limit(mount.path(), "0::/pod/app\n"), Some(1 << 30));
        write("pod/app/memory.high", "805306368\n");
        assert_eq!(group_limit(mount.path(), "0::/pod/app\n"), Some(768 << 20));
        write("memory/memory.limit_in_bytes", "536870912\n");
        assert_eq!(
            group_limit(mount.path(), "3:cpu:/\n4:memory:/docker/1f\n"),
            Some(1 << 29),
            "version 1, in a container"
        );
    }
}
