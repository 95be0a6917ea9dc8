"""Store a snapshot with the global random generators: ``python -m tests.releases.generators COMMIT``."""

import lzma
import random
import sys
from pathlib import Path

import numpy as np

import rayraft
from rayraft.ray.startup.initial_class import NodeMachine

FILE = "generators.snapshot.xz"


class Seeded:
    def __init__(self) -> None:
        random.seed(7)
        np.random.seed(7)

    @rayraft.command
    def step(self) -> None: ...


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    with lzma.open(folder / FILE, "wb") as file:
        NodeMachine(Seeded).save(file)
