"""Store a log and a snapshot that hold checksums of results: ``python -m tests.releases.results COMMIT``."""

import lzma
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

import rayraft
from rayraft.raft.types import Entry
from tests.machine.hashing.test_linear import dense, ring, shared, with_parents
from tests.machine.support import saved
from tests.replica.test_agreement import Agreeing

FILE = "results.msgpack.xz"


class Sample(NamedTuple):
    entries: list[Entry]
    snapshot: bytes  # after the entry at ``snapshot_index``
    snapshot_index: int


@dataclass
class Receipt:
    names: set[str]
    price: Decimal


def results() -> list[Any]:
    """Return a value for each way in which a result is hashed."""
    plain = [None, True, -3, 2**70, 0.5, "grüße", "\ud800", b"\0\xff"]
    flat = [[1, "two"], {"a": None}, (1, 2.5), {3: (4, 5)}, {"x", "y"}]
    objects = [Receipt({"a", "b"}, Decimal("1.10")), [date(2024, 2, 29)], np.arange(3.0), [(1,)] * 1001]
    return [*plain, *flat, *objects]


def larger_results() -> list[Any]:
    """Return values on both sides of each limit that decides how a result is hashed."""
    receipts = [Receipt({"a", str(number)}, Decimal(number)) for number in range(300)]
    rows = [{"id": number, "tags": ["a", "b"], "size": (0.5, None)} for number in range(100)]
    limits = [(0,) * 200_000, (0,) * 200_001, (bytes(4_000_000),), (bytes(4 << 20),), [[float("nan")]] * 8]
    graphs = [with_parents(600), ring(20), dense(400), shared(600)]
    return [rows, receipts[:7], receipts[:8], receipts, dict(enumerate(receipts)), np.arange(5000.0), *limits, *graphs]


class Results:
    @rayraft.command
    def give(self, number: int) -> Any:
        return results()[number]

    @rayraft.command
    def give_larger(self, number: int) -> Any:
        return larger_results()[number]


def make() -> Sample:
    group = Agreeing(Results, voters=(1,))
    leader = group.elect()
    group.call("give", 0)
    snapshot, index = saved(leader.machine), leader.raft.log.applied
    for number in reversed(range(len(results()) + 1)):  # the first call raises
        group.until(group.caller.submit(leader, "give", number).__len__)
    for number in range(len(larger_results())):
        group.until(group.caller.submit(leader, "give_larger", number).__len__)
    group.rest(1.0)  # the leader logs the last checksum
    return Sample(leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1), snapshot, index)


if __name__ == "__main__":
    from tests.releases import results as module  # the name of a result's class is hashed, so it must not be __main__

    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(module.make())))
