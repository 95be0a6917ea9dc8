"""Limits in bytes: on the results of pipelined commands, and on a call before it is copied."""

import time
import tracemalloc
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle
from rayraft.client.requests import ordering, sender
from rayraft.client.results import unlogged
from rayraft.machine.calls import encode_call, encode_results
from rayraft.machine.sessions import DROPPED_REPLY
from rayraft.machine.wire.requests import CLOSE_SESSION, Status, reply
from rayraft.util.buffers import LARGE_BYTES
from tests.client.support import SESSION, WAIT_TIMEOUT, Scenario, Store, access_to, scenario_in_session

LARGE = bytes(32 << 10)
SMALL_LIMITS = {"packet_bytes": 1_000, "request_bytes": 3_000, "max_open_bytes": 200_000}


def pipeline(s: Scenario, methods: list[str]) -> list[list[str]]:
    """Send commands without waiting, answer them, and return the methods of each request."""
    made = [s.client.send(encode_call(name, (name,), {}), WAIT_TIMEOUT, None, None, name) for name in methods]
    requests: list[list[str]] = []
    while sum(map(len, requests)) < len(methods):
        request = s.next()
        requests.append(request.contents)
        request.done(reply(Status.OK, encode_results([LARGE if name == "large" else 0 for name in request.contents])))
    assert rayraft.get(made) == [LARGE if name == "large" else 0 for name in methods]
    return requests


@pytest.mark.parametrize("between", [[], ["small"] * 5])
def test_requests_carry_few_large_results_from_the_first_call_on(between: list[str]) -> None:
    with scenario_in_session(**SMALL_LIMITS) as s:
        for _ in range(2):
            pipeline(s, ["small"] * 100)
            assert max(request.count("large") for request in pipeline(s, ["large", *between] * 20)) <= 2


def test_small_results_share_requests_after_the_first_reply() -> None:
    with scenario_in_session() as s:
        pipeline(s, ["small"])
        pipeline(s, ["large"])
        assert len(pipeline(s, ["small"] * 500)) <= 2


def test_expected_results_in_flight_stay_within_the_limit() -> None:
    with scenario_in_session(**{**SMALL_LIMITS, "max_open_bytes": 5 * len(LARGE) // 2}) as s:
        pipeline(s, ["large"])
        for _ in range(50):
            unlogged(s.client.send(encode_call("large", (0,), {}), 1, None, None, "large"))
        assert len(s.client.backlog.commands.in_flight()) == 2


def test_method_without_a_reply_yet_has_one_call_in_flight() -> None:
    with scenario_in_session() as s:
        for _ in range(50):
            unlogged(s.client.send(encode_call("new", (0,), {}), 1, None, None, "new"))
        assert [len(packet.calls) for packet in s.client.backlog.commands.in_flight()] == [1]


def receive_large_reply(s: Scenario) -> None:
    made = s.note("large")
    s.next().done(reply(Status.OK, encode_results([bytes(LARGE_BYTES)])))
    assert len(made.result()) == LARGE_BYTES


def test_idle_client_ends_its_session_after_a_large_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "RELEASE_AFTER_SECONDS", 0.01)
    with scenario_in_session() as s:
        receive_large_reply(s)
        assert s.next().header == (SESSION, CLOSE_SESSION, 0)
        made = s.note("next")
        s.open_session(SESSION + 1)
        request = s.next()
        assert request.header == (SESSION + 1, 1, 0)
        request.ok()
        assert made.result() == "next"


@pytest.mark.parametrize("waiters", [[], ["a waiting call"]])
def test_session_in_use_outlasts_a_large_reply(waiters: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "RELEASE_AFTER_SECONDS", WAIT_TIMEOUT)
    with scenario_in_session() as s:
        receive_large_reply(s)
        if not waiters:
            unlogged(s.note("in flight"))
        later = time.monotonic() + WAIT_TIMEOUT
        with s.client.lock:
            assert s.client.sender.release_replies(later, lambda: waiters) == later + WAIT_TIMEOUT
        assert s.client.session.id == SESSION


def test_dropped_reply_fails_only_its_own_request_and_says_why() -> None:
    with scenario_in_session(window=2) as s:
        lost, kept = s.note("lost"), s.note("kept")
        s.next().done(DROPPED_REPLY)
        with pytest.raises(rayraft.SessionExpired, match="was applied, but its result is lost"):
            lost.result()
        s.next().ok()
        assert kept.result() == "kept"
        assert s.client.session.id == SESSION


def test_query_follows_all_of_many_commands_that_have_a_packet_each() -> None:
    with scenario_in_session() as s:
        made = [s.client.send(encode_call("new", (0,), {}), WAIT_TIMEOUT, None, None, "new") for _ in range(100)]
        packets = {unlogged(each)._packet for each in made}
        assert len(packets) > ordering.MAX_COPIED_PACKETS
        assert {*ordering.earlier_commands(s.client.query_order.scope)} == packets


OVERSIZED: dict[str, Callable[[Any, bytes], object]] = {
    "bytes": lambda kv, data: kv.put("key", data),
    "list": lambda kv, data: kv.put.remote("key", [data[:1_000_000]] * 8),
    "dict": lambda kv, data: kv.put_many({"key": data}),
    "beside a sealed value": lambda kv, data: kv.put_many({"key": data, "other": (1,)}),
    "keyword": lambda kv, data: kv.put("key", data, ttl=1),
    "object": lambda kv, data: kv.put("key", SimpleNamespace(data=data)),
    "unsealed object": lambda kv, data: kv.increment("key", (data,)),
    "envelopes": lambda kv, data: kv.options(idempotency_key=1, fence="lock:1").put("key", data),
    "batch": lambda kv, data: kv.batch().__enter__().put("key", data),
}


@pytest.mark.parametrize("form", OVERSIZED)
def test_oversized_call_is_refused_before_it_is_copied(form: str) -> None:
    store, data = Store(), bytes(8 << 20)
    with Handle(access_to(Client(store.endpoints, ClientConfig(max_call_bytes=2 << 20))), store) as kv:
        tracemalloc.start()
        try:
            with pytest.raises(rayraft.BadCall, match=r"^the arguments .* above the limit"):
                OVERSIZED[form](kv, data)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < len(data) // 2
    assert not store.entries
