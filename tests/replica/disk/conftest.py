from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.replica.disk.support import DiskGroup


@pytest.fixture
def new_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., DiskGroup]]:
    """Return a function that starts a group whose buffers and files are small, so that a few rows reach the disk."""
    monkeypatch.setattr("rayraft.machine.disk.rows.FLUSH_BYTES", 4 << 10)
    monkeypatch.setattr("rayraft.storage.state.state_db.MIB", 16 << 10)
    # The heap of the test process would count as a large state, and leaders would step down before each snapshot.
    monkeypatch.setattr("rayraft.replica.snapshots.snapshotter.state_bytes", lambda: 0)
    groups: list[DiskGroup] = []

    def start(*, forks: bool = False, **settings: Any) -> DiskGroup:
        monkeypatch.setattr("rayraft.replica.memory.state_reader.has_memory_to_fork", lambda size: forks)
        groups.append(DiskGroup(tmp_path / f"group-{len(groups)}", **settings))
        return groups[-1]

    yield start
    for group in groups:
        group.close()
