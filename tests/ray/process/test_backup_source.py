"""The node's part in a backup: a file that nobody fetches does not stay on its disk."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import StorageError
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.process import backup_source
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeState
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.disks.support import Order, node_on, numbers_of

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@pytest.fixture
def order(tmp_path: Path) -> Order:
    return Order(directory=str(tmp_path / "node-1"))


@pytest.fixture
def node(order: Order) -> Iterator[NodeService]:
    with node_on(order) as node:
        node.format("c1", (1,))
        node.seal()
        assert numbers_of(node) == []  # so it leads
        yield node


def files(order: Order) -> list[Path]:
    return list(Path(order.directory, "backup").glob("*"))


def look(node: NodeService) -> None:
    assert node.lifecycle.disk_monitor is not None
    node.lifecycle.disk_monitor.check_disk()


def saved(node: NodeService) -> str:
    """Return the ticket of a backup that can be fetched."""
    ticket, deadline = node.backup_begin(), time.monotonic() + 60
    while node.backup_header(ticket) is None:
        assert time.monotonic() < deadline
    return ticket


def test_failed_backup_reports_the_real_cause_instead_of_blaming_log_compaction(
    node: NodeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ValueError("cannot pickle now")

    monkeypatch.setattr(FileSnapshotStore, "save", fail)
    with pytest.raises(StorageError, match=r"(?s)for a backup: .*cannot pickle now") as raised:
        saved(node)
    assert "compacted" not in str(raised.value)


def test_failure_to_get_the_state_digest_of_a_node_is_logged_with_its_cause(caplog: pytest.LogCaptureFixture) -> None:
    answers = {1: (5, b"\x01"), 2: StorageError("cannot pickle now")}
    group: Any = SimpleNamespace(name="g", _call_nodes=lambda *_: answers)
    assert GroupActors.digests(group) == {1: (5, "01")}
    assert "node 2: cannot pickle now" in caplog.text


def test_abandoned_backup_file_is_deleted_after_a_timeout(
    node: NodeService, order: Order, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticket = saved(node)
    look(node)
    assert len(files(order)) == 1, "its time is not over"
    assert node.backup_read(ticket, 0)
    monkeypatch.setattr(backup_source, "BACKUP_ABANDONED_AFTER_SECONDS", 0.0)
    look(node)
    assert files(order) == []
    with pytest.raises(StorageError, match="no longer has this backup"):
        node.backup_read(ticket, 0)
    monkeypatch.undo()
    assert node.backup_read(saved(node), 0), "the next one is not disturbed"


def test_leftover_backup_file_is_deleted_on_restart(node: NodeService, order: Order) -> None:
    saved(node)
    assert files(order)
    node.stop()
    with node_on(order) as again:
        assert again.report().state is NodeState.RUNNING
        assert files(order) == []


def test_leftover_backup_filling_the_disk_does_not_block_startup(
    node: NodeService, order: Order, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved(node)
    node.stop()
    monkeypatch.setattr("rayraft.storage.space.free_space", lambda directory: (0, 1) if files(order) else (2, 1))
    with node_on(order) as again:
        assert again.report().state is NodeState.RUNNING, again.report().error
