"""A clock for leases between machines, and for a node's event loop."""

import sys
import time
from collections.abc import Callable
from functools import partial
from importlib.util import module_from_spec

# A second instance of the built-in module. A node redirects the functions of the first for the user's methods, which
# makes them several times slower.
assert time.__spec__ is not None
_time = module_from_spec(time.__spec__)

# Returns seconds on a monotonic clock that keeps running while the machine is suspended. With `time.monotonic`, a
# process could trust a lease that expired during a suspend. It is called several times per command, so it avoids a
# Python-level function.
uptime: Callable[[], float]
if sys.platform == "linux":
    _CLOCK_BOOTTIME = 7  # a Python built with old headers lacks the name, as do some from conda-forge
    uptime = partial(_time.clock_gettime, _CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    uptime = partial(_time.clock_gettime, time.CLOCK_MONOTONIC)  # `time.monotonic` uses another clock on macOS
else:
    uptime = _time.monotonic
