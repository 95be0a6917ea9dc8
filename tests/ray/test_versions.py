"""Nodes of versions that may disagree on what a command does are kept apart before they change anything."""

import dataclasses
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.raft.types import Heartbeat, VoteResponse
from rayraft.ray import wire
from rayraft.ray.admin.actors import spec_from_template
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.process.service import NodeService
from rayraft.ray.sharding.object_cluster import shut_down_object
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


def test_spec_of_a_new_node_has_the_current_protocol_whichever_release_started_the_group(tmp_path: Path) -> None:
    template = replace(solo_spec(Order(directory=str(tmp_path))), protocol=12, oldest_protocol=10, cluster_id="c")
    spec = spec_from_template(template, 2, template.home)
    assert (spec.protocol, spec.oldest_protocol) == (PROTOCOL_VERSION, OLDEST_PROTOCOL)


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
def test_rolling_restart_to_an_incompatible_version_restarts_no_node_but_shutdown_works(
    start_group: Callable[..., rayraft.Handle], monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = start_group(rayraft.KeyValue, "versions", nodes=1)

    def pids() -> list[int]:
        return [report.pid for report in handle.cluster.status().values() if isinstance(report, NodeReport)]

    before = pids()
    with monkeypatch.context() as patch:
        patch.setattr(wire, "PROTOCOL_VERSION", PROTOCOL_VERSION + 1)
        patch.setattr(wire, "OLDEST_PROTOCOL", PROTOCOL_VERSION + 1)
        restart = partial(handle.cluster.restart_nodes, allow_downtime=True)
        for attempt in (restart, handle.cluster.status, lambda: rayraft.connect("versions")):
            with pytest.raises(rayraft.WrongVersion, match="Shut the group down with `rayraft shutdown versions`"):
                attempt()
    assert pids() == before
    with monkeypatch.context() as patch:
        patch.setattr(wire, "PROTOCOL_VERSION", PROTOCOL_VERSION + 1)
        patch.setattr(wire, "OLDEST_PROTOCOL", PROTOCOL_VERSION + 1)
        shut_down_object("versions", None)
    assert "versions" not in list_groups()


@pytest.mark.parametrize("kind", [Heartbeat, VoteResponse])
def test_message_of_a_newer_protocol_is_read_without_its_added_fields(kind: Any) -> None:
    required = [field for field in msgspec.structs.fields(kind) if field.required]
    message = kind(**{field.name: field.type(1) for field in required})
    [fields] = msgspec.msgpack.decode(wire.encode_messages([message]))
    assert wire.decode_messages(msgspec.msgpack.encode([[*fields, "added"]])) == [message]
