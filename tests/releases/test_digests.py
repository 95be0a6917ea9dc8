"""rayraft's own classes and functions hash as they did in each release, wherever they are defined today."""

import json
from pathlib import Path
from pkgutil import resolve_name

import pytest

from rayraft.machine.hashing.digest import digest_of
from tests.releases.calls import HERE
from tests.releases.digests import FILE

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{FILE}")), ids=lambda path: path.parent.name),
]


def test_stored_names_keep_their_digests(path: Path) -> None:
    stored = json.loads(path.read_text())["names"]
    assert {name: digest_of(resolve_name(name)).hex() for name in stored} == stored


def test_instances_of_public_errors_keep_their_digests(path: Path) -> None:
    stored = json.loads(path.read_text())["errors"]
    assert {name: digest_of(resolve_name(name)("a message")).hex() for name in stored} == stored
