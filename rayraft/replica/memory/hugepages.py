"""Collapsing memory into huge pages before a fork, which shortens the pause that the fork causes.

A fork walks the page tables of the process. For 400 MB, that takes 30 ms with 4 KiB pages and 10 ms with 2 MiB pages.
Since Linux 5.8, a write by the parent or the child splits a huge page in place, so no extra memory is copied later.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from rayraft.replica.memory.forked import fork_count, has_live_child

HUGE_PAGE_BYTES: Final = 2 << 20
MIN_RESIDENT_FRACTION: Final = 15 / 16  # Python leaves the end of each 1 MiB arena unused
COLLAPSE_THREAD_NICENESS: Final = 10
# Seconds to sleep after each page, since page faults in other threads block during a collapse.
COLLAPSE_PAUSE_SECONDS: Final = 0.001
MAX_CONSECUTIVE_FAILURES: Final = 16  # consecutive failures after which the rest of a region is skipped
RECOLLAPSE_AFTER_SECONDS: Final = 10.0  # seconds between calls to `prepare` after which memory is collapsed again
THP_SETTING_FILE: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")

_MADV_COLLAPSE: Final = 25  # requires Linux 6.1
# Matches a private anonymous mapping and its resident size.
_SMAPS_REGION_PATTERN: Final = re.compile(
    rb"^(\w+)-(\w+) rw-p \w+ \w+:\w+ 0 *(?:\[heap\])?\n(?:.*\n)*?Rss: +(\d+) kB$", re.MULTILINE
)
_libc = ctypes.CDLL(None)


class MappedRegion(NamedTuple):
    """An address range and the number of its bytes that are resident."""

    start: int
    end: int
    resident: int


class HugePageCollapser:
    """Collapses this process's memory into huge pages on request, in a background thread.

    1. It uses almost no extra memory, because it collapses only ranges that are at least 15/16 in use.
    2. It stops while a forked child exists, because collapsed memory is no longer shared with the child.
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._fork_count = 0  # `fork_count` at the last start; writes after a fork split huge pages again
        self._last_prepare_at = 0.0

    def prepare(self) -> bool:
        """Start collapsing memory unless that was done recently. Return whether it has finished."""
        now = time.monotonic()
        stale = self._fork_count != fork_count() or now - self._last_prepare_at > RECOLLAPSE_AFTER_SECONDS
        self._last_prepare_at = now
        if self._thread is None or (stale and not self._thread.is_alive()):
            self._fork_count = fork_count()
            self._thread = threading.Thread(target=collapse_memory, name="rayraft-pages", daemon=True)
            try:
                self._thread.start()
            except RuntimeError:  # no thread can be started, so skip the optimization
                self._thread = None
                return True
        return not self._thread.is_alive()


def collapse_memory() -> None:
    """Collapse as much of this process's memory as possible into huge pages."""
    with contextlib.suppress(OSError):
        if "[never]" in THP_SETTING_FILE.read_text():
            return
        os.setpriority(
            os.PRIO_PROCESS, threading.get_native_id(), os.getpriority(os.PRIO_PROCESS, 0) + COLLAPSE_THREAD_NICENESS
        )
        for region in list(_anonymous_memory_regions()):
            _collapse_region(region)


def _collapse_region(region: MappedRegion) -> None:
    refused = 0
    for page in _resident_huge_pages(region):
        if has_live_child() or refused == MAX_CONSECUTIVE_FAILURES:
            return
        if _collapse_address_range(page):
            refused = 0
            time.sleep(COLLAPSE_PAUSE_SECONDS)
        else:
            refused += 1


def _anonymous_memory_regions() -> Iterator[MappedRegion]:
    for start, end, kilobytes in _SMAPS_REGION_PATTERN.findall(Path("/proc/self/smaps").read_bytes()):
        yield MappedRegion(int(start, 16), int(end, 16), int(kilobytes) * 1024)


def _resident_huge_pages(region: MappedRegion) -> Iterator[int]:
    """Yield the addresses of the huge-page ranges that are almost entirely resident."""
    first = -(-region.start // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    count = (region.end - first) // HUGE_PAGE_BYTES
    if count <= 0:
        return
    small = HUGE_PAGE_BYTES // mmap.PAGESIZE
    resident = (ctypes.c_ubyte * (count * small))()
    if _libc.mincore(ctypes.c_void_p(first), ctypes.c_size_t(count * HUGE_PAGE_BYTES), resident) != 0:
        return  # the region has been unmapped
    residency = bytes(resident)
    if region.resident < MIN_RESIDENT_FRACTION * residency.count(1) * mmap.PAGESIZE:
        return  # much of the region was read but never written, so it uses no memory
    for number in range(count):
        if residency.count(1, number * small, (number + 1) * small) >= MIN_RESIDENT_FRACTION * small:
            yield first + number * HUGE_PAGE_BYTES


def _collapse_address_range(page: int) -> bool:
    return bool(_libc.madvise(ctypes.c_void_p(page), ctypes.c_size_t(HUGE_PAGE_BYTES), _MADV_COLLAPSE) == 0)
