"""Connected handles share a client, but closing one affects only its own calls."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import rayraft
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle, provider_of
from rayraft.client.process.pool import PooledClientProvider, can_pool
from rayraft.errors import ClientClosed
from rayraft.machine.api.change_feed import Poll
from rayraft.machine.calls import encode_call
from tests.client.support import WAIT_TIMEOUT, Scenario, Store, scenario_in_session
from tests.support import until


def two_handles(s: Scenario) -> list[Any]:
    create = [s.client].pop  # a second client is an error
    return [Handle(PooledClientProvider(s, create, s.client.config), Store()) for _ in range(2)]


async def awaited(result: Any) -> Any:
    return await result


@pytest.mark.parametrize("is_sent", [False, True])
def test_closing_a_handle_fails_only_its_calls_in_a_shared_request(is_sent: bool) -> None:
    with ThreadPoolExecutor(5) as pool, scenario_in_session() as s:
        closed, kept = two_handles(s)
        s.client.backlog.commands.result_bytes["put"] = 0  # as after a reply, so that the calls share a packet
        s.note("ahead")
        request, mine, theirs = s.next(), closed.put.remote("mine", 1), kept.put.remote("theirs", 1)
        failing, succeeding = ([pool.submit(r.result), pool.submit(asyncio.run, awaited(r))] for r in (mine, theirs))
        ready = pool.submit(rayraft.wait_ready, [theirs, mine])
        until(lambda: mine._packet.waiter_count == 4 and mine._packet._subscribers)
        if is_sent:
            request.ok()
            request = s.next()
        closed.close()
        assert all(isinstance(each.exception(WAIT_TIMEOUT), ClientClosed) for each in failing)
        assert ready.result(WAIT_TIMEOUT) == ([mine], [theirs])
        for call in (mine.result, lambda: asyncio.run(awaited(mine)), lambda: closed.put("late", 1)):
            with pytest.raises(ClientClosed):
                call()
        if not is_sent:
            request.ok()
            request = s.next()
        assert request.contents == ["mine"] * is_sent + ["theirs"]
        request.ok()
        assert [each.result(WAIT_TIMEOUT) for each in succeeding] == ["theirs"] * 2
        kept.close()
        assert s.client.closed


def test_handle_that_its_cluster_has_closed_says_why() -> None:
    with scenario_in_session() as s:
        handles = two_handles(s)
        for handle, close in [(each, provider_of(each).closer()) for each in handles]:  # the last closes the client
            close(ClientClosed("it was destroyed"))
            with pytest.raises(ClientClosed, match="it was destroyed"):
                handle.put("late", 1)


def test_closing_a_handle_ends_its_blocking_call_and_its_polls() -> None:
    with ThreadPoolExecutor(1) as pool, scenario_in_session() as s:
        s.endpoints.poll = lambda *_: None  # type: ignore[attr-defined]
        handles, responses = two_handles(s), [list[Any](), list[Any]()]
        for handle, seen in zip(handles, responses, strict=True):
            s.client.poll(Poll("home", 0, "topic", exact=True, state=False), seen.append, provider_of(handle).owner)
        call, request = pool.submit(handles[0].put, "key", 1), s.next()
        handles[0].close()
        assert isinstance(call.exception(WAIT_TIMEOUT), ClientClosed)
        assert [len(seen) for seen in responses] == [1, 0]
        request.ok()
        with pytest.raises(ClientClosed):
            handles[0].put("key", 2)


@pytest.mark.parametrize("is_release", [False, True])
def test_calls_of_a_dropped_handle_survive_closing_the_last_one(is_release: bool) -> None:
    with scenario_in_session() as s:
        dropped, closed = two_handles(s)
        release = encode_call("leave", ("key",), {})
        result = s.client.command_soon(release, WAIT_TIMEOUT) if is_release else dropped.put.remote("key", 1)
        del dropped
        closed.close()
        s.next().ok()
        assert result.result() == "key"
        until(lambda: s.client.closed)


def test_shards_and_handles_with_their_own_limits_are_not_pooled() -> None:
    assert can_pool("kv", ClientConfig())
    assert not can_pool("kv#0", ClientConfig())
    assert not can_pool("kv", ClientConfig(max_open_calls=5))


def test_small_pending_calls_do_not_starve_a_call_above_max_open_bytes() -> None:
    with scenario_in_session(max_open_bytes=10_000) as s:
        busy, pushing = two_handles(s)
        busy.put.remote("small", 1)
        small, large = s.next(), pushing.options(timeout=WAIT_TIMEOUT).put.remote("large", bytes(20_000))
        small.ok()
        s.next().ok()
        assert large.result() == "large"


def test_call_above_max_open_bytes_does_not_block_small_ones() -> None:
    with scenario_in_session(max_open_bytes=10_000) as s:
        other, pushing = two_handles(s)
        pushing.put.remote("large", bytes(20_000))
        large, small = s.next(), other.options(timeout=WAIT_TIMEOUT).put.remote("small", 1)
        large.ok()
        s.next().ok()
        assert small.result() == "small"
