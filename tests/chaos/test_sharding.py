"""A spread object under programs, killed processes and changes of its groups: histories are checked key by key."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft import KeyValue, RayraftError
from rayraft.lab.history import Kind, Recording, Verdict, check
from rayraft.lab.history.models import KeyValueEntry
from rayraft.ray.names import find_nodes, list_groups, shard_name, shard_numbers_in
from rayraft.ray.spec import NodeReport
from tests.sharding.support import side_by_side

NAME = "spread-chaos"
KEYS = 60
CLIENTS = 4


class Client:
    """Makes one call after another, and records them all."""

    def __init__(self, number: int, recording: Recording, lock: threading.Lock) -> None:
        self.number, self._recording, self._lock = number, recording, lock
        self._rng = random.Random(number)
        self.done = self.unknown = 0

    def work(self, over: threading.Event) -> None:
        kv: Any = rayraft.connect(NAME, timeout_s=60)
        while not over.is_set():
            key, value = f"key-{self._rng.randrange(KEYS)}", self._rng.randrange(4)
            kind = self._rng.choice((Kind.READ, Kind.WRITE, Kind.CAS, Kind.WRITE))
            given = {Kind.READ: None, Kind.WRITE: value, Kind.CAS: (self._rng.randrange(4), value)}[kind]
            with self._lock:
                ticket = self._recording.begin(self.number, kind, key, given)
            try:
                if kind is Kind.READ:
                    found = kv.get(key)
                elif kind is Kind.WRITE:
                    found = kv.put(key, value)
                else:
                    found = kv.compare_and_swap(key, *given)  # type: ignore[misc]
            except RayraftError:  # it may take effect, so it stays open in the history
                self.unknown += 1
                continue
            with self._lock:
                self._recording.end(ticket, found)
            self.done += 1


def kill_nodes(over: threading.Event, rng: random.Random, killed: list[int]) -> None:
    """Kill one node of some group after another, and now and then its host with all nodes. They are started again."""
    while not over.wait(rng.uniform(0.5, 2.0)):
        number = rng.choice(shard_numbers_in(list_groups(), NAME))
        try:
            cluster = rayraft.connect(f"{NAME}#{number}").cluster
            reports = [report for report in cluster.reports(2.0).values() if isinstance(report, NodeReport)]
        except RayraftError:  # it has just ended
            continue
        if len(reports) == 3 and all(report.replica is not None for report in reports):
            report = rng.choice(reports)
            with contextlib.suppress(ProcessLookupError):  # a reshard can remove the group after its report
                if rng.random() < 0.25:
                    ray.kill(cluster.actor(report.node_id), no_restart=False)
                else:
                    os.kill(report.pid, signal.SIGKILL)  # a process of this test's own group, on this machine
                killed.append(report.pid)


def reshard_to(kv: Any, groups: int) -> None:
    """Call it again if it was interrupted, as the manual says: nodes of a new group may be killed again and again."""
    while True:
        try:
            return kv.cluster.reshard(groups, timeout_s=240)
        except RayraftError as error:
            print(f"interrupted: {error}")


def run(data_dir: Path, seconds: float, seed: int) -> None:
    rng = random.Random(seed)
    kv: Any = rayraft.start(
        KeyValue, name=NAME, shards=2, nodes=3, data_dir=data_dir, allow_colocated=True, timeout_s=60
    )
    try:
        recording, lock, over = Recording(), threading.Lock(), threading.Event()
        clients = [Client(number, recording, lock) for number in range(CLIENTS)]
        killed: list[int] = []

        def has_enough_calls() -> bool:
            return sum(client.done for client in clients) > 100 * CLIENTS

        def reshard() -> None:
            until, groups = time.monotonic() + seconds, 2
            try:
                while time.monotonic() < until or len(killed) < 2 or not has_enough_calls():
                    groups = rng.choice([number for number in (1, 2, 3, 4) if number != groups])
                    reshard_to(kv, groups)
            finally:
                over.set()

        side_by_side(
            reshard,
            lambda: kill_nodes(over, random.Random(seed + 1), killed),
            *(lambda client=client: client.work(over) for client in clients),
        )
        found = check(recording.history(), KeyValueEntry())
        assert found.verdict is Verdict.LINEARIZABLE, f"{found}\n{found.explain()}"
        assert has_enough_calls()
        assert all(find_nodes(shard_name(NAME, number)) for number in shard_numbers_in(list_groups(), NAME))
    finally:
        kv.cluster.shutdown()


@pytest.mark.cluster
@pytest.mark.long
def test_history_stays_linearizable_under_node_kills_and_resharding(ray_cluster: None, tmp_path: Path) -> None:
    run(tmp_path / "data", 20.0, 1)


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 6))
def test_history_stays_linearizable_over_two_minutes_of_kills_and_resharding(
    ray_cluster: None, tmp_path: Path, seed: int
) -> None:
    run(tmp_path / "data", 120.0, seed)
