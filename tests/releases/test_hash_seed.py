"""A stored identity gives the hash seed with which its log was written."""

from pathlib import Path

import pytest

from rayraft.archive.records import decode_header, record_name
from rayraft.ray.process.hash_seed import hash_seed, restored_key
from rayraft.storage.guards.identity import read_identity
from tests.releases import archived_seed
from tests.releases.hash_seed import DIRECTORY, SEED_FILE, spec_for


@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob(f"*/{DIRECTORY}")), ids=lambda path: path.parent.name
)
def test_stored_identity_gives_its_seed(path: Path) -> None:
    identity = read_identity(path)
    assert identity is not None
    seed = int((path / SEED_FILE).read_text())
    assert hash_seed(spec_for(path, seed_key=identity.seed_key)) == seed
    assert hash_seed(spec_for(path, cluster_id=identity.cluster_id)) == seed, "as for an identity without a key"


@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob(f"*/{archived_seed.DIRECTORY}")), ids=lambda path: path.parent.name
)
def test_archive_and_restored_identity_give_the_writers_seed(path: Path) -> None:
    record = (path / archived_seed.RECORD_FILE).read_bytes()
    header = decode_header("url", record_name(archived_seed.RECORD_NUMBER), record)
    identity = read_identity(path)
    assert header.base is not None
    assert identity is not None
    seed = int((path / archived_seed.SEED_FILE).read_text())
    for key in (restored_key(header.cluster_id, header.base.seed_number), identity.seed_key):
        assert hash_seed(archived_seed.spec_for(path, 1, seed_key=key)) == seed
