"""The core workloads of YCSB (Cooper et al., SoCC 2010), generated from a seed.

============  =====================================  ============
workload      operations                             keys
============  =====================================  ============
A             50% read, 50% update                   zipfian
B             95% read, 5% update                    zipfian
C             100% read                              zipfian
D             95% read, 5% insert                    latest
F             50% read, 50% read-modify-write        zipfian
W (not YCSB)  100% update                            zipfian
============  =====================================  ============

Workload E (range scans) is not implemented. A record is one 1000-byte value instead of YCSB's ten 100-byte fields,
which moves the same number of bytes and needs no row format.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate
from typing import Final

ZIPFIAN_CONSTANT: Final = 0.99
# YCSB draws a rank from ten billion items and hashes it to a record, so the hottest record gets the same share of
# operations for any record count. This is the sum of ``rank ** -ZIPFIAN_CONSTANT`` over those items.
ZIPFIAN_ZETA: Final = 26.46902820178302
VALUE_SIZE: Final = 1000
OPERATIONS_PER_RANDOM_DRAW: Final = 1000  # operations drawn at once, which halves the cost


class Operation(enum.Enum):
    READ = "read"
    UPDATE = "update"
    INSERT = "insert"
    READ_MODIFY_WRITE = "read-modify-write"


class Distribution(enum.Enum):
    UNIFORM = "uniform"
    ZIPFIAN = "zipfian"  # a few hot keys, scattered over the key space
    LATEST = "latest"  # newer keys are hotter


@dataclass(frozen=True, slots=True)
class Workload:
    """An operation mix and a key distribution. Only `LATEST` reads inserted keys."""

    name: str
    description: str
    read: float = 0.0
    update: float = 0.0
    insert: float = 0.0
    read_modify_write: float = 0.0
    distribution: Distribution = Distribution.ZIPFIAN

    @property
    def proportions(self) -> dict[Operation, float]:
        return dict(zip(Operation, (self.read, self.update, self.insert, self.read_modify_write), strict=True))


WORKLOADS: Final[dict[str, Workload]] = {
    workload.name: workload
    for workload in (
        Workload("A", "update heavy", read=0.5, update=0.5),
        Workload("B", "read mostly", read=0.95, update=0.05),
        Workload("C", "read only", read=1.0),
        Workload("D", "read latest", read=0.95, insert=0.05, distribution=Distribution.LATEST),
        Workload("F", "read-modify-write", read=0.5, read_modify_write=0.5),
        Workload("W", "write only", update=1.0),
    )
}
# Puts on uniformly chosen keys, used to measure put throughput.
PUT_ONLY_WORKLOAD: Final = replace(WORKLOADS["W"], name="put", description="puts", distribution=Distribution.UNIFORM)
ALL_WORKLOADS: Final[dict[str, Workload]] = {**WORKLOADS, PUT_ONLY_WORKLOAD.name: PUT_ONLY_WORKLOAD}


def generate_operations(
    workload: Workload, records: int, seed: int = 0, *, client: int = 0, clients: int = 1
) -> Iterator[tuple[Operation, int]]:
    """Yield an endless, deterministic stream of (operation, key) pairs.

    The store is preloaded with keys 0 to ``records - 1``. Each client reads those keys and its own inserts, which no
    other client uses. A client with several calls in flight may read a key before its insert completes, in which case
    "missing" is a correct result.
    """
    rng = random.Random(f"{workload.name}/{seed}/{client}")
    latest = workload.distribution is Distribution.LATEST
    shares = [*workload.proportions.values()]
    hotness = (
        None
        if workload.distribution is Distribution.UNIFORM
        else _zipfian_cumulative_weights(records, scattered=not latest)
    )
    ranked_keys = random.Random(seed).sample(range(records), records)  # hottest key first; the same for all clients
    inserted = 0

    def key_at(position: int) -> int:
        """Return the key at a position in this client's sequence: the preloaded keys, then its own inserts."""
        own = position - records
        return position if own < 0 else records + own * clients + client

    while True:
        kinds = rng.choices([*Operation], shares, k=OPERATIONS_PER_RANDOM_DRAW)
        for kind, rank in zip(
            kinds, rng.choices(range(records), cum_weights=hotness, k=OPERATIONS_PER_RANDOM_DRAW), strict=True
        ):
            if kind is Operation.INSERT:
                inserted += 1
                yield kind, key_at(records + inserted - 1)
            else:
                yield kind, key_at(records + inserted - 1 - rank) if latest else ranked_keys[rank]


def _zipfian_cumulative_weights(records: int, *, scattered: bool) -> list[float]:
    """Return the cumulative Zipfian weights of the records.

    If ``scattered``, approximate YCSB's scrambled distribution, which hashes a much larger item space onto the records.
    """
    shares = [rank**-ZIPFIAN_CONSTANT for rank in range(1, records + 1)]
    others = (ZIPFIAN_ZETA - sum(shares)) / records if scattered else 0.0
    return [*accumulate(share + others for share in shares)]


@lru_cache(1 << 16)  # a lookup is faster than formatting a number
def key_name(index: int) -> str:
    return f"user{index:012d}"
