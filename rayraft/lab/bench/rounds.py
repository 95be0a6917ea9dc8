"""Puts that are prepared before the clock runs and booked after it: the figures are not to contain the bench's work."""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

from rayraft.lab.bench.load import Recorder
from rayraft.lab.bench.witness import SHIFTS, VERSION, Witness
from rayraft.lab.bench.ycsb import Operation, key_name
from rayraft.lab.history import Kind
from rayraft.lab.history import Operation as Note


class KeySet:
    """Keys that are always written together, with their names and what their values end with."""

    def __init__(self, witness: Witness, keys: Sequence[int]) -> None:
        self.witness, self.keys, self.names = witness, keys, [key_name(key) for key in keys]
        self.ends = [[witness.value(key, version)[VERSION.size :] for key in keys] for version in range(SHIFTS)]
        self.noted = [place for place, key in enumerate(keys) if key % witness.every == 0]

    def puts(self, version: int, count: int) -> Puts:
        """Return puts of the first ``count`` keys."""
        begin, ends = VERSION.pack(version), self.ends[version % SHIFTS]
        if count < len(ends):
            return Puts(self, version, self.names[:count], [begin + end for end in ends[:count]])
        return Puts(self, version, self.names, [begin + end for end in ends])


@dataclass(frozen=True, slots=True)
class Puts:
    """Puts with one version of the first keys of a set."""

    of: KeySet
    version: int
    names: list[str]
    values: list[bytes]

    def ended(self, begins: Sequence[float], ends: Sequence[float], failed: Mapping[int, Exception]) -> EndedPuts:
        """Return how the first puts ended, with their times. ``failed`` has the errors by place."""
        return EndedPuts(self.of, self.version, array("d", begins), array("d", ends), failed)


@dataclass(frozen=True, slots=True)
class EndedPuts:
    """What is kept of `Puts` until the load is over."""

    of: KeySet
    version: int
    begins: Sequence[float]
    ends: Sequence[float]
    failed: Mapping[int, Exception]

    def book(self, recorder: Recorder) -> None:
        """Tell the witness and ``recorder``. Those of one set must be booked in the order of their versions."""
        begins, ends, failed, names = self.begins, self.ends, self.failed, self.of.names
        keys, witness, version = self.of.keys[: len(ends)], self.of.witness, self.version
        witness.issue(keys, version)
        noted = [place for place in self.of.noted if place < len(ends) and place not in failed]
        witness.notes += [
            Note("load", Kind.WRITE, names[place], version, None, begins[place], ends[place]) for place in noted
        ]
        for place, error in failed.items():
            recorder.errors[type(error).__name__] += 1
            witness.unsure(keys[place], version, begins[place], error)
        if failed:
            fine = [place for place in range(len(ends)) if place not in failed]
            keys = [keys[place] for place in fine]
            begins, ends = ([times[place] for place in fine] for times in (begins, ends))
        witness.acknowledge(keys, version)
        recorder.succeeded(Operation.UPDATE, begins, ends)


class Rounds:
    """The keys of one writer, shuffled and divided into sets of one size, which are written in turn.

    1. A set has each key once. Only if there are fewer keys than its size it has all of them, and some twice.
    2. All puts of a round have the same version, which is higher than all before.
    3. Keys that do not fill a whole set are never written.
    """

    def __init__(self, witness: Witness, keys: Sequence[int], size: int, seed: int) -> None:
        shuffled = random.Random(seed).sample(keys, len(keys))
        if len(shuffled) < size:
            shuffled = list(islice(cycle(shuffled), size))
        whole = range(0, len(shuffled) - size + 1, size)
        self._sets = [KeySet(witness, shuffled[start : start + size]) for start in whole]
        self._version = 1 + max(map(witness.issued, keys))

    def take(self, total: int | None, is_over: Callable[[], bool]) -> Iterator[Puts]:
        """Yield one set after the other until ``is_over``, or ``total`` puts in all; the last set may then be cut."""
        while True:
            for found in self._sets:
                count = len(found.keys) if total is None else min(total, len(found.keys))
                if not count or is_over():
                    return
                yield found.puts(self._version, count)
                total = None if total is None else total - count
            self._version += 1
