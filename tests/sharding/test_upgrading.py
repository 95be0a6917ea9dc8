"""The upgrade plan on real state machines: interrupted, corrected, concurrent, and racing with a reshard."""

from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadConfiguration, UpgradeFailed
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.commands import ASSIGN_SHARD, FINISH_MOVES
from rayraft.machine.sharding.manifest import decode_manifest
from rayraft.machine.sharding.rollout import for_single_group
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, Table, decode_table, encode_table
from rayraft.sharding.manifest import ensure_manifest
from rayraft.sharding.operations import Plan, ShardCommand
from rayraft.sharding.upgrading import AbortMove, ApplyUpgrade, ReadClasses, TryUpgrade, finish_upgrade, upgrade
from tests.machine.shards import Shards, drive
from tests.machine.support import ask, restored, run, saved
from tests.sharding.upgrade_support import execute_on, new_class, shard_class

STEPS = 12  # the operations in an upgrade of three shards


def bank(unit: int, factor: int = 0, *, accepts_none: bool = False) -> type:
    class Bank:
        def __init__(self) -> None:
            self.balances: dict[str, Any] = {"open": 5}

        @rayraft.command
        def put(self, account: str, value: int | None) -> None:
            self.balances[account] = value

        @rayraft.query
        def euros(self) -> Any:
            return self.balances["open"] / unit

        if factor:

            @classmethod
            def __rayraft_migrate__(cls, old: Any) -> Any:
                new = cls()
                new.balances = {key: each * factor for key, each in old.balances.items() if each or not accepts_none}
                return new

    return Bank


EUROS, CENTS, CORRECTED, MILLS = bank(1), bank(100, 100), bank(100, 100, accepts_none=True), bank(1000, 10)


class Banks:
    def __init__(self, cls: type = EUROS) -> None:
        self.machines = [ObjectMachine(cls) for _ in range(3)]
        self.stuck = set[int]()
        for number, machine in enumerate(self.machines):
            run(machine, ASSIGN_SHARD, number, 3)
        self.run(ensure_manifest(3))

    def _execute(self, operation: Any) -> Generator[Any, None, Any]:
        yield operation
        match operation:
            case ReadClasses():
                return [shard_class(each, number in self.stuck) for number, each in enumerate(self.machines)]
            case AbortMove():
                assert not self.stuck
                return None
            case ShardCommand(number, method, args, is_query):
                assert number not in self.stuck
                return (ask if is_query else run)(self.machines[number], method, *args)
            case ApplyUpgrade(number):
                self.stuck.discard(number)
        return execute_on(self.machines[operation.group], operation)

    def run(self, plan: Plan[Any]) -> None:
        list(drive(plan, self._execute))

    def steps(self, cls: type, addressed: int | None = None) -> Iterator[Any]:
        plan: Plan[Any] = upgrade(new_class(cls), addressed=addressed)
        return drive(plan, self._execute)

    def upgrade(self, cls: type, addressed: int | None = None) -> None:
        list(self.steps(cls, addressed))

    def pause_before(self, number: int, cls: type = CENTS) -> Iterator[Any]:
        steps = self.steps(cls)
        next(each for each in steps if isinstance(each, ApplyUpgrade) and each.group == number)
        return steps

    def fail_on_second_shard(self) -> None:
        steps = self.pause_before(1)
        run(self.machines[1], "put", "closed", None)
        with pytest.raises(UpgradeFailed, match="only some shards run class version 1"):
            list(steps)

    def upgrade_separately(self, cls: type, *numbers: int) -> None:
        for number in numbers:
            run(self.machines[number], UPGRADE_COMMAND, self.machines[number].version, pack_class(cls))

    def swap_table(self, version: int, table: Table) -> Table:
        return decode_table(run(self.machines[0], ROUTING_TABLE, version, encode_table(table)))

    def check(self, version: int) -> None:
        assert [(each.version, ask(each, "euros")) for each in self.machines] == [(version, 5)] * 3
        manifest = decode_manifest(self.machines[0].services.shard.manifest)
        assert (manifest.class_version, manifest.is_upgrading, manifest.upgrade_error) == (version, False, "")


