"""A stored ``type`` alias of a script keeps its name, its parameters and its value."""

import pickle
from pathlib import Path

import pytest

from tests.releases.type_aliases import FILE


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_alias_is_restored(path: Path) -> None:
    tree = pickle.loads(path.read_bytes())
    [item] = tree.__type_params__
    assert (tree.__module__, tree.__name__, item.__name__) == ("__main__", "Tree", "T")
    assert tree.__value__ == item | list[tree[item]]
