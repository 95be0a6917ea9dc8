"""Stored global random generators continue where they were."""

import lzma
import random
from pathlib import Path

import numpy as np
import pytest

from rayraft.ray.startup.initial_class import NodeMachine
from tests.machine.ambient.support import Node
from tests.releases.generators import FILE, Seeded


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_generators_are_restored(path: Path) -> None:
    node = Node()
    with lzma.open(path) as file:
        (machine := NodeMachine(Seeded, blank=True)).restore(file)
    node.machine.services.generators.restore(machine.services.generators.saved())
    drawn = node.run(lambda: (random.random(), np.random.random()))
    assert drawn == (random.Random(7).random(), np.random.RandomState(7).random())
