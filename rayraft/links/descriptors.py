"""The file descriptor budget of a node's process. Storage and peers come first: RocksDB fails without descriptors."""

import contextlib
import os
import resource
from collections.abc import Sequence

MAX_OPEN_FILES_LIMIT = 1 << 20  # Linux's default ceiling; some containers have a hard limit of a billion
MACOS_OPEN_FILES_LIMIT = 10_240  # macOS reports no hard limit, but may refuse more than this
RESERVED_DESCRIPTORS = 512  # for RocksDB (up to 256 tables, and its logs), snapshots, peers and the runtime
DESCRIPTOR_HEADROOM = 256  # kept unused, for descriptors opened between two checks
_FD_DIRECTORY = "/proc/self/fd"


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files to the hard limit. Child processes inherit it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for target in (min(hard, MAX_OPEN_FILES_LIMIT), min(hard, MACOS_OPEN_FILES_LIMIT)):
        if soft < target:
            with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid it
                resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
                return


def open_files_limit() -> int:
    """Return the soft limit. It is not cached, because `prlimit` can change it."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def max_client_links() -> int:
    """Return the maximum number of client links. A quarter of the clients' share is left for Ray's connections."""
    return max(0, open_files_limit() - RESERVED_DESCRIPTORS) * 3 // 4


def high_watermark() -> int:
    """Return how many descriptors may be open before the process is considered low on descriptors."""
    allowed = open_files_limit()
    return allowed - min(DESCRIPTOR_HEADROOM, allowed // 4)


def open_descriptors() -> Sequence[int]:
    """Return the open descriptors, or all possible ones if no descriptor is free for listing them."""
    try:
        return [int(name) for name in os.listdir(_FD_DIRECTORY)]
    except OSError:
        return range(open_files_limit())


def count_open() -> int:
    """Return how many descriptors are open. Raises OSError without ``/proc``."""
    return os.stat(_FD_DIRECTORY).st_size or len(open_descriptors())  # the size is 0 before Linux 6.2
