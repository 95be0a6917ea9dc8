"""Execute the real plans for starts, restores, upgrades and reshards without Ray, as `rayraft.ray.sharding` does."""

import random
from collections.abc import Generator, Sequence
from functools import lru_cache, partial
from typing import Any

from rayraft.archive.start_decision import MemberDisk, Refusal, StartAction, StartFacts, decide_start
from rayraft.errors import LostDisk, NoSuchGroup, RayraftError, UpgradeFailed
from rayraft.machine.sharding.rollout import for_single_group
from rayraft.machine.sharding.routing_table import Table
from rayraft.sharding import resharding, startup, upgrading
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.operations import Concurrently, Pause, ShardCommand, StartShards
from rayraft.sharding.startup import AssignLeaders, OpenedShard, OpenShards, ReconcileClass, Reshard, StartRequest
from rayraft.sharding.upgrading import AbortMove, ApplyUpgrade, NewClass, ReadClasses, ShardClass, TryUpgrade
from tests.machine.shards import drive
from tests.model.groups import Group, Snapshot
from tests.model.programs import Client
from tests.sharding.upgrade_support import class_code

type Task = Generator[Any, None, Any]  # an operator, who pauses before each operation and yields it
_class_code = lru_cache(32)(class_code)


class Deployment:
    """One data directory, and the shards that run on it."""

    def __init__(self, rng: random.Random, initial_class: bytes, *, is_root: bool) -> None:
        self._rng, self._initial_class = rng, initial_class
        self.layout = ShardLayout("shop", is_root)
        self.disks: dict[int, Group] = {}
        self.running: set[int] = set()
        self._is_seeded = False

    @property
    def initial_shards(self) -> int:
        return self.disks[0].leader.shard.initial_shard_count or 1

    @property
    def table(self) -> Table:
        return resharding.decode_stored_table(self.disks[0].leader.shard.table, self.initial_shards)

    @property
    def is_single_group(self) -> bool:
        return self.layout.is_root and len(self.table.joined) == 1

    def shard(self, number: int) -> Group:
        if number not in self.running:
            raise NoSuchGroup(f"shard {number} is not running")
        return self.disks[number]

    def _class_of(self, number: int) -> ShardClass:
        machine = self.shard(number).leader.machine
        return ShardClass(machine.version, machine.instance.last_upgrade.packed, _class_code(machine.cls))

    def _new_id(self) -> str:
        return self._rng.randbytes(8).hex()

    # --- what a user calls --------------------------------------------------------------------------------------------

    def start(self, shards: int | None, client: Client | None = None, backup: Sequence[Snapshot] = ()) -> Task:
        """Start or restore the object. Without a ``client``, it keeps its stored class."""
        request = StartRequest(self.layout, shards, "backup" if backup else "", len(backup), self._new_id)
        try:
            yield from drive(startup.start_shards(request), partial(self._execute_start, client, backup))
        except RayraftError:
            self.running.clear()
            raise

    def upgrade(self, client: Client) -> Task:
        """Upgrade to the client's class if any shard runs another."""
        shards = [self._class_of(number) for number in range(len(self.table.joined))]
        new = NewClass(
            client.pack_class(self.shard(0).leader.machine.upgrades.stored_classes()), _class_code(client.cls)
        )
        if all(new.code.matches(each.code) for each in shards):
            yield from self.finish_upgrade()
        elif self.is_single_group:
            version, packed = shards[0].version, (yield from self._execute(TryUpgrade(0, new.packed)))
            yield from self._execute(ApplyUpgrade(0, version, for_single_group(packed, version, self._new_id())))
        else:
            yield from drive(upgrading.upgrade(new, self._new_id), partial(self._execute_upgrade, len(shards)))

    def finish_upgrade(self) -> Task:
        yield from drive(upgrading.finish_upgrade(self._new_id), partial(self._execute_upgrade, len(self.table.joined)))

    def reshard(self, count: int) -> Task:
        yield from self.finish_upgrade()
        slots = self._rng.choice((4, 16, 16))
        plan = resharding.reshard_concurrently(
            self.initial_shards, count, float, first_slots=slots, new_id=self._new_id
        )
        yield from drive(plan, self._execute)

    def abort_move(self) -> Task:
        if self.table.move is not None:
            yield from drive(resharding.abort_move(self.initial_shards), self._execute)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _execute_start(self, client: Client | None, backup: Sequence[Snapshot], operation: Any) -> Task:
        match operation:
            case OpenShards(numbers, is_listed):
                opened = []
                for number in numbers:
                    yield OpenShards(range(number, number + 1), is_listed)
                    opened.append(self._open(number, is_listed, backup[number] if backup else None))
                return opened
            case ReconcileClass():
                try:
                    yield from self.finish_upgrade() if client is None else self.upgrade(client)
                except UpgradeFailed:
                    if client is not None:
                        raise
                return False
            case Reshard(count):
                return (yield from self.reshard(count))
        return (yield from self._execute(operation))

    def _execute_upgrade(self, count: int, operation: Any) -> Task:
        """The operator has looked up ``count`` shards, and does not learn of others."""
        if isinstance(operation, AbortMove):
            return (yield from self.abort_move())
        if not isinstance(operation, ReadClasses):
            return (yield from self._execute(operation))
        classes = {}
        for number in self._rng.sample(range(count), count):
            yield operation
            classes[number] = self._class_of(number)
        return [classes[number] for number in range(count)]

    def _execute(self, operation: Any) -> Task:
        if not isinstance(operation, Concurrently):
            yield operation
            return self.apply(operation)
        results, count = {}, len(operation.commands)
        for index in self._rng.sample(range(count), count):
            results[index] = yield from self._execute(operation.commands[index])
        return [results[index] for index in range(count)]

    def apply(self, operation: Any) -> Any:
        match operation:
            case ShardCommand(number, method, args, is_query):
                return (self.shard(number).query if is_query else self.shard(number).command)(method, *args)
            case TryUpgrade(number, packed):
                return self.shard(number).try_upgrade(packed)
            case ApplyUpgrade(number, replaces, packed):
                return self.shard(number).upgrade(replaces, packed)
            case StartShards(numbers):
                return [self._open(number, False, None) for number in numbers]
            case AssignLeaders() | Pause():
                return None
        raise TypeError(f"the model cannot execute {operation!r}")

    def _open(self, number: int, is_listed: bool, seed: Snapshot | None) -> OpenedShard:
        if number in self.running:
            return OpenedShard(is_seeded=self._is_seeded)
        facts = StartFacts(
            disks=[MemberDisk(1, "id")] if number in self.disks else [],
            has_existed=number == 0 and bool(self.disks),
            is_listed=is_listed,
            is_import=seed is not None,
        )
        if isinstance(decision := decide_start(facts), Refusal):
            raise LostDisk(f"shard {number}: {decision.name}")
        if decision is StartAction.BOOTSTRAP:
            self.disks[number] = Group(self._rng, self._initial_class, seed)
        else:
            self.disks[number].resume()
        self.running.add(number)
        self._is_seeded |= seed is not None
        return OpenedShard(decision is StartAction.BOOTSTRAP and seed is None, self._is_seeded)
