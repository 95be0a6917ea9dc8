"""A lookup that follows pending commands travels among them, and still sees exactly its caller's earlier commands."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle, client_of
from rayraft.client.reads import LINEARIZABLE
from rayraft.client.requests import streaming
from rayraft.errors import ClientClosed
from rayraft.machine.calls import decode_call
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.streamed_queries import MAX_RESULT_SIZE
from tests.client.support import WAIT_TIMEOUT, Call, FlakyGroup, Scripted, Store, access_to
from tests.support import until

LARGE = "x" * (MAX_RESULT_SIZE + 1)


class SteppedStore:
    """A `KeyValue` that serves a request only when the test says so."""

    def __init__(self) -> None:
        self.store = Store()
        self.endpoints = Scripted()
        self.kv = Handle(access_to(Client(self.endpoints, ClientConfig(attempt_timeout=WAIT_TIMEOUT))), self.store)

    def next(self) -> Call:
        return self.endpoints.calls.get(timeout=WAIT_TIMEOUT)

    def serve(self, *results: rayraft.Result) -> list[Any]:
        """Serve requests until these calls have completed, and return their results."""

        def step() -> bool:
            while not self.endpoints.calls.empty():
                self.store.serve(self.next())
            return all(result.done() for result in results)

        until(step)
        return [result.result() for result in results]

    def kinds_since(self, start: int) -> list[str]:
        return [call.kind for call in self.endpoints.seen[start:]]


@contextmanager
def connected_store() -> Iterator[SteppedStore]:
    s = SteppedStore()
    with s.kv as kv:
        assert s.serve(kv.put.remote("a", 0), kv.get.remote("a")) == [None, 0]
        yield s


def alternate(kv: Handle, values: list[Any]) -> list[rayraft.Result]:
    return [result for value in values for result in (kv.put.remote("a", value), kv.get.remote("a"))]


def test_alternating_calls_share_requests() -> None:
    with connected_store() as s:
        start = len(s.endpoints.seen)
        values = [1, "b", [2], {"c": 3}, (4, 5), None] * 10
        assert s.serve(*alternate(s.kv, values))[1::2] == values
        assert set(s.kinds_since(start)) == {"submit"}
        assert len(s.kinds_since(start)) <= 2


def test_tasks_share_requests() -> None:
    async def send(method: Any, *args: Any) -> rayraft.Result:
        return method.remote("a", *args)

    async def main() -> list[rayraft.Result]:
        return await asyncio.gather(*(task for n in range(5) for task in (send(s.kv.put, n), send(s.kv.get))))

    with connected_store() as s:
        start = len(s.endpoints.seen)
        assert s.serve(*asyncio.run(main()))[1::2] == [*range(5)]
        assert set(s.kinds_since(start)) == {"submit"}


def test_query_without_pending_commands_stays_out_of_the_log() -> None:
    with connected_store() as s:
        s.serve(*alternate(s.kv, [1, 2]))
        start = len(s.endpoints.seen)
        assert s.serve(s.kv.get.remote("a"), s.kv.contains.remote("b")) == [2, False]
        assert set(s.kinds_since(start)) == {"query"}


@pytest.mark.parametrize("values", [[LARGE], [1, LARGE], [LARGE, 1], [1, LARGE, 2, LARGE + "y", 3]], ids=len)
def test_declined_query_keeps_its_place(values: list[Any]) -> None:
    with connected_store() as s:
        results = [*alternate(s.kv, values), s.kv.increment.remote("n"), s.kv.put.remote("a", "last")]
        assert s.serve(*results) == [result for value in values for result in (None, value)] + [1, None]
        client_of(s.kv).check_invariants()


def test_command_after_the_reply_waits_for_the_declined_query() -> None:
    with connected_store() as s:
        _, large = alternate(s.kv, [LARGE])
        while (call := s.next()).kind == "submit":
            s.store.serve(call)
        later = s.kv.put.remote("a", "later")
        client_of(s.kv)._run_due_work()
        assert s.endpoints.calls.empty()
        assert large._packet in client_of(s.kv).pending_commands()  # an exiting process waits for it
        s.store.serve(call)
        assert s.serve(large, later) == [LARGE, None]


def test_closing_fails_the_rest_of_a_declined_request() -> None:
    with connected_store() as s:
        *_, last = alternate(s.kv, [LARGE, 1])
        while (call := s.next()).kind == "submit":
            s.store.serve(call)
        client_of(s.kv).close()
        with pytest.raises(ClientClosed):
            last.result()


def test_drained_queries_are_ordinary_ones_in_their_places() -> None:
    with connected_store() as s:
        client = client_of(s.kv)
        client.sender.halted = True
        alternate(s.kv, [1, 2])
        drained = [(reads, decode_call(call)[:2]) for reads, packet in client.drain() for call in packet.calls]
        get = (LINEARIZABLE, ("get", ("a",)))
        assert drained == [(None, ("put", ("a", 1))), get, (None, ("put", ("a", 2))), get]


class Subclass(KeyValue):
    """A user's class, to which a store may be upgraded after a client has connected."""


@pytest.mark.long
@pytest.mark.parametrize("cls", [KeyValue, DiskKeyValue, Subclass])
@pytest.mark.parametrize("seed", range(3))
def test_order_survives_retries_and_new_leaders(cls: type, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming.QueryStreaming, "is_on", lambda *_: True)
    group = FlakyGroup(seed, machine=cls)
    client = Client(group, ClientConfig(backoff=0.001, max_backoff=0.002, packet_calls=7))
    with Handle(access_to(client), Store()) as kv:
        values = [f"{number}{LARGE if number % 9 == 4 else ''}" for number in range(40)]
        sent = [(*alternate(kv, [value]), kv.increment.remote("n"), kv.get.remote("n")) for value in values]
        assert [rayraft.get([*calls]) for calls in sent] == [[None, value, n, n] for n, value in enumerate(values, 1)]
        client.check_invariants()
    group.end()
