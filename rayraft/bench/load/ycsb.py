"""The core workloads of YCSB (Cooper et al., SoCC 2010), generated from a seed.

============  =====================================  ============
workload      operations                             keys
============  =====================================  ============
A             50% read, 50% update                   zipfian
B             95% read, 5% update                    zipfian
C             100% read                              zipfian
D             95% read, 5% insert                    latest
E             95% scan, 5% insert                    zipfian
F             50% read, 50% read-modify-write        zipfian
W (not YCSB)  100% update                            zipfian
============  =====================================  ============

A record is one value that holds all of its fields, so every operation reads or writes whole records.
"""

import enum
import math
import random
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, count
from typing import Final

ZIPFIAN_CONSTANT: Final = 0.99
# YCSB draws a rank from ten billion items and hashes it to a record, so the hottest record gets the same share of
# operations for any record count. This is the sum of ``rank ** -ZIPFIAN_CONSTANT`` over those items.
ZIPFIAN_ZETA: Final = 26.46902820178302
VALUE_SIZE: Final = 1000
OPERATIONS_PER_RANDOM_DRAW: Final = 1000  # operations drawn at once, which halves the cost
_FNV_OFFSET_BASIS, _FNV_PRIME = 0xCBF29CE484222325, 0x100000001B3


class Operation(enum.Enum):
    READ = "read"
    UPDATE = "update"
    INSERT = "insert"
    READ_MODIFY_WRITE = "read-modify-write"
    SCAN = "scan"


class Distribution(enum.Enum):
    UNIFORM = "uniform"
    ZIPFIAN = "zipfian"  # a few hot keys, scattered over the key space
    LATEST = "latest"  # newer keys are hotter
    HOTSPOT = "hotspot"  # a fixed share of the operations goes to a fixed share of the keys
    SEQUENTIAL = "sequential"
    EXPONENTIAL = "exponential"  # like `LATEST`, but popularity decays exponentially with age


@dataclass(frozen=True, slots=True)
class Lengths:
    """A distribution of scan lengths or field lengths."""

    values: Sequence[int]
    cumulative_weights: tuple[float, ...] | None = None  # None: uniform

    @classmethod
    def zipfian(cls, values: range) -> Lengths:
        """Return a distribution in which shorter lengths are more likely."""
        return cls(values, tuple(_zipfian_cumulative_weights(len(values), scattered=False)))

    def sample(self, rng: random.Random, size: int) -> list[int]:
        return rng.choices(self.values, cum_weights=self.cumulative_weights, k=size)


@dataclass(frozen=True, slots=True)
class Workload:
    """An operation mix and a key distribution. Only `LATEST` and `EXPONENTIAL` choose inserted keys."""

    name: str
    description: str
    read: float = 0.0
    update: float = 0.0
    insert: float = 0.0
    read_modify_write: float = 0.0
    distribution: Distribution = Distribution.ZIPFIAN
    scan: float = 0.0
    scan_lengths: Lengths = Lengths(range(1, 101))
    hot_data: float = 0.2  # `HOTSPOT`: this fraction of the records receives `hot_operations` of the operations
    hot_operations: float = 0.8
    recent_data: float = 0.8571428571  # `EXPONENTIAL`: the newest records receive `recent_percentile` of them
    recent_percentile: float = 95.0

    @property
    def proportions(self) -> dict[Operation, float]:
        shares = self.read, self.update, self.insert, self.read_modify_write, self.scan
        return dict(zip(Operation, shares, strict=True))


WORKLOADS: Final[dict[str, Workload]] = {
    workload.name: workload
    for workload in (
        Workload("A", "update heavy", read=0.5, update=0.5),
        Workload("B", "read mostly", read=0.95, update=0.05),
        Workload("C", "read only", read=1.0),
        Workload("D", "read latest", read=0.95, insert=0.05, distribution=Distribution.LATEST),
        Workload("E", "short ranges", scan=0.95, insert=0.05),
        Workload("F", "read-modify-write", read=0.5, read_modify_write=0.5),
        Workload("W", "write only", update=1.0),
    )
}
# Puts on uniformly chosen keys, used to measure put throughput.
PUT_ONLY_WORKLOAD: Final = replace(WORKLOADS["W"], name="put", description="puts", distribution=Distribution.UNIFORM)
GET_ONLY_WORKLOAD: Final = Workload("get", "gets", read=1.0, distribution=Distribution.UNIFORM)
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
    by_age = workload.distribution in (Distribution.LATEST, Distribution.EXPONENTIAL)
    shares = [*workload.proportions.values()]
    ranked_keys, hotness = key_popularity(workload, records, seed)
    in_sequence = count(client, clients) if workload.distribution is Distribution.SEQUENTIAL else None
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
            elif in_sequence is not None:
                yield kind, next(in_sequence) % records
            else:
                yield kind, key_at(records + inserted - 1 - rank) if by_age else ranked_keys[rank]


def generate_scan_lengths(workload: Workload, seed: int = 0, client: int = 0) -> Iterator[int]:
    """Yield an endless, deterministic stream of the numbers of records to scan."""
    rng = random.Random(f"{workload.name}/{seed}/{client}/scans")
    while True:
        yield from workload.scan_lengths.sample(rng, OPERATIONS_PER_RANDOM_DRAW)


@lru_cache(1)  # a million records take a second, so all clients share the result
def key_popularity(workload: Workload, records: int, seed: int) -> tuple[Sequence[int], Sequence[float] | None]:
    """Return the keys by rank, hottest first, and the cumulative weights of the ranks (None if they are equal)."""
    match workload.distribution:
        case Distribution.HOTSPOT:
            hot = int(records * workload.hot_data)
            if hot in (0, records):
                return range(records), None
            cold = records - hot
            shares = [workload.hot_operations / hot] * hot + [(1 - workload.hot_operations) / cold] * cold
            return range(records), array("d", accumulate(shares))
        case Distribution.EXPONENTIAL:
            decay = math.log1p(-workload.recent_percentile / 100) / (records * workload.recent_data)
            return range(records), array("d", accumulate(math.exp(decay * age) for age in range(records)))
        case Distribution.LATEST:
            return range(records), _zipfian_cumulative_weights(records, scattered=False)
        case Distribution.SEQUENTIAL:
            return range(records), None
    shuffled = random.Random(seed).sample(range(records), records)
    if workload.distribution is Distribution.UNIFORM:
        return shuffled, None
    return shuffled, _zipfian_cumulative_weights(records, scattered=True)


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


def key_namer(*, hashed: bool, zero_padding: int) -> Callable[[int], str]:
    """Return a function that names keys as YCSB does. Hashed names scatter inserts over the key space."""

    @lru_cache(1 << 16)
    def name(index: int) -> str:
        return "user" + str(_fnv_hash(index) if hashed else index).zfill(zero_padding)

    return name


def _fnv_hash(number: int) -> int:
    """Return the magnitude of the number's 64-bit FNV-1a hash, read as a signed integer."""
    digest = _FNV_OFFSET_BASIS
    for byte in number.to_bytes(8, "little"):
        digest = (digest ^ byte) * _FNV_PRIME % (1 << 64)
    return min(digest, (1 << 64) - digest)
