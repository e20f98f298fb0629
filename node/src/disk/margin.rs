//! The file `margin`, which keeps the space that deletes need from other programs.
//!
//! Its first step is a part of the reserve, but the [ledger](super::space) lets no work reserve it. It is released only
//! when the node is stuck, and the free space has stopped falling: a program that is still filling the disk would take
//! it. Even then it goes half at a time, because XFS lets that program wait for seconds before its error.

use super::space::{DiskSpace, Purpose};
use std::io::ErrorKind;
use std::time::Duration;

/// Interval at which writes to a full disk are retried. Each releases a part of the file.
pub const NO_SPACE_RETRY: Duration = Duration::from_millis(500);
/// The least step by which the file grows.
const STEP_BYTES_MIN: u64 = 2 << 20;
/// Unless the memtables need more, the file has at most this fraction of the free space, and one step.
const FREE_SPACE_DIVISOR: u64 = 3;

/// The state of the file.
#[derive(Default)]
pub struct Margin {
    /// While the node lacks space: since when, in its clock, and the free bytes at that time.
    stuck: Option<(Duration, u64)>,
    /// Whether an allocation has failed for another reason than a lack of space. It is not tried again.
    has_failed: bool,
}

impl Margin {
    /// Creates, resizes or removes the file, by the free space of the last [`DiskSpace::refresh`].
    pub fn keep(&mut self, space: &DiskSpace, is_log_stuck: bool, now: Duration) {
        let step = space.floor_bytes(Purpose::Maintain).max(STEP_BYTES_MIN);
        let free = space.last_free_bytes();
        let before = space.data_dir.margin_bytes();
        if is_log_stuck || space.has_stalled_flush() || space.bytes_beyond_deletes() == 0 {
            match self.stuck.filter(|(_, free_before)| free >= *free_before) {
                Some((since, _)) if before > 0 && now >= since + NO_SPACE_RETRY => {
                    space.data_dir.shrink_margin(if before > 2 * STEP_BYTES_MIN { before / 2 } else { 0 });
                    self.stuck = None;
                }
                Some(_) => {}
                None => self.stuck = Some((now, free)),
            }
        } else {
            self.stuck = None;
            self.resize(space, before, step);
        }
        let held = space.data_dir.margin_bytes();
        if held != before {
            space.refresh();
        }
        space.record_margin_file(held);
    }

    /// Gives the file room for a flush of the memtables, before which deletes free nothing. It shrinks only on a small
    /// disk, because each change delays the next sync of the log.
    fn resize(&mut self, space: &DiskSpace, mut held: u64, step: u64) {
        let with_deletes = |bytes: u64| (bytes + step / 2).next_multiple_of(step);
        let needed = with_deletes(space.unflushed_bytes_max());
        // On a full disk, compactions and renewals need what the memtables do not.
        let spare = if space.is_full() { 0 } else { space.last_free_bytes() / FREE_SPACE_DIVISOR };
        let bytes_max = needed.max(with_deletes(spare));
        if held > bytes_max {
            return space.data_dir.shrink_margin(bytes_max);
        }
        let mut free = space.unreserved_bytes();
        // The first step precedes puts. The others share the free space with them.
        let floor = |held| space.floor_bytes(if held == 0 { Purpose::Copy } else { Purpose::Grow });
        while held < needed && free >= floor(held).saturating_add(held + step) && !self.has_failed {
            match space.data_dir.extend_margin(step) {
                Ok(()) => {}
                Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => return,
                Err(error) => {
                    let data = space.data_dir.path().display();
                    tracing::warn!("{data}: cannot preallocate the margin, so other programs can take it: {error}");
                    self.has_failed = true;
                }
            }
            held += step;
            free -= step;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tuning;
    use crate::disk::data_dir::{LocalDataDir, MARGIN};
    use std::os::unix::fs::MetadataExt;
    use std::sync::Arc;

    const MIB: u64 = 1 << 20;

    #[test]
    fn file_goes_only_once_the_disk_has_stopped_filling() {
        let folder = tempfile::tempdir().unwrap();
        let tuning = Tuning { disk_reserve_bytes: 16 * MIB, ..Tuning::default() };
        let data_dir = Arc::new(LocalDataDir(folder.path().into()));
        let space = Arc::new(DiskSpace::new(data_dir, Arc::default(), &tuning, Box::new(drop)));
        let mut margin = Margin::default();
        let mut mib_after = |free_bytes, at_ms| {
            space.set_free_bytes(free_bytes);
            margin.keep(&space, false, Duration::from_millis(at_ms));
            folder.path().join(MARGIN).metadata().map_or(0, |file| file.blocks() * 512 / MIB)
        };
        assert_eq!(mib_after(1_000 * MIB, 0), 4);
        space.count_unflushed(0, 20 * MIB);
        assert_eq!(mib_after(1_000 * MIB, 1), 24);
        space.count_unflushed(20 * MIB, 5 * MIB);
        assert_eq!([mib_after(1_000 * MIB, 2), mib_after(3 * MIB, 3)], [24, 8], "it keeps what the memtables need");
        assert_eq!([mib_after(2 * MIB, 1_000), mib_after(MIB, 2_000), mib_after(0, 3_000)], [8; 3]);
        assert_eq!([3_499, 3_500, 3_550, 4_050].map(|at_ms| mib_after(0, at_ms)), [8, 4, 4, 0]);

        space.set_free_bytes(15 * MIB);
        let flush = space.reserve(Purpose::Flush, 10 * MIB).unwrap();
        assert_eq!(mib_after(15 * MIB, 4_500), 0, "it leaves a flush its reservation");
        drop(flush);
        assert_eq!(mib_after(15 * MIB, 5_000), 4, "it returns before the reserve of 16 MiB does");
        space.set_free_bytes(12 * MIB);
        assert!(!space.is_full(), "it is a part of the reserve");
    }
}
