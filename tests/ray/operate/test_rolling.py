"""Under load, every node is changed: the size of the group, its processes, its class.

Nothing is lost or applied twice.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.client.handle import Method
from rayraft.ray.names import find_nodes
from rayraft.ray.operate import members
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.spec import NodeReport
from tests.ray.support import Ledger, Marker, assert_equal_states
from tests.support import until

pytestmark = pytest.mark.cluster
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


class Butterfingers(Ledger):
    @classmethod
    def __rayraft_migrate__(cls, old: Ledger) -> Butterfingers:
        raise ValueError("dropped")


def pids(handle: rayraft.Handle) -> dict[int, int]:
    return {node: found.pid for node, found in handle.cluster.reports().items() if isinstance(found, NodeReport)}


def versions(handle: rayraft.Handle) -> set[int]:
    return {found.version if isinstance(found, NodeReport) else -1 for found in handle.cluster.reports().values()}


def check_after(marker: Marker, handle: rayraft.Handle) -> None:
    marker.assert_exactly_once()
    assert_equal_states(handle)


def test_class_upgrade_under_load_applies_each_command_once(start_group: Start) -> None:
    handle = start_group(Ledger, "class", timeout_s=60)
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        with pytest.raises(rayraft.UpgradeFailed, match=r"node 1 cannot upgrade.*ValueError: dropped"):
            handle.cluster.upgrade(Butterfingers)
        assert handle.cluster.upgrade(Register) == 1
        marker.wait_for_more(21)  # the old class may have applied the first of them
    old, new = rayraft.connect("class").by_version()
    assert (old > 0, new >= 20, old + new) == (True, True, len(marker.acknowledged))
    with pytest.raises(rayraft.BadCall, match=r"deposit.*and now has: by_version \(a query\), mark \(a command\), s"):
        Method(handle, "deposit", is_command=True)("ann", 1)  # as a handle that does not know of the upgrade
    check_after(marker, handle)
    assert versions(handle) == {1}
    handle.close()


@pytest.mark.slow
def test_rolling_restart_under_load_replaces_every_process(start_group: Start) -> None:
    handle = start_group(Ledger, "processes", timeout_s=60)
    handle.cluster.upgrade(Register)
    leader = handle.cluster.leader()
    handle.cluster.prefer_leader(leader)
    before, said = pids(handle), list[str]()
    with Marker(handle, "m") as marker:
        marker.wait_for_more(20)
        handle.cluster.restart_nodes(on_progress=said.append)
        marker.wait_for_more(20)
    after = pids(handle)
    assert [node for node in before if after[node] == before[node]] == [], "a process was not replaced"
    assert sorted(text.split()[2] for text in said if text.startswith("restarting")) == ["1", "2", "3"], said
    for text, following in pairwise(said):  # on a busy machine leadership may also move by itself
        if not text.startswith("restarting"):
            transfer = re.fullmatch(r"transferring leadership from node (\d) to node \d", text)
            assert transfer is not None, said
            assert following.startswith(f"restarting node {transfer[1]} "), said
    until(lambda: handle.cluster.leader() == leader, what="the preferred leader leads again")
    check_after(marker, handle)
    assert versions(handle) == {1}
    handle.close()


@pytest.mark.slow
def test_a_group_grows_and_shrinks_step_by_step_under_load(start_group: Start) -> None:
    handle = start_group(Ledger, "steps", nodes=1, timeout_s=60)
    cluster = handle.cluster
    with Marker(handle, "m") as marker:
        for nodes in (3, 5, 3, 1):
            marker.wait_for_more(10)
            assert len(cluster.scale(nodes).voters) == nodes
            assert len(find_nodes("steps")) == nodes
        marker.wait_for_more(10)
    assert cluster.configuration().learners == ()
    check_after(marker, handle)
    handle.close()


@pytest.mark.slow
def test_scale_stops_an_orphan_actor_from_an_interrupted_join(start_group: Start) -> None:
    handle = start_group(Ledger, "left", nodes=1)
    with deadline(60):
        members._start_node(handle.cluster, members.NewNode())  # without telling the group
    assert sorted(find_nodes("left")) == [1, 2]
    assert rayraft.connect("left").cluster.scale(3).voters == (1, 3, 4)
    assert sorted(find_nodes("left")) == [1, 3, 4]
    handle.close()


@pytest.mark.slow
def test_scale_restart_and_upgrade_are_rejected_when_they_would_be_unsafe(start_group: Start) -> None:
    handle = start_group(Ledger, "refused", timeout_s=60)
    cluster = handle.cluster
    with pytest.raises(rayraft.BadConfiguration, match="1, 3, 5, 7 or 9, not 4"):
        cluster.scale(4)
    assert cluster.add_node(learner=True) == 4  # as after an interrupted scale
    assert cluster.scale(5).voters == (1, 2, 3, 4, 5)
    assert cluster.scale(5).voters == (1, 2, 3, 4, 5)
    dead = next(node for node in (1, 2) if node != cluster.leader())
    ray.kill(cluster.actor(dead), no_restart=True)
    assert dead not in cluster.scale(3).voters, "the one that does not answer leaves first"
    alive = cluster.configuration().voters
    other = next(node for node in alive if node != cluster.leader())
    before = pids(handle)
    ray.kill(cluster.actor(other), no_restart=True)
    with pytest.raises(rayraft.NoQuorum, match="was not restarted: without it, only 1 of 3 voters"):
        cluster.restart_nodes()
    assert {node: pid for node, pid in pids(handle).items() if pid != before[node]} == {}
    with pytest.raises(rayraft.UpgradeFailed, match=rf"could not confirm.*node {other}"):
        cluster.upgrade(Register)
    assert cluster.upgrade(Register, without_absent=True) == 1
    assert other not in cluster.scale(1).voters
    with pytest.raises(rayraft.NoQuorum, match="allow_downtime"):
        cluster.restart_nodes()
    cluster.restart_nodes(allow_downtime=True)
    assert handle.mark("after all") == 1
    handle.close()


@pytest.mark.slow
def test_upgraded_group_keeps_its_new_class_when_restarted_with_the_old_class(
    start_group: Start, caplog: pytest.LogCaptureFixture
) -> None:
    handle = start_group(Ledger, "resumes", timeout_s=60)
    handle.mark("old")
    handle.cluster.upgrade(Register)
    handle.mark("new")
    with pytest.raises(rayraft.GroupExists, match="upgrade it to a new version"):
        start_group(Ledger, "resumes")
    assert handle.cluster.add_node() == 4
    handle.cluster.shutdown()
    again = start_group(Ledger, "resumes", timeout_s=60)
    assert "keeps running its class Register (version 1), not Ledger" in caplog.text
    assert again.by_version() == (1, 1)
    assert_equal_states(again)
    assert again.cluster.upgrade(Ledger) == 2
    assert versions(again) == {2}
    again.close()


EDITED = """
import importlib, sys
from pathlib import Path
sys.path.insert(0, "modules")
import rayraft, shop

