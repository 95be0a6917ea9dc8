"""The decisions of `as_actor`'s process, without a Ray cluster."""

import asyncio
import pickle
from collections import deque
from types import SimpleNamespace

import pytest
import ray

import rayraft
from rayraft.client.handle import group_of
from rayraft.front_actor import actor as front_actor
from rayraft.front_actor import retries as front_retries
from rayraft.front_actor.outages import WARN_AFTER_SECONDS, Outages
from rayraft.front_actor.retries import RETRY_OPTIONS, Retries
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.api.guards import method_guards
from rayraft.machine.user_class import unwrap_user_class
from rayraft.machine.wire.requests import ACTOR_RULES
from rayraft.testing import Sandbox
from tests.client.support import scenario_in_session


def test_only_recent_exceptions_are_remembered(monkeypatch):
    monkeypatch.setattr(front_retries, "MAX_TASKS", 1)
    retries = Retries()
    retries.record_exception("task")
    assert retries.key("task") == "task/1"
    retries.record_exception("other")
    assert retries.key("task") == "task"
    retries.check_invariants()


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

    @rayraft.command
    def put_and_raise(self, error):
        self.items.append(None)
        raise error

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


def test_an_outdated_actor_is_reported(buffer, caplog):
    actor = SimpleNamespace(put=None, take=None)
    front_actor._warn_of_missing_methods(actor, group_of(buffer))
    assert "take_at. Remove it with ray.kill" in caplog.text


@pytest.fixture
def front(buffer, monkeypatch):
    """The actor's object, to which every call is an attempt of the same task."""
    context = SimpleNamespace(get_task_id=lambda: "task")
    monkeypatch.setattr(front_actor, "raise_if_cancelled", lambda: False)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(Outages, "run", lambda self: None)
    monkeypatch.setattr(front_actor.log, "filters", [])
    monkeypatch.setattr(front_actor, "_recent_warnings", deque())
    monkeypatch.setattr(front_actor, "node_warnings", deque())
    return front_actor._Front(buffer)


def call(front, name, *args, **options):
    """Call a method as Ray does, with these options."""
    defaults = dict.fromkeys(["concurrency_group", *RETRY_OPTIONS])
    added = front_actor._before_call("", defaults | options)
    return front_actor._forwarder(name)(front, *args, **added)


def test_a_command_has_a_key_only_if_ray_may_retry_it(front):
    assert [call(front, "put", "a") for _ in range(2)] == [1, 2]
    assert [call(front, "put", "a", max_task_retries=1) for _ in range(2)] == [3, 3]


@pytest.mark.parametrize(("retry_exceptions", "runs"), [(False, 1), (True, 2)])
def test_a_command_that_raised_runs_again_only_with_retry_exceptions(front, buffer, retry_exceptions, runs):
    for _ in range(2):
        with pytest.raises(KeyError):
            call(front, "put_and_raise", KeyError(), max_task_retries=1, retry_exceptions=retry_exceptions)
    assert buffer.put() == runs


def test_a_retry_keeps_its_key_after_an_error_of_rayraft(front, buffer):
    for _ in range(2):
        with pytest.raises(rayraft.CommandFailed):
            call(front, "put_and_raise", rayraft.CommandFailed("lost"), max_task_retries=1, retry_exceptions=True)
    assert buffer.put() == 1


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
def test_no_exception_of_a_command_ends_the_actor(front, kind):
    with pytest.raises(rayraft.CommandFailed, match=kind.__name__):
        call(front, "put_and_raise", kind())


def test_the_actors_own_exit_is_not_caught():
    with pytest.raises(SystemExit), front_actor._Outcome():
        raise SystemExit(1)


@pytest.mark.parametrize(("name", "threads"), [("take", 1), ("take", 10), ("peek", 1)])
def test_a_call_that_cannot_wait_safely_is_refused_by_the_caller_and_by_the_actor(front, buffer, name, threads):
    buffer.put("a", "b")
    with pytest.raises(rayraft.BadCall, match=rf"rayraft\.connect\(.*\)\.{name}"):
        front_actor._before_call(front_actor._refusal(group_of(buffer), name, threads), {})
    with pytest.raises(rayraft.BadCall, match="was not sent"):
        call(front_actor._Front(buffer, threads), name, 1)
    assert buffer.take(2) == ["a", "b"]


def test_a_warning_of_the_actor_reaches_later_callers(front, monkeypatch):
    relayed = []
    monkeypatch.setattr(front_actor, "warn_once", relayed.append)
    front_actor.log.warning("the group is unavailable")
    assert pickle.loads(pickle.dumps(call(front, "put", "a"))) == 1
    assert relayed == ["the group is unavailable"]
