"""A call to all shards runs once, and in order with its caller's other commands, across a reshard."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from rayraft.client.durability import QUORUM
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, DECIDE_MOVE
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.sharding import router
from rayraft.sharding.handle import ShardedHandle
from rayraft.sharding.operations import Concurrently, Pause, ShardCommand, run_plan
from rayraft.sharding.resharding import reshard_concurrently
from tests.client.support import WAIT_TIMEOUT
from tests.sharding.support import Spread, side_by_side, spread
from tests.sharding.test_resharding import PEOPLE
from tests.support import HANG_TIMEOUT, until

pytestmark = pytest.mark.long


def person_in(slots: Any) -> str:
    return next(who for who in map(str, range(1 << 20)) if slot_for_key(who) in slots)


def reshard_until(diary: Spread, count: int, method: str) -> None:
    order = diary.order

    def interrupt(step: ShardCommand) -> Any:
        if step.method == method:
            raise InterruptedError
        return order(step)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(diary, "order", interrupt)
        with pytest.raises(InterruptedError):
            diary.reshard(count)


def hold_command(diary: Spread, kv: Any) -> None:
    """Hold a command for a move that is in the routing table, but that its source has not begun."""
    reshard_until(diary, 3, BEGIN_SENDING)
    who = person_in(kv._router.fetch_table().move.slots)
    kv._router.send(encode_call("note", (who, 0), {}), None, WAIT_TIMEOUT, QUORUM)


def pause_router(kv: Any, patch: pytest.MonkeyPatch) -> threading.Event:
    resumed, apply = threading.Event(), kv._router._apply_table
    patch.setattr(kv._router, "_apply_table", lambda table: resumed.wait() and apply(table))
    return resumed


def test_query_follows_a_command_whose_move_has_not_begun() -> None:
    with spread(0, 2) as diary:
        hold_command(diary, kv := diary.handle())
        until((count := kv.count.remote()).done)
        diary.reshard(3)
        assert count.result() == 1


@pytest.mark.parametrize("method", ["count", "sign"])
@pytest.mark.parametrize("is_held", [False, True], ids=["sent to a removed shard", "held"])
def test_call_follows_a_command_after_its_move(method: str, is_held: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with spread(0, 2) as diary:
        kv, results = diary.handle(), list[Any]()
        if is_held:
            hold_command(diary, kv)
        resumed = pause_router(kv, monkeypatch)
        diary.reshard(3 if is_held else 1)
        if not is_held:
            owners = kv._router.routing.shard_by_slot
            kv.note.remote(person_in({slot for slot, owner in enumerate(owners) if owner == 1}), 0)
        kv._router.fetch_table()

        def resume() -> None:
            until(lambda: kv._router._waiters or (results and results[0].done()))
            resumed.set()

        side_by_side(lambda: results.append(getattr(kv, method).remote()), resume)
        assert results[0].result() == 1


@pytest.fixture
def diary(monkeypatch: pytest.MonkeyPatch) -> Iterator[Spread]:
    monkeypatch.setattr(router, "PROBE_TIMEOUT_SECONDS", WAIT_TIMEOUT)  # the network loses requests
    with spread(0, 2) as diary:
        diary.handle().options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))
        yield diary


def notes(diary: Spread) -> set[tuple[int, ...]]:
    return {*map(tuple, diary.handle().read_all(PEOPLE).values())}


def test_command_of_a_stale_handle_runs_in_order_although_nobody_waits_for_it(diary: Spread) -> None:
    diary.reshard(3)
    (kv := diary.handle()).sign.remote()
    for who in PEOPLE:
        kv.note(who, 1)
    assert notes(diary) == {(0, -1, 1)}


def test_command_of_a_stale_handle_waits_for_an_interrupted_reshard(diary: Spread) -> None:
    reshard_until(diary, 3, DECIDE_MOVE)
    kv = diary.handle().options(timeout_s=HANG_TIMEOUT)
    side_by_side(kv.sign, lambda: until(lambda: kv._router.table.version) and diary.reshard(3))
    assert notes(diary) == {(0, -1)}


def test_command_in_flight_can_complete_after_a_reshard_has_recorded_its_target(diary: Spread, stale: Any) -> None:
    signed: list[int] = []

    def execute(step: Any) -> Any:
        if isinstance(step, Pause) and not signed:
            table = diary.handle()._router.fetch_table()
            assert (step.seconds, table.groups, table.last, table.move) == (7, 1, 0, None)
            signed.append(stale.sign())
        if isinstance(step, Concurrently):
            return [*map(diary.order, step.commands)]
        return diary.order(step) if isinstance(step, ShardCommand) else None

    run_plan(reshard_concurrently(2, 1, float, drain_seconds=7), execute)
    assert (signed, notes(diary)) == ([len(PEOPLE)], {(0, -1)})


@pytest.fixture
def stale(diary: Spread) -> Any:
    """Return a handle whose commands lose the race with a reshard."""
    kv = diary.handle()
    kv._router._next_probe_at = math.inf
    return kv


def test_refused_command_never_runs_after_later_commands(diary: Spread, stale: Any) -> None:
    diary.reshard(3)
    result = stale.sign.remote()
    for who in PEOPLE:
        stale.note(who, 1)

    async def wait() -> Any:
        return await asyncio.gather(result, asyncio.to_thread(result.result), return_exceptions=True)

    assert [(type(error), error.outcome_known) for error in asyncio.run(wait())] == [(CommandTimeout, True)] * 2
    assert notes(diary) == {(0, 1)}


def test_blocking_call_resends_a_refused_command(diary: Spread, stale: Any) -> None:
    diary.reshard(3)
    assert (stale.sign(), notes(diary)) == (len(PEOPLE), {(0, -1)})


def test_refused_query_continues_after_a_short_wait(diary: Spread) -> None:
    reshard_until(diary, 1, DECIDE_MOVE)
    until((count := diary.handle().options(timeout_s=HANG_TIMEOUT).count.remote()).done)
    with pytest.raises(CommandTimeout, match=r" 0\.01 s"):
        count.result(timeout_s=0.01)
    diary.reshard(1)
    assert count.result() == len(PEOPLE)


def test_handle_may_be_pickled_with_a_table_that_lists_more_shards(diary: Spread) -> None:
    table = diary.reshard(3)
    kv: Any = ShardedHandle((), diary.spread, router=diary.spread.router([*map(diary.connect, range(2))], table))
    assert kv.read_all(PEOPLE) == {who: [0] for who in PEOPLE}