import ray
from rayraft.ray import settings
from rayraft.ray.operate.stop_snapshots import StopSnapshots
settings.IDLE_SNAPSHOT_DELAY_SECONDS = None
StopSnapshots.take = lambda *args, **kwargs: None
ray.init("local", num_cpus=2, include_dashboard=False, log_to_driver=False)
handle = rayraft.start(shop.Shop, name="shop", nodes=1, data_dir="data", timeout_s=60)
assert handle.put(shop.Item("tea", 2)) == "v1 of 1: Item"
path = Path("modules/shop.py")
path.write_text(path.read_text().replace('"v1', '"version 2').replace("1  # rate", "100  # rate"))
importlib.invalidate_caches()
importlib.reload(shop)
assert handle.put(shop.Item("milk", 3)).startswith("v1 of 2")
rayraft.Cluster.take_snapshot = lambda self, timeout_s: None  # so that the nodes go through the old commands again
assert handle.cluster.upgrade(shop.Shop) == 1
assert handle.put(shop.Item("rum", 4)) == "version 2 of 3: Item"
try:
    handle.refuse()
except shop.Refused as error:
    assert str(error) == "v2"
else:
    raise AssertionError("not refused")
assert isinstance(handle.last(), shop.Item)
handle.cluster.restart_nodes(allow_downtime=True)
assert handle.sum() == (2 + 3) * 1 + 4 * 100, handle.sum()
handle.cluster.shutdown()
ray.shutdown()
print("all is well")
"""
SHOP = """
import dataclasses
import rayraft
RATE = 1  # rate

class Refused(Exception):
    pass

@dataclasses.dataclass
class Item:
    name: str
    price: int

def worth(item):
    return item.price * RATE

class Shop:
    def __init__(self):
        self.items, self.total = [], 0

    @rayraft.command
    def put(self, item):
        self.items.append(item)
        self.total += worth(item)
        return f"v1 of {len(self.items)}: {'Item' if isinstance(item, Item) else 'stranger'}"

    @rayraft.command
    def refuse(self):
        raise Refused("v2")

    @rayraft.query
    def last(self):
        return self.items[-1]

    @rayraft.query
    def sum(self):
        return self.total
"""


@pytest.mark.slow
def test_editing_a_module_does_not_change_how_old_entries_replay(tmp_path: Path) -> None:
    """Nodes that restart find the new file, but must run the entries before the upgrade with the old code."""
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules" / "shop.py").write_text(SHOP)
    path = os.pathsep.join([str(tmp_path / "modules"), *filter(None, sys.path)])
    (tmp_path / "scenario.py").write_text(EDITED)
    done = subprocess.run(
        [sys.executable, "scenario.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
    )
    assert "all is well" in done.stdout, done.stderr[-3000:]


@pytest.mark.slow
def test_scale_upgrade_and_restart_work_from_the_cli(start_group: Start) -> None:
    handle = start_group(Ledger, "commands", nodes=1, timeout_s=60)
    handle.mark("one")
    for arguments, said in (
        (["scale", "commands", "3"], "commands has 3 voters"),
        (["upgrade", "commands", f"{__name__}:Register"], "commands now runs Register (class version 1)"),
        (["restart", "commands"], "restarted every node of commands"),
    ):
        done = CliRunner().invoke(app, arguments)
        assert (done.exit_code, said in done.output) == (0, True), done.output
    assert handle.seen() == {"one": 1}
    for arguments in (["scale", "commands", "2"], ["upgrade", "commands", "nowhere"]):
        assert CliRunner().invoke(app, arguments).exit_code == 2
    handle.close()
