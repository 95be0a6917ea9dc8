"""Under load, every node is changed: the size of the group, its processes, its class.

Nothing is lost or applied twice.
"""

import re
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.client.handle import Method
from rayraft.ray.admin import membership
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.discovery.names import find_nodes
from rayraft.ray.spec import NodeReport
from tests.ray.support import Ledger, Marker, assert_equal_states
from tests.support import HANG_TIMEOUT, until

NAME = "rolling"
Start = Callable[..., rayraft.Handle]


class Register:
    """The new version of `Ledger`, with other attributes, one method less and a new one."""

    def __init__(self) -> None:
        self.marks: dict[str, list[int]] = {}

    @classmethod
    def __rayraft_migrate__(cls, old: Ledger) -> Register:
        new = cls()
        new.marks = {token: [1] * count for token, count in old.tokens.items()}
        return new

    @rayraft.command
    def mark(self, token: str) -> int:
        self.marks.setdefault(token, []).append(2)
        return len(self.marks)

    @rayraft.query
    def seen(self) -> dict[str, int]:
        return {token: len(marks) for token, marks in self.marks.items()}

    @rayraft.query
    def by_version(self) -> tuple[int, int]:
        """Return the tokens marked by the old class, and those marked by this one."""
        marks = [mark for marks in self.marks.values() for mark in marks]
        return marks.count(1), marks.count(2)


class Revised(Register):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Revised:
        new = cls()
        new.marks = old.marks
        return new


class Butterfingers(Ledger):
    @classmethod
    def __rayraft_migrate__(cls, old: Ledger) -> Butterfingers:
        raise ValueError("dropped")


def pids(handle: rayraft.Handle) -> dict[int, int]:
    return {node: found.pid for node, found in handle.cluster.status().items() if isinstance(found, NodeReport)}


def versions(handle: rayraft.Handle) -> set[int]:
    return {found.version if isinstance(found, NodeReport) else -1 for found in handle.cluster.status().values()}


def cli(*arguments: str) -> str:
    done = CliRunner().invoke(app, arguments)
    assert done.exit_code == 0, done.output
    return done.output


def test_group_is_scaled_upgraded_and_restarted_under_load(start_group: Start) -> None:
    handle = start_group(Ledger, NAME, nodes=1, timeout=60)
    with Marker(handle, "m") as marker:
        for step in (scale_up_past_an_orphan_actor, upgrade_the_class, restart_every_process, replace_the_leader):
            marker.wait_for_more(21)  # the first of them may have been applied before the previous step ended
            step(handle)
        marker.wait_for_more(20)
    marker.assert_exactly_once()
    assert_equal_states(handle)
    assert versions(handle) == {1}
    old, new = rayraft.connect(NAME).by_version()
    assert (old > 0, new >= 20, old + new) == (True, True, len(marker.acknowledged))

    unsafe_changes_are_refused_until_the_dead_node_is_gone(handle)
    with pytest.raises(rayraft.GroupExists, match=r"upgrade it with .*cluster.upgrade\(Ledger\)"):
        start_group(Ledger, NAME, nodes=1)
    handle.cluster.shutdown()
    with pytest.raises(rayraft.GroupExists, match=r"has the class Revised \(version 2\), not Ledger.*upgrade=False"):
        start_group(Ledger, NAME, nodes=1)
    again = start_group(Ledger, NAME, nodes=1, timeout=60, upgrade=False)
    assert again.seen() == dict.fromkeys(marker.acknowledged, 1)
    refused = CliRunner().invoke(app, ["upgrade", NAME, "tests.ray.support:Ledger"])
    assert refused.exit_code == 1
    assert "the stored object has marks" in refused.output
    assert f"{NAME} now runs Revised (class version 3)" in cli("upgrade", NAME, f"{__name__}:Revised")
    assert again.seen() == dict.fromkeys(marker.acknowledged, 1)
    assert versions(again) == {3}
    for arguments in (["scale", NAME, "2"], ["upgrade", NAME, "nowhere"]):
        assert CliRunner().invoke(app, arguments).exit_code == 2


