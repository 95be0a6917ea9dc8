"""Training metrics, with a command that works in NumPy 1 and raises in NumPy 2."""

import contextlib

import numpy as np

import rayraft
from tests.applications.classes.base import Seeded


class MetricsTracker(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.losses = []

    @rayraft.command
    def record(self, losses):
        self.losses.append(np.max(losses))

    @rayraft.command
    def import_history(self, losses):
        self.losses.extend(np.asfarray(losses))

    @rayraft.query
    def curve(self):
        return np.minimum.accumulate(self.losses)


def write(app, step):
    if step == 2:  # the last step before a package upgrade, so only a replay can run it with other packages
        with contextlib.suppress(AttributeError):
            app.import_history([9, 8])
    app.record([1 / (step + 1), 0.01])


def read(app):
    return app.curve().tolist()
