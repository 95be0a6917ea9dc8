"""A stored identity gives the hash seed with which its log was written."""

from pathlib import Path

import pytest

from rayraft.ray.process.hash_seed import hash_seed
from rayraft.storage.guards.identity import read_identity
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
