"""What an operator calls with a limit of time keeps it, whatever it asks the nodes on its way."""

import inspect
import time
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.ray.admin import actors
from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import (
    MIN_WAIT_SECONDS,
    deadline,
    deadline_expired,
    deadline_from_timeout_argument,
    independent_deadline,
    poll,
    seconds_left,
)
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.util.annotations import signature_of

LONG = 1e6
# These wait once, or say themselves what the limit counts for.
BY_THEMSELVES = {"method_stats", "shutdown", "status", "take_snapshot"}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


def test_nested_waits_are_capped_by_the_outer_deadline(clock: list[float]) -> None:
    @deadline_from_timeout_argument
    def ask(question: str, timeout: float = 10.0) -> tuple[str, float, bool]:
        clock[0] += 4
        with deadline(LONG):
            return question, seconds_left(30.0), deadline_expired()

    assert ask("who leads?") == ("who leads?", 6.0, False)
    assert ask("who leads?", timeout=5) == ("who leads?", 1.0, False)
    assert ask("who leads?", 1) == ("who leads?", MIN_WAIT_SECONDS, True)
    assert seconds_left(30.0) == 30.0


def test_independent_deadline_ignores_the_outer_deadline(clock: list[float]) -> None:
    @independent_deadline()
    def clear_up() -> float:
        return seconds_left(30.0)

    with deadline(1):
        assert clear_up() == 30.0
        assert seconds_left(30.0) == 1.0


def test_deadline_propagates_to_concurrent_calls(clock: list[float]) -> None:
    with deadline(3):
        assert map_concurrently(seconds_left, [2.0, 30.0]) == [2.0, 3.0]


def test_stopping_a_node_past_the_deadline_does_not_kill_the_actor_hosting_other_shards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it is taken to hang, and is ended with the nodes of all other groups."""

    def answer_after_a_second(calls: list[Any], num_returns: int, timeout: float) -> tuple[list[Any], list[Any]]:
        return (calls, []) if timeout >= 1.0 else ([], calls)

    killed: list[Any] = []
    ray = SimpleNamespace(wait=answer_after_a_second, get=lambda _: 2, kill=lambda actor, **_: killed.append(actor))
    monkeypatch.setattr(actors, "ray", ray)
    host = SimpleNamespace(_actor_id=b"host", end=SimpleNamespace(remote=lambda group, node: "the call"))
    with deadline(0.0):
        actors.terminate_actor(HostedNode(host, "kv#0", 1))
    assert killed == []


def test_poll_loop_stops_at_the_deadline(clock: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda pause: clock.__setitem__(0, clock[0] + pause))
    with deadline(3):
        assert len([*poll(LONG, pause=1)]) == 5  # once more after the limit


def test_cluster_methods_with_a_timeout_use_the_deadline_decorator() -> None:
    methods = inspect.getmembers(Cluster, inspect.isfunction)
    timed = {name for name, method in methods if "timeout" in signature_of(method).parameters and name[0] != "_"}
    limited = deadline_from_timeout_argument(lambda timeout: None).__code__
    inner = {name: inspect.unwrap(getattr(Cluster, name), stop=lambda each: each.__code__ is limited) for name in timed}
    careless = {name for name in timed if inner[name].__code__ is not limited}
    assert careless == BY_THEMSELVES
