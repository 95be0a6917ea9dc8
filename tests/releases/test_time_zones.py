"""A stored log or snapshot keeps its group's time zone."""

import io
import lzma
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.checks.packages import InstalledPackages
from tests.machine.support import replicated
from tests.releases.results import Results, Sample
from tests.releases.time_zones import FILE


@pytest.fixture(autouse=True)
def _utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "UTC0")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize("is_from_snapshot", [False, True])
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_node_takes_the_stored_zone(path: Path, is_from_snapshot: bool) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    machine = replicated(Results)
    machine.record_outcomes(lambda: InstalledPackages({}))
    if is_from_snapshot:
        machine.restore(io.BytesIO(sample.snapshot))
    else:
        for entry in sample.entries:
            machine.apply(entry)
    assert time.localtime(0).tm_hour == 9
