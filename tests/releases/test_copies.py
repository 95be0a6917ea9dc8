"""Logs, snapshots, directories and archives keep what they record about copies (`tests.releases.copies`)."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.ownership import has_departure
from rayraft.archive.urls import open_bucket
from rayraft.machine.paused_runs import count_paused_runs
from rayraft.storage.guards.provenance import PROVENANCE_FILE, Provenance, read_provenance
from tests.machine.support import Log, replicated
from tests.releases.copies import COPY_ID, FILE, Sample


@pytest.fixture(params=sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def sample(request: pytest.FixtureRequest) -> Sample:
    return msgspec.msgpack.decode(lzma.decompress(request.param.read_bytes()), type=Sample)


def test_log_and_snapshot_have_the_pause_and_the_id_of_the_copy(sample: Sample) -> None:
    log = Log(replayed := replicated(rayraft.Coordinator))
    log.rules = sample.rules
    for requests in sample.entries:
        log.commit(*requests)
    restored = replicated(rayraft.Coordinator)
    restored.restore(io.BytesIO(sample.snapshot))
    for machine in (replayed, restored):
        assert (count_paused_runs(machine.services.owner), machine.archive.copy_id) == (1, COPY_ID)


def test_directory_has_the_id_of_the_copy(sample: Sample, tmp_path: Path) -> None:
    (tmp_path / PROVENANCE_FILE).write_bytes(sample.provenance)
    assert read_provenance(tmp_path) == Provenance(copy_id=COPY_ID)


def test_archive_has_the_departure(sample: Sample, tmp_path: Path) -> None:
    chain = Chain(open_bucket(str(tmp_path)))
    for name, data in sample.archive.items():
        chain.bucket.create(name, data)
    assert has_departure(chain, chain.head())
