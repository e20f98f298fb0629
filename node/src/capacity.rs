//! Measures how much of its processors a node has to spare, so that the controller can place leaders by load.
//!
//! The sources are Linux's `/proc/stat`, the affinity of the process, and the CPU quota of its control group (version 1
//! or 2). Without them the node reports nothing, and leaders stay spread.

use parking_lot::Mutex;
use shkv_net::platform;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::NodeCapacity;
use std::fs::read_to_string;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Minimum time between two samples, in microseconds. `/proc/stat` counts in steps of 10 ms.
const SAMPLE_EVERY_US: u64 = 900_000;

/// The last sample of a node's counters, and the rates since the sample before.
#[derive(Debug, Default)]
pub struct CapacityMeter(Mutex<Option<(Sample, NodeCapacity)>>);

/// The counters of the node itself, in microseconds since it started.
#[derive(Clone, Debug, Default)]
pub struct NodeTimes {
    /// The node's clock.
    pub now_us: u64,
    /// Processor time of the process.
    pub process_us: u64,
    /// Processor time of each thread that serves shards.
    pub threads_us: Vec<u64>,
    /// Time that reads of rows have waited for the disk.
    pub disk_wait_us: u64,
}

#[derive(Clone, Debug, Default)]
struct Sample {
    node: NodeTimes,
    pool: u64,
    processors: Processors,
    quota: Option<Quota>,
}

/// The processors on which the process may run, and their times since the machine started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Processors {
    count: u64,
    idle_ticks: u64,
    all_ticks: u64,
}

/// The CPU quota of a control group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Quota {
    /// Inode of the group's directory, which is the same in all namespaces.
    group: u64,
    percent: u64,
    periods: u64,
    /// Periods in which the quota was used up.
    throttled_periods: u64,
}

impl CapacityMeter {
    /// Returns the node's capacity, after taking a new sample if one is due. The first result is that of an idle node.
    pub fn measure(&self, node: NodeTimes) -> Option<NodeCapacity> {
        #[cfg(debug_assertions)]
        if let Some(host) = platform::sim::here() {
            let idle = NodeCapacity { total_percent: 100, spare_percent: 100, ..NodeCapacity::default() };
            return host.reports_capacity.load(std::sync::atomic::Ordering::Relaxed).then_some(idle);
        }
        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(sample, _)| node.now_us >= sample.node.now_us + SAMPLE_EVERY_US) {
            let sample = if cfg!(target_os = "linux") { Sample::take(node) } else { Sample::estimate(node) }?;
            let capacity = sample.since(last.as_ref().map_or(&sample, |(before, _)| before));
            *last = Some((sample, capacity));
        }
        last.as_ref().map(|(_, capacity)| *capacity)
    }
}

impl Sample {
    fn take(node: NodeTimes) -> Option<Self> {
        let status = read_to_string("/proc/self/status").ok()?;
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?.trim();
        let processors = Processors::parse(&read_to_string("/proc/stat").ok()?, allowed)?;
        let quota = Quota::find(Path::new("/sys/fs/cgroup"), &read_to_string("/proc/self/cgroup").unwrap_or_default());
        let quota = quota.filter(|quota| quota.percent < 100 * processors.count);
        let machine = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let pool = key_hash(format!("{machine} {allowed} {:?}", quota.map(|quota| quota.group)).as_bytes());
        Some(Self { node, pool, processors, quota })
    }

    /// Takes a sample on a system without `/proc`, as if no other process used the processors.
    fn estimate(node: NodeTimes) -> Option<Self> {
        let count = std::thread::available_parallelism().ok()?.get() as u64;
        let all_ticks = count * node.now_us;
        let processors = Processors { count, idle_ticks: all_ticks.saturating_sub(node.process_us), all_ticks };
        let pool = key_hash(rustix::system::uname().nodename().to_bytes());
        Some(Self { node, pool, processors, quota: None })
    }

    /// Returns the rates between two samples.
    fn since(&self, before: &Self) -> NodeCapacity {
        let elapsed_us = self.node.now_us.saturating_sub(before.node.now_us).max(1);
        let percent = |now_us: u64, before_us: u64| 100 * now_us.saturating_sub(before_us) / elapsed_us;
        let threads = self.node.threads_us.iter().zip(&before.node.threads_us);

        let mut total = 100 * self.processors.count;
        let idle_ticks = self.processors.idle_ticks.saturating_sub(before.processors.idle_ticks);
        let all_ticks = self.processors.all_ticks.saturating_sub(before.processors.all_ticks);
        let mut spare = (total * idle_ticks).checked_div(all_ticks).unwrap_or(total);
        if let (Some(quota), Some(earlier)) = (self.quota, before.quota) {
            // Throttling also shows a quota that other processes of the group use up.
            let throttled = quota.throttled_periods.saturating_sub(earlier.throttled_periods);
            let is_throttled = 2 * throttled > quota.periods.saturating_sub(earlier.periods);
            let unused = quota.percent.saturating_sub(percent(self.node.process_us, before.node.process_us));
            total = quota.percent;
            spare = if is_throttled { 0 } else { spare.min(unused) };
        }
        let narrow = |percent: u64| u32::try_from(percent).unwrap_or(u32::MAX);
        NodeCapacity {
            pool: self.pool,
            total_percent: narrow(total),
            spare_percent: narrow(spare),
            thread_percent: narrow(threads.map(|(now, before)| percent(*now, *before)).max().unwrap_or(0)),
            disk_wait_percent: narrow(percent(self.node.disk_wait_us, before.node.disk_wait_us)),
        }
    }
}

