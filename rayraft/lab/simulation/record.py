"""The output of a run: a human-readable trace, a digest of all events, and the features that met under a fault."""

import copy
import hashlib
import struct
from collections import Counter
from typing import Final

from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.plan import Feature, display_name

_NODE_STATE_STRUCT: Final = struct.Struct("<dqqqqq")

FeaturePair = frozenset[Feature]


class PairCoverage:
    """Finds the pairs of features that were both at work during one unbroken period of faults."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.pairs: set[FeaturePair] = set()
        self._scheduler = scheduler
        self._used: set[Feature] = set()  # in the current period
        self._period_ends_at = -1.0

    def on_fault(self, seconds: float) -> None:
        now = self._scheduler.now
        if now > self._period_ends_at:
            self._used.clear()
        self._period_ends_at = max(self._period_ends_at, now + seconds)

    def on_use(self, feature: Feature) -> None:
        if self._scheduler.now <= self._period_ends_at and feature not in self._used:
            self.pairs.update(frozenset((feature, other)) for other in self._used)
            self._used.add(feature)


class EventTrace:
    """A simulation's event log, and a hash of its events. Log lines are formatted only when they are displayed."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.event_counts: Counter[str] = Counter()  # faults and other coverage counters
        self.coverage = PairCoverage(scheduler)
        self._scheduler, self._label = scheduler, ""
        self._lines: list[tuple[float, str, str, tuple[object, ...]]] = []
        self._hash = hashlib.blake2b(digest_size=16)

    def labeled(self, label: str) -> EventTrace:
        """Return a view of this trace that puts ``label`` before each of its lines."""
        view = copy.copy(self)
        view._label += label
        return view

    def log(self, text: str, *args: object) -> None:
        self._lines.append((self._scheduler.now, self._label, text, args))

    def log_fault(self, kind: str, text: str, *args: object) -> None:
        """Count a fault and add it to the trace. ``kind`` is hashed into the digest, so it must not change."""
        self.event_counts[kind] += 1
        self.log(f"{display_name(kind)}: {text}", *args)
        self._hash.update(kind.encode())

    def hash_node_state(self, node: int, term: int, commit: int, last_index: int, leads: bool) -> None:
        """Add a node's Raft state after an event-loop iteration to the hash that identifies this run."""
        self._hash.update(_NODE_STATE_STRUCT.pack(self._scheduler.now, node, term, commit, last_index, leads))

    def hash_bytes(self, data: bytes) -> None:
        self._hash.update(data)

    def digest(self) -> str:
        return self._hash.hexdigest()

    def text(self, last: int | None = None) -> str:
        """Return the whole trace, or its ``last`` lines."""
        lines = self._lines if last is None else self._lines[-last:]
        left_out = len(self._lines) - len(lines)
        head = [f"  ... {left_out} earlier lines ..."] if left_out else []
        return "\n".join(head + [f"{time:10.4f} s  {label}{text.format(*args)}" for time, label, text, args in lines])
