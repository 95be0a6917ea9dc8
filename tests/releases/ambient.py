"""Store a log whose commands use clocks and random sources: ``python -m tests.releases.ambient COMMIT``.

It uses only draws that Python and NumPy keep the same in all versions, and no local time.
"""

import lzma
import os
import random
import secrets
import sys
import time
import uuid
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

import rayraft
from rayraft.raft.types import Entry
from tests.machine.support import saved
from tests.replica.support import Caller, Group

FILE = "ambient.msgpack.xz"


class Sample(NamedTuple):
    entries: list[Entry]
    snapshot: bytes  # after the entry at ``snapshot_index``
    snapshot_index: int
    values: list[str]


class Stamps:
    def __init__(self) -> None:
        self.values: list[str] = []

    @rayraft.command
    def stamp(self) -> None:
        clocks = time.time(), time.time_ns(), time.monotonic(), time.perf_counter_ns(), time.process_time()
        time.sleep(0.002)
        dates = datetime.now(UTC), time.gmtime().tm_year
        ids = uuid.uuid4(), rayraft.uuid4(), uuid.uuid1(), os.urandom(5).hex(), secrets.token_hex(32)
        numbers = random.random(), random.getrandbits(70), random.Random().random(), np.random.random()
        self.values.extend(map(str, (*clocks, *dates, *ids, *numbers)))

    @rayraft.command
    def seed(self) -> None:
        random.seed(7)
        np.random.seed(7)


def make() -> Sample:
    group = Group(Stamps, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller = Caller(group, leader)
    for method in "stamp", "stamp", "seed", "stamp":
        group.until(caller.submit(leader, method).__len__)
    snapshot, index = saved(leader.machine), leader.raft.log.applied
    group.until(caller.submit(leader, "stamp").__len__)
    entries = leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1)
    return Sample(entries, snapshot, index, leader.machine.services.owner.values)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
