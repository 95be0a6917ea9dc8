"""The clients' view of a run, and its final check: no acknowledged write is lost, and the history is linearizable.

A restore may lose the end of a log, and a copy of a group may run on beside it. Only the launch that serves at the end
counts, together with the part of each earlier launch that it has inherited.
"""

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.lab.history import History, Kind, Operation, Report, Verdict, check
from rayraft.lab.history.models import KeyValueEntry
from rayraft.machine.calls import Raised, encode_call
from rayraft.machine.wire.requests import RequestKey

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

OPERATIONS_PER_KEY: Final = 100
COUNTER_KEYS: Final = ("apples", "pears")
LIST_KEYS: Final = ("north", "south")
REGISTER_KEYS: Final = ("left", "right")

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


@dataclass(slots=True)
class RecordedRequest:
    world: World
    client: int
    key: RequestKey | None  # None for a read
    calls: Sequence[Call]  # those that the linearizability check knows
    invoked: int
    returned: float = inf
    results: list[Any] = field(default_factory=list)  # empty if the request was rejected
    index: float = inf  # the last entry that the reply depends on
    is_durable: bool = False  # the reply promises that the request outlasts everything that follows

    def operations(self) -> list[Operation]:
        return [
            Operation(self.client, *call, _hashable(result), self.invoked, self.returned)
            for call, result in zip(self.calls, self.results, strict=False)
            if type(result) is not Raised  # it was rejected, or skipped by an operator
        ]

    def unanswered_operations(self) -> list[Operation]:
        """Return the calls without a result or an end, so that each may take effect at any time after it began."""
        return [Operation(self.client, *call, None, self.invoked) for call in self.calls]


class ClientHistory:
    """Records the requests of all simulated clients.

    Timestamps are event counts, because the simulator is sequential. Each key is replaced by a fresh one after
    `OPERATIONS_PER_KEY` operations, because long histories are slow to check.
    """

    def __init__(self) -> None:
        self.now = count(1).__next__
        self._requests: list[RecordedRequest] = []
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

    def begin(self, world: World, client: int, key: RequestKey | None, calls: Sequence[Call]) -> RecordedRequest:
        self._requests.append(request := RecordedRequest(world, client, key, calls, self.now()))
        return request

    def end(self, request: RecordedRequest, results: list[Any], *, is_durable: bool = False) -> None:
        world = request.world
        if request.key is None and world.is_superseded:
            return  # a group that has not noticed a takeover serves stale reads
        request.returned, request.results, request.is_durable = self.now(), results, is_durable
        index = None if request.key is None else world.invariants.model.index_by_request.get(request.key)
        request.index = index or world.invariants.highest_commit_index

    def on_backup_restored(self, sources: Sequence[World], begun_at: int) -> None:
        """A backup promises every command that its groups had acknowledged when it began, and no later one."""
        for request in self._requests:
            is_promised = request.is_durable or (request.world in sources and bool(request.key and request.results))
            request.is_durable = is_promised and request.returned < begun_at

    def check(self, groups: Sequence[World]) -> Report:
        """Check the history against the final launch of each shard. Raise InvariantViolated."""
        report = check(History([*self._surviving_operations(groups), *self._final_reads(groups)]), KeyValueEntry())
        if report.verdict is not Verdict.LINEARIZABLE:
            raise groups[0].fail("linearizable history", f"{report}\n{report.explain()}")
        return report

    def _surviving_operations(self, groups: Sequence[World]) -> list[Operation]:
        """Return the operations that the final state of each shard must explain. Raise if a durable one is lost.

        A restore or a takeover may drop the end of an earlier launch's log, and with it the requests that depend on it.
        """
        launches = dict.fromkeys(request.world for request in self._requests)
        last_inherited_index = {}  # how much of each launch's log the final launch of its shard has
        for launch in launches:
            final = groups[launch.plan.shard]
            last_inherited_index[launch] = launch.history.common_length(final.history)
        operations = []
        for request in self._requests:
            final = groups[request.world.plan.shard]
            if request.index <= last_inherited_index[request.world]:
                operations += request.operations()
            elif request.is_durable:
                message = f"request {request.key} of client {request.client}, at index {request.index}, is lost"
                raise final.fail("acknowledged writes", message)
            elif request.key in final.invariants.model.first_reply:  # a later launch has found it on a disk
                operations += request.unanswered_operations()
        return operations

    def _final_reads(self, groups: Sequence[World]) -> list[Operation]:
        """Read every key from the leaders' real objects, so that a lost write shows even if no client has read it."""
        data = {key: value for world in groups for key, value in world.leader_state().items()}
        keys = dict.fromkeys(call.key for request in self._requests for call in request.calls)
        return [Operation(0, Kind.READ, key, None, _hashable(data.get(key)), self.now(), self.now()) for key in keys]


def _hashable(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value
