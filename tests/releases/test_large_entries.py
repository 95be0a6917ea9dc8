"""A stored log with large entries opens whole in either format, and takes more of them."""

import tarfile
from pathlib import Path

import pytest

from rayraft.raft.types import HardState
from tests.releases.large_entries import FILE, OWNER, entry
from tests.storage.support import ALL, entry_files, opened


@pytest.mark.parametrize("sample", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_log_keeps_its_large_entries_when_new_ones_go_to_a_file(sample: Path, tmp_path: Path) -> None:
    with tarfile.open(sample) as archive:
        archive.extractall(tmp_path, filter="data")
    stored = [entry(2, 1), entry(3, 1), entry(4, 2), entry(5, 2), entry(6, 2)]
    with opened(tmp_path, owner=OWNER, create=False) as log:
        assert (log.hard_state(), log.entries(2, 7, ALL)) == (HardState(2, 3, 4), stored)
        files = entry_files(tmp_path)
        log.write(None, [entry(7, 2)])
    with opened(tmp_path, owner=OWNER, create=False) as log:
        assert log.entries(2, 8, ALL) == [*stored, entry(7, 2)]
        assert len(entry_files(tmp_path)) == len(files) + 1
