"""How the events, the commands and the metrics present the size of an object, in memory and on disk."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from rayraft.cli.top import render_group, render_shards
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.process import oom
from rayraft.ray.process.oom import MemoryPressureMonitor, ObjectSizeMonitor, object_bytes_on_machine, record_low_memory
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.storage.event_log import EventLog
from rayraft.util.console import make_console
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report
from tests.ray.process.support import Heard, container, events, heard, reporter
from tests.replica.containers import GB, Container
from tests.replica.support import Group

__all__ = ["container", "heard", "ledger", "no_ray"]  # fixtures


def reports(*sizes: int) -> dict[int, NodeReport]:
    """Return the reports of nodes with these sizes on disk. The first has a warning."""
    found = {
        node: report(node, NodeState.RUNNING, None, replace(replica("follower", 9, 9), disk_state_bytes=size))
        for node, size in enumerate(sizes, 1)
    }
    return found | {1: replace(found[1], memory_warning="too large")}


@pytest.mark.usefixtures("container")
def test_large_object_warning_is_logged_once_until_the_object_shrinks(tmp_path: Path) -> None:
    size = 0
    monitor = ObjectSizeMonitor(EventLog(tmp_path), lambda: size)
    for percent, warns, recorded in ((39, False, 0), (41, True, 1), (36, True, 1), (34, False, 1), (50, True, 2)):
        size = 16 * GB * percent // 100
        monitor.check()
        assert (bool(monitor.warning), len(events(tmp_path))) == (warns, recorded)
    assert events(tmp_path)[-1] == monitor.warning
    assert "about 8,590 MB of this machine's 17,180 MB" in monitor.warning
    assert "rayraft.DiskDict or rayraft.DiskKeyValue" in monitor.warning


def test_low_memory_event_has_no_object_size_warning_if_the_object_is_small(
    container: Container, tmp_path: Path
) -> None:
    container.leave(0)
    MemoryPressureMonitor(partial(record_low_memory, EventLog(tmp_path))).check()
    monitor = ObjectSizeMonitor(EventLog(tmp_path), lambda: GB)
    monitor.check()
    [event] = events(tmp_path)
    assert event.startswith("is low on memory")
    assert not monitor.warning


@pytest.mark.parametrize(
    ("heap", "has_disk_state", "expected"), [(20, False, 0), (400, False, 1200), (400, True, 0), (900, True, 1200)]
)
def test_object_size_sums_local_replicas_and_excludes_disk_caches(
    monkeypatch: pytest.MonkeyPatch, heap: int, has_disk_state: bool, expected: int
) -> None:
    monkeypatch.setattr(oom, "state_bytes", lambda: heap * 10**6)
    assert object_bytes_on_machine(3, has_disk_state=has_disk_state) == expected * 10**6


@pytest.mark.usefixtures("ledger")
def test_status_shows_a_large_object_as_a_warning_not_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "state on disk" not in invoke("status", "ledger", "--verbose").output
    monkeypatch.setattr(FakeCluster, "status", lambda self: reports(GB, 2 * GB, GB))
    output = invoke("status", "ledger", "--verbose").output
    assert "state on disk: 1.00 GiB to 2.00 GiB per node" in output
    assert "node 1: too large" in output
    found = json.loads(invoke("status", "ledger", "--json").output)
    assert found["warnings"] == ["node 1: too large"]
    assert [(node["disk_state"], node["error"]) for node in found["nodes"]] == [(GB, None), (2 * GB, None), (GB, None)]


def test_top_shows_disk_state_size_and_size_warnings() -> None:
    now, console = GroupStatus(reports(GB, GB, GB), 1.0), make_console()
    with console.capture() as captured:
        console.print(render_group("kv", GroupStatus({}), now), render_shards("kv", {}, {"kv#0": now}))
    lines = {line.strip() for line in captured.get().splitlines()}
    for prefix in ("", "kv#0: "):
        assert {f"{prefix}state on disk: 1.00 GiB per node", f"{prefix}node 1: too large"} <= lines


def test_disk_state_size_is_exported_as_a_metric(heard: Heard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Group().elect()
    status = replace(leader.status(), disk_state_bytes=GB)
    monkeypatch.setattr(type(leader), "status", lambda self: status)
    reporter(leader, tmp_path).report()
    assert heard.key_set("rayraft_disk_state_bytes") == GB
