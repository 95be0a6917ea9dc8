"""A shard does not declare dead an owner that had no reason to contact it."""

from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.machine.sharding.shard import Shard
from rayraft.ray.process import shard_liveness
from rayraft.ray.process.failure_detector import FailureDetector
from rayraft.replica.client_liveness import Liveness

OWNER, TIMEOUT = "laptop/1/unknown", 90


class Leader:
    """Stands in for the replica of one shard's leader, and for its services."""

    def __init__(self: Any, number: int) -> None:
        self.name, self.now = f"kv#{number}", 0
        self.raft = SimpleNamespace(term=1, is_leader=True)
        self.timing = SimpleNamespace(liveness=Liveness(TIMEOUT))
        self.shard = Shard({"number": number, "of": 3, "owned": b"\1"})
        self.timers, self.awaited_processes = self, []
        self.processes_ended = self.timing.liveness.record_exits
        self.detector = FailureDetector(self, self, lambda _: None, self.query_shards)

    def query_shards(self: Any, names: Collection[str]) -> None:
        timed_out = []
        with suppress(ConnectionError):
            timed_out = shard_liveness.timed_out_on_all_shards(self.name, names)
        self.detector.on_shards_reply(timed_out, self.now)


@pytest.fixture
def shards(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Three shards that have run for a long time. The last has just received a key of the owner."""

    def call_node(leader: Any, _: str, names: list[str]) -> Any:
        reply: Future[Any] = Future()
        reply.set_result(leader.detector.report_timeouts(names, leader.now))
        return SimpleNamespace(future=lambda: reply)

    leaders: list[Any] = [Leader(number) for number in range(3)]
    monkeypatch.setattr(shard_liveness, "list_groups", lambda: {each.name: {1: each} for each in leaders})
    monkeypatch.setattr(shard_liveness, "find_nodes", lambda group, groups: groups[group])
    monkeypatch.setattr(shard_liveness, "call_node", call_node)
    survives(leaders, 2 * TIMEOUT)
    leaders[2].awaited_processes = [OWNER]
    return leaders


def survives(shards: list[Any], seconds: int, contacting: int | None = None) -> bool:
    for _ in range(seconds):
        for each in shards:
            each.now += 1
            each.detector.probe_disconnected_processes(each.now)
        if contacting is not None:
            shards[contacting].timing.liveness.record_keepalive(OWNER, awaited=True, polling=True)
    return OWNER not in shards[2].timing.liveness.dead_processes


@pytest.mark.parametrize("contacting", range(3))
def test_owner_lives_while_any_shard_hears_from_it(shards: list[Any], contacting: int) -> None:
    assert survives(shards, 3 * TIMEOUT, contacting)
    assert survives(shards, TIMEOUT - 1)
    assert not survives(shards, 11)


def test_shard_without_a_leader_confirms_nothing(shards: list[Any]) -> None:
    shards[0].raft.is_leader = False
    assert survives(shards, 3 * TIMEOUT)
    shards[0].raft.is_leader, shards[0].raft.term = True, 2
    assert survives(shards, TIMEOUT - 1)
    assert not survives(shards, 12)


def test_owner_that_knew_the_shard_expires_without_the_others(shards: list[Any]) -> None:
    shards[0].raft.is_leader = False
    assert survives(shards, 1, contacting=2)
    assert not survives(shards, TIMEOUT)


def test_earlier_timeout_does_not_apply_to_keys_that_arrive_later(shards: list[Any]) -> None:
    survives(shards, 1, contacting=2)
    assert not survives(shards, 2 * TIMEOUT)
    shards[2].awaited_processes = []
    survives(shards, 1, contacting=0)
    shards[2].awaited_processes = [OWNER]
    assert survives(shards, 3 * TIMEOUT, contacting=0)


def test_unsharded_group_waits_for_the_first_keepalive_of_a_new_owner(shards: list[Any]) -> None:
    shards[2].shard = Shard()
    assert survives(shards, TIMEOUT)
    assert not survives(shards, 1)
