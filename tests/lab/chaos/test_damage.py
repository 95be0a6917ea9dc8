"""A bit flips in the given part of a node's disk, also in files that a process has open."""

from pathlib import Path

import pytest

from rayraft.errors import DamagedLog, DamagedSnapshot
from rayraft.lab.chaos.damage import Part, flip
from rayraft.lab.chaos.testbed.machines import BedError
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.storage.support import killed, opened

WRITE = """
for index in range(1, 50):
    store.write(HardState(1, 1, index - 1), [entry(index)])
    store.sync()
"""


@pytest.mark.parametrize("part", [Part.LOG, Part.HARD_STATE])
def test_a_log_with_a_flipped_bit_does_not_open(tmp_path: Path, part: Part) -> None:
    killed(tmp_path / "log", WRITE)
    files = list((tmp_path / "log" / "rocksdb").glob("*.log"))
    before = {path: path.read_bytes() for path in files}
    damaged = flip(tmp_path, part)
    differing = [
        (path, a ^ b) for path in files for a, b in zip(before[path], path.read_bytes(), strict=True) if a != b
    ]
    assert differing == [(damaged, 1)]
    with pytest.raises(DamagedLog), opened(tmp_path / "log"):
        pass


def test_snapshot_bit_flip_fault_corrupts_every_snapshot(tmp_path: Path) -> None:
    store = FileSnapshotStore(tmp_path / "snapshots")
    metas = [SnapshotMeta(7, 1), SnapshotMeta(9, 1)]
    for meta in metas:
        store.save(meta, lambda stream: stream.write(b"state" * 20))  # type: ignore[arg-type,return-value]
    flip(tmp_path, Part.SNAPSHOT)
    for meta in metas:
        with pytest.raises(DamagedSnapshot):
            store.verify(meta)


@pytest.mark.parametrize("part", Part)
def test_bit_flip_fault_raises_if_there_is_no_file_to_corrupt(tmp_path: Path, part: Part) -> None:
    with pytest.raises(BedError):
        flip(tmp_path, part)
