"""A prioritized ring buffer of NumPy arrays, with a base class, a lock and its own random generator."""

import random
import threading

import numpy as np

import rayraft


class Ring:
    def __init__(self, slots):
        self.slots = slots
        self.episodes = []
        self.added = 0

    def __len__(self):
        return len(self.episodes)

    @rayraft.query
    def size(self):
        return len(self)

    def _store(self, episode):
        slot = self.added % self.slots
        self.episodes[slot : slot + 1] = [episode]
        self.added += 1
        return slot


class ReplayBuffer(Ring):
    def __init__(self, slots=8, seed=0):
        Ring.__init__(self, slots)
        self.priorities = np.zeros(slots)
        self.random = random.Random(seed)
        self.buffer_lock = threading.Lock()

    @rayraft.command
    def add(self, episode, priority):
        with self.buffer_lock:
            slot = self._store(episode)
            self.priorities[slot] = priority
            return slot

    @rayraft.command  # it advances the generator and lowers priorities
    def sample(self, count):
        with self.buffer_lock:
            slots = self.random.choices(range(len(self)), self.priorities[: len(self)], k=count)
            self.priorities[slots] /= 2
            return np.stack([self.episodes[slot] for slot in slots])