def test_upgrade_of_a_single_group_is_refused_if_a_reshard_has_overtaken_it() -> None:
    shards, packed = Shards(rayraft.KeyValue), for_single_group(pack_class(rayraft.KeyValue), 0, "id")
    assert run(ObjectMachine(rayraft.KeyValue), UPGRADE_COMMAND, 0, packed) == 1
    shards.reshard(2)
    with pytest.raises(UpgradeFailed, match="nothing was changed"):
        run(shards.machines[0], UPGRADE_COMMAND, 0, packed)


def test_rehearsal_tries_each_shard_that_lacks_the_class_and_writes_to_none() -> None:
    def rehearse(cls: type) -> list[int]:
        before = [*map(saved, banks.machines)]
        try:
            steps = [*drive(upgrade(new_class(cls), dry_run=True), banks._execute)]
        finally:
            assert [*map(saved, banks.machines)] == before
        return [step.group for step in steps if isinstance(step, TryUpgrade)]

    banks = Banks()
    assert rehearse(CENTS) == [0, 1, 2]
    banks.pause_before(1)
    assert rehearse(CENTS) == [1, 2]
    with pytest.raises(UpgradeFailed, match="is unfinished"):
        rehearse(MILLS)
    run(banks.machines[2], "put", "closed", None)
    with pytest.raises(UpgradeFailed, match="only some shards run class version 1"):
        rehearse(CENTS)


def test_failed_dry_run_on_the_last_shard_changes_none() -> None:
    banks = Banks()
    run(banks.machines[2], "put", "closed", None)
    with pytest.raises(UpgradeFailed, match="nothing was changed"):
        banks.upgrade(CENTS)
    banks.check(0)


@pytest.mark.parametrize("step", range(1, STEPS + 1))
def test_second_upgrader_overtakes_the_first_at_any_step(step: int) -> None:
    banks = Banks()
    list(islice(first := banks.steps(CENTS), step))
    banks.upgrade(CENTS)
    banks.check(1)
    with suppress(UpgradeFailed):
        list(first)
    banks.check(1)


@pytest.mark.parametrize("step", range(1, STEPS + 1))
def test_interrupted_upgrade_is_finished_after_a_restart(step: int) -> None:
    banks = Banks()
    list(islice(banks.steps(CENTS), step))
    banks.machines = [restored(EUROS, saved(each)) for each in banks.machines]
    version = banks.machines[0].version
    banks.run(finish_upgrade())
    banks.check(version)


def test_migration_that_is_edited_after_an_interruption_does_not_run_twice() -> None:
    banks = Banks()
    banks.pause_before(1)
    with pytest.raises(UpgradeFailed, match="would run on migrated data"):
        banks.upgrade(CORRECTED)
    banks.upgrade(bank(100))
    banks.check(2)


def test_next_upgrade_finishes_the_interrupted_one_first() -> None:
    banks = Banks()
    late = banks.pause_before(1)
    banks.upgrade(MILLS)
    with pytest.raises(UpgradeFailed, match="another client"):
        list(late)
    banks.check(2)


def test_corrected_migration_skips_the_migrated_shards() -> None:
    banks = Banks()
    banks.fail_on_second_shard()
    for _ in range(2):
        banks.upgrade(CORRECTED)
        banks.check(2)


@pytest.mark.parametrize(("cls", "version"), [(CENTS, 1), (CORRECTED, 2)])
def test_refused_upgrade_waits_for_its_author(cls: type, version: int) -> None:
    banks = Banks()
    banks.fail_on_second_shard()
    run(banks.machines[1], "put", "closed", 0)
    with pytest.raises(UpgradeFailed, match="TypeError"):
        banks.run(finish_upgrade())
    banks.upgrade(cls)
    banks.check(version)


def test_late_retry_during_a_correction_migrates_once() -> None:
    banks = Banks()
    banks.fail_on_second_shard()
    run(banks.machines[1], "put", "closed", 0)
    retry, correction = banks.pause_before(1), banks.pause_before(1, CORRECTED)
    list(retry)
    list(correction)
    banks.check(2)


@pytest.mark.parametrize(("cls", "reason"), [(EUROS, "has no __rayraft_migrate__"), (MILLS, "also changes euros")])
def test_another_class_is_not_taken_for_a_correction(cls: type, reason: str) -> None:
    banks = Banks()
    banks.fail_on_second_shard()
    with pytest.raises(UpgradeFailed, match=reason):
        banks.upgrade(cls)


@pytest.mark.parametrize("number", range(3))
def test_shard_restored_from_before_the_upgrade_catches_up(number: int) -> None:
    banks = Banks()
    backup = saved(banks.machines[number])
    banks.upgrade(CENTS)
    banks.machines[number] = restored(EUROS, backup)
    banks.run(finish_upgrade())
    banks.check(1)


