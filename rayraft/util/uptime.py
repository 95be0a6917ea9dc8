"""A clock for leases between machines, and for a node's event loop."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

# Returns seconds on a monotonic clock that keeps running while the machine is suspended. With `time.monotonic`, a
# process could trust a lease that expired during a suspend. It is called several times per command, so it avoids a
# Python-level function.
uptime: Callable[[], float]
if sys.platform == "linux":
    _CLOCK_BOOTTIME = 7  # a Python built with old headers lacks the name, as do some from conda-forge
    uptime = partial(time.clock_gettime, _CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    uptime = partial(time.clock_gettime, time.CLOCK_MONOTONIC)  # `time.monotonic` uses another clock on macOS
else:
    uptime = time.monotonic
