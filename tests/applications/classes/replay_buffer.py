"""A ring buffer in uninitialized memory, sampled with a seeded generator."""

import numpy as np

import rayraft
from tests.applications.classes.base import Seeded


class ReplayBuffer(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.observations = np.empty((16, 4), dtype=np.float32)
        self.added = 0
        self.rng = np.random.default_rng(self.seed)

    @rayraft.command
    def add(self, observation):
        self.observations[self.added % len(self.observations)] = observation
        self.added += 1

    @rayraft.command
    def sample(self, size):
        return self.rng.choice(self.contents(), size)

    @rayraft.query
    def contents(self):
        return self.observations[: self.added]


def write(app, step):
    app.add(np.arange(4) + step)
    return app.sample(3).tolist()


def read(app):
    return app.contents().tolist()
