"""A stored checkpoint keeps its index of large rows, and the compaction that its node had not finished."""

import shutil
from pathlib import Path

import pytest

from rayraft.storage.state.compaction import SpaceReclaimer
from rayraft.storage.state.state_db import StateDatabase
from tests.releases.calls import HERE
from tests.releases.state_db import DROPPED, ROWS


@pytest.mark.filterwarnings("ignore:.*filter extracted tar archives:DeprecationWarning")
@pytest.mark.parametrize("sample", sorted(HERE.glob("*/state_db.txz")), ids=lambda path: path.parent.name)
def test_checkpoint_from_an_older_release_keeps_its_rows_and_pending_compaction_work(
    sample: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SpaceReclaimer, "start", lambda self: None)
    shutil.unpack_archive(sample, tmp_path, "xztar")
    database = StateDatabase(tmp_path / "state")
    try:
        database.reset(tmp_path / "checkpoint", ())
        assert dict(database.scan(b"", b"\xff", False, 9)[0]) == ROWS
        assert database.scan(b"", b"\xff", False, 9, with_values=False)[0] == [*zip(ROWS, [b"", b"value"], strict=True)]
        assert database._reclaimer is not None
        assert database._reclaimer.backlog() == (1000, DROPPED)
    finally:
        database.close()
