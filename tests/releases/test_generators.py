"""Stored global random generators continue where they were."""

from __future__ import annotations

import lzma
import random
from pathlib import Path

import numpy as np
import pytest

from rayraft.ray.startup.initial_class import NodeMachine
from tests.releases.generators import FILE, Seeded


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_generators_are_restored(path: Path) -> None:
    with lzma.open(path) as file:
        NodeMachine(Seeded, blank=True).restore(file)
    assert (random.random(), np.random.random()) == (random.Random(7).random(), np.random.RandomState(7).random())
