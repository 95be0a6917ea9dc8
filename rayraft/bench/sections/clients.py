"""Measures thousands of concurrent clients, each with its own session and TCP connections."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

import rayraft
from rayraft.bench.load.barrier import Ready, TimedRun
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.report.histogram import Histogram
from rayraft.lab.stats import clock
from rayraft.links.descriptors import raise_open_files_limit

MAX_CONCURRENT_CLIENTS: Final = 2_000
CONNECTING_AT_ONCE: Final = 50  # each needs several Ray calls, and thousands of those can outlast a call's timeout
UNPOOLED: Final = rayraft.ClientConfig(max_open_calls=1)  # a handle with its own limits has its own client


class Clients:
    """The clients in one process. Each writes one key in a closed loop."""

    def __init__(self, group: str, keys: Sequence[int], verifier: WriteVerifier) -> None:
        raise_open_files_limit()  # each client has a link to every node
        self.verifier = verifier
        self._handles: dict[int, rayraft.Handle] = {}
        for first in range(0, len(keys), CONNECTING_AT_ONCE):
            handles = {key: rayraft.connect(group, config=UNPOOLED) for key in keys[first : first + CONNECTING_AT_ONCE]}
            self._write(handles, 0.0)  # the first call opens the session and the links
            self._handles |= handles

    def run(self, seconds: float) -> tuple[Histogram, float]:
        """Run every client for ``seconds``, and for at least one put. Return the latencies and the elapsed time."""
        return self._write(self._handles, seconds)

    def _write(self, handles: Mapping[int, rayraft.Handle], seconds: float) -> tuple[Histogram, float]:
        run, latencies = TimedRun(seconds), Histogram()

        async def write(key: int, handle: rayraft.Handle) -> None:
            while True:
                version, value = self.verifier.next_value(key)
                begin = clock()
                await handle.put.remote(key_name(key), value)
                latencies.add(clock() - begin)
                self.verifier.record_write(key, version, begin)
                if run.is_over():
                    return

        async def write_all(ready: Ready) -> None:
            tasks = asyncio.gather(*(write(key, handle) for key, handle in handles.items()))
            ready()
            await tasks

        return latencies, run.run_threads([lambda ready: asyncio.run(write_all(ready))])
