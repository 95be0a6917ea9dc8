"""Fixtures that capture a node's metrics and events, and fake its container."""

import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.ray.process.metrics import Metrics
from rayraft.ray.process.runtime import RayRuntime
from rayraft.replica import Replica
from rayraft.storage.event_log import read_events
from tests.replica.containers import Container


@pytest.fixture
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Container:
    return Container(tmp_path / "container", monkeypatch)


def events(directory: Path) -> list[str]:
    return [event.what for event in read_events(directory)]


Tags = tuple[tuple[str, str], ...]


class Heard:
    """Stands for Ray's metrics: what was set, and what counters have by now."""

    def __init__(self) -> None:
        self.values: Counter[tuple[str, Tags]] = Counter()
        self.calls = 0

    def make(self, name: str, text: str, keys: tuple[str, ...]) -> Any:
        def at(tags: dict[str, str]) -> tuple[str, Tags]:
            assert set(tags) == set(keys)
            assert text
            self.calls += 1
            return name, tuple(tags.items())

        def set_to(value: float, tags: dict[str, str]) -> None:
            self.values[at(tags)] = value  # type: ignore[assignment]

        def inc(value: float, tags: dict[str, str]) -> None:
            assert value > 0, "Ray refuses it"
            self.values[at(tags)] += value  # type: ignore[assignment]

        return SimpleNamespace(set=set_to, inc=inc)

    def key_set(self, name: str, **more: str) -> float:
        return self.values[name, (("group", "kv"), ("node", "1"), *more.items())]


@pytest.fixture
def heard(monkeypatch: pytest.MonkeyPatch) -> Heard:
    found = Heard()
    monkeypatch.setattr(RayRuntime, "gauge", staticmethod(found.make))
    monkeypatch.setattr(RayRuntime, "counter", staticmethod(found.make))
    return found


def reporter(replica: Replica, directory: Path) -> Metrics:
    stopped = threading.Event()
    loop = SimpleNamespace(
        run=lambda read: read(replica),
        link_count=2,
        timing=replica.latencies,
        leader_changes=1,
        stopped=stopped,
        wait=stopped.wait,
    )
    spec = SimpleNamespace(group="kv", node_id=1, directory=str(directory))
    return Metrics(spec, loop, RayRuntime())  # type: ignore[arg-type]
