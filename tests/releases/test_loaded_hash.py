"""A stored snapshot that ends with its object's hash still loads, and still tells whether loading changes that hash."""

import io
import lzma
from pathlib import Path

import pytest

from rayraft.machine.hashing.tags import RELOADED
from tests.machine.support import ask, replicated
from tests.releases.loaded_hash import FILES
from tests.replica.faults.test_loaded_digests import Indexed

SAMPLES = [(cls, path) for cls, file in FILES.items() for path in sorted(Path(__file__).parent.glob(f"*/{file}"))]


@pytest.mark.parametrize(("cls", "path"), SAMPLES, ids=[f"{path.parent.name}/{path.name}" for _, path in SAMPLES])
def test_a_snapshot_with_the_hash_of_its_object_loads(cls: type, path: Path) -> None:
    snapshot = lzma.decompress(path.read_bytes())
    machine = replicated(cls)
    machine.restore(io.BytesIO(snapshot))
    assert ask(machine.machine, "state") == ["first"]
    machine.sessions.hashes_linearly = True
    machine.check_loading(io.BytesIO(snapshot))
    assert (RELOADED in machine.digests.comparison_tag) is (cls is Indexed)
