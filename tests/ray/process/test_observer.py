"""Which leader changes a node records as events."""

from collections import deque
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import NoQuorum
from rayraft.ray.process.loop import LeaderChange
from rayraft.ray.process.observer import Observer
from rayraft.storage.event_log import EventLog, read_events
from tests.cli.support import replica


@pytest.mark.parametrize(("is_joining", "terms"), [(False, [5, 6]), (True, [6])])
def test_joining_node_does_not_record_the_election_that_preceded_it(
    tmp_path: Path, is_joining: bool, terms: list[int]
) -> None:
    def stopped(_: object) -> None:
        raise NoQuorum("the node has stopped")

    changes = deque(LeaderChange(float(term), term, 2, "") for term in (5, 6))
    loop: Any = SimpleNamespace(events=(), new_leaders=changes, idle_state=None, run=stopped)
    observer = Observer(loop, loop, EventLog(tmp_path), lambda: None, print, lambda: None, is_joining=is_joining)
    with pytest.raises(NoQuorum):
        observer.record_changes()
    assert [event.what for event in read_events(tmp_path)] == [f"node 2 became the leader in term {n}" for n in terms]


@pytest.mark.parametrize(
    ("leaders", "count"), [([0, 0, 0], 0), ([1, 0, 2, 2], 0), ([1, 0, 0, 0, 0], 1), ([1, 0, 0, 2, 0, 0], 2)]
)
def test_a_lasting_loss_of_the_leader_is_recorded_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaders: list[int], count: int
) -> None:
    monkeypatch.setattr("rayraft.ray.process.observer.LEADERLESS_SECONDS", 0.0)
    status = replace(replica("follower", 9, 9), configuration_committed=False)
    polls = (((replace(status, leader=leader), 0), False) for leader in leaders)
    loop: Any = SimpleNamespace(events=(), new_leaders=(), idle_state=None, run=lambda _: next(polls))
    observer = Observer(loop, loop, EventLog(tmp_path), lambda: None, print, lambda: None, is_joining=False)
    for _ in leaders:
        observer.record_changes()
    assert ["no quorum" in event.what for event in read_events(tmp_path)] == [True] * count
