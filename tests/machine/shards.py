"""The state machines of a sharded object, called directly, with the real resharding plan."""

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest

from rayraft.errors import RayraftError
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sharding import shard as shard_module
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, slot_for_key
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, SLOT_IN_TRANSIT, Table, decode_stored_table
from rayraft.sharding.operations import Concurrently, Operation, ShardCommand, StartShards, Steps
from rayraft.sharding.resharding import abort_move, reshard_concurrently
from tests.machine.support import ask, restored, run, saved


def drive(plan: Steps[Table], execute: Callable[[Operation], Any]) -> Iterator[Any]:
    """Run a plan, yielding whatever the generator ``execute`` yields for each operation."""
    with suppress(StopIteration):
        operation = next(plan)
        while True:
            try:
                result = yield from execute(operation)
            except RayraftError as error:
                operation = plan.throw(error)
            else:
                operation = plan.send(result)


class Shards:
    def __init__(self, cls: type, count: int = 1) -> None:
        self.cls, self.initial_count = cls, count
        self.machines = [ObjectMachine(cls) for _ in range(count)]
        self.largest_command = 0
        for number, machine in enumerate(self.machines):
            run(machine, ASSIGN_SHARD, number, count)

    @property
    def table(self) -> Table:
        return decode_stored_table(self.machines[0].services.shard.table, self.initial_count)

    def owner(self, key: Any) -> ObjectMachine | None:
        number = self.table.owner_of_slots()[slot_for_key(key)]
        return None if number == SLOT_IN_TRANSIT else self.machines[number]

    def call(self, method: str, key: Any, *args: Any, **kwargs: Any) -> Any:
        """Call a method whose first argument is its key."""
        machine = self.owner(key)
        assert machine is not None, f"{key!r} is in transit"
        return (run if machine.methods[method] else ask)(machine, method, key, *args, **kwargs)

    def restart(self) -> None:
        self.machines = [restored(self.cls, saved(machine)) for machine in self.machines]

    def steps(self, count: int, first_slots: int = 0) -> Iterator[ShardCommand]:
        """Reshard, yielding each command just before it is sent. The first move defaults to an eighth of the slots."""
        first_slots = first_slots or HASH_SLOT_COUNT // 8
        return self._drive(reshard_concurrently(self.initial_count, count, float, first_slots=first_slots))

    def reshard(
        self, count: int, between: Callable[[], object] = lambda: None, *, dies_after: int | None = None
    ) -> None:
        for _ in islice(self.steps(count), dies_after):
            between()

    def abort(self) -> None:
        list(self._drive(abort_move(self.initial_count)))

    def _drive(self, plan: Steps[Table]) -> Iterator[ShardCommand]:
        return drive(plan, self._execute)

    def _execute(self, operation: Operation) -> Any:
        if isinstance(operation, StartShards):
            self.machines += [ObjectMachine(self.cls) for _ in range(len(self.machines), operation.groups.stop)]
        elif isinstance(operation, Concurrently):
            results = []
            for command in operation.commands:
                results.append((yield from self._execute(command)))
            return results
        elif isinstance(operation, ShardCommand):
            yield operation
            machine = self.machines[operation.group]
            size = sum(len(argument) for argument in operation.args if isinstance(argument, bytes))
            if operation.method != ROUTING_TABLE:
                self.largest_command = max(self.largest_command, size)
            result = (ask if operation.is_query else run)(machine, operation.method, *operation.args)
            machine.instance.check()
            machine.mover.check()
            machine.attributes.check()
            return result
        return None


def use_hash_slots(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Use ``count`` hash slots, and share no cached slots with tests that have another number."""
    for name, module in list(sys.modules.items()):
        if name.startswith(("rayraft.", "tests.machine.")) and "HASH_SLOT_COUNT" in vars(module):
            monkeypatch.setattr(module, "HASH_SLOT_COUNT", count)
    monkeypatch.setattr(shard_module, "_initial_slots", functools.cache(shard_module._initial_slots.__wrapped__))
