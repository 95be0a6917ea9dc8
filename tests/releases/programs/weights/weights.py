"""A user's module whose state has a random start, NumPy views, a reference to itself and a sentinel."""

from __future__ import annotations

import uuid
from datetime import timedelta

import numpy as np

import rayraft

UNSET = object()


class Layer:
    def __init__(self, owner: Weights, values: np.ndarray) -> None:
        self.owner, self.values = owner, values

    def clear(self) -> None:
        self.values[:] = 0


class Weights:
    def __init__(self) -> None:
        self.run = uuid.uuid4().hex
        self.flat = np.zeros(6)
        self.layers = {"matrix": Layer(self, self.flat[:4].reshape(2, 2).T), "bias": Layer(self, self.flat[4:])}
        self.best = UNSET
        self.steps = 0

    @rayraft.command
    def add(self, name: str, amount: float) -> float:
        layer = self.layers[name]
        layer.values[0] += amount
        layer.owner.steps += 1
        return float(self.flat.sum())

    @rayraft.command
    def add_later(self, name: str, seconds: float) -> None:
        rayraft.after(timedelta(seconds=seconds), self.add, name, 100)

    @rayraft.command
    def clear_later(self, name: str) -> None:
        rayraft.after(1e8, self.layers[name].clear)

    @rayraft.command
    def clear(self) -> None:
        self.flat[:] = 0

    @rayraft.query
    def everything(self) -> tuple[str, list[float], int, bool]:
        return self.run, self.flat.tolist(), self.steps, self.best is UNSET
