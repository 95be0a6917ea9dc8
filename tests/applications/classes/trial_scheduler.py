"""A hyperparameter search that uses only the standard library."""

import heapq
import random
from collections import defaultdict, deque
from dataclasses import dataclass

import rayraft
from tests.applications.classes.base import Seeded


@dataclass(order=True)
class Trial:
    rate: float
    owner: str


class TrialScheduler(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.random = random.Random(self.seed)
        self.pending = []
        self.recent = defaultdict(lambda: deque(maxlen=3))

    @rayraft.command
    def suggest(self, owner, count):
        for _ in range(count):
            heapq.heappush(self.pending, Trial(self.random.gauss(0.1, 0.01), owner))

    @rayraft.command
    def take(self):
        trial = heapq.heappop(self.pending)
        self.recent[trial.owner].append(trial.rate)
        return trial

    @rayraft.query
    def progress(self):
        return len(self.pending), {owner: list(rates) for owner, rates in self.recent.items()}


def write(app, step):
    app.suggest(f"team-{step // 5}", 3)
    return app.take().rate


def read(app):
    return app.progress()
