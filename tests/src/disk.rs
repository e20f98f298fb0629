//! Small file systems for tests that fill a disk, slow it down or cut its power without affecting other processes.
//!
//! Mounting needs root and a loop device. The file system is on a sparse file, so that syncs are real, and the
//! kernel can throttle writes (`blkio.throttle.write_iops_device` of the root group, cgroup version 1).

#![expect(clippy::expect_used, reason = "tests panic on failure")]

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use shkv_node::disk::data_dir::{DataDir, LocalDataDir, MARGIN};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const BALLAST: &str = "ballast";
/// Size of the parts of [`Writeback::Partial`].
const WRITEBACK_BYTES: usize = 8 << 10;
const WRITE_LIMITS: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device";

/// The file systems that are tested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSystem {
    /// ext4, without blocks that only root may use.
    Ext4,
    /// XFS.
    Xfs,
    /// Btrfs.
    Btrfs,
}

/// What reaches the disk just before its power is cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writeback {
    /// Nothing.
    Nothing,
    /// The journal, and a random part of each file.
    Partial {
        /// Selects the parts.
        seed: u64,
    },
}

/// A mounted file system, unmounted on drop.
pub struct SmallDisk {
    folder: PathBuf,
    /// The device number.
    device: String,
}

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|done| done.status.success())
}

fn run(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output();
    assert!(output.as_ref().is_ok_and(|done| done.status.success()), "{command:?}, which needs root: {output:?}");
}

fn image_of(folder: &Path) -> PathBuf {
    folder.with_extension("image")
}

fn device_of(folder: &Path) -> String {
    let number = rustix::fs::stat(folder).expect("the folder exists").st_dev;
    format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number))
}

/// Mounts the image of a folder, and returns its device number.
fn mount_image(folder: &Path) -> String {
    run(Command::new("mount").args(["-o", "loop"]).arg(image_of(folder)).arg(folder));
    let device = device_of(folder);
    set_write_limit(&device, 0); // a killed test may have left a limit on the device
    device
}

/// Writes a random half of the dirty pages of all files below a folder to the disk, without a sync.
fn write_back_parts(folder: &Path, rng: &mut SmallRng) {
    for entry in folder.read_dir().expect("the folder exists") {
        let path = entry.expect("the folder is readable").path();
        if path.is_dir() {
            write_back_parts(&path, rng);
        } else if path.is_file() && !path.ends_with(BALLAST) && !path.ends_with(MARGIN) {
            let offsets = (0..path.metadata().expect("the file exists").len()).step_by(WRITEBACK_BYTES);
            let parts = offsets.filter(|_| rng.random()).map(|at| format!("-csync_range -wa {at} {WRITEBACK_BYTES}"));
            run(Command::new("xfs_io").args(parts).arg(&path));
        }
    }
}

/// Removes the margins of all data directories below a folder.
fn remove_margins(folder: &Path) {
    LocalDataDir(folder.to_owned()).shrink_margin(0);
    let entries = folder.read_dir().expect("the folder exists").flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).for_each(|path| remove_margins(&path));
}

/// Limits the writes per second to a device; 0 removes the limit. Returns `false` if that is not permitted.
fn set_write_limit(device: &str, writes_a_second: u64) -> bool {
    std::fs::write(WRITE_LIMITS, format!("{device} {writes_a_second}\n")).is_ok()
}

impl SmallDisk {
    /// Creates the folder and mounts ext4 there.
    ///
    /// # Panics
    /// If this machine does not permit that.
    #[must_use]
    pub fn mount(folder: &Path) -> Self {
        Self::mount_with(folder, FileSystem::Ext4)
    }

    /// Like [`Self::mount`], with any file system. Each has about 200 MiB for files.
    #[must_use]
    pub fn mount_with(folder: &Path, file_system: FileSystem) -> Self {
        let (program, flags, image_mib): (_, &[&str], u64) = match file_system {
            FileSystem::Ext4 => ("mkfs.ext4", &["-m", "0"], 256),
            FileSystem::Xfs => ("mkfs.xfs", &[], 300),
            FileSystem::Btrfs => ("mkfs.btrfs", &[], 300),
        };
        std::fs::create_dir(folder).expect("the parent folder is writable");
        let image = image_of(folder);
        File::create(&image).and_then(|file| file.set_len(image_mib << 20)).expect("the parent folder is writable");
        run(Command::new(program).arg("-q").args(flags).arg(&image));
        Self { folder: folder.to_owned(), device: mount_image(folder) }
    }

    /// Shuts ext4 or XFS down, so that nothing more reaches the disk. The processes that use it must be frozen.
    pub fn cut_power(&self, writeback: Writeback) {
        // Without the mount, the command would shut down the file system of the machine.
        let backing_file = format!("/sys/dev/block/{}/loop/backing_file", device_of(&self.folder));
        let image = std::fs::read_to_string(backing_file).expect("the folder is on a loop device");
        assert_eq!(Path::new(image.trim_end()), image_of(&self.folder).canonicalize().expect("the image exists"));
        let command = match writeback {
            Writeback::Nothing => "shutdown",
            Writeback::Partial { seed } => {
                write_back_parts(&self.folder, &mut SmallRng::seed_from_u64(seed));
                "shutdown -f"
            }
        };
        run(Command::new("xfs_io").args(["-x", "-c", command]).arg(&self.folder));
        assert!(File::create(self.folder.join("probe")).is_err(), "the file system still accepts writes");
    }

    /// Mounts the file system again, without its page cache. The processes that used it must have been killed.
    pub fn restore_power(&mut self) {
        // The last thread of a killed process closes its files.
        crate::wait_until_blocking("the disk is unmounted", || succeeds(Command::new("umount").arg(&self.folder)));
        // Another mount namespace may still have the old mount, which `mount` would reuse for the same file.
        let copy = self.folder.with_extension("copy");
        run(Command::new("cp").arg(image_of(&self.folder)).arg(&copy));
        std::fs::rename(copy, image_of(&self.folder)).expect("the parent folder is writable");
        self.device = mount_image(&self.folder);
    }

    /// Fills the file system except for about `spare` bytes. The margins of nodes are among them.
    pub fn fill(&self, spare: u64) {
        self.take_free_space(); // so that no node creates its margin again
        remove_margins(&self.folder);
        let (ballast, length) = self.take_free_space();
        ballast.set_len(length.saturating_sub(spare)).expect("a file can shrink on a full disk");
    }

    /// Takes all free space, as another program would. Returns the file that has it, and its length.
    pub fn take_free_space(&self) -> (File, u64) {
        let ballast = File::options().append(true).create(true).open(self.folder.join(BALLAST));
        let ballast = ballast.expect("an empty file needs no space");
        let mut length = ballast.metadata().expect("the file exists").len();
        for piece in [16 << 20, 1 << 20, 64 << 10] {
            while fallocate(&ballast, FallocateFlags::empty(), length, piece).is_ok() {
                length += piece;
            }
        }
        (ballast, length)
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
        let _ = std::fs::remove_file(image_of(&self.folder));
    }
}
