"""Handles and supervisors reach only their own group, even if another group takes its name. Ray is scripted."""

import pickle
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.client.config import ClientConfig
from rayraft.errors import NoQuorum, NoSuchGroup, RayraftError, WrongGroup
from rayraft.ray.admin import cluster, group
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.client import endpoints
from rayraft.ray.control import supervisor
from rayraft.ray.control.policy import Rules
from rayraft.ray.discovery import binding, registry
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.discovery.registry import GroupRecord
from rayraft.ray.settings import Settings
from rayraft.ray.sharding import cluster as sharded
from rayraft.ray.spec import NodeSpec
from tests.planted import caught_by
from tests.support import until

TEMPLATE = NodeSpec("g", 1, "", b"", Settings().replica_config(1))


class Actor:
    """A node that identifies itself, and records all other calls."""

    def __init__(self, cluster_id: str, *ancestors: str, is_down: bool = False) -> None:
        self.calls: list[str] = []
        self._is_down = is_down
        self._replies = {"spec": replace(TEMPLATE, cluster_id=cluster_id, ancestors=ancestors)}

    def __getattr__(self, method: str) -> Any:
        reply = Future[Any]()
        if self._is_down:
            reply.set_exception(ConnectionError())
        else:
            reply.set_result(self._replies.get(method))
        if method != "spec":
            self.calls.append(method)
        return SimpleNamespace(remote=lambda *_: SimpleNamespace(future=lambda: reply))


