"""A member of a PySyncObj cluster and its load generator; `rayraft bench` runs it and sends it JSON lines on stdin.

The load runs in the leader's process, as PySyncObj is meant to be used, which is also its fastest way. The journal is a
memory-mapped file that PySyncObj never syncs, so a power failure may lose acknowledged writes.

python pysyncobj_load.py JOURNAL SELF MEMBER MEMBER MEMBER
"""

from __future__ import annotations

import json
import os
import random
import sys
import threading
import time
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated


class Store(SyncObj):  # type: ignore[misc]
    def __init__(self, own: str, partners: list[str], journal: str) -> None:
        # Without batches its thread wakes up for each put. That has to be chosen at the start; see `load`. The default
        # length of the queue is too short for the puts that the load keeps under way.
        self.settings = SyncObjConf(journalFile=journal, commandsQueueSize=1_000_000, appendEntriesUseBatch=False)
        super().__init__(own, partners, self.settings)
        self._data: dict[str, bytes] = {}

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: bytes) -> None:
        self._data[key] = value


def load(store: Store, outstanding: int, seconds: float, value_size: int, records: int) -> dict[str, Any]:
    """Keep ``outstanding`` puts under way: each answer sends the next put."""
    # By default the puts of a tick of 50 ms are sent together. That is faster with many under way, but a single one
    # waits for two ticks, 0.1 s instead of 0.4 ms.
    store.settings.appendEntriesUseBatch = outstanding > 1
    dice, latencies, errors = random.Random(0), list[float](), list[int]()
    lock, over = threading.Lock(), threading.Event()
    begin = time.perf_counter()

    def send() -> None:
        key, value = f"user{dice.randrange(records):012d}", os.urandom(value_size)
        sent = time.perf_counter()
        store.put(key, value, callback=lambda _, error: answered(sent, error))

    def answered(sent: float, error: int) -> None:
        nonlocal outstanding
        now = time.perf_counter()
        with lock:
            if error == FAIL_REASON.SUCCESS:
                latencies.append(now - sent)
            else:
                errors.append(error)
            going_on = now < begin + seconds
            outstanding -= not going_on
            if not outstanding:
                over.set()
        if going_on:
            send()

    for _ in range(outstanding):
        send()
    over.wait(60 + seconds)
    return {"seconds": time.perf_counter() - begin, "errors": len(errors), "latencies": latencies}


def main(journal: str, own: str, *members: str) -> None:
    """Answer each line with the results of its load, or an empty one with whether this member leads."""
    store = Store(own, [member for member in members if member != own], journal)
    for asked in map(json.loads, sys.stdin):
        print(json.dumps(load(store, **asked) if asked else bool(store.isReady() and store._isLeader())), flush=True)
    os._exit(0)  # PySyncObj's thread would keep the process alive


if __name__ == "__main__":
    main(*sys.argv[1:])
