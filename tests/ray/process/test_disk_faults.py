"""Disks of a minority fail under load. The group goes on, and the supervisor rebuilds the node under a new id.

Only a damaged disk is replaced here (`replace_after=None`). A node that comes back by itself keeps its place.
"""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import rayraft
from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.damage import Part, flip
from rayraft.ray.names import find_nodes
from rayraft.storage.identity import read_identity
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
Start = Callable[..., rayraft.Handle]
NAME = "disks"
SNAPSHOT_ENTRIES = 100
SETTINGS = rayraft.Settings(
    replace_after=None,
    rebuild_after=1.0,
    snapshot_entries=SNAPSHOT_ENTRIES,
    snapshot_trailing=20,
    digest_entries=SNAPSHOT_ENTRIES,
)


@pytest.fixture
def ledger(start_group: Start) -> Iterator[rayraft.Handle]:
    handle = start_group(Ledger, NAME, settings=SETTINGS, supervise=True, timeout_s=60)
    yield handle
    handle.close()


@pytest.fixture
def disks(tmp_path: Path) -> Path:
    return tmp_path / NAME


def some_follower(ledger: rayraft.Handle) -> int:
    leader = ledger.cluster.leader()
    return next(node for node in ledger.cluster.configuration().voters if node != leader)


def wait_until_rebuilt(ledger: rayraft.Handle, *lost: int) -> None:
    """Wait until a new node has replaced each node of ``lost``, and none of their actors is left."""
    size = len(ledger.cluster.configuration().voters)

    def rebuilt() -> bool:
        configuration = ledger.cluster.configuration()
        return (
            not set(lost) & set(configuration.members())
            and len(configuration.voters) == size
            and not configuration.learners
            and sorted(find_nodes(NAME)) == sorted(configuration.voters)
        )

    try:
        until(rebuilt, f"the end of nodes {lost}")
    except AssertionError as error:
        raise AssertionError(f"{error}; {ledger.cluster.supervision()}; {ledger.cluster.reports()}") from None


def assert_nothing_lost(marker: Marker) -> None:
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect(NAME))


@pytest.mark.parametrize("part", Part)
def test_node_with_flipped_bits_is_detected_on_restart_and_rebuilt(
    ledger: rayraft.Handle, disks: Path, part: Part
) -> None:
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(2 * SNAPSHOT_ENTRIES)
        node = some_follower(ledger)
        damaged = flip(disks / f"node-{node}", part)
        content, _, _ = damaged.read_bytes().partition(bytes(64))  # without the unused end
        signal_node(ledger, node)
        wait_until_rebuilt(ledger, node)
        marker.wait_for_more(SNAPSHOT_ENTRIES)
    if part is not Part.SNAPSHOT:
        assert damaged.read_bytes().startswith(content), "what lies behind the damage is not cut off"
    identity = read_identity(disks / f"node-{node}")
    assert identity is not None
    assert identity.removed, "the damaged disk never votes again"
    assert_nothing_lost(marker)


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_node_whose_directory_is_deleted_while_running_is_rebuilt(
    ledger: rayraft.Handle, disks: Path, role: str
) -> None:
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(SNAPSHOT_ENTRIES)
        node = ledger.cluster.leader() if role == "leader" else some_follower(ledger)
        shutil.rmtree(disks / f"node-{node}", ignore_errors=True)
        wait_until_rebuilt(ledger, node)
        marker.wait_for_more(SNAPSHOT_ENTRIES)
    assert_nothing_lost(marker)


def test_leader_with_a_corrupt_snapshot_is_rebuilt_after_sending_it_to_a_new_node(
    start_group: Start, tmp_path: Path
) -> None:
    """The leader's snapshot is refused, so it checks its own disk and is rebuilt. The next leader sends another one."""
    settings = dataclasses.replace(SETTINGS, snapshot_entries=1_000_000)
    ledger = start_group(Ledger, NAME, settings=settings, supervise=True, timeout_s=60)
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(2 * SNAPSHOT_ENTRIES)
        ledger.cluster.take_snapshot()
        until(lambda: all(has_snapshot(ledger, node) for node in ledger.cluster.nodes), what="snapshots")
        leader = ledger.cluster.leader()
        flip(tmp_path / NAME / f"node-{leader}", Part.SNAPSHOT)
        assert ledger.cluster.add_node() == 4
        wait_until_rebuilt(ledger, leader)
        marker.wait_for_more(SNAPSHOT_ENTRIES)
    assert len(ledger.cluster.configuration().voters) == 4
    assert_nothing_lost(marker)
    ledger.close()


def has_snapshot(ledger: rayraft.Handle, node: int) -> bool:
    found = report(ledger, node)
    return found is not None and found.replica is not None and found.replica.snapshot > 1


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_node_restarts_and_rejoins_after_a_failed_fsync(start_group: Start, role: str) -> None:
    """The node ends without another sync, reads its disk from the beginning, and gets its place back."""
    if reason := sync_errors.why_not():
        pytest.skip(reason)
    ledger = start_group(Ledger, NAME, settings=SETTINGS, supervise=True, timeout_s=60)
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(SNAPSHOT_ENTRIES)
        node = ledger.cluster.leader() if role == "leader" else some_follower(ledger)
        before = until(lambda: report(ledger, node))
        sync_errors.fail_next_sync(before.pid)
        errors: set[str] = set()

        def back() -> bool:
            found = report(ledger, node)
            errors.add(str(found.error) if found is not None else "")
            return found is not None and found.pid != before.pid and found.replica is not None

        until(back, what="its return")
        marker.wait_for_more(SNAPSHOT_ENTRIES)
    assert any("sync failed" in error for error in errors), errors
    assert ledger.cluster.configuration().voters == (1, 2, 3)
    assert_nothing_lost(marker)
    ledger.close()


def test_two_of_five_nodes_damaged_at_once_are_rebuilt_without_loss(start_group: Start, tmp_path: Path) -> None:
    ledger = start_group(Ledger, NAME, nodes=5, settings=SETTINGS, supervise=True, timeout_s=60)
    with Marker(ledger, "m") as marker:
        marker.wait_for_more(2 * SNAPSHOT_ENTRIES)
        leader = ledger.cluster.leader()
        one, two = [node for node in ledger.cluster.nodes if node != leader][:2]
        flip(tmp_path / NAME / f"node-{one}", Part.LOG)
        flip(tmp_path / NAME / f"node-{two}", Part.HARD_STATE)
        signal_node(ledger, one)
        signal_node(ledger, two)
        wait_until_rebuilt(ledger, one, two)
        marker.wait_for_more(SNAPSHOT_ENTRIES)
    assert_nothing_lost(marker)
    ledger.close()
