"""The attributes of a `KeyValue` subclass load from a snapshot that an earlier commit has stored."""

import lzma
from pathlib import Path

import pytest

from tests.machine.support import ask, restored, run
from tests.releases.calls import HERE
from tests.releases.subclass import SAMPLE_NAME, Counted


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_counter_continues_from_an_older_snapshot(path: Path) -> None:
    machine = restored(Counted, lzma.decompress(path.read_bytes()))
    run(machine, "write", "b")
    assert ask(machine, "scan") == [("a", 1), ("b", 2)]
