"""A machine request survives the loss of machines."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.machines import autoscaler, provisioning
from rayraft.ray.machines.autoscaler import AutoscalerStatus, MachineRequest, SharedMachineRequest
from rayraft.ray.machines.placement import NODE_ID_LABEL, Placement
from rayraft.ray.machines.provisioning import MachineShortfall, wait_for_machines


class FakeRay:
    """Records the placeholders that exist."""

    def __init__(self) -> None:
        self.up = {"head", "a", "b"}
        self.placeholders: list[dict[str, str]] = []
        self.kill = self.placeholders.remove

    def nodes(self) -> list[dict[str, Any]]:
        return [{"NodeID": name, "Alive": True} for name in self.up]

    def remote(self, **_: Any) -> Any:
        return lambda _: self

    def options(self, label_selector: dict[str, str], **_: Any) -> Any:
        self.placeholders.append(label_selector)
        return SimpleNamespace(remote=lambda: label_selector)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    monkeypatch.setattr(autoscaler, "ray", fake := FakeRay())
    monkeypatch.setattr(autoscaler, "autoscaler_status", lambda: AutoscalerStatus(2))
    return fake


def test_machine_request_grows_when_an_existing_spare_machine_is_lost(cluster: FakeRay) -> None:
    request = SharedMachineRequest()
    request.update("kv", {"x", "y"}, [{}])  # "b" is free
    cluster.up ^= {"b", "new"}
    for _ in range(3):
        request.update("kv", {"x", "y"}, [{}])
    assert len(cluster.placeholders) == 2
    request.update("kv")
    assert not cluster.placeholders


@pytest.mark.parametrize("change", ["unusable", "a"], ids=["unusable machine arrives", "unrelated machine leaves"])
def test_unrelated_machine_joining_or_leaving_adds_no_autoscaler_request(cluster: FakeRay, change: str) -> None:
    request = SharedMachineRequest()
    request.update("kv", {"x"}, [{}])
    cluster.up ^= {change}
    request.update("kv", {"x"}, [{}])
    assert len(cluster.placeholders) == 1


def test_replenishing_an_autoscaler_request_adds_only_the_newly_lost_machine(cluster: FakeRay) -> None:
    request = MachineRequest()
    request.submit([{"name": "x"}])
    cluster.up.remove("b")
    request.replenish([{"name": "x"}, {"name": "b"}])
    assert [each["name"] for each in cluster.placeholders] == ["x", "b"]


def test_wait_for_machines_keeps_waiting_if_machines_are_lost_during_its_grace_period(
    cluster: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda _: setattr(clock, "now", clock.now + provisioning.SHORTFALL_RECHECK_SECONDS)
    monkeypatch.setattr(provisioning, "time", clock)

    def shortfalls() -> Iterator[MachineShortfall]:
        yield MachineShortfall(1, 2)
        cluster.up.add("new")
        yield MachineShortfall(0, 1)
        cluster.up -= {"new", "b"}
        yield from [MachineShortfall(2, 3)] * 10
        assert len(cluster.placeholders) == 3
        yield from [MachineShortfall()] * 2

    script = shortfalls()
    with deadline(3600):
        wait_for_machines("kv", Placement(), script.__next__, lambda _: None)
    assert not list(script), "the wait ended early"


def test_placeholder_gives_up_the_resources_of_its_machine_until_that_is_lost(
    cluster: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = Mock(nodes=cluster.nodes, **{"get.return_value": "new", "wait.return_value": ([], [])})
    alive: list[Any] = []

    def create(label_selector: dict[str, str], **_: Any) -> Any:
        actor = SimpleNamespace(__ray_call__=SimpleNamespace(remote=lambda _: object()), selector=label_selector)
        alive.append(actor)
        return SimpleNamespace(remote=lambda: actor)

    fake.remote.return_value.return_value.options, fake.kill = create, alive.remove
    monkeypatch.setattr(autoscaler, "ray", fake)
    request = MachineRequest()
    request.submit([{}, {}], {"GPU": 1})
    assert fake.remote.call_args.kwargs["num_gpus"] == 1

    cluster.up.add("new")
    fake.wait.side_effect = lambda calls, **_: (calls[:1], calls[1:])
    request.release_resources()
    assert ["new" in actor.selector[NODE_ID_LABEL] for actor in alive] == [True]

    cluster.up.remove("new")
    fake.wait.side_effect = None
    request.release_resources()
    assert len(alive) == request.count == 2
