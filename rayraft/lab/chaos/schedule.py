"""The fault schedule of a chaos run. The same seed always produces the same schedule.

A fault's target is chosen at injection time, because the leader is not known in advance. ``pick`` selects among the
possible targets.
"""

import enum
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final


class FaultKind(enum.Enum):
    """A kind of fault, with its ``--faults`` name and its minimum and maximum duration in seconds.

    For an instantaneous fault, the duration is the time allowed for its effects to show.
    """

    def __new__(cls, name: str, shortest: float, longest: float) -> FaultKind:
        kind = object.__new__(cls)
        kind._value_, kind.duration_range = name, (shortest, longest)
        return kind

    duration_range: tuple[float, float]

    LEADER_KILLED = "leader process killed", 1, 3
    FOLLOWER_KILLED = "follower process killed", 1, 3
    LEADER_MACHINE_KILLED = "leader machine killed", 3, 10
    MACHINE_KILLED = "machine killed", 3, 10
    HEAD_KILLED = "head machine killed", 3, 15
    LEADER_ISOLATED = "leader cut off", 3, 12
    LEADER_OUTBOUND_DROPPED = "leader not heard", 3, 12
    LEADER_INBOUND_DROPPED = "leader hears nothing", 3, 12
    FOLLOWER_ISOLATED = "follower cut off", 3, 12
    PARTIAL_PARTITION = "bridge", 3, 12
    MACHINE_DISCONNECTED_FROM_HEAD = "machine cut from head", 3, 12
    LEADER_PAUSED = "leader paused", 3, 8
    DISK_FULL = "disk full", 3, 10
    BITS_FLIPPED = "bits flipped", 1, 3
    DIRECTORY_DELETED = "directory deleted", 1, 3
    SYNC_FAILED = "sync failed", 1, 3
    POWER_LOST = "power lost", 3, 10
    MEMBER_REPLACED = "member replaced", 1, 2
    SCALED_DOWN_AND_UP = "scaled down and up", 1, 2
    LEADERSHIP_TRANSFERRED = "leadership transferred", 1, 2
    ROLLING_RESTART = "rolling restart", 1, 2
    CLASS_UPGRADED = "class upgraded", 1, 2
    OPERATOR_KILLED = "operator killed", 0, 2
    MACHINE_REPLACED = "machine replaced", 3, 10
    ALL_MACHINES_REPLACED = "all machines replaced", 1, 2
    MACHINE_WITHOUT_RAYRAFT = "machine without rayraft", 1, 3
    HOST_ACTOR_KILLED = "host killed", 1, 3
    RESHARDED = "keys moved", 1, 6
    NODES_REBALANCED = "nodes moved", 1, 2
    BLACKOUT = "blackout", 3, 10
    FOREIGN_DISK = "foreign disk", 1, 3
    ROLLED_BACK_DISK = "rolled-back disk", 1, 3
    CLONED_DISK = "cloned disk", 1, 3
    ARCHIVE_OUTAGE = "archive unreachable", 3, 12
    GATEWAY_KILLED = "gateway killed", 1, 3

    @property
    def label(self) -> str:
        """The ``--faults`` name, followed by an explanation if the name is not self-explanatory."""
        return f"{self.value} ({_FAULT_NAME_EXPLANATIONS[self]})" if self in _FAULT_NAME_EXPLANATIONS else self.value


_FAULT_NAME_EXPLANATIONS: Final = {
    FaultKind.LEADER_OUTBOUND_DROPPED: "outbound packets dropped",
    FaultKind.LEADER_INBOUND_DROPPED: "inbound packets dropped",
    FaultKind.PARTIAL_PARTITION: "partial partition",
    FaultKind.HOST_ACTOR_KILLED: "multi-node actor",
    FaultKind.RESHARDED: "resharding",
    FaultKind.NODES_REBALANCED: "rebalancing",
    FaultKind.BLACKOUT: "power lost on several machines",
}


