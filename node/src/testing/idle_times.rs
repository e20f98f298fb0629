//! Lets tests of real processes shorten the times after which an idle node frees disk space.

use std::sync::LazyLock;
use std::time::Duration;

/// The environment variable that shortens the times. A build without debug assertions ignores it.
const VARIABLE: &str = "SHKV_TEST_SHORT_IDLE";
/// The time in which an owner detects idleness is not divided: slow writes on a busy machine would count as none.
const DIVISOR: u32 = 8;

/// Returns `usual`, or a fraction of it in such a test.
pub fn idle_time(usual: Duration) -> Duration {
    static IS_SHORT: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some());
    if cfg!(debug_assertions) && *IS_SHORT { usual / DIVISOR } else { usual }
}
