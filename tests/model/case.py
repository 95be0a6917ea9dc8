"""One generated case: a random interleaving of calls and operations on a sharded object, checked against a dict."""

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from rayraft.errors import BadCall, BadConfiguration, UpgradeFailed
from rayraft.lab.simulation.run import gc_disabled
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import SLOT_IN_TRANSIT, Table, decode_stored_table
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.sharding.operations import Concurrently, Operation, ShardCommand, StartShards, Steps
from rayraft.sharding.resharding import abort_move, reshard_concurrently
from tests.machine.shards import drive
from tests.model.groups import Group, Snapshot
from tests.model.processes import separate_processes
from tests.model.programs import (
    DISK_DICT,
    HASHABLE_KINDS,
    MODULE,
    SET,
    UNREADABLE,
    UNREADABLE_NUMBER,
    Client,
    Program,
)

USERS = "ann", "bob", "eve", "kim", "zoë", 7, 12, b"raw"
SIZES = 0, 0, 0, 20, 300, 2_500  # a page, a fragment and a call are all smaller than the last one
MAX_SHARDS = 3
MAX_OPERATOR_STEPS = 5_000
type Task = Generator[ShardCommand | None]  # pauses before each step, and yields it if it is a command


class Address(NamedTuple):
    user: Any  # the routing key
    attribute: str
    key: Any
    has_instance: bool = False  # the key's second item stands for an instance of the program's class

    @property
    def arguments(self) -> tuple[Any, str, Any]:
        return self.user, self.attribute, list(self.key) if self.has_instance else self.key


class Value(NamedTuple):
    number: int
    size: int


class Backup(NamedTuple):
    shards: list[Snapshot]
    rows: dict[Address, Value]


class CaseFailed(AssertionError):
    pass


class SeededCase(ABC):
    def __init__(self, seed: int) -> None:
        self.seed, self._rng = seed, random.Random(seed)
        self.trace: list[str] = []
        self.events = Counter[str]()

    def run(self) -> None:
        """Raise CaseFailed, with the steps that led to the failure."""
        try:
            with separate_processes(), gc_disabled():  # a collection would drop tables and classes at any step
                self._run()
        except Exception as error:
            steps = "\n".join(self.trace)
            raise CaseFailed(f"{steps}\nseed {self.seed} fails with {type(error).__name__}: {error}") from error

    @abstractmethod
    def _run(self) -> None: ...

    def _log(self, event: str, *details: object) -> None:
        self.events[event] += 1
        self.trace.append(" ".join([event, *(f"{detail!r:.120}" for detail in details)]))


