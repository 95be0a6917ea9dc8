"""Nodes of versions that may disagree on what a command does are kept apart before they change anything."""

from __future__ import annotations

import dataclasses
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import rayraft
from rayraft.ray import wire
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION, check_version
from tests.disks.support import Order, solo_spec


def test_node_with_an_incompatible_protocol_fails_without_writing(tmp_path: Path) -> None:
    """Ray starts such a process after a crash if another version was installed meanwhile."""
    spec = replace(solo_spec(Order(directory=str(tmp_path / "node"))), niceness=None)
    old = OLDEST_PROTOCOL - 1
    node = NodeService(replace(spec, protocol=old, oldest_protocol=old))
    try:
        report = node.format("a-cluster", (1,))
        assert report.state is NodeState.FAILED
        assert isinstance(report.error, rayraft.WrongVersion)
        assert f"protocol {old}" in str(report.error)
        assert not (tmp_path / "node").exists(), "nothing was touched"
        assert node.deliver(wire.encode_messages([])) == b""
    finally:
        node.stop()


def test_node_report_from_the_first_release_can_be_unpickled() -> None:
    """It came as the list of its values, without those that were added later."""
    report = object.__new__(NodeReport)
    first = [field.name for field in dataclasses.fields(NodeReport)].index("initial") + 1
    report.__setstate__([8 if place == 11 else None for place in range(first)])
    assert report.protocol == 8
    with pytest.raises(rayraft.WrongVersion, match=r"on m1 run a version of rayraft with protocol 8,"):
        check_version("any", report.protocol, report.oldest_protocol, "m1")


def test_version_check_accepts_the_current_version() -> None:
    check_version("any", PROTOCOL_VERSION, OLDEST_PROTOCOL)


@pytest.mark.parametrize(
    ("oldest", "newest", "fits"), [(5, 8, True), (8, 8, True), (8, 12, True), (9, 12, False), (3, 6, False)]
)
def test_versions_are_compatible_only_if_their_protocol_ranges_overlap(
    oldest: int, newest: int, fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "OLDEST_PROTOCOL", 7)
    monkeypatch.setattr(wire, "PROTOCOL_VERSION", 8)
    if fits:
        check_version("any", newest, oldest)
    else:
        with pytest.raises(
            rayraft.WrongVersion, match="incompatible with the version installed here, with protocols 7 to 8"
        ):
            check_version("any", newest, oldest)


@pytest.mark.cluster
def test_rolling_restart_to_an_incompatible_version_restarts_no_node(
    start_group: Callable[..., rayraft.Handle], monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = start_group(rayraft.KeyValue, "versions")

    def pids() -> list[int]:
        return [report.pid for report in handle.cluster.status().values() if isinstance(report, NodeReport)]

    before = pids()
    with monkeypatch.context() as patch:
        patch.setattr(wire, "PROTOCOL_VERSION", PROTOCOL_VERSION + 1)
        patch.setattr(wire, "OLDEST_PROTOCOL", PROTOCOL_VERSION + 1)
        for attempt in (handle.cluster.restart_nodes, handle.cluster.status, lambda: rayraft.connect("versions")):
            with pytest.raises(rayraft.WrongVersion, match="Shut the group down with `rayraft shutdown versions`"):
                attempt()
    assert pids() == before


PROGRAM = """
    import os, sys, ray, rayraft
    from rayraft.ray.wire import PROTOCOL_VERSION

    link, newer, data = sys.argv[1:]
    ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False)
    handle = rayraft.start(rayraft.KeyValue, name="rolled", nodes=3, data_dir=data, supervise=False)
    handle.increment("count")

    def versions():
        return sorted(report.protocol for report in handle.cluster.reports(60).values())

    def switch(told):
        if told.startswith("restarting"):  # the next process of a node finds another version
            if not os.path.samefile(link, newer):
                os.symlink(newer, f"{link}.new")
                os.replace(f"{link}.new", link)
            seen.append(versions())
        handle.increment("count")

    seen = []
    assert versions() == [PROTOCOL_VERSION] * 3
    handle.cluster.restart_nodes(on_progress=switch)
    seen.append(versions())
    assert seen == [[PROTOCOL_VERSION] * (3 - new) + [PROTOCOL_VERSION + 1] * new for new in range(4)], seen
    counted = handle.increment("count")
    assert len({state for _, state in handle.cluster.wait_until_equal().values()}) == 1
    assert handle.get("count") == counted
"""


@pytest.mark.long
@pytest.mark.cluster
def test_group_keeps_serving_during_an_upgrade_to_a_newer_protocol(tmp_path: Path) -> None:
    """Nodes of this version run beside nodes with a newer protocol and more fields in their records."""
    here = Path(rayraft.__file__).parent
    newer = tmp_path / "newer"
    shutil.copytree(here, newer / "rayraft", ignore=shutil.ignore_patterns("__pycache__"))
    change(
        newer / "rayraft/ray/wire.py",
        f"PROTOCOL_VERSION = {PROTOCOL_VERSION}",
        f"PROTOCOL_VERSION = {PROTOCOL_VERSION + 1}",
    )
    for file, field in (("ray/spec.py", "initial: bytes"), ("replica/status.py", "saving: bool")):
        change(newer / "rayraft" / file, f"    {field}", f"    of_the_next: int = 7\n    {field}")
    for last in ("    time: int = 0\n", "    last_term: int = 0\n"):  # of a Heartbeat, of a VoteResponse
        change(newer / "rayraft/raft/types.py", last, f"{last}    of_the_next: int = 7\n")
    installed = tmp_path / "installed"
    installed.symlink_to(here.parent)
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(PROGRAM), installed, newer, tmp_path / "data"],
        env=os.environ | {"PYTHONPATH": str(installed), "PYTHONDONTWRITEBYTECODE": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]


def change(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new, 1))
