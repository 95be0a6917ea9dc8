"""A PySyncObj cluster member and its load generator, driven by `rayraft bench` with JSON lines on stdin.

The load runs in the leader's process, which is PySyncObj's intended and fastest mode. The journal is a memory-mapped
file that PySyncObj never syncs, so a power failure can lose acknowledged writes.

Usage: python pysyncobj_load.py JOURNAL SELF MEMBER MEMBER MEMBER
"""

import json
import os
import random
import sys
import threading
import time
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from rayraft.bench.report.histogram import Histogram


class Store(SyncObj):  # type: ignore[misc]
    def __init__(self, own: str, partners: list[str], journal: str) -> None:
        # With batching off, PySyncObj's thread wakes up for each put. This must be set at startup; see `run_put_load`.
        # The default queue is too short for the number of puts in flight.
        self.settings = SyncObjConf(journalFile=journal, commandsQueueSize=1_000_000, appendEntriesUseBatch=False)
        super().__init__(own, partners, self.settings)
        self._data: dict[str, bytes] = {}

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: bytes) -> None:
        self._data[key] = value


def run_put_load(store: Store, outstanding: int, seconds: float, value_size: int, records: int) -> dict[str, Any]:
    """Keep ``outstanding`` puts in flight: each reply triggers the next put."""
    # By default, puts are batched per 50 ms tick. That is faster with many in flight, but a lone put waits two ticks:
    # 0.1 s instead of 0.4 ms.
    store.settings.appendEntriesUseBatch = outstanding > 1
    rng, latencies, errors = random.Random(0), Histogram(), 0
    lock, finished = threading.Lock(), threading.Event()
    begin = time.perf_counter()

    def send() -> None:
        key, value = f"user{rng.randrange(records):012d}", os.urandom(value_size)
        sent = time.perf_counter()
        store.put(key, value, callback=lambda _, error: answered(sent, error))

    def answered(sent: float, error: int) -> None:
        nonlocal outstanding, errors
        now = time.perf_counter()
        with lock:
            if error == FAIL_REASON.SUCCESS:
                latencies.add(now - sent)
            else:
                errors += 1
            running = now < begin + seconds
            outstanding -= not running
            if not outstanding:
                finished.set()
        if running:
            send()

    for _ in range(outstanding):
        send()
    finished.wait(60 + seconds)
    return {"seconds": time.perf_counter() - begin, "errors": errors, **latencies.as_json()}


def main(journal: str, own: str, *members: str) -> None:
    """Reply to each request with its load's results, or to an empty request with whether this is the leader."""
    store = Store(own, [member for member in members if member != own], journal)
    for request in map(json.loads, sys.stdin):
        print(
            json.dumps(run_put_load(store, **request) if request else bool(store.isReady() and store._isLeader())),
            flush=True,
        )
    os._exit(0)  # PySyncObj's thread would keep the process alive


if __name__ == "__main__":
    main(*sys.argv[1:])
