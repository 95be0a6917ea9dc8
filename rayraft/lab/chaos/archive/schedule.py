"""The faults of an archive chaos run, and their order."""

import enum
import random
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

LEASE_WAIT_PROBABILITY: Final = 1 / 3


class Disaster(enum.Enum):
    """How a cluster ends."""

    LOAD = "under load"
    LEADER_CHANGE = "leader change"
    SNAPSHOT_UPLOAD = "snapshot upload"
    STORE_OUTAGE = "store outage"
    RESTORE = "restore"  # the next cluster is destroyed too, while it restores
    TAKEOVER = "takeover"  # the cluster keeps running until the next one has fenced it


class Round(NamedTuple):
    disaster: Disaster
    load_seconds: float  # before the disaster begins
    delay: float  # from 0 to 1: how far into the disaster the cluster is destroyed
    takeover: bool  # False: the next `start` waits for the dead writer's lease

    def __str__(self) -> str:
        return f"{self.disaster.value}, then {'takeover=True' if self.takeover else 'wait for the lease'}"


def rounds(seed: int, disasters: Sequence[Disaster]) -> Iterator[Round]:
    """Yield rounds forever. Each cycle contains every disaster once, in random order."""
    rng = random.Random(seed)
    while True:
        for disaster in rng.sample(disasters, len(disasters)):
            waits = rng.random() < LEASE_WAIT_PROBABILITY and disaster is not Disaster.TAKEOVER
            yield Round(disaster, rng.uniform(1.5, 4.0), rng.random(), not waits)
