//! The one memory budget of a process for its clients, and the pools into which it is divided.
//!
//! The pools are separate, so that the clients of one protocol cannot starve another's, and a request that holds memory of
//! one pool can wait for another without a deadlock.

use crate::platform;
use std::path::Path;
use std::sync::OnceLock;

/// The least budget: the sum of the least sizes of the pools.
pub const BUDGET_BYTES_MIN: usize = sum_mib().0 << 20;
/// The default budget on a large machine: the sum of the usual sizes of the pools.
pub const BUDGET_BYTES_USUAL: usize = sum_mib().1 << 20;
/// The greatest budget.
pub const BUDGET_BYTES_MAX: usize = 64 * BUDGET_BYTES_USUAL;
/// The default budget is the memory of the machine or the control group divided by this. The rest is for nodes and for the allocator.
const LIMIT_DIVISOR: u64 = 2;

static BUDGET_BYTES: OnceLock<usize> = OnceLock::new();

macro_rules! pools {
    ($($(#[$doc:meta])* $name:ident: $least_mib:literal, $usual_mib:literal;)*) => {
        /// A part of the budget.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Pool {
            $($(#[$doc])* $name,)*
        }

        impl Pool {
            const fn mib(self) -> (usize, usize) {
                match self { $(Self::$name => ($least_mib, $usual_mib),)* }
            }
        }

        const fn sum_mib() -> (usize, usize) {
            (0 $(+ $least_mib)*, 0 $(+ $usual_mib)*)
        }
    };
}

// Name: least MiB, usual MiB;
pools! {
    /// Native and Redis requests that are being received or executed.
    Requests: 64, 640;
    /// Native and Redis responses that clients have not read yet.
    Responses: 16, 256;
    /// Bodies of HTTP requests.
    HttpBodies: 32, 256;
    /// The same as parsed JSON.
    HttpJson: 40, 256;
    /// HTTP responses that clients have not read yet, with the reserve for responses to writes.
    HttpResponses: 57, 320;
    /// Redis commands that are being evaluated.
    RedisCommands: 40, 128;
    /// The one Redis command that may need more.
    RedisLargeCommand: 80, 320;
    /// Redis commands of clients that do not read their replies yet.
    RedisPipelines: 16, 512;
    /// Messages of Redis channels that wait to be written.
    RedisMessages: 8, 256;
    /// Subscriptions to Redis channels.
    RedisSubscriptions: 4, 64;
    /// Cached Redis scripts.
    RedisScripts: 7, 64;
    /// Cached pages of Redis collections.
    RedisPages: 4, 32;
    /// etcd requests and responses.
    Etcd: 48, 992;
}

impl Pool {
    /// Returns the size of the pool in this process.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.bytes_of(budget_bytes())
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

/// Sets the budget of this process, before its servers start. The first call wins.
pub fn set_budget(bytes: usize) {
    let _ = BUDGET_BYTES.set(bytes.max(BUDGET_BYTES_MIN));
}

/// Returns the budget of this process.
#[must_use]
pub fn budget_bytes() -> usize {
    if platform::is_simulated() {
        return BUDGET_BYTES_USUAL;
    }
    *BUDGET_BYTES.get_or_init(|| {
        let share = limit_bytes().map_or(u64::MAX, |limit| limit / LIMIT_DIVISOR);
        usize::try_from(share).unwrap_or(usize::MAX).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_USUAL)
    })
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
