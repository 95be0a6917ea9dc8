"""Full garbage collections happen only when needed, and on one node at a time."""

import itertools
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

import rayraft.ray.process.garbage as garbage
import rayraft.replica.memory.heap as heap
from rayraft.raft.types import Extension, NodeId
from rayraft.replica.memory import state_reader
from rayraft.replica.memory.state_reader import InlineReader
from tests.replica.support import Group

PAUSE_SECONDS = 4
NEEDS_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="measures resident memory in /proc")


class Collected(NamedTuple):
    at: float
    node: NodeId
    as_leader: bool


def run(
    group: Group, patch: pytest.MonkeyPatch, seconds: int, *, trial: bytes | None = b"4", grows: bool = True
) -> list[Collected]:
    """Run collectors whose trials answer ``trial``, or cannot fork. A collection cuts its node off for a while."""
    done: list[Collected] = []
    collect = garbage.CycleCollector._collect

    class Trial(InlineReader):
        def try_fork(self, _: object) -> bool:
            self.busy, self._result = trial is not None, trial or b""
            return self.busy

    def record(self: garbage.CycleCollector) -> None:
        done.append(Collected(group.now, self._raft.id, self._raft.is_leader))
        collect(self)

    patch.setattr(garbage, "StateReader", Trial)
    patch.setattr(garbage, "headroom", lambda: 1)
    patch.setattr(garbage.CycleCollector, "_collect", record)
    patch.setattr(heap, "collect_young", lambda: None)
    patch.setattr(heap, "collect_all", lambda: None)
    patch.setattr(heap.HeapSize, "has_outgrown", lambda *_: grows)
    collectors = {node: garbage.CycleCollector(replica, print) for node, replica in group.replicas.items()}
    group.elect()
    for _ in range(seconds):
        for node in sorted(collectors.keys() - group.cut):
            collectors[node].tick()
            collectors[node].check()
        grows = False
        for _ in range(10):
            group.step(0.1)
            group.cut = {each.node for each in done if group.now < each.at + PAUSE_SECONDS}
    return done


def assert_took_turns(group: Group, done: list[Collected]) -> None:
    assert sorted(each.node for each in done) == sorted(group.replicas)
    assert not any(each.as_leader for each in done)
    assert all(later.at - earlier.at >= PAUSE_SECONDS for earlier, later in itertools.pairwise(done))


@pytest.mark.parametrize("trial", [b"4", None])
@pytest.mark.parametrize("preferred", [0, 1, 3])
def test_nodes_take_turns_as_followers(monkeypatch: pytest.MonkeyPatch, trial: bytes | None, preferred: int) -> None:
    group = Group()
    if preferred:
        group.elect().raft.propose_preferred_leaders([preferred])
        group.elect(preferred)
    assert_took_turns(group, run(group, monkeypatch, 28, trial=trial))


def test_nodes_take_turns_without_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group()
    group.lose = lambda message: isinstance(message, Extension)
    assert_took_turns(group, run(group, monkeypatch, 100))
    assert group.elect().raft.term <= 7


def test_a_dead_voter_only_delays_collections(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group()
    group.kill(3)
    group.rest(5)
    done = run(group, monkeypatch, 70)
    assert_took_turns(group, done)
    assert done[0].at > garbage.MAX_WAIT_SECONDS


def test_a_state_without_garbage_is_never_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not run(Group(), monkeypatch, 10, trial=b"")


def test_a_short_collection_needs_no_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(run(Group(), monkeypatch, 2, trial=b"0.1")) == 3


def test_a_single_node_finds_garbage_without_growing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "TRIAL_INTERVAL_SECONDS", 3)
    assert len(run(Group(voters=(1,)), monkeypatch, 20, grows=False)) == 1


@pytest.mark.parametrize(("free_megabytes", "collected_at"), [(10_000, [410]), (300, [160])])
def test_a_node_that_cannot_fork_lets_its_heap_grow_while_it_has_room(
    monkeypatch: pytest.MonkeyPatch, free_megabytes: int, collected_at: list[int]
) -> None:
    group, megabytes, collections = Group(voters=(1,)), 100, list[int]()
    for module in garbage, state_reader:
        monkeypatch.setattr(module, "survives_fork", lambda: False)
    for module in garbage, heap:
        monkeypatch.setattr(module, "headroom", lambda: free_megabytes << 20)
    monkeypatch.setattr(garbage, "TRIAL_INTERVAL_SECONDS", 0)  # a trial that could not run must not hide growth
    monkeypatch.setattr(heap.HeapSize, "measure", lambda: heap.HeapSize(0, megabytes << 20))
    monkeypatch.setattr(heap, "collect_young", lambda: None)
    monkeypatch.setattr(heap, "collect_all", lambda: collections.append(megabytes))
    node = group.elect()
    collector = garbage.CycleCollector(node, print)
    while megabytes < collected_at[-1]:
        megabytes += 10
        node.raft.propose_preferred_leaders([1] if megabytes % 20 else [])
        group.rest(0.1)
        collector.tick()
    assert collections == collected_at


@pytest.mark.long
@pytest.mark.parametrize(
    ("scenario", "finalizers"),
    [
        pytest.param("frozen_cycles_are_found_and_freed 1000 60000", 0, marks=NEEDS_LINUX),
        ("frozen_cycles_are_found_and_freed 300000 0", 0),
        ("no_collection_visits_a_growing_or_loading_state", 0),
        ("young_cycles_need_no_full_collection", 0),
        ("only_the_node_runs_finalizers", 3),
    ],
)
def test_a_real_heap(scenario: str, finalizers: int) -> None:
    command = [sys.executable, "-m", "tests.replica.memory.heap_scenarios", *scenario.split()]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], text=True, capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (0, "finalized\n" * finalizers), done.stderr
