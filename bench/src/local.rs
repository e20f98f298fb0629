//! Resource usage of this machine's processes, read from `/proc`: memory, disk space, CPU time and loopback traffic.
//!
//! Written bytes are not included: the kernel counts whole folios, so an append of a few hundred bytes can count as a megabyte.
//!
//! Values that the system does not provide are 0 or missing. On systems other than Linux, that applies to all values.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

/// Names of the processes that are counted. The name is checked because the process id of a remote server may belong to an unrelated
/// process on this machine.
const SERVERS: [&str; 4] = ["shkv", "redis-server", "valkey-server", "etcd"];

/// Returns whether a process of this machine is a server.
fn is_server(process: u32) -> bool {
    let name = fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
    SERVERS.contains(&name.trim())
}

/// Returns the resident memory of the servers among `processes`.
pub fn memory_bytes(processes: impl Iterator<Item = u32>) -> u64 {
    let resident_bytes = |process| {
        let text = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
        number(&text, "VmRSS:").map_or(0, |kib| kib * 1_024)
    };
    processes.filter(|process| is_server(*process)).map(resident_bytes).sum()
}

/// Returns the disk space of the files that the servers among `processes` have open. Each file is counted once.
pub fn disk_bytes(processes: impl Iterator<Item = u32>) -> u64 {
    use std::os::unix::fs::MetadataExt;
    /// The unit of `MetadataExt::blocks`, which does not depend on the file system's block size.
    const UNIT_BYTES: u64 = 512;
    let open_files = |process| fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    let files = processes.filter(|process| is_server(*process)).flat_map(open_files);
    let files = files.filter_map(|file| fs::metadata(file.path()).ok()).filter(fs::Metadata::is_file);
    let unique_files: BTreeMap<_, _> = files.map(|file| ((file.dev(), file.ino()), file.blocks())).collect();
    unique_files.values().sum::<u64>() * UNIT_BYTES
}

/// Returns the CPU time of each process with this name, in microseconds. Threads that have ended are not included.
pub fn cpu_us(name: &str) -> Vec<(u32, u64)> {
    let entries = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let nanos = |thread: PathBuf| -> Option<u64> {
        fs::read_to_string(thread.join("schedstat")).ok()?.split_whitespace().next()?.parse().ok()
    };
    let process_time = |process: u32| {
        let has_name = fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|comm| comm.trim() == name);
        has_name.then(|| (process, entries(&format!("/proc/{process}/task")).filter_map(nanos).sum::<u64>() / 1_000))
    };
    entries("/proc").filter_map(|path| path.file_name()?.to_str()?.parse().ok()).filter_map(process_time).collect()
}

/// Returns the number of bytes transferred over loopback, by all processes.
pub fn loopback_bytes() -> Option<u64> {
    number(&fs::read_to_string("/proc/net/dev").ok()?, "lo:")
}

/// Returns the number after `name`, which must be at the start of a line.
fn number(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.trim_start().strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_parsed_after_its_name() {
        let text = "Name:\tshkv\nVmRSS:\t   1234 kB\n    lo: 99 1 0\n";
        assert_eq!((number(text, "VmRSS:"), number(text, "lo:"), number(text, "io:")), (Some(1234), Some(99), None));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
    fn cpu_time_is_found_by_process_name() {
        let own = fs::read_to_string("/proc/self/comm").unwrap();
        let found = cpu_us(own.trim());
        assert!(found.iter().any(|(process, _)| *process == std::process::id()), "{found:?}");
        assert_eq!(cpu_us("no process has this name"), []);
    }

    #[test]
    fn only_server_processes_are_counted() {
        let own = std::process::id(); // the test, whose name is not in `SERVERS`
        assert_eq!((memory_bytes([own].into_iter()), disk_bytes([own].into_iter())), (0, 0));
    }
}