# Only a sharded object has keys that move between groups, and actors that host several nodes.
SHARDED_FAULTS: Final = (FaultKind.HOST_ACTOR_KILLED, FaultKind.RESHARDED, FaultKind.NODES_REBALANCED)
# Only a run with ``--disk`` has this fault, which makes a majority rebuild its state from checkpoints at once.
DISK_STATE_FAULTS: Final = (FaultKind.BLACKOUT,)
ARCHIVE_FAULTS: Final = (FaultKind.ARCHIVE_OUTAGE,)
GATEWAY_FAULTS: Final = (FaultKind.GATEWAY_KILLED,)
# The faults that require a feature, by its command-line option.
FEATURE_FAULTS: Final = {
    "--shards": SHARDED_FAULTS,
    "--disk": DISK_STATE_FAULTS,
    "--archive": ARCHIVE_FAULTS,
    "--gateway": GATEWAY_FAULTS,
}
UNSHARDED_FAULTS: Final = tuple(kind for kind in FaultKind if all(kind not in each for each in FEATURE_FAULTS.values()))
POWER_FAULTS: Final = (FaultKind.POWER_LOST, FaultKind.BLACKOUT)
# Each of these costs a node its disk until the node is rebuilt, so it requires a healthy group and is never the second
# of two overlapping faults.
DISK_LOSS_FAULTS: Final = (
    FaultKind.BITS_FLIPPED,
    FaultKind.DIRECTORY_DELETED,
    FaultKind.MACHINE_WITHOUT_RAYRAFT,
    FaultKind.FOREIGN_DISK,
    FaultKind.ROLLED_BACK_DISK,
    FaultKind.CLONED_DISK,
)
# These can be injected during another fault, because a majority of five nodes remains.
OVERLAPPING_FAULTS: Final = (FaultKind.LEADER_KILLED, FaultKind.FOLLOWER_KILLED, FaultKind.LEADER_PAUSED)
NON_OVERLAPPING_FAULTS: Final = (
    FaultKind.HEAD_KILLED,
    FaultKind.MEMBER_REPLACED,
    FaultKind.SCALED_DOWN_AND_UP,
    FaultKind.LEADERSHIP_TRANSFERRED,
    FaultKind.ROLLING_RESTART,
    FaultKind.CLASS_UPGRADED,
    FaultKind.OPERATOR_KILLED,
    FaultKind.ALL_MACHINES_REPLACED,
    FaultKind.MACHINE_WITHOUT_RAYRAFT,
    FaultKind.NODES_REBALANCED,
    FaultKind.BLACKOUT,
    FaultKind.CLONED_DISK,  # two copies that may have backed different leaders stop the group until it is recovered
)
# One of these is always injected during resharding.
FAULTS_DURING_RESHARDING: Final = (
    *OVERLAPPING_FAULTS,
    FaultKind.HOST_ACTOR_KILLED,
    FaultKind.LEADER_ISOLATED,
    FaultKind.FOLLOWER_ISOLATED,
    FaultKind.MACHINE_KILLED,
)
OVERLAP_PROBABILITY: Final = 0.25


@dataclass(frozen=True, slots=True)
class Fault:
    number: int
    kind: FaultKind
    delay: float  # seconds without faults before this one
    seconds: float  # duration
    target_selection_seed: int
    overlapping_fault: FaultKind | None = None

    def __str__(self) -> str:
        also = f", overlapping with {self.overlapping_fault.label}" if self.overlapping_fault else ""
        return f"{self.number}. after {self.delay:.1f} s: {self.kind.label} for {self.seconds:.1f} s{also}"


def random_schedule(seed: int, kinds: Sequence[FaultKind] = UNSHARDED_FAULTS) -> Iterator[Fault]:
    """Yield faults forever, in rounds that contain each kind once in random order."""
    rng = random.Random(seed)
    numbers = count(1)
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            rest, seconds, pick = rng.uniform(0.5, 2), rng.uniform(*kind.duration_range), rng.randrange(1 << 30)
            accompanied = rng.random() < OVERLAP_PROBABILITY
            companion = rng.choice(OVERLAPPING_FAULTS)
            chosen = companion if accompanied and kind not in NON_OVERLAPPING_FAULTS else None
            if kind is FaultKind.RESHARDED:
                chosen = rng.choice(FAULTS_DURING_RESHARDING)
            yield Fault(next(numbers), kind, rest, seconds, pick, chosen)


def repeated_schedule(seed: int, kinds: Sequence[FaultKind], times: int) -> Iterator[Fault]:
    """Yield each kind of fault ``times`` times, one fault at a time, to measure the outage that it causes."""
    rng = random.Random(seed)
    numbers = count(1)
    for _ in range(times):
        for kind in kinds:
            yield Fault(next(numbers), kind, 2.0, kind.duration_range[0], rng.randrange(1 << 30))
