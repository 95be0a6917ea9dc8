"""Puts that are prepared before the clock runs and booked after it: the figures are not to contain the bench's work."""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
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
        self.noted = [at for at, key in enumerate(keys) if key % witness.every == 0]

    def puts(self, version: int, count: int) -> Puts:
        """Return puts of the first ``count`` keys."""
        begin, ends = VERSION.pack(version), self.ends[version % SHIFTS]
        if count < len(ends):
            return Puts(self, version, self.names[:count], [begin + end for end in ends[:count]])
        return Puts(self, version, self.names, [begin + end for end in ends])


@dataclass(slots=True)
class Puts:
    """Puts with one version of the first keys of a set."""

    of: KeySet
    version: int
    names: Sequence[str]
    values: Sequence[bytes]
    failed: dict[int, Exception] = field(default_factory=dict)  # by index
    begins: Sequence[float] = ()
    ends: Sequence[float] = ()

    def end(self, begins: Sequence[float], ends: Sequence[float]) -> None:
        """Note the times of those that were sent. The values go, for all else stays until the load is over."""
        self.begins, self.ends, self.values = array("d", begins), array("d", ends), ()

    def book(self, recorder: Recorder) -> None:
        """Tell the witness and ``recorder``. Those of one set must be booked in the order of their versions."""
        begins, ends, failed, names = self.begins, self.ends, self.failed, self.names
        keys, witness, version = self.of.keys[: len(ends)], self.of.witness, self.version
        witness.issue(keys, version)
        noted = [at for at in self.of.noted if at < len(ends) and at not in failed]
        witness.notes += [Note("load", Kind.WRITE, names[at], version, None, begins[at], ends[at]) for at in noted]
        for at, error in failed.items():
            recorder.errors[type(error).__name__] += 1
            witness.unsure(keys[at], version, begins[at], error)
        if failed:
            fine = [at for at in range(len(ends)) if at not in failed]
            keys = [keys[at] for at in fine]
            begins, ends = ([times[at] for at in fine] for times in (begins, ends))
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

    def puts(self, total: int | None, is_over: Callable[[], bool]) -> Iterator[Puts]:
        """Yield one set after the other until ``is_over``, or ``total`` puts in all; the last set may then be cut."""
        while True:
            for keys in self._sets:
                count = len(keys.names) if total is None else min(total, len(keys.names))
                if not count or is_over():
                    return
                yield keys.puts(self._version, count)
                total = None if total is None else total - count
            self._version += 1
