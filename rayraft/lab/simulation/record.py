"""The output of a run: the client history, a human-readable trace, and a digest of all events."""

from __future__ import annotations

import hashlib
import random
import struct
from collections import Counter
from typing import Any, Final, NamedTuple

from rayraft.lab.history import Kind, Recording, Report, check
from rayraft.lab.history.models import KeyValueEntry
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.plan import display_name
from rayraft.machine.calls import encode_call, unwrap_result

OPERATIONS_PER_KEY: Final = 100
COUNTER_KEYS: Final = ("apples", "pears")
LIST_KEYS: Final = ("north", "south")
REGISTER_KEYS: Final = ("left", "right")
_NODE_STATE_STRUCT: Final = struct.Struct("<dqqqqq")

_METHOD_NAME_BY_KIND: Final = {
    Kind.READ: "get",
    Kind.WRITE: "put",
    Kind.CAS: "compare_and_swap",
    Kind.APPEND: "append",
    Kind.INCREMENT: "increment",
}


class Call(NamedTuple):
    """One command or query on one key."""

    kind: Kind
    key: str
    input: Any = None

    def encode(self) -> bytes:
        arguments: tuple[Any, ...] = (self.input,)
        if self.kind in (Kind.READ, Kind.CAS):
            arguments = self.input or ()
        return encode_call(_METHOD_NAME_BY_KIND[self.kind], (self.key, *arguments), {})


class ClientHistory(Recording):
    """Records the operations of all simulated clients for the linearizability check.

    Timestamps are event counts, because the simulator is sequential. Each key is replaced by a fresh one after
    `OPERATIONS_PER_KEY` operations, because long histories are slow to check.
    """

    def __init__(self) -> None:
        super().__init__()
        self._operation_count_by_key: Counter[str] = Counter()

    def make_call(self, kind: Kind, name: str, given: Any = None) -> Call:
        """Return a call whose key is ``name`` plus a suffix that changes every `OPERATIONS_PER_KEY` calls."""
        self._operation_count_by_key[name] += 1
        return Call(kind, f"{name} {self._operation_count_by_key[name] // OPERATIONS_PER_KEY}", given)

    def draw_read(self, rng: random.Random) -> Call:
        return self.make_call(Kind.READ, rng.choice((*COUNTER_KEYS, *COUNTER_KEYS, *LIST_KEYS, *REGISTER_KEYS)))

    def draw_command(self, rng: random.Random) -> Call:
        dice = rng.random()
        if dice < 0.5:
            return self.make_call(Kind.INCREMENT, rng.choice(COUNTER_KEYS), rng.randint(1, 5))
        if dice < 0.65:
            return self.make_call(Kind.APPEND, rng.choice(LIST_KEYS), rng.randint(0, 9))
        if dice < 0.85:
            return self.make_call(Kind.WRITE, rng.choice(REGISTER_KEYS), rng.randint(0, 3))
        return self.make_call(Kind.CAS, rng.choice(REGISTER_KEYS), (rng.randint(0, 3), rng.randint(0, 3)))

    def end(self, ticket: int, output: Any = None) -> None:
        value = unwrap_result(output)
        super().end(ticket, tuple(value) if isinstance(value, list) else value)

    def check(self) -> Report:
        return check(self.history(), KeyValueEntry())


class EventTrace:
    """A simulation's event log, and a hash of its events. Log lines are formatted only when they are displayed."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.event_counts: Counter[str] = Counter()  # faults and other coverage counters
        self._scheduler = scheduler
        self._lines: list[tuple[float, str, tuple[object, ...]]] = []
        self._hash = hashlib.blake2b(digest_size=16)

    def log(self, text: str, *args: object) -> None:
        self._lines.append((self._scheduler.now, text, args))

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
        return "\n".join(head + [f"{time:10.4f} s  {text.format(*args)}" for time, text, args in lines])