class Head:
    """The named actors and the group records of a Ray cluster."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[int, Actor]] = {}
        self.recorded_id = ""
        self.supervisor: Actor | None = None
        self.killed: list[Actor] = []

    def find_nodes(self, name: str, running: Any = None) -> dict[int, Actor]:
        if name not in self.groups:
            raise NoSuchGroup(name)
        return self.groups[name]

    def find_record(self, name: str) -> GroupRecord | None:
        return GroupRecord(TEMPLATE, self.recorded_id, {}, {}) if self.recorded_id else None


@pytest.fixture
def head(monkeypatch: pytest.MonkeyPatch) -> Head:
    made = Head()
    stubs: dict[str, Any] = {
        "find_nodes": made.find_nodes,
        "find_record": made.find_record,
        "find_supervisor": lambda name: made.supervisor,
        "list_groups": lambda: made.groups,
        "actor_names": list,
        "result_of": lambda *_: None,
        "gather": lambda calls, timeout_s: {},
        "call_all": lambda *_: {},
    }
    for module in (binding, cluster, group, endpoints, sharded, supervisor):
        for name in stubs.keys() & vars(module).keys():
            monkeypatch.setattr(module, name, stubs[name])
    monkeypatch.setattr("ray.kill", lambda actor, no_restart: made.killed.append(actor))
    monkeypatch.setattr("ray.nodes", list)
    return made


def test_one_live_node_is_enough_to_verify_the_cluster_id(head: Head) -> None:
    nodes = {1: Actor("a", is_down=True), 2: Actor("a")}
    assert Binding("g", "a").check("g", nodes) == nodes
    head.recorded_id = "b"  # a node's reply takes precedence
    with pytest.raises(WrongGroup, match=r"cluster ID b, .* another group, with cluster ID a"):
        Binding("g", "b").check("g", nodes)


def test_recorded_cluster_id_is_used_if_no_node_responds(head: Head) -> None:
    nodes = {1: Actor("a", is_down=True)}
    with pytest.raises(NoQuorum, match="rayraft shutdown g"):
        Binding("g", "a").check("g", nodes)
    head.recorded_id = "a"
    assert Binding("g", "a").check("g", nodes) == nodes
    with pytest.raises(WrongGroup):
        Binding("g", "b").check("g", nodes)


def test_client_handles_accept_a_restored_copy_of_their_group_but_admin_handles_do_not(head: Head) -> None:
    restored, admin = {1: Actor("b", "a")}, Binding("g", "a")
    assert admin.for_client().check("g", restored) == restored
    with pytest.raises(WrongGroup, match="restored or recovered"):
        admin.check("g", restored)
    with pytest.raises(WrongGroup):
        Binding("g", "b").for_client().check("g", {1: Actor("a")})


def test_cluster_id_of_the_first_shard_identifies_all_shards(head: Head) -> None:
    head.groups = {"g#0": {1: Actor("a")}, "g#1": {1: Actor("c")}}
    assert Binding("g#1", "a").check("g#1", head.groups["g#1"])
    with pytest.raises(WrongGroup):
        Binding("g#1", "b").check("g#1", head.groups["g#1"])


def test_pickled_handle_stores_its_cluster_id_without_adding_a_field_older_versions_lack(head: Head) -> None:
    """An older replica drops any other field from a stored handle, and so diverges."""
    passed = Cluster("g", {}, Binding("g", "a")).passed(ClientConfig())
    assert len(passed.__getstate__()) == 5  # type: ignore[attr-defined,arg-type,unused-ignore]
    assert pickle.loads(pickle.dumps(passed))._cluster_id == "a"


def check_shutdown_spares_another_group(head: Head, is_sharded: bool = False, running: str = "g") -> None:
    own = sharded.ShardedCluster("g", "a") if is_sharded else Cluster("g", {1: Actor("a")}, Binding("g", "a"))
    head.groups, head.supervisor = {running: {1: Actor("b")}}, Actor("b")
    with pytest.raises(RayraftError) as raised:
        own.shutdown(timeout=0.0)
    assert raised.type is WrongGroup
    assert (head.killed, head.supervisor.calls, head.groups[running][1].calls) == ([], [], [])


@pytest.mark.parametrize("running", ["g", "g#0"])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_shutdown_spares_another_group_with_the_same_name(head: Head, is_sharded: bool, running: str) -> None:
    check_shutdown_spares_another_group(head, is_sharded, running)


def test_shutdown_is_a_no_op_if_no_group_has_the_name(head: Head) -> None:
    head.recorded_id = "b"
    Cluster("g", {1: Actor("a")}, Binding("g", "a")).shutdown()
    assert head.killed == []


def test_shutdown_spares_a_group_that_starts_as_soon_as_the_name_is_free(
    head: Head, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kill(actor: Actor, no_restart: bool) -> None:
        head.killed.append(actor)
        head.groups, head.supervisor = {"g": {1: Actor("b")}}, Actor("b")

    own = Actor("a")
    head.groups = {"g": {1: own}}
    monkeypatch.setattr("ray.kill", kill)
    Cluster("g", binding=Binding("g", "a")).shutdown()
    assert head.killed == [own]


def check_client_ignores_another_group(head: Head) -> None:
    client, other = endpoints.RayEndpoints("g", {}, Binding("g", "a").for_client()), Actor("b")
    head.groups, head.supervisor = {"g": {1: other}}, Actor("b")
    with pytest.raises(WrongGroup):
        client._look_up_nodes()
    assert isinstance(client.shutdown_error, WrongGroup)


def test_client_ignores_another_group_with_the_same_name(head: Head) -> None:
    check_client_ignores_another_group(head)


def check_supervisor_ignores_another_group(head: Head) -> None:
    head.groups = {"g": {1: Actor("b")}}
    watcher = supervisor.GroupSupervisor("g", Rules(), supervisor.GroupListCache(), Binding("g", "a"))
    until(lambda: watcher.status().error)
    watcher.stop()
    assert watcher.group_missing_since < float("inf")


def test_supervisor_ignores_another_group_with_the_same_name(head: Head) -> None:
    check_supervisor_ignores_another_group(head)


@pytest.mark.parametrize(
    "check",
    [check_shutdown_spares_another_group, check_client_ignores_another_group, check_supervisor_ignores_another_group],
)
def test_planted_bug_that_skips_the_cluster_id_check_is_caught(
    head: Head, monkeypatch: pytest.MonkeyPatch, check: Callable[[Head], None]
) -> None:
    monkeypatch.setattr(Binding, "_check_anchor", lambda self, actors: None)
    caught_by(check, head)


@pytest.mark.parametrize(("current", "earlier"), [("g", "g#0"), ("g#0", "g")])
def test_silent_first_shard_is_not_identified_by_a_record_of_the_other_layout(
    head: Head, monkeypatch: pytest.MonkeyPatch, current: str, earlier: str
) -> None:
    records = {current: GroupRecord(TEMPLATE, "new", {}, {}), earlier: GroupRecord(TEMPLATE, "old", {}, {})}
    monkeypatch.setattr(binding, "find_record", records.get)
    head.groups = {name: {1: Actor("new", is_down=True)} for name in (current, "g#1")}
    assert Binding("g#1", "new").check("g#1", head.groups["g#1"])
    with pytest.raises(WrongGroup):
        Binding("g#1", "old").check("g#1", head.groups["g#1"])

    monkeypatch.setattr(registry, "forget_latest_record", records.pop)
    for name in head.groups:
        registry.forget_other_layout(name)
    head.groups = {}
    with pytest.raises(WrongGroup):
        Binding("g#1", "old").check_name(has_helpers=True)
