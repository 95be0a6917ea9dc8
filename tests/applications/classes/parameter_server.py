"""NumPy weights from a checkpoint file, with one view per layer."""

import numpy as np

import rayraft
from tests.applications.classes.base import Seeded


class ParameterServer(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.weights = np.loadtxt(checkpoint)
        self.layers = {"hidden": self.weights[:6].reshape(2, 3), "output": self.weights[6:]}
        self.momentum = np.zeros_like(self.weights)

    @rayraft.command
    def push(self, gradient):
        self.momentum = 0.9 * self.momentum + gradient
        self.weights -= 0.1 * self.momentum

    @rayraft.command
    def decay(self, layer):
        self.layers[layer] *= 0.99

    @rayraft.query
    def pull(self, layer=None):
        return self.weights if layer is None else self.layers[layer]


def write(app, step):
    app.push(np.arange(8.0) - step)
    app.decay("output")


def read(app):
    return app.pull().tolist(), app.pull("hidden").tolist()
