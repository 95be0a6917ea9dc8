"""A user who writes what is right for Ray, for futures or for a plain object is told what to write instead."""

import asyncio
import copy
import gc
import pickle
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from typing import Any

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import ClientProvider, Handle
from rayraft.errors import BadCall, BadConfiguration
from tests.client.support import Scripted, Store, access_to


@pytest.fixture
def handle() -> Iterator[Handle]:
    store = Store()
    made = Handle(access_to(Client(store.endpoints)), store)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        (lambda result: result.get(), r"has no attribute 'get': use result\.result\(timeout=\.\.\.\)"),
        (lambda result: result.exception(), r"has no attribute 'exception': use result\.result\("),
        (lambda result: result(timeout=5), r"result\.result\(timeout=\.\.\.\)"),
        (lambda result: result.result(5, timeout_s=5), "two names for the same option"),
        (lambda result: futures.wait([result]), r"rayraft\.get\(results\)"),
        (lambda result: list(futures.as_completed([result])), r"rayraft\.get\(results\)"),
        (lambda result: asyncio.run(asyncio.wait([result])), r"await asyncio\.gather\(\*results\)"),
        (pickle.dumps, "pass on the value instead"),
    ],
)
def test_using_a_result_like_a_future_raises_an_error_that_shows_the_correct_usage(
    handle: Handle, wrong: Callable[[Any], Any], says: str
) -> None:
    with pytest.raises((AttributeError, TypeError), match=says):
        wrong(handle.put.remote("k", 1))


def test_result_repr_shows_its_state_and_how_to_get_the_value(handle: Handle) -> None:
    """Ray's error shows the class of an object given to `ray.get`, and the value of one in a list."""
    result = handle.put.remote("k", 1)
    assert "result.result(timeout=...)" in f"{type(result)}"
    result.result()
    assert "<rayraft Result, answered: use result.result(timeout=...)" in f"{result}"
    waiting = Client(Scripted())
    assert "not answered yet" in repr(waiting.command(b"x", 1.0))
    waiting.close()


def test_awaiting_a_blocking_call_raises_before_the_command_is_sent(handle: Handle) -> None:
    """The error comes before the call is sent. Otherwise a user who tries again would run the command twice."""

    async def awaits(*arguments: Any) -> None:
        await handle.increment("n")

    async def awaits_what_it_unpacks(*arguments: Any) -> None:
        await handle.increment(*arguments)

    for wrong in (awaits, awaits_what_it_unpacks):
        with pytest.raises(BadCall, match=r"write `await handle\.increment\.remote\(\.\.\.\)`"):
            asyncio.run(wrong("n"))
    assert handle.get("n") is None


def test_blocking_and_awaited_calls_both_work_inside_a_coroutine(handle: Handle) -> None:
    """The cells of a notebook, too, run in an event loop."""

    async def mixed() -> tuple[Any, ...]:
        first = handle.increment("n")
        second = await handle.increment.remote("n")
        return first, second, handle.get("n")

    assert asyncio.run(mixed()) == (1, 2, 2)


@pytest.mark.parametrize(
    "wrong",
    [
        list,
        lambda handle: handle["k"],
        lambda handle: "k" in handle,
        lambda handle: [*handle],
        lambda handle: {**handle},
    ],
)
def test_indexing_or_iterating_a_handle_raises_with_a_hint(handle: Handle, wrong: Callable[[Any], Any]) -> None:
    with pytest.raises(TypeError, match=r"neither indexed nor iterated: call a query .*get, .*scan|not a mapping"):
        wrong(handle)


def test_setting_an_attribute_on_a_handle_raises_with_a_hint(handle: Handle) -> None:
    with pytest.raises(AttributeError, match=r"write a command that sets self\.balance"):
        handle.balance = 3


def test_handle_method_can_be_monkeypatched(handle: Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(handle, "get", lambda key: "another")
        assert handle.get("k") == "another"
    assert handle.get("k") is None


def test_calling_options_on_a_method_raises_with_a_hint_to_call_it_on_the_handle(handle: Handle) -> None:
    assert f"{handle.get}" == "<rayraft method get: call get(...) or get.remote(...)>"
    with pytest.raises(AttributeError, match=r"handle\.options\(timeout=\.\.\.\)\.get\(\.\.\.\)"):
        handle.get.options(timeout=3)
    assert copy.copy(handle.get)("k") is None


def test_oversized_call_error_suggests_a_sufficient_max_call_bytes() -> None:
    client = Client(Scripted(), ClientConfig(max_call_bytes=16 << 20))
    large = Handle(ClientProvider(lambda _: (client, client.hold()), client.config), Store())
    with pytest.raises(BadCall, match=r"take 17825\d+ bytes.*ClientConfig\(max_call_bytes=33554432\)"):
        large.put("k", bytes(17 << 20))
    client.close()


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"read": 5}, "read must be one of 'linearizable', .*, not 5"),
        ({"read": "stale"}, "needs max_staleness_s"),
        ({"read": "lease", "max_staleness_s": 1}, "only for read='stale', not for read='lease'"),
        ({"max_staleness_s": "1"}, "a number of seconds or a timedelta, not '1'"),
    ],
)
def test_invalid_read_option_error_explains_the_valid_values(handle: Handle, wrong: dict[str, Any], says: str) -> None:
    with pytest.raises(BadConfiguration, match=says):
        handle.options(**wrong)


@pytest.mark.parametrize("wrong", ["32 MB", -1, None, float("nan")])
def test_negative_or_non_numeric_setting_raises_an_error_that_names_it(wrong: Any) -> None:
    with pytest.raises(BadConfiguration, match=r"ClientConfig\.max_call_bytes must be a non-negative number, not"):
        ClientConfig(max_call_bytes=wrong)


def test_reading_a_result_raises_bad_call_if_an_exception_aborted_its_batch(
    handle: Handle, caplog: pytest.LogCaptureFixture
) -> None:
    gc.collect()  # the results that earlier tests left behind log their errors when they are collected
    caplog.clear()
    with suppress(KeyError), handle.batch() as batch:
        result = batch.put("k", 1)
        raise KeyError
    with pytest.raises(BadCall, match="without an error"):
        result.result()
    del batch
    gc.collect()
    assert not caplog.records


def test_batch_says_to_leave_out_remote(handle: Handle) -> None:
    with handle.batch() as batch, pytest.raises(BadCall, match=r"write batch\.put\(\.\.\.\)"):
        batch.put.remote("key", 1)
    assert not len(batch)