class Case(SeededCase):
    """The seed determines the program and every step.

    1. Every read returns what the model has, computed by the code of the version that its shard runs.
    2. Each row is in exactly one shard unless its slot is moving, and at most one shard serves a slot.
    3. An upgrade or a reshard is refused only for a reason that the model knows.
    4. Once the failures end, an operator can reshard in either direction.
    """

    def __init__(self, seed: int, clients: Callable[[Program], Client]) -> None:
        super().__init__(seed)
        self._clients = clients
        self.program = Program.draw(self._rng)
        self.initial_count = self._rng.choice((1, 2))
        self.writes_strays = self._rng.random() < 0.15
        self._rows: dict[Address, Value] = {}  # the model
        self._stray_count = 0
        self._groups: list[Group] = []
        self._tasks: dict[Task, ShardCommand | None] = {}  # each with the command that it is about to send
        self._late_commands: list[ShardCommand] = []  # sent by operators that have died
        self._reshards_begun = 0
        self._backup: Backup | None = None
        self._programs = {b"": self.program}  # by packed class
        self.trace.append(f"{self.program}, {self.initial_count} shards")

    def _run(self) -> None:
        rng = self._rng
        self._initial_class = self._clients(self.program).initial_class
        for number in range(self.initial_count):
            self._groups.append(Group(rng, self._initial_class))
            self._groups[number].command(ASSIGN_SHARD, number, self.initial_count)
        for _ in range(rng.choice((1, 3, 6, 10))):
            self._put()
        if rng.random() < 0.25:
            self._finish(self._upgrade(self._draw_version()))
        if rng.random() < 0.5:
            self._begin_reshard()
        always = {self._put: 8, self._change: 4, self._get: 4, self._advance: 14}
        sometimes = {
            self._begin_reshard: 1.2,
            self._begin_abort: 0.7,
            self._begin_upgrade: 1.5,
            self._begin_backup: 1,
            self._restore: 1,
            self._kill: 0.8,
            self._deliver_late_command: 1,
            self._take_snapshot: 2,
            self._restart: 1.5,
        }
        weights = always | {action: weight for action, weight in sometimes.items() if rng.random() < 0.75}
        for action in rng.choices(list(weights), list(weights.values()), k=rng.randint(15, 40)):
            action()
        self._check()
        self._recover()

    @property
    def _table(self) -> Table:
        return decode_stored_table(self._groups[0].leader.shard.table, self.initial_count)

    def _program_of(self, group: Group) -> Program:
        return self._programs[group.leader.machine.instance.last_upgrade.packed]

    # --- calls --------------------------------------------------------------------------------------------------------

    def _draw_address(self) -> Address:
        rng = self._rng
        if self._rows and rng.random() < 0.3:
            return rng.choice(list(self._rows))
        user, (attribute, container) = rng.choice(USERS), rng.choice(list(self.program.attributes.items()))
        if container != DISK_DICT and self.program.kind in HASHABLE_KINDS and rng.random() < 0.4:
            return Address(user, attribute, (user, rng.randrange(2)), has_instance=True)
        tagged = [f"{{{user}}}/{rng.randrange(3)}"] if isinstance(user, str) else []
        return Address(user, attribute, rng.choice([user, (user, rng.randrange(3)), ((user, "a"), None), *tagged]))

    def _with_owner(self, address: Address, call: Callable[[Group], None]) -> None:
        """Send a call where a client would. Either side of a move may refuse it."""
        table = self._table
        owner = table.owner_of_slots()[slot_for_key(address.user)]
        if owner != SLOT_IN_TRANSIT:
            return call(self._groups[owner])
        assert table.move is not None
        with suppress(Elsewhere):
            call(self._groups[self._rng.choice((table.move.source, table.move.target))])
        return None

    def _put(self) -> None:
        rng, address = self._rng, self._draw_address()
        container = self.program.attributes[address.attribute]
        if self.writes_strays and container != SET and rng.random() < 0.2:
            self._stray_count += 1
            address = Address(address.user, address.attribute, f"stray {self._stray_count}")
        is_unreadable = self.program.kind == "exception" and container == DISK_DICT and rng.random() < 0.3
        value = Value(UNREADABLE_NUMBER if is_unreadable else rng.randint(1, 99), rng.choice(SIZES))

        def put(group: Group) -> None:
            sends_instance = not is_unreadable and rng.random() < 0.1
            self._log("put an instance" if sends_instance else "put", *address.arguments, *value)
            try:
                if sends_instance:
                    group.submit(self._clients(self._program_of(group)).encode_put_value(*address.arguments, *value))
                else:
                    group.command("put", *address.arguments, *value)
            except BadCall:
                if not (_is_stray(address) and not group.leader.shard.owns_every_key):
                    raise
                self._log("stray write refused")
            else:
                self._rows[address] = value

        self._with_owner(address, put)

    def _change(self) -> None:
        if not (addresses := [address for address in self._rows if not _is_stray(address)]):
            return
        address, method = self._rng.choice(addresses), self._rng.choice(("bump", "bump", "delete", "put_and_fail"))
        value = self._rows[address]
        if method == "bump" and (self.program.attributes[address.attribute] == SET or not value.number):
            return

        def change(group: Group) -> None:
            self._log(method, *address.arguments)
            if method == "put_and_fail":
                with suppress(LookupError):
                    group.command(method, *address.arguments)
            elif method == "delete":
                assert group.command(method, *address.arguments), f"1: {address} is missing"
                del self._rows[address]
            else:
                group.command(method, *address.arguments)
                self._rows[address] = value._replace(number=value.number + 1)

        self._with_owner(address, change)

    def _get(self) -> None:
        address = self._draw_address()

        def get(group: Group) -> None:
            self._log("get", *address.arguments)
            self._compare(group, address, group.query("get", *address.arguments, on_any_replica=True))

        self._with_owner(address, get)

    def _compare(self, group: Group, address: Address, found: Any) -> None:
        expected: Any = self._rows.get(address)
        if expected is not None and self.program.attributes[address.attribute] == SET:
            expected = True
        elif expected is not None:
            expected = (
                UNREADABLE if expected.number == UNREADABLE_NUMBER else [self._program_of(group).revision, *expected]
            )
        assert found == expected, f"1: {address} is {found!r}, not {expected!r}"

    def _rows_of(self, shard: int) -> dict[Address, Value]:
        owners = self._table.owner_of_slots()
        return {address: value for address, value in self._rows.items() if owners[slot_for_key(address.user)] == shard}

    def _check(self) -> None:
        table = self._table
        served = [slots for group in self._groups if (slots := group.leader.shard.owned_slots)]
        assert all(sum(owners) <= 1 for owners in zip(*served, strict=True)), "2: two shards serve a slot"
        for number, group in enumerate(self._groups):
            group.check()
            rows = self._rows_of(number)
            found, count = group.query("look_up", [each.arguments[1:] for each in rows], on_any_replica=True)
            for address, each in zip(rows, found, strict=True):
                self._compare(group, address, each)
            is_moving = table.move is not None and number in (table.move.source, table.move.target)
            if not is_moving:
                assert count == len(rows), f"2: shard {number} has {count} rows, not {len(rows)}"

    # --- operators ----------------------------------------------------------------------------------------------------

    def _begin(self, task: Task) -> None:
        if len(self._tasks) < 3:
            self._tasks[task] = None
            self._step(task, 1)

    def _step(self, task: Task, count: int) -> None:
        try:
            for _ in range(count):
                self._tasks[task] = next(task)
        except StopIteration:
            del self._tasks[task]

    def _advance(self) -> None:
        """Let an operator go on. Its steps are short during a move, so that most failures happen there."""
        if self._tasks:
            task = self._rng.choice(list(self._tasks))
            for _ in range(self._rng.choice((1, 1, 2, 4, 12) if self._table.move else (1, 4, 30, 30))):
                had_move = self._table.move is not None
                self._step(task, 1)
                if task not in self._tasks or self._tasks[task] is None or (self._table.move and not had_move):
                    break

    def _kill(self) -> None:
        if self._tasks:
            command = self._tasks.pop(self._rng.choice(list(self._tasks)))
            self._log("operator killed during a move" if self._table.move else "operator killed")
            self._late_commands += [command] if command and not command.is_query else []

    def _deliver_late_command(self) -> None:
        if self._late_commands:
            self._log("late command")
            with suppress(BadCall):
                self._send(self._late_commands.pop(self._rng.randrange(len(self._late_commands))))

    def _send(self, command: ShardCommand) -> Any:
        self._log(command.method.strip("_").removeprefix("rayraft_"), command.group)
        group = self._groups[command.group]
        return (group.query if command.is_query else group.command)(command.method, *command.args)

    def _drive(self, plan: Steps[Table]) -> Task:
        yield from drive(plan, self._execute)

    def _execute(self, operation: Operation) -> Generator[ShardCommand, None, Any]:
        if isinstance(operation, ShardCommand):
            yield operation
            return self._send(operation)
        if isinstance(operation, Concurrently):
            results = []
            for command in operation.commands:
                results.append((yield from self._execute(command)))
            return results
        while isinstance(operation, StartShards) and len(self._groups) < operation.groups.stop:
            self._groups.append(Group(self._rng, self._initial_class))
        return None

    def _begin_reshard(self) -> None:
        self._begin(self._reshard(self._draw_shard_count()))

    def _draw_shard_count(self) -> int:
        return self._rng.choice([count for count in range(1, MAX_SHARDS + 1) if count != len(self._table.joined)])

    def _reshard(self, count: int) -> Task:
        self._log("reshard to", count)
        self._reshards_begun += 1
        begun, is_alone = self._reshards_begun, len(self._tasks) <= 1 and not self._late_commands
        versions = {self._program_of(group) for group in self._groups}, self.events["upgraded"]
        try:
            plan = reshard_concurrently(self.initial_count, count, float, first_slots=self._rng.choice((2, 8, 16)))
            yield from self._drive(plan)
        except (BadCall, BadConfiguration) as error:
            self._log("reshard refused", str(error))
            has_rival = not is_alone or begun != self._reshards_begun
            is_mixed = len(versions[0]) > 1 or versions[1] != self.events["upgraded"]
            if not (has_rival or is_mixed or self._stray_count):
                raise AssertionError(f"3: the reshard was refused: {error}") from error
        else:
            self._log("resharded")
            if is_alone and begun == self._reshards_begun:
                assert (self._table.settled, self._table.groups) == (True, count), "4: the reshard is incomplete"

    def _begin_abort(self) -> None:
        if self._table.move is not None:
            self._log("abort")
            self._reshards_begun += 1
            self._begin(self._drive(abort_move(self.initial_count)))

    def _begin_upgrade(self) -> None:
        self._begin(self._upgrade(self._draw_version()))

    def _draw_version(self) -> Program:
        rng, old = self._rng, self._program_of(self._rng.choice(self._groups))
        new = replace(old, revision=(old.revision + 1) % 2)
        if old.origin != MODULE and rng.random() < 0.3:
            new = replace(rng.choice((old, new)), origin=MODULE)
        elif old.kind == "named tuple" and rng.random() < 0.6:
            new = replace(old, has_extra_field=not old.has_extra_field)
        return new

    def _upgrade(self, program: Program) -> Task:
        self._log("upgrade to", program.origin, program.revision, program.has_extra_field)
        client = self._clients(program)
        for number, group in enumerate(list(self._groups)):
            replaces = None
            try:
                replaces, packed = group.dry_run_upgrade(client)
                yield None
                self._programs[packed] = program
                group.upgrade(replaces, packed)
            except UpgradeFailed as error:
                self._log("upgrade refused", number, str(error))
                is_late = replaces not in (None, group.leader.machine.version)
                is_incompatible = program.has_extra_field != self._program_of(group).has_extra_field
                leaves_module = self._program_of(group).origin == MODULE != program.origin
                if not (is_late or is_incompatible or leaves_module or self._table.move):
                    raise AssertionError(f"3: the upgrade was refused: {error}") from error
                break
            self._log("upgraded", number)
            yield None
        self._check()

    def _begin_backup(self) -> None:
        self._begin(self._take_backup())

    def _take_backup(self) -> Task:
        """Copy one shard at a time, under the conditions of `ShardedCluster.backup`."""
        before, backup = self._table, Backup([], {})
        if not before.settled:
            return
        for number, group in enumerate(self._groups[: before.groups]):
            self._log("back up", number)
            backup.shards.append(group.leader.snapshot())
            backup.rows.update(self._rows_of(number))
            yield None
        if self._table.version == before.version:
            self._backup = backup

    def _restore(self) -> None:
        """Replace the object, and end its operators."""
        if (backup := self._backup) is not None:
            self._log("restore")
            self._groups = [Group(self._rng, self._initial_class, shard) for shard in backup.shards]
            self._rows, self._backup, self._tasks, self._late_commands = backup.rows, None, {}, []
            self._check()

    def _draw_group(self, event: str) -> Group:
        number = self._rng.randrange(len(self._groups))
        self._log(event + " during a move" * (self._table.move is not None), number)
        return self._groups[number]

    def _take_snapshot(self) -> None:
        self._draw_group("snapshot").take_snapshot()

    def _restart(self) -> None:
        group = self._draw_group("restart")
        if self._rng.random() < 0.5:
            group.take_snapshot()
        group.restart()

    def _recover(self) -> None:
        """End the operators or let them finish. Then abort what is left, or reshard once more."""
        while self._tasks:
            if self._rng.random() < 0.5:
                self._kill()
            else:
                self._finish(next(iter(self._tasks)))
        while self._late_commands:
            self._deliver_late_command()
        if not self._table.settled:
            is_aborted = self._rng.random() < 0.3
            count = self._rng.choice((self._table.groups, self.initial_count))
            self._log("abort" if is_aborted else "go back" if count != self._table.groups else "resume")
            self._finish(self._drive(abort_move(self.initial_count)) if is_aborted else self._reshard(count))
        assert self._table.move is None, "4: keys are still unavailable"
        self._check()

    def _finish(self, task: Task) -> None:
        self._tasks[task] = None
        self._step(task, MAX_OPERATOR_STEPS)
        assert task not in self._tasks, "4: the operator never finishes"


def _is_stray(address: Address) -> bool:
    return isinstance(address.key, str) and address.key.startswith("stray")
