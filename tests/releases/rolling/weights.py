"""A class with the values whose hashes have changed between releases: arrays, and enums in memory and on disk."""

import enum

import numpy as np

import rayraft


class Trend(enum.Flag):
    POSITIVE = 1
    LARGE = 2


class Weights:
    def __init__(self):
        self.values = np.zeros((4, 8))
        self.rng = np.random.default_rng(0)
        self.peaks = {}
        self.trends = rayraft.DiskDict()

    @rayraft.command
    def push(self, gradient):
        if gradient.max() == 0:
            raise ValueError("empty gradient")
        self.values += gradient * self.rng.random(8)
        trend = Trend.POSITIVE | Trend.LARGE if gradient.max() > 3 else Trend.POSITIVE
        self.peaks[trend] = self.values.max()
        self.trends[len(self.trends)] = trend
        return len(self.trends)

    @rayraft.query
    def pull(self):
        return self.values
