"""Timers on disk behave like timers in memory, and add nothing to snapshots."""

import io
import random
from typing import Any

import pytest

import rayraft
from rayraft import DiskKeyValue, KeyValue
from rayraft.errors import DiskFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.timers import Timer
from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.disk import rows, timer_table
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from tests.machine.disk.support import FlakyEngine, on_engine, restarted
from tests.machine.support import ask, run, saved
from tests.replica.support import Caller, Group

PROCESSES = ["m/1/a", "m/2/b"]


class Failing:
    @rayraft.command(atomic=True)
    def put_and_fail(self: Any, key: str) -> None:
        self.put(key, "undone", ttl=0, owned="m/3/c")
        raise ValueError("planted")

    @rayraft.command
    def cancel(self, number: Any) -> bool:
        return rayraft.cancel(number)


class InMemory(Failing, KeyValue):
    pass


class OnDisk(Failing, DiskKeyValue):
    pass


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "FLUSH_BYTES", 2_000)
    monkeypatch.setattr(timer_table, "PAGE_ROWS", 2)
    monkeypatch.setattr("rayraft.machine.api.timers.MAX_TIMER_CALLS_PER_ENTRY", 4)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)


def fire(machine: ObjectMachine, numbers: list[int]) -> list[int]:
    machine.apply(pack_calls([*map(machine.timer_calls.encode, numbers)]))
    return numbers


def step(machine: ObjectMachine, seed: float) -> Any:
    choose, timers = random.Random(seed), machine.services.timers
    key, action = str(choose.randrange(30)), choose.randrange(12)
    if action == 0:
        return fire(machine, timers.due_timer_ids(APPLY_CONTEXT.time or 0))
    if action == 1:
        return fire(machine, timers.timer_ids_for_exited_processes([choose.choice(PROCESSES)]))
    if action == 2:
        with pytest.raises(ValueError, match="planted"):
            run(machine, "put_and_fail", key)
        return None
    if action == 3:
        return run(machine, "delete", key), run(machine, "cancel", choose.choice([None, -1, 1 << 70, int(key)]))
    ttl, owned = choose.choice([None, 0, 1, 5, 20, 60]), choose.choice([False, False, *PROCESSES])
    return run(machine, "put", key, seed, ttl=ttl, owned=owned)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_timers_on_disk_match_timers_in_memory(seed: int) -> None:
    choose = random.Random(seed)
    model, steady, restarting = ObjectMachine(InMemory), ObjectMachine(OnDisk), on_engine(OnDisk, engine=FlakyEngine())
    for turn in range(150):
        APPLY_CONTEXT.time, action = turn * 100, choose.random()
        expected, timers = step(model, action), model.services.timers
        for machine in (steady, restarting):
            assert step(machine, action) == expected
            found = machine.services.timers
            assert (dict(found.pending_calls), found.next_due_time) == (timers.pending_calls, timers.next_due_time)
            assert found.scheduled_methods() == timers.scheduled_methods()
            assert set(found.awaited_processes) == set(timers.awaited_processes)
            assert ask(machine, "scan") == ask(model, "scan")
            found.check()
        assert steady.digest() == restarting.digest()
        if choose.random() < 0.1:
            restarting = restarted(restarting, OnDisk)
    assert restarting.services.timers.is_on_disk


def with_ttls(cls: type, count: int) -> ObjectMachine:
    machine = on_engine(cls)
    machine.apply(pack_calls([encode_call("put", (str(key), key), {"ttl": 1 + key}) for key in range(count)]))
    machine.rows.flush()
    return machine


def test_snapshot_digest_and_rollback_costs_do_not_grow_with_the_timer_count() -> None:
    machine = with_ttls(OnDisk, 300)
    engine = machine.rows.engine
    assert isinstance(engine, FlakyEngine)
    machine.services.feed.events.clear()  # it has its own limit
    engine.operations_left = 30
    assert len(saved(machine)) < 1_000
    before = machine.digest()
    with pytest.raises(ValueError, match="planted"):
        run(machine, "put_and_fail", "7")
    assert machine.digest() == before
    assert machine.services.timers.calls_with_pickles() == []
    assert engine.operations_left >= 0


def test_state_digest_differs_if_timers_have_different_due_times() -> None:
    one, other = on_engine(DiskKeyValue), on_engine(DiskKeyValue)
    run(one, "put", "key", 1, ttl=1)
    run(other, "put", "key", 1, ttl=2)
    assert one.digest() != other.digest()


def test_disk_timer_store_can_list_just_the_timers_that_have_pickled_arguments() -> None:
    timers = with_ttls(DiskKeyValue, 3).services.timers
    timers.add(later := Timer(1, "method", encode_call("method", (Failing(),), {})))
    assert timers.calls_with_pickles() == [later]


@pytest.mark.parametrize("by_upgrade", [True, False], ids=["upgrade", "restore"])
def test_timers_move_to_disk_on_the_first_write_after_a_key_value_store_converts_to_disk(by_upgrade: bool) -> None:
    machine = with_ttls(KeyValue, 20)
    pending = dict(machine.services.timers.pending_calls)
    if by_upgrade:
        run(machine, UPGRADE_COMMAND, 0, pack_class(DiskKeyValue))
    else:
        snapshot, machine = saved(machine), on_engine(DiskKeyValue)
        machine.restore(io.BytesIO(snapshot))
    run(machine, "put", "0", "kept")
    del pending[1]
    machine = restarted(machine, DiskKeyValue)
    assert machine.services.timers.is_on_disk
    assert dict(machine.services.timers.pending_calls) == pending
    fire(machine, machine.services.timers.due_timer_ids(3_000))
    assert list(ask(machine, "get_many", ["0", "1", "2", "3"])) == ["0", "3"]


@pytest.mark.parametrize("method", ["scan", "get"])
def test_a_leader_that_cannot_read_a_timer_stops_and_proposes_nothing(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = Group(DiskKeyValue, voters=(1,))
    leader = group.elect()
    Caller(group, leader).run(leader, "follow")
    store, timers = leader.machine.services.rows, leader.machine.services.timers
    store.engine = FlakyEngine(busy_chance=0)
    timers.add(Timer(0, "_end", encode_call("_end", ("key",), {})))
    store.flush()

    def fail(*args: Any) -> None:
        raise DiskFailed("planted")

    monkeypatch.setattr(store.engine, method, fail)
    last = leader.raft.log.last
    with pytest.raises(DiskFailed, match="planted"):
        group.until(lambda: not timers.pending_calls)
    assert leader.raft.log.last == last
