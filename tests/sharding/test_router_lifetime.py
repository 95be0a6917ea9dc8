"""The router thread stops when nobody can use its work, and not before."""

import gc
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from rayraft.client.handle import client_of
from rayraft.errors import ClientClosed, CommandTimeout, NoQuorum
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import Table
from rayraft.sharding.router import Router
from tests.sharding.support import Spread, spread
from tests.support import HANG_TIMEOUT, until


class FirstShard:
    """Decides what routers get when they ask for the table, and counts their requests."""

    def __init__(self, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.fault: str | None = fault
        self.requests = 0
        fetch = Router.fetch_table

        def fetch_table(router: Router, *args: Any) -> Table:
            self.requests += 1
            if self.fault is None:
                return fetch(router, *args)
            if self.fault == "unreachable":
                raise NoQuorum("the first shard has no leader")
            resized = Table.first(1).resized(2).with_groups([0])
            return resized.begun(resized.next_move(1 << 20))

        monkeypatch.setattr(Router, "fetch_table", fetch_table)

    def wait_for_more_requests(self) -> None:
        before = self.requests
        until(lambda: self.requests >= before + 3, "the router to ask again")


@pytest.fixture
def diary() -> Iterator[Spread]:
    """An object whose second shard is new to its handles."""
    with spread(1, 1) as made:
        made.reshard(2)
        yield made


@pytest.fixture(params=["unreachable", "unfinished move"])
def first_shard(request: pytest.FixtureRequest, diary: Spread, monkeypatch: pytest.MonkeyPatch) -> FirstShard:
    return FirstShard(request.param, monkeypatch)


def moved_key(diary: Spread) -> str:
    return next(key for key in map(str, range(100)) if diary.shard(1).owned_slots[slot_for_key(key)])


def router_thread(handle: Any) -> threading.Thread:
    return until(lambda: handle._router._thread, "the router to start")


def assert_stops(thread: threading.Thread) -> None:
    thread.join(HANG_TIMEOUT)
    assert not thread.is_alive()


def test_router_stops_when_its_handle_is_closed(diary: Spread, first_shard: FirstShard) -> None:
    handle = diary.handle()
    pending = handle.note.remote(moved_key(diary), 0)
    thread = router_thread(handle)
    first_shard.wait_for_more_requests()
    handle.close()
    assert_stops(thread)
    with pytest.raises(ClientClosed):
        pending.result()


def test_router_of_a_dropped_handle_stops_when_its_calls_have_expired(diary: Spread, first_shard: FirstShard) -> None:
    handle = diary.handle().options(timeout=0.05)
    pending = handle.note.remote(moved_key(diary), 0)
    thread = router_thread(handle)
    del handle
    gc.collect()
    assert_stops(thread)
    until(pending.done, "the call to fail")  # the shard's client may close first, on its own thread
    with pytest.raises((ClientClosed, CommandTimeout)):  # the latter if it expired before the router took it
        pending.result()


def test_router_of_a_dropped_handle_delivers_calls_before_their_deadline(
    diary: Spread, first_shard: FirstShard
) -> None:
    handle, key = diary.handle().options(timeout=HANG_TIMEOUT), moved_key(diary)
    handle.note.remote(key, 0)
    thread = router_thread(handle)
    del handle
    gc.collect()
    first_shard.wait_for_more_requests()
    first_shard.fault = None
    assert_stops(thread)
    until(lambda: diary.held(1).notes == {key: [0]}, "the note")


def test_router_does_not_retry_for_a_client_that_was_closed(diary: Spread, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's shutdown closes clients, but not their handles."""
    first_shard, handle = FirstShard("unreachable", monkeypatch), diary.handle()
    pending = handle.note.remote(moved_key(diary), 0)
    thread = router_thread(handle)
    first_shard.wait_for_more_requests()
    client_of(handle._router.routing.handles[0]).close()
    assert_stops(thread)
    with pytest.raises(ClientClosed):
        pending.result()
