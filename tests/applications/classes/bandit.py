"""An epsilon-greedy bandit on a structured array, with a view of one field."""

import numpy as np

import rayraft
from tests.applications.classes.base import Seeded


class Bandit(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.rng = np.random.RandomState(self.seed)
        self.arms = np.zeros(4, dtype=[("pulls", "i4"), ("value", "f8")])
        self.values = self.arms["value"]
        self.values[:] = self.rng.rand(4)

    @rayraft.command
    def choose(self):
        return self.rng.randint(4) if self.rng.rand() < 0.5 else self.values.argmax()

    @rayraft.command
    def reward(self, arm, amount):
        self.arms["pulls"][arm] += 1
        self.values[arm] += (amount - self.values[arm]) / self.arms["pulls"][arm]

    @rayraft.query
    def statistics(self):
        return self.arms


def write(app, step):
    arm = app.choose()
    app.reward(arm, step % 4)
    return int(arm)


def read(app):
    return app.statistics().tolist()
