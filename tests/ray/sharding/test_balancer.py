"""What the supervisor does for a spread object as a whole."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.machine.sharding.reshard_request import REFUSED, ReshardRequest
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray.control.policy import Rules
from rayraft.ray.discovery.names import Groups, NodeKey
from rayraft.ray.machines.placement import Place
from rayraft.ray.sharding import balancer
from rayraft.ray.sharding.balancer import REBALANCE_DELAY_SECONDS, RESHARDING_ABANDONED_AFTER_SECONDS, Balancer
from rayraft.ray.spec import Vitals


class Whole:
    """Stands for the object, and notes what is done to it."""

    name = "kv"

    def __init__(self) -> None:
        self.now = Table.first(2)
        self.homes = ["m1", "m2"]
        self.done: list[str] = []
        self.request: ReshardRequest | None = None

    def __iter__(self) -> Iterator[object]:
        return iter(())

    def refresh(self) -> None:
        pass

    def table(self) -> Table:
        return self.now

    def machines(self) -> list[Place]:
        return [Place("label", home) for home in self.homes]

    def _shard(self, number: int) -> Whole:
        return self

    def status(self) -> dict[int, Any]:
        return {}

    def submit(self, shards: int) -> ReshardRequest:
        return ReshardRequest(id="new", cluster_id="", shards=shards, previous=2)

    def drive(self, request: ReshardRequest) -> None:
        self.done.append(f"reshard {request.shards}")

    def close(self) -> None:
        pass

    def rebalance(self) -> None:
        self.done.append("rebalance")


@pytest.fixture
def whole(monkeypatch: pytest.MonkeyPatch) -> Whole:
    made = Whole()
    monkeypatch.setattr(balancer, "ShardedCluster", lambda name: made)
    monkeypatch.setattr(balancer, "ReshardClient", lambda cluster: made)
    monkeypatch.setattr(balancer, "reshard_request", lambda reports: made.request)
    monkeypatch.setattr(balancer, "shut_down_empty_shards", lambda cluster: None)
    monkeypatch.setattr(balancer, "has_unfinished_upgrade", lambda groups: False)
    monkeypatch.setattr(balancer, "POLL_SECONDS", 1e6)  # the test looks
    return made


def test_balancer_finishes_an_abandoned_upgrade(whole: Whole, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(balancer, "has_unfinished_upgrade", lambda groups: True)
    monkeypatch.setattr(balancer, "finish_upgrade", lambda groups: whole.done.append("upgrade"))
    keeper = Balancer("kv", Rules())
    keeper.stop()
    keeper.reconcile(0.0)
    assert whole.done == []
    keeper.reconcile(balancer.UPGRADE_ABANDONED_AFTER_SECONDS)
    assert whole.done == ["upgrade"]


def test_balancer_asks_idle_shards_for_their_classes_only_rarely(whole: Whole, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, check = SimpleNamespace(applied=7), Mock(return_value=False)
    vitals: dict[NodeKey, Any] = {(f"kv#{shard}", 1): (None, Vitals(1, 1, (1,), well=True)) for shard in (0, 1)}
    monkeypatch.setattr(balancer, "serving_leader", lambda reports: leader)
    monkeypatch.setattr(balancer, "list_groups", lambda: Groups((), vitals))
    monkeypatch.setattr(balancer, "has_unfinished_upgrade", check)
    keeper = Balancer("kv", Rules())
    keeper.stop()

    def asks(now: float) -> bool:
        check.reset_mock()
        keeper.reconcile(now)
        return check.called

    assert [asks(0.0), asks(1.0)] == [True, False]
    leader.applied += 1
    assert [asks(2.0), asks(3.0)] == [True, False]
    healthy, vitals["kv#1", 1] = vitals["kv#1", 1], (None, None)
    assert [asks(4.0), asks(5.0)] == [True, True]
    vitals["kv#1", 1] = healthy
    assert [asks(6.0), asks(7.0), asks(6.0 + balancer.UPGRADE_RECHECK_SECONDS)] == [True, False, True]


def test_balancer_finishes_a_stalled_reshard(whole: Whole, request: pytest.FixtureRequest) -> None:
    keeper = Balancer("kv", Rules())
    request.addfinalizer(keeper.stop)
    whole.now = whole.now.resized(3)
    keeper.reconcile(0.0)
    whole.now = whole.now.with_groups([0])  # somebody is at it
    keeper.reconcile(RESHARDING_ABANDONED_AFTER_SECONDS)
    assert whole.done == []
    keeper.reconcile(2 * RESHARDING_ABANDONED_AFTER_SECONDS)
    assert whole.done == ["reshard 3"]


def test_balancer_drives_a_request_at_once_and_never_resumes_a_refused_one(whole: Whole) -> None:
    keeper = Balancer("kv", Rules())
    keeper.stop()
    whole.request = whole.submit(3)
    keeper.reconcile(0.0)
    assert whole.done == ["reshard 3"]
    whole.now = whole.now.resized(3)
    whole.request = ReshardRequest(id="new", cluster_id="", shards=3, previous=2, state=REFUSED)
    keeper.reconcile(0.0)
    keeper.reconcile(10 * RESHARDING_ABANDONED_AFTER_SECONDS)
    assert whole.done == ["reshard 3"]


def test_balancer_rebalances_after_a_delay_when_a_machine_joins(whole: Whole, request: pytest.FixtureRequest) -> None:
    keeper = Balancer("kv", Rules())
    request.addfinalizer(keeper.stop)
    at = 0.0

    def look(seconds: float) -> Any:
        nonlocal at
        at += seconds
        keeper.reconcile(at)
        return whole.done

    look(1.0)
    assert look(2 * REBALANCE_DELAY_SECONDS) == [], "an operator may have placed the nodes as they are"
    whole.homes.append("m3")
    look(1.0)
    assert look(REBALANCE_DELAY_SECONDS / 2) == [], "the machine may go again"
    assert look(REBALANCE_DELAY_SECONDS) == ["rebalance"]
    assert look(REBALANCE_DELAY_SECONDS) == ["rebalance"]
    whole.homes.remove("m1")
    look(1.0)
    assert look(2 * REBALANCE_DELAY_SECONDS) == ["rebalance"], (
        "lost nodes are replaced by the supervisors of their groups"
    )


def test_balancer_does_not_rebalance_if_replacement_is_disabled(whole: Whole, request: pytest.FixtureRequest) -> None:
    keeper = Balancer("kv", Rules(replace_after=None))
    request.addfinalizer(keeper.stop)
    keeper.reconcile(0.0)
    keeper.reconcile(1.0)
    whole.homes.append("m3")
    keeper.reconcile(2.0)
    keeper.reconcile(10 * REBALANCE_DELAY_SECONDS)
    assert whole.done == []
