"""An object that is spread over groups on a bad network, and somebody who spreads it anew meanwhile."""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import rayraft
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.calls import encode_call
from rayraft.machine.pickling.arguments import SealedArguments
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.routing_table import Table
from rayraft.machine.sharding.shard import Shard
from rayraft.ray.sharding.cluster import check_routes
from rayraft.sharding.handle import ShardedHandle, ShardedObject
from rayraft.sharding.operations import ShardCommand, StartShards
from rayraft.sharding.resharding import reshard
from tests.client.support import WAIT_TIMEOUT, FlakyGroup, access_to

# With few calls in a request, several requests are under way when keys leave. The network loses and repeats requests
# by itself; with shorter timeouts, retries would congest it on a busy machine.
CONFIG = ClientConfig(backoff=0.001, max_backoff=0.01, attempt_timeout=0.5, hedge_after=0.5, window=4, packet_calls=2)


@rayraft.by_key("notes")
class Diary:
    """Keeps the notes of each person in order, so that lost, repeated and reordered ones can be seen."""

    def __init__(self) -> None:
        self.notes: dict[str, list[int]] = {}

    @rayraft.command(key="who")
    def note(self, who: str, what: int) -> int:
        self.notes.setdefault(who, []).append(what)
        return len(self.notes[who])

    @rayraft.command(keys="people")
    def note_all(self, people: dict[str, int]) -> dict[str, int]:
        return {who: self.note(who, what) for who, what in people.items()}

    @rayraft.command(merge=sum)
    def sign(self) -> int:
        """Add -1 to the notes of everybody."""
        for notes in self.notes.values():
            notes.append(-1)
        return len(self.notes)

    @rayraft.query(key="who")
    def read(self, who: str) -> list[int]:
        return self.notes.get(who, [])

    @rayraft.query(keys="people")
    def read_all(self, people: list[str]) -> dict[str, list[int]]:
        return {who: self.notes[who] for who in people if who in self.notes}

    @rayraft.query(merge=sum)
    def count(self) -> int:
        return len(self.notes)


class Spread:
    """The groups, and how to reach them."""

    name = "diary"

    def __init__(self, seed: int, groups: int, machine: type = Diary) -> None:
        self._rng = random.Random(seed)
        self._machine = machine
        marks = marked_methods(machine)
        self.commands = frozenset(name for name, mark in marks.items() if mark.is_command)
        self.queries = frozenset(marks) - self.commands
        self.sealed: SealedArguments = {}
        self.groups: list[FlakyGroup] = []
        self.founded = groups
        self._operators: list[Client] = []
        for number in range(groups):
            self.add(number, groups)
        routes = check_routes(machine, groups)
        self.spread = ShardedObject(
            self.name,
            self.commands,
            self.queries,
            routes,
            str,
            lambda spread, number, first, shared: self.connect(number),
        )

    def add(self, number: int, of: int, *, empty: bool = False) -> None:
        group = FlakyGroup(self._rng.getrandbits(32), machine=self._machine)
        self.groups.append(group)
        self._operators.append(Client(group, CONFIG))
        self.order(ShardCommand(number, ASSIGN_SHARD, (number, of, empty)))

    def connect(self, number: int) -> Handle:
        return Handle(access_to(Client(self.groups[number], CONFIG)), self)  # type: ignore[arg-type]

    def handle(self) -> Any:
        return ShardedHandle([self.connect(number) for number in range(self.founded)], self.spread)

    def shard(self, number: int) -> Shard:
        machine: Any = self.groups[number].log.machine.machine
        found: Shard = machine.services.shard
        return found

    def held(self, number: int) -> Any:
        """Return the object of one group."""
        machine: Any = self.groups[number].log.machine.machine
        return machine._object

    def order(self, order: ShardCommand) -> Any:
        call = encode_call(order.method, order.args, {})
        client = self._operators[order.group]
        return (client.query if order.is_query else client.command)(call, WAIT_TIMEOUT, waits=True).result()

    def reshard(self, groups: int, *, dies_after: int = 1 << 30) -> Table | None:
        """Spread the object over ``groups`` groups. Whoever does it dies after so many orders."""
        steps, answer = reshard(self.founded, groups, time.monotonic), None
        error: BaseException | None = None
        for _ in range(dies_after):
            try:
                step = steps.send(answer) if error is None else steps.throw(error)
            except StopIteration as end:
                found: Table = end.value
                return found
            answer, error = None, None
            if isinstance(step, StartShards):
                for number in range(len(self.groups), step.groups.stop):
                    self.add(number, self.founded, empty=True)
            elif isinstance(step, ShardCommand):
                try:
                    answer = self.order(step)
                except rayraft.RayraftError as raised:
                    error = raised
        return None

    def end(self) -> None:
        for client in self._operators:
            client.close()
        for group in self.groups:
            group.end()


@contextmanager
def spread(seed: int, groups: int, machine: type = Diary) -> Iterator[Spread]:
    made = Spread(seed, groups, machine)
    try:
        yield made
    finally:
        made.end()


def side_by_side(*works: Any) -> None:
    """Run all functions at the same time, and raise what one of them raises."""
    errors: list[BaseException] = []

    def run(work: Any) -> None:
        try:
            work()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(work,), daemon=True) for work in works]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(4 * WAIT_TIMEOUT)
    if errors:
        raise errors[0]
    assert not any(thread.is_alive() for thread in threads), "somebody waits for ever"