def scale_up_past_an_orphan_actor(handle: rayraft.Handle) -> None:
    with deadline(HANG_TIMEOUT):
        membership._start_node(handle.cluster, membership.NewNode())  # without telling the group
    assert sorted(find_nodes(NAME)) == [1, 2]
    assert f"{NAME} has 3 voters" in cli("scale", NAME, "3")
    assert sorted(find_nodes(NAME)) == [1, 3, 4]
    handle.cluster.refresh()
    assert handle.cluster.scale(3).voters == (1, 3, 4)
    with pytest.raises(rayraft.BadConfiguration, match="1, 3, 5, 7 or 9, not 4"):
        handle.cluster.scale(4)


def upgrade_the_class(handle: rayraft.Handle) -> None:
    with pytest.raises(rayraft.UpgradeFailed, match=r"node 1 cannot upgrade.*ValueError: dropped"):
        handle.cluster.upgrade(Butterfingers)
    assert handle.cluster.upgrade(Register) == 1
    with pytest.raises(rayraft.BadCall, match=r"deposit.*and now has: by_version \(a query\), mark \(a command\), s"):
        Method(handle, "deposit", is_command=True)("ann", 1)  # as a handle that does not know of the upgrade


def restart_every_process(handle: rayraft.Handle) -> None:
    leader = handle.cluster.leader()
    handle.cluster.prefer_leader(leader)
    before, said = pids(handle), list[str]()
    actors = {*find_nodes(NAME).values()}
    handle.cluster.restart_nodes(on_progress=said.append)
    assert actors.isdisjoint(find_nodes(NAME).values()), "an actor has kept the class that created it"
    after = pids(handle)
    assert [node for node in before if after[node] == before[node]] == [], "a process was not replaced"
    assert sorted(text.split()[2] for text in said if text.startswith("restarting")) == ["1", "3", "4"], said
    for text, following in pairwise(said):  # on a busy machine leadership may also move by itself
        if not text.startswith("restarting"):
            transfer = re.fullmatch(r"transferring leadership from node (\d) to node \d", text)
            assert transfer is not None, said
            assert following.startswith(f"restarting node {transfer[1]} "), said
    until(lambda: handle.cluster.leader() == leader, what="the preferred leader leads again")


def replace_the_leader(handle: rayraft.Handle) -> None:
    old, _ = handle.cluster.leader_report()
    leader = old.node_id
    output = cli("replace", NAME, str(leader))
    assert f"replaced node {leader} with node 5 (on {old.home})" in output
    assert f"removed node {leader}; its data remains in {old.directory} on {old.home}" in output
    assert f"still in use by {NAME}: {old.home}" in output
    assert sorted(find_nodes(NAME)) == sorted({1, 3, 4, 5} - {leader})
    assert any(Path(old.directory).iterdir())


def unsafe_changes_are_refused_until_the_dead_node_is_gone(handle: rayraft.Handle) -> None:
    cluster, before = handle.cluster, pids(handle)
    dead = next(node for node in before if node != cluster.leader())
    ray.kill(cluster.actor(dead), no_restart=True)
    until(lambda: dead not in pids(handle), what="the end of the node")
    with pytest.raises(rayraft.NoQuorum, match="was not restarted: without it, only 1 of 3 voters"):
        cluster.restart_nodes()
    assert pids(handle).items() <= before.items()
    with pytest.raises(rayraft.UpgradeFailed, match=rf"could not confirm.*node {dead}"):
        cluster.upgrade(Revised)
    assert cluster.upgrade(Revised, ignore_unreachable=True) == 2
    output = cli("remove", NAME, str(dead))
    assert re.search(rf"removed node {dead}, which was down; any data that it had remains in \S+/node-{dead} ", output)
    assert dead not in cluster.configuration().members()
    (kept,) = cluster.scale(1).voters
    assert kept != dead
    assert list(find_nodes(NAME)) == [kept]
    with pytest.raises(rayraft.NoQuorum, match="allow_downtime"):
        cluster.restart_nodes()
    assert f"restarted every node of {NAME}" in cli("restart", NAME, "--allow-downtime")
