"""A group is shut down while others may start nodes. Ray is scripted."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import GroupExists, NoSuchGroup
from rayraft.raft.types import NodeId
from rayraft.ray.admin import cluster
from rayraft.ray.admin.cluster import Cluster, shut_down
from rayraft.ray.control import supervisor
from rayraft.ray.control.policy import Rules


class Ray:
    """The actors by node, where 0 is the supervisor. ``starts`` are started after the next kills."""

    def __init__(self, *nodes: NodeId, starts: tuple[NodeId, ...] = (), immortal: bool = False) -> None:
        self.actors = {node: self.actor(node) for node in nodes}
        self.starts, self.immortal = list(starts), immortal

    def actor(self, node: NodeId) -> Any:
        call = SimpleNamespace(remote=lambda: None)
        return SimpleNamespace(node=node, stop=call, report=call)

    def find_nodes(self, name: str) -> dict[NodeId, Any]:
        nodes = {node: actor for node, actor in self.actors.items() if node}
        if not nodes:
            raise NoSuchGroup(f"no group {name!r}")
        return nodes

    def find_supervisor(self, name: str) -> Any:
        return self.actors.get(0)

    def kill(self, actor: Any, no_restart: bool) -> None:
        if not self.immortal:
            self.actors.pop(actor.node, None)
        if self.starts:
            node = self.starts.pop(0)
            self.actors[node] = self.actor(node)


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Callable[[Ray], Ray]:
    def use(ray: Ray) -> Ray:
        for module in (cluster, supervisor):
            monkeypatch.setattr(module, "find_nodes", lambda group, groups=None: ray.find_nodes(group))
            monkeypatch.setattr(module, "find_supervisor", ray.find_supervisor)
        monkeypatch.setattr(supervisor, "list_groups", dict)
        monkeypatch.setattr("rayraft.ray.admin.group.find_nodes", ray.find_nodes)
        for module in ("cluster", "group", "actors"):
            monkeypatch.setattr(f"rayraft.ray.admin.{module}.gather", lambda calls, timeout_s: dict.fromkeys(calls))
        monkeypatch.setattr(cluster, "connect_to_ray", lambda group: None)
        monkeypatch.setattr("rayraft.ray.admin.deadlines.POLL_SECONDS", 0.0)
        monkeypatch.setattr(cluster, "actor_names", list)
        monkeypatch.setattr("ray.kill", ray.kill)
        monkeypatch.setattr("ray.nodes", list)
        return ray

    return use


def test_shutdown_also_stops_actors_that_start_concurrently(use: Callable[[Ray], Ray]) -> None:
    """This includes nodes of a `scale` under way, and the supervisor of a `start`."""
    ray = use(Ray(0, 1, 2, 3, starts=(4, 5, 0)))
    Cluster("g", ray.find_nodes("g")).shutdown()
    assert ray.actors == {}


def test_shutdown_timeout_names_the_remaining_actors(use: Callable[[Ray], Ray]) -> None:
    ray = use(Ray(0, 1, immortal=True))
    with pytest.raises(GroupExists, match=r"'g' did not shut down. .*: its supervisor and node 1\."):
        Cluster("g", ray.find_nodes("g")).shutdown(timeout=0.0)


def test_shutdown_stops_a_supervisor_that_has_no_nodes(use: Callable[[Ray], Ray]) -> None:
    ray = use(Ray(0))
    shut_down("g")
    assert ray.actors == {}
    with pytest.raises(NoSuchGroup):
        shut_down("g")


class Mortal(supervisor.Supervisor):
    def _end(self) -> None:
        super()._end()
        self._stopped.set()  # as its process ends


def test_supervisor_exits_when_its_group_stays_missing(
    use: Callable[[Ray], Ray], monkeypatch: pytest.MonkeyPatch
) -> None:
    ray = use(Ray(0))
    monkeypatch.setattr(supervisor, "MISSING_GROUP_TIMEOUT_SECONDS", 0.0)
    found = Mortal("g", Rules())
    found._thread.join(30.0)
    ended = not found._thread.is_alive()
    found.stop()
    assert (ended, ray.actors) == (True, {})
