"""Track the memory of local server processes, including the children that they fork for snapshots. Requires Linux."""

import contextlib
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from time import thread_time
from typing import Final, NamedTuple

from rayraft.lab.threads import in_background

MIN_SAMPLE_INTERVAL_SECONDS: Final = 0.1
MAX_SAMPLING_CPU_FRACTION: Final = 0.02  # sampling a large child is slow, and must not distort other measurements


class ProcessMemory(NamedTuple):
    """Sizes in bytes. ``resident`` includes the pages that only the process's children have."""

    resident: int = 0
    anonymous: int = 0  # without mapped files
    high_water_mark: int = 0  # the kernel's record of the largest resident size, without children


def _read_sizes(pid: int | str, file: str) -> dict[str, int]:
    with contextlib.suppress(OSError):  # the process has exited
        lines = [line.split() for line in Path(f"/proc/{pid}/{file}").read_text().splitlines()]
        return {words[0].rstrip(":"): int(words[1]) << 10 for words in lines if words[-1:] == ["kB"]}
    return {}


def read_process_memory(pid: int) -> ProcessMemory:
    own, private = _read_sizes(pid, "status"), 0
    with contextlib.suppress(OSError):
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                private += _read_sizes(child, "smaps_rollup").get("Private_Dirty", 0)
    return ProcessMemory(own.get("VmRSS", 0) + private, own.get("RssAnon", 0), own.get("VmHWM", 0))


class MemorySampler:
    """Records the largest memory usage of any one of the watched processes."""

    def __init__(self) -> None:
        self._pids: tuple[int, ...] = ()
        self._lock = threading.Lock()
        self.peak = 0
        self.recent_peak = 0  # since the caller last set it to 0

    def watch(self, pids: Iterable[int]) -> None:
        self.sample()
        self._pids = tuple(pids)
        self.sample()

    def sample(self) -> ProcessMemory:
        """Return the current maximum of each size over the processes."""
        largest = ProcessMemory(*map(max, zip(ProcessMemory(), *map(read_process_memory, self._pids), strict=True)))
        with self._lock:
            self.recent_peak = max(self.recent_peak, largest.resident)
            self.peak = max(self.peak, largest.resident, largest.high_water_mark)
        return largest

    @contextlib.contextmanager
    def running(self) -> Iterator[MemorySampler]:
        with in_background(self._sample_until):
            yield self

    def _sample_until(self, stop: threading.Event) -> None:
        cost = 0.0
        while not stop.wait(max(MIN_SAMPLE_INTERVAL_SECONDS, cost / MAX_SAMPLING_CPU_FRACTION)):
            begin = thread_time()
            self.sample()
            cost = thread_time() - begin
