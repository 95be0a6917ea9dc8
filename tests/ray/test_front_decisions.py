"""The decisions of `as_actor`'s process, without a Ray cluster."""

from __future__ import annotations

import asyncio
import pickle
from collections import deque
from types import SimpleNamespace

import pytest
import ray

import rayraft
from rayraft.client.handle import group_of
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.guards import method_guards
from rayraft.machine.user_class import unwrap_user_class
from rayraft.machine.wire.requests import ACTOR_RULES
from rayraft.ray import front_actor, front_retries
from rayraft.ray.front_outages import WARN_AFTER_SECONDS, Outages
from rayraft.ray.front_retries import MAX_FAILING_SECONDS, MAX_FAILURES, Retries
from rayraft.testing import Sandbox
from tests.client.support import scenario_in_session
from tests.support import until


def test_only_an_exception_of_the_method_gives_a_retry_a_new_key(monkeypatch):
    monkeypatch.setattr(front_retries, "MAX_TASKS", 1)
    retries = Retries()
    retries.record_failure("task", rayraft.CommandTimeout("it may still run"), 0.0)
    assert retries.key("task") == "task"
    retries.record_failure("task", KeyError(), 0.0)
    assert retries.key("task") == "task/1"
    retries.record_failure("other", KeyError(), 0.0)
    assert retries.key("task") == "task"
    retries.check_invariants()


def test_retries_end_only_when_they_are_both_many_and_old():
    retries = Retries()
    assert all(retries.record_failure("fast", KeyError(), 0.0) for _ in range(2 * MAX_FAILURES))
    assert not retries.record_failure("fast", KeyError(), MAX_FAILING_SECONDS)
    verdicts = [retries.record_failure("slow", KeyError(), 60.0 * minute) for minute in range(MAX_FAILURES)]
    assert verdicts == [True] * (MAX_FAILURES - 1) + [False]


def test_a_long_outage_is_reported_once_and_a_replaced_group_ends_the_calls(caplog):
    outages = Outages("kv")
    with scenario_in_session() as s:
        pending = s.note("x")
        s.client.node_errors.record_unreachable(1)
        outages.check([s.client], 0.0)
        assert not caplog.text
        for now in (WARN_AFTER_SECONDS, 2 * WARN_AFTER_SECONDS):
            outages.check([s.client], now)
        assert caplog.text.count("wait until 'kv' is available again") == 1
        s.endpoints.shutdown_error = rayraft.WrongGroup("another")
        outages.check([s.client], 3 * WARN_AFTER_SECONDS)
        with pytest.raises(rayraft.WrongGroup, match=r"ray\.kill"):
            pending.result()


@ray.remote
class Buffer:
    def __init__(self):
        self.items = []

    def is_filled(self):
        return self.items

    @rayraft.command
    def put(self, *items):
        self.items += items
        return len(self.items)

    @rayraft.command(when=lambda self, count: len(self.items) >= count)
    def take(self, count=1):
        return [self.items.pop(0) for _ in range(count)]

    @rayraft.command(when=is_filled)
    def take_at(self, position):
        return self.items.pop(position)

    @rayraft.query(when=lambda self, position, _ray_trace_ctx: len(self.items) > position)  # as 1.2.0 demanded
    def peek(self, position):
        return self.items[position]


@pytest.fixture
def buffer():
    with Sandbox() as sandbox:
        yield sandbox.start(Buffer)


def test_guards_ignore_the_parameter_that_ray_adds_to_methods(buffer):
    pair = buffer.take.remote(2)
    buffer.put(*"abc")
    assert pair.result() == ["a", "b"]
    assert buffer.peek(0) == "c"
    assert buffer.take_at(0) == "c"


def test_a_guard_that_failed_on_rays_parameter_still_fails_in_old_logs(monkeypatch):
    cls = unwrap_user_class(Buffer)
    guard = method_guards(cls, marked_methods(cls))["take_at"]
    monkeypatch.setattr(APPLY_CONTEXT, "rules", ACTOR_RULES)
    with pytest.raises(TypeError):
        guard.holds(cls(), *guard.normalize((0,), {}))


def test_an_outdated_actor_and_a_low_max_concurrency_are_reported(buffer, caplog):
    actor = SimpleNamespace(put=None, take=None)
    front_actor._warn_of_differences(actor, group_of(buffer), {"max_concurrency": 4})
    assert "max_concurrency=4" in caplog.text
    assert "peek, take_at. Remove it with ray.kill" in caplog.text


@pytest.fixture
def front(buffer, monkeypatch):
    """The actor's object, as if Ray cancelled each task after its command was sent."""
    context = SimpleNamespace(get_task_id=lambda: "task", is_canceled=lambda: True)
    monkeypatch.setattr(front_actor, "raise_if_cancelled", lambda: False)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(Outages, "run", lambda self: None)
    monkeypatch.setattr(front_actor.log, "filters", [])
    monkeypatch.setattr(front_actor, "_recent_warnings", deque())
    monkeypatch.setattr(front_actor, "node_warnings", deque())
    return front_actor._Front(buffer)


def test_the_result_of_a_cancelled_blocking_command_reaches_later_callers_as_a_warning(front, monkeypatch):
    relayed = []
    monkeypatch.setattr(front_actor, "warn_once", relayed.append)
    front_actor._forwarder("put", concurrent=False)(front, "a")
    assert pickle.loads(pickle.dumps(front_actor._Outcome().for_caller(["later"]))) == ["later"]
    assert relayed == ["ray.cancel came too late to stop the command put(), and its caller did not get the outcome: 1"]


def test_the_outcome_of_an_interrupted_command_is_logged_and_it_is_applied_once(front, buffer, caplog):
    attempt = front._method("put", 0.0)
    put = attempt.method
    interruptions = [ray.exceptions.TaskCancelledError()]

    def interrupted(item):
        result = put(item)
        if interruptions:
            raise interruptions.pop()
        return result

    attempt.method = interrupted
    with pytest.raises(ray.exceptions.TaskCancelledError):
        attempt("a")
    until(lambda: "did not get the outcome: 1" in caplog.text)
    assert buffer.put() == 1


def test_the_result_of_a_cancelled_concurrent_command_is_logged_when_it_arrives(front, caplog):
    async def cancel(s):
        front._method = lambda name, _: front_actor._Attempt(front, name, SimpleNamespace(remote=s.note))
        call = asyncio.ensure_future(front_actor._forwarder("put", concurrent=True)(front, "item"))
        sent = await asyncio.to_thread(s.next)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        sent.ok()
        await asyncio.gather(*front._cancelled)

    with scenario_in_session() as s:
        asyncio.run(cancel(s))
    assert "the command put(), and its caller did not get the outcome: 'item'" in caplog.text
