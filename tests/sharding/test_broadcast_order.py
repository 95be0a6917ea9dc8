"""A call to all shards never overtakes its caller's commands while the router resends them."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from rayraft.client.durability import QUORUM
from rayraft.machine.calls import encode_call
from rayraft.machine.routes import slot_for_key
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING
from rayraft.sharding.operations import ShardCommand
from tests.client.support import WAIT_TIMEOUT
from tests.sharding.support import Spread, side_by_side, spread
from tests.support import until

pytestmark = pytest.mark.long


def person_in(slots: Any) -> str:
    return next(who for who in map(str, range(1 << 20)) if slot_for_key(who) in slots)


def hold_command(diary: Spread, kv: Any) -> None:
    """Hold a command for a move that is in the routing table, but that its source has not begun."""
    order = diary.order

    def interrupt(step: ShardCommand) -> Any:
        if step.method == BEGIN_SENDING:
            raise InterruptedError
        return order(step)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(diary, "order", interrupt)
        with pytest.raises(InterruptedError):
            diary.reshard(3)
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