def test_shard_that_missed_two_upgrades_is_named_and_can_catch_up() -> None:
    banks = Banks()
    backup = saved(banks.machines[2])
    banks.upgrade(CENTS)
    banks.upgrade(MILLS)
    banks.machines[2] = restored(EUROS, backup)
    for plan in (finish_upgrade(), upgrade(new_class(MILLS))):
        with pytest.raises(UpgradeFailed, match="shard 2: Bank version 0"):
            banks.run(plan)
    banks.upgrade(CENTS, addressed=2)
    banks.upgrade(MILLS, addressed=2)
    banks.check(2)


def test_shards_that_an_earlier_release_left_different_are_migrated_once() -> None:
    banks = Banks()
    banks.upgrade_separately(CENTS, 1)
    with pytest.raises(UpgradeFailed, match="different classes"):
        banks.run(finish_upgrade())
    banks.upgrade(CORRECTED)
    banks.check(2)


def test_same_class_under_different_versions_is_renumbered() -> None:
    banks = Banks()
    banks.upgrade_separately(EUROS, 0, 1)
    banks.upgrade_separately(CENTS, 0, 1, 2)
    banks.run(finish_upgrade())
    banks.check(3)


@pytest.mark.parametrize("number", [0, 2])
def test_repair_of_a_stuck_shard_upgrades_all(number: int) -> None:
    banks = Banks()
    banks.stuck.add(number)
    banks.upgrade(CENTS, addressed=number)
    banks.check(1)


@pytest.mark.parametrize("first", [EUROS, CENTS])
def test_second_repair_of_a_command_follows_the_first(first: type) -> None:
    """A node that crashes after a repair restarts at the old version, and replays both repairs."""
    banks = Banks()
    banks.stuck.add(1)
    repairs = [next(each for each in banks.steps(cls) if isinstance(each, ApplyUpgrade)) for cls in (first, CORRECTED)]
    for repair in repairs:
        run(banks.machines[1], UPGRADE_COMMAND, banks.machines[1].version, repair.packed)
    banks.stuck.clear()
    banks.run(finish_upgrade())
    banks.check(1)


def test_pending_upgrade_blocks_the_routing_table() -> None:
    banks = Banks()
    steps = banks.pause_before(2)
    with pytest.raises(UpgradeFailed, match="being upgraded"):
        banks.swap_table(0, Table.first(3).resized(2))
    list(steps)
    assert banks.swap_table(0, Table.first(3).resized(2)).groups == 2


@pytest.mark.parametrize("adds_shard", [True, False])
def test_reshard_after_the_dry_run_blocks_the_upgrade(adds_shard: bool) -> None:
    banks, fewer = Banks(), Table.first(3).resized(2)
    steps, move = banks.pause_before(0), fewer.next_move(1)
    assert move is not None
    banks.swap_table(0, Table.first(3).resized(4).with_groups([0]) if adds_shard else fewer.begun(move))
    with pytest.raises(UpgradeFailed, match="keys are moving"):
        list(steps)
    banks.check(0)


def test_shard_prepared_before_an_upgrade_cannot_join() -> None:
    banks = Banks()
    table = banks.swap_table(0, Table.first(3).resized(4))
    banks.upgrade(CENTS)
    assert len(banks.swap_table(table.version, table.with_groups([0])).joined) == 3


@pytest.mark.parametrize("count", [1, 3])
def test_reshard_finishes_despite_an_upgrade_after_its_last_move(count: int) -> None:
    shards = Shards(rayraft.KeyValue, 2)
    steps = shards.steps(count)
    next(each for each in steps if each.method == FINISH_MOVES)
    for machine in shards.machines:
        run(machine, UPGRADE_COMMAND, 0, pack_class(rayraft.KeyValue))
    list(steps)
    assert (shards.table.settled, len(shards.table.joined)) == (True, count)


def test_shrink_fails_if_another_reshard_takes_over_after_its_last_move() -> None:
    shards = Shards(rayraft.KeyValue, 2)
    steps = shards.steps(1)
    next(each for each in steps if each.method == FINISH_MOVES)
    shards.reshard(2)
    with pytest.raises(BadConfiguration, match="resharding the object to 2 shards, not 1"):
        list(steps)
