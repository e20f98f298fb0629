//! Small file systems for tests that fill a disk or slow it down without affecting other processes.
//!
//! Mounting needs root and a loop device. The file system is ext4 on a sparse file, so that syncs are real, and the
//! kernel can throttle writes (`blkio.throttle.write_iops_device` of the root group, cgroup version 1).

#![expect(clippy::expect_used, reason = "tests panic on failure")]

use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Size of a file system: several times the data of one node.
const DISK_BYTES: u64 = 256 << 20;
const BALLAST: &str = "ballast";
const WRITE_LIMITS: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device";

/// A mounted file system, unmounted on drop.
pub struct SmallDisk {
    folder: PathBuf,
    /// The device number.
    device: String,
}

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|done| done.status.success())
}

fn mount_ext4(folder: &Path) -> bool {
    let image = folder.with_extension("image");
    File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).expect("the parent folder is writable");
    let is_mounted = succeeds(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image))
        && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(folder));
    std::fs::remove_file(&image).expect("the image was created above"); // the loop device keeps it open
    is_mounted
}

/// Limits the writes per second to a device; 0 removes the limit. Returns `false` if that is not permitted.
fn set_write_limit(device: &str, writes_a_second: u64) -> bool {
    std::fs::write(WRITE_LIMITS, format!("{device} {writes_a_second}\n")).is_ok()
}

impl SmallDisk {
    /// Creates the folder and mounts a file system there.
    ///
    /// # Panics
    /// If this machine does not permit that.
    #[must_use]
    pub fn mount(folder: &Path) -> Self {
        std::fs::create_dir(folder).expect("the parent folder is writable");
        assert!(mount_ext4(folder), "cannot mount a file system: this test needs root, mkfs.ext4 and a loop device");
        let number = rustix::fs::stat(folder).expect("the folder exists").st_dev;
        let device = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        let disk = Self { folder: folder.to_owned(), device };
        disk.limit_writes(0); // a killed test may have left a limit on the device
        disk
    }

    /// Fills the file system except for about `spare` bytes.
    pub fn fill(&self, spare: u64) {
        let ballast = File::create(self.folder.join(BALLAST)).expect("an empty file needs no space");
        let mut length = 0;
        for piece in [16 << 20, 1 << 20, 64 << 10] {
            while fallocate(&ballast, FallocateFlags::empty(), length, piece).is_ok() {
                length += piece;
            }
        }
        ballast.set_len(length.saturating_sub(spare)).expect("a file can shrink on a full disk");
    }

    /// Frees the space that [`Self::fill`] has taken.
    pub fn free(&self) {
        std::fs::remove_file(self.folder.join(BALLAST)).expect("`fill` was called before");
    }

    /// Limits the writes per second; 0 removes the limit.
    pub fn limit_writes(&self, writes_a_second: u64) {
        let is_set = set_write_limit(&self.device, writes_a_second);
        assert!(is_set, "cannot write {WRITE_LIMITS}: this test needs root, and cgroups of version 1");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        set_write_limit(&self.device, 0);
        succeeds(Command::new("umount").arg("--lazy").arg(&self.folder)); // lazy: the test removes the folder next
    }
}