impl Processors {
    /// Sums the lines of `/proc/stat` for a list of processors such as `0-3,8`.
    fn parse(stat: &str, allowed: &str) -> Option<Self> {
        let range_of = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(first.parse::<u32>().ok()?..=last.parse().ok()?)
        };
        let allowed: Vec<_> = allowed.split(',').map(range_of).collect::<Option<_>>()?;
        let mut sum = Self::default();
        for (name, times) in stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' ')) {
            if name.parse().is_ok_and(|number| allowed.iter().any(|range| range.contains(&number))) {
                // The columns are user, nice, system, idle, iowait, irq, softirq and steal; later ones repeat these.
                let ticks: Vec<u64> = times.split_whitespace().take(8).filter_map(|it| it.parse().ok()).collect();
                sum.count += 1;
                sum.idle_ticks += ticks.get(3)? + ticks.get(4)?;
                sum.all_ticks += ticks.iter().sum::<u64>();
            }
        }
        (sum.count > 0).then_some(sum)
    }
}

impl Quota {
    /// Returns the lowest quota of the groups in `/proc/self/cgroup` and of their ancestors.
    fn find(mount: &Path, groups: &str) -> Option<Self> {
        let directories = platform::control_groups(mount, groups, "cpu");
        directories.filter_map(|group| Self::read(&group)).min_by_key(|quota| quota.percent)
    }

    fn read(group: &Path) -> Option<Self> {
        let file = |name: &str| read_to_string(group.join(name)).ok();
        let limit = file("cpu.max").or_else(|| Some(file("cpu.cfs_quota_us")? + " " + &file("cpu.cfs_period_us")?))?;
        // No quota is written as `max` or `-1`.
        let mut numbers = limit.split_whitespace().map(|number| number.parse::<u64>().ok());
        let percent = numbers.next()??.saturating_mul(100).checked_div(numbers.next()??)?.max(1);
        let stat = file("cpu.stat").unwrap_or_default();
        let counter = |name: &str| stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        Some(Self {
            group: group.metadata().ok()?.ino(),
            percent,
            periods: counter("nr_periods").unwrap_or(0),
            throttled_periods: counter("nr_throttled").unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_processors_count() {
        let stat =
            "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 1 0 1 8 0 0 0 0 1 0\ncpu1 5 0 0 3 1 0 0 1 0 0\ncpu2 10 0 0 0 0 0 0 0 0 0\n";
        assert_eq!(Processors::parse(stat, "0-1"), Some(Processors { count: 2, idle_ticks: 12, all_ticks: 20 }));
        assert_eq!(Processors::parse(stat, "0,2-63"), Some(Processors { count: 2, idle_ticks: 8, all_ticks: 20 }));
        assert_eq!([Processors::parse(stat, "7"), Processors::parse(stat, "x")], [None, None]);
    }

    #[test]
    fn estimate_counts_only_the_own_process() {
        let at =
            |now_us, process_us| Sample::estimate(NodeTimes { now_us, process_us, ..NodeTimes::default() }).unwrap();
        let capacity = at(2_000, 500).since(&at(1_000, 100));
        assert_eq!(capacity.total_percent - capacity.spare_percent, 40);
    }

    #[test]
    fn lowest_quota_of_all_ancestors_is_found() {
        let mount = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("pod/cpu.max", "150000 100000\n"),
            ("pod/cpu.stat", "usage_usec 5\nnr_periods 10\nnr_throttled 4\n"),
            ("pod/node/cpu.max", "max 100000\n"),
            ("cpu,cpuacct/cpu.cfs_quota_us", "40000\n"),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
        ] {
            let path = mount.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let find = |groups| Quota::find(mount.path(), groups).map(|it| (it.percent, it.periods, it.throttled_periods));
        assert_eq!(find("0::/pod/node\n"), Some((150, 10, 4)));
        assert_eq!(find("5:memory:/pod\n3:cpu,cpuacct:/docker/not-mounted\n"), Some((40, 0, 0)));
        assert_eq!(find("3:cpuacct,cpu:/\n"), Some((40, 0, 0)));
        assert_eq!([find("3:cpu:/\n0::/\n"), find("")], [None, None]);
    }

    #[test]
    fn spare_time_is_limited_by_machine_and_quota() {
        let capacity = |idle_ticks, quota: Option<u64>, throttled_periods| {
            let quota = quota.map(|percent| Quota { group: 1, percent, periods: 0, throttled_periods: 0 });
            let node = NodeTimes { threads_us: vec![0, 0], ..NodeTimes::default() };
            let before = Sample { node, quota, ..Sample::default() };
            let after = Sample {
                node: NodeTimes { now_us: 1_000, process_us: 400, threads_us: vec![100, 250], disk_wait_us: 1_500 },
                pool: 1,
                processors: Processors { count: 4, idle_ticks, all_ticks: 400 },
                quota: quota.map(|quota| Quota { periods: 10, throttled_periods, ..quota }),
            };
            let capacity = after.since(&before);
            assert_eq!((capacity.thread_percent, capacity.disk_wait_percent), (25, 150));
            (capacity.total_percent, capacity.spare_percent)
        };
        assert_eq!(capacity(300, None, 0), (400, 300));
        assert_eq!(capacity(300, Some(100), 1), (100, 60));
        assert_eq!(capacity(20, Some(100), 1), (100, 20));
        assert_eq!(capacity(300, Some(100), 8), (100, 0));
    }
}
