"""Disks of a minority fail under load. The group goes on, and the supervisor rebuilds the node under a new id.

Only a damaged disk is replaced here (`replace_after=None`). A node that comes back by itself keeps its place.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.damage import Part, flip
from rayraft.ray.discovery.names import find_nodes
from rayraft.storage.guards.identity import read_identity
from tests.ray.support import Ledger, Marker, assert_equal_states, report, signal_node
from tests.support import until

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


@pytest.fixture(scope="module")
def ledger(start_shared: Start) -> rayraft.Handle:
    """Each test leaves it with three healthy voters."""
    return start_shared(Ledger, NAME, settings=SETTINGS, supervise=True, timeout=60)


@pytest.fixture
def disks(ledger: rayraft.Handle) -> Path:
    return Path(ledger.cluster.found.data_dir)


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
        raise AssertionError(f"{error}; {ledger.cluster.supervision()}; {ledger.cluster.status()}") from None


def assert_nothing_lost(marker: Marker) -> None:
    marker.assert_exactly_once()
    assert_equal_states(rayraft.connect(NAME))


@pytest.mark.parametrize("part", Part)
def test_node_with_flipped_bits_is_detected_on_restart_and_rebuilt(
    ledger: rayraft.Handle, disks: Path, part: Part
) -> None:
    with Marker(ledger, part.name) as marker:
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


def test_leader_whose_directory_is_deleted_while_running_is_rebuilt(ledger: rayraft.Handle, disks: Path) -> None:
    with Marker(ledger, "deleted") as marker:
        marker.wait_for_more(20)
        node = ledger.cluster.leader()
        shutil.rmtree(disks / f"node-{node}", ignore_errors=True)
        wait_until_rebuilt(ledger, node)
        marker.wait_for_more(20)
    assert_nothing_lost(marker)


def test_leader_restarts_and_rejoins_after_a_failed_fsync(ledger: rayraft.Handle) -> None:
    """The node ends without another sync, reads its disk from the beginning, and gets its place back."""
    if reason := sync_errors.why_not():
        pytest.skip(reason)
    voters = ledger.cluster.configuration().voters
    with Marker(ledger, "fsync") as marker:
        marker.wait_for_more(20)
        node = ledger.cluster.leader()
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
    assert ledger.cluster.configuration().voters == voters
    assert_nothing_lost(marker)
