"""How a process shows that it lives."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import msgpack

import rayraft
from rayraft.machine.api.change_feed import Poll
from rayraft.ray.client import lifelines
from rayraft.ray.client.lifelines import Lifeline


def test_process_without_a_direct_link_sends_keepalives_by_ray_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example over Ray Client: nobody can ask its machine, and it would be taken for dead."""
    clock, asked = [1000.0], list[Poll]()
    monkeypatch.setattr(lifelines, "time", SimpleNamespace(monotonic=lambda: clock[0]))

    def remote(data: bytes) -> Any:
        asked.append(msgpack.decode(data, type=Poll))
        return SimpleNamespace(future=Future[bytes])

    line = Lifeline(("g", 1), SimpleNamespace(poll=SimpleNamespace(remote=remote)), lambda: None)
    for _ in range(31):
        line.reconnect()
        clock[0] += 1.0
    assert [poll.topic for poll in asked] == [f"@{rayraft.this_process()}"] * 3
    line._link = SimpleNamespace(lost=False)  # type: ignore[assignment]
    clock[0] += 100.0
    line.reconnect()
    assert len(asked) == 3


def test_ray_client_of_one_shard_has_lifelines_to_the_first_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its own shard may be removed, and nobody can ask its machine."""
    lines = list[Any]()
    monkeypatch.setattr(lifelines, "current_connection", lambda: "a connection")
    monkeypatch.setattr(lifelines, "has_process_name", lambda: False)
    monkeypatch.setattr(lifelines, "running_name", lambda group: group)
    monkeypatch.setattr(lifelines, "find_nodes", lambda group: {1: f"actor of {group}"})
    monkeypatch.setattr(lifelines, "Lifeline", lambda key, handle, wake: lines.append(handle))
    found = lifelines.Lifelines()
    for group in ("kv#1", "kv#2", "other"):
        found.add_nodes(group, {1: f"actor of {group}"})
    assert sorted(lines) == ["actor of kv#0", "actor of kv#1", "actor of kv#2", "actor of other"]
