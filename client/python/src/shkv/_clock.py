"""The clock of all deadlines and locks."""

import sys
import time

# The cluster's time passes while this machine is suspended. `time.monotonic` counts that time only on Windows.
if sys.platform == "linux":

    def now() -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

elif sys.platform == "darwin":

    def now() -> float:
        return time.clock_gettime(time.CLOCK_MONOTONIC)

else:
    now = time.monotonic
