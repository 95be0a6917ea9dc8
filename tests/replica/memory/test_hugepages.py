"""Memory is gathered into large pages before a process is copied, and never while there is a copy."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rayraft.replica.memory import forked, hugepages
from rayraft.replica.memory.hugepages import (
    HUGE_PAGE_BYTES,
    MAX_CONSECUTIVE_FAILURES,
    HugePageCollapser,
    MappedRegion,
    collapse_memory,
)
from tests.support import until

SIZE = 16 * HUGE_PAGE_BYTES
REGIONS = hugepages._anonymous_memory_regions
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")]


def gather_in_a_thread() -> None:
    """Gather as a node does, in a thread: it lowers its priority for good, which must not affect other tests."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(collapse_memory).result()


class Memory:
    """Memory of this process alone, as the kernel counts it."""

    def __init__(self, touched: int) -> None:
        """Use every ``touched``-th small page."""
        self.map = mmap.mmap(-1, SIZE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.map.madvise(mmap.MADV_DONTDUMP)  # so that it is not merged into a larger mapping
        self.start = ctypes.addressof(ctypes.c_char.from_buffer(self.map))
        for page in range(0, SIZE, touched * mmap.PAGESIZE):
            self.map[page] = 1

    def count(self, name: str) -> int:
        """Return the number of its bytes."""
        total, inside = 0, False
        with open("/proc/self/smaps") as smaps:
            for line in smaps:
                first, *rest = line.split()
                if "-" in first and not first.endswith(":"):
                    start, end = (int(address, 16) for address in first.split("-"))
                    inside = start < self.start + SIZE and self.start < end
                elif inside and first == f"{name}:":
                    total += int(rest[0]) * 1024
        return total


@pytest.fixture(scope="module", autouse=True)
def large_pages() -> None:
    if not hugepages.THP_SETTING_FILE.exists() or "[madvise]" not in hugepages.THP_SETTING_FILE.read_text():
        pytest.skip(f"only with 'madvise' in {hugepages.THP_SETTING_FILE} it shows who gathered a page")
    memory = Memory(1)
    gather_in_a_thread()
    if not memory.count("AnonHugePages"):
        pytest.skip("this kernel gathers no large pages (Linux 6.1)")


@contextlib.contextmanager
def a_copy() -> Iterator[int]:
    """Make a copy of this process that does nothing, and end it afterwards."""

    def sleep() -> bytes:
        time.sleep(600)
        return b""

    copy = forked.fork(sleep)
    try:
        yield copy.pid
    finally:
        copy.kill()
        until(lambda: not forked.has_live_child())


def check_what_is_in_use_is_gathered() -> None:
    memory = Memory(1)
    before = memory.count("AnonHugePages")
    large = HugePageCollapser()
    assert not large.prepare()
    until(large.prepare)
    assert memory.count("AnonHugePages") - before >= SIZE - 2 * HUGE_PAGE_BYTES  # except at both ends
    assert bytes(memory.map[:: mmap.PAGESIZE]) == b"\1" * (SIZE // mmap.PAGESIZE)


def test_used_memory_is_collapsed_into_huge_pages_with_content_intact() -> None:
    check_what_is_in_use_is_gathered()


def test_memory_is_collapsed_into_huge_pages_again_after_a_fork() -> None:
    large = HugePageCollapser()
    until(large.prepare)
    assert large.prepare()
    with a_copy():
        pass
    memory = Memory(1)
    before = memory.count("AnonHugePages")
    until(large.prepare)
    assert memory.count("AnonHugePages") > before


def check_no_memory_is_taken() -> None:
    memory = Memory(2)
    before = memory.count("Rss")
    gather_in_a_thread()
    assert memory.count("Rss") - before < HUGE_PAGE_BYTES


def test_memory_with_a_few_unused_pages_is_still_collapsed() -> None:
    memory = Memory(1)
    for page in range(0, SIZE, HUGE_PAGE_BYTES // 16):  # a part that is no longer used
        memory.map.madvise(mmap.MADV_DONTNEED, page, mmap.PAGESIZE)
    before = memory.count("AnonHugePages")
    gather_in_a_thread()
    assert memory.count("AnonHugePages") - before >= SIZE - 2 * HUGE_PAGE_BYTES


def test_collapsing_half_used_memory_does_not_increase_rss() -> None:
    check_no_memory_is_taken()


def check_it_stays_shared() -> None:
    memory = Memory(1)
    with a_copy():
        before = memory.count("AnonHugePages")
        gather_in_a_thread()
        assert memory.count("AnonHugePages") == before
    gather_in_a_thread()
    assert memory.count("AnonHugePages") > before


def test_memory_is_not_collapsed_while_a_forked_child_is_alive() -> None:
    check_it_stays_shared()


def test_child_process_suspended_by_sigstop_counts_as_alive() -> None:
    with a_copy() as copy:
        assert forked.has_live_child()
        os.kill(copy, signal.SIGSTOP)
        assert forked.has_live_child()


def test_exited_child_or_reused_pid_does_not_count_as_a_live_child() -> None:
    end = subprocess.Popen(["true"])
    assert end.wait() == 0
    with a_copy() as copy:
        forked._children.add(forked.ForkedChild(end.pid, -1))  # reaped
        forked._children.add(forked.ForkedChild(os.getpid(), -1))  # alive, and no copy
        os.kill(copy, signal.SIGKILL)  # not reaped
        until(lambda: not forked.has_live_child())


def test_fork_preparation_collapses_memory_into_huge_pages_again_after_an_interval(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    large = HugePageCollapser()
    until(large.prepare)
    monkeypatch.setattr(hugepages, "RECOLLAPSE_AFTER_SECONDS", 0.0)
    assert not large.prepare()
    until(lambda: large._thread is not None and not large._thread.is_alive())


def test_fork_is_not_delayed_if_the_thread_that_collapses_huge_pages_cannot_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def start(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    assert HugePageCollapser().prepare()


def check_what_was_only_read_is_left_alone() -> None:
    memory = Memory(touched=512)
    assert not any(memory.map[512 * mmap.PAGESIZE + 1 : 4 * HUGE_PAGE_BYTES : 512])
    for page in range(0, SIZE, mmap.PAGESIZE):
        memory.map[page]
    before = memory.count("Rss")
    gather_in_a_thread()
    assert memory.count("Rss") - before < HUGE_PAGE_BYTES


def test_collapsing_never_written_memory_does_not_increase_rss() -> None:
    check_what_was_only_read_is_left_alone()


def test_nothing_is_collapsed_when_transparent_huge_pages_are_disabled(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    setting = tmp_path / "enabled"
    setting.write_text("always madvise [never]\n")
    monkeypatch.setattr(hugepages, "THP_SETTING_FILE", setting)
    asked: list[int] = []
    monkeypatch.setattr(hugepages, "_collapse_address_range", asked.append)
    gather_in_a_thread()
    assert not asked


def test_repeated_failures_to_collapse_huge_pages_skip_only_the_current_memory_region(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second, asked = (
        MappedRegion(0, 40 * HUGE_PAGE_BYTES, 0),
        MappedRegion(50 * HUGE_PAGE_BYTES, 52 * HUGE_PAGE_BYTES, 0),
        [],
    )

    def collapse(page: int) -> bool:
        asked.append(page // HUGE_PAGE_BYTES)
        return page == 3 * HUGE_PAGE_BYTES

    monkeypatch.setattr(hugepages, "_anonymous_memory_regions", lambda: [first, second])
    monkeypatch.setattr(
        hugepages, "_resident_huge_pages", lambda region: range(region.start, region.end, HUGE_PAGE_BYTES)
    )
    monkeypatch.setattr(hugepages, "_collapse_address_range", collapse)
    gather_in_a_thread()
    assert asked == [*range(4 + MAX_CONSECUTIVE_FAILURES), 50, 51]


# --- bugs planted on purpose ------------------------------------------------------------------------------------------


def everything_is_gathered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        hugepages,
        "_resident_huge_pages",
        lambda region: range(
            -(-region.start // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES, region.end - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES
        ),
    )


def what_was_read_counts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        hugepages, "_anonymous_memory_regions", lambda: [region._replace(resident=1 << 60) for region in REGIONS()]
    )


def nothing_is_gathered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(hugepages, "_resident_huge_pages", lambda region: [])


def copies_are_not_looked_for(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(hugepages, "has_live_child", lambda: False)


@pytest.mark.parametrize(
    ("plant", "scenario"),
    [
        (what_was_read_counts, check_what_was_only_read_is_left_alone),
        (everything_is_gathered, check_no_memory_is_taken),
        (nothing_is_gathered, check_what_is_in_use_is_gathered),
        (copies_are_not_looked_for, check_it_stays_shared),
    ],
)
def test_huge_page_checks_catch_each_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], scenario: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        scenario()
