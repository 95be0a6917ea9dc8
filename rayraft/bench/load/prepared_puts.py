"""Puts that are prepared before the clock starts and recorded in bulk, to reduce benchmark overhead."""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import cycle, islice
from typing import Final

from rayraft.bench.load.definition import LatencyRecorder
from rayraft.bench.load.verifier import VALUE_SUFFIX_VARIANTS, VERSION_STRUCT, WriteVerifier
from rayraft.bench.load.ycsb import Operation, key_name
from rayraft.lab.history import Kind

MAX_PREPARED_BYTES: Final = 256 << 20  # for all writers; further values are built when they are sent


class KeySet:
    """Keys that are always written together, with their names and, if ``precompute``, their value suffixes."""

    def __init__(self, verifier: WriteVerifier, keys: Sequence[int], precompute: bool) -> None:
        self.verifier, self.keys, self.names = verifier, keys, [key_name(key) for key in keys]
        self.value_suffixes = [
            [verifier.make_value(key, version)[VERSION_STRUCT.size :] for key in keys]
            for version in range(VALUE_SUFFIX_VARIANTS if precompute else 0)
        ]
        self.history_sample_indexes = [at for at, key in enumerate(keys) if key % verifier.history_sample_interval == 0]

    def prepare_puts(self, version: int, count: int) -> PreparedPuts:
        """Return puts for the first ``count`` keys."""
        if not self.value_suffixes:
            values = [self.verifier.make_value(key, version) for key in self.keys[:count]]
            return PreparedPuts(self, version, self.names[:count], values)
        begin, ends = VERSION_STRUCT.pack(version), self.value_suffixes[version % VALUE_SUFFIX_VARIANTS]
        if count < len(ends):
            return PreparedPuts(self, version, self.names[:count], [begin + end for end in ends[:count]])
        return PreparedPuts(self, version, self.names, [begin + end for end in ends])


@dataclass(slots=True)
class PreparedPuts:
    """Put requests, built in advance, that write the same version number to the first keys of a `KeySet`."""

    key_set: KeySet
    version: int
    key_names: Sequence[str]
    values: Sequence[bytes]
    errors_by_index: dict[int, Exception] = field(default_factory=dict)  # by index

    def record(self, recorder: LatencyRecorder, begins: Sequence[float], ends: Sequence[float]) -> None:
        """Report the puts that were sent to the verifier and ``recorder``. Record a set's puts in version order."""
        failed, names = self.errors_by_index, self.key_names
        keys, verifier, version = self.key_set.keys[: len(ends)], self.key_set.verifier, self.version
        verifier.record_issued(keys, version)
        for at in self.key_set.history_sample_indexes:
            if at < len(ends) and at not in failed:
                verifier.history.add(Kind.WRITE, names[at], version, None, begins[at], ends[at])
        for at, error in failed.items():
            recorder.record_error(error)
            verifier.record_failed_write(keys[at], version, begins[at], error)
        if failed:
            succeeded = [at for at in range(len(ends)) if at not in failed]
            keys = [keys[at] for at in succeeded]
            begins, ends = ([times[at] for at in succeeded] for times in (begins, ends))
        verifier.acknowledge(keys, version)
        recorder.record_successes(Operation.UPDATE, begins, ends)


class PutGenerator:
    """One writer's keys, shuffled and split into equal-sized sets that are written round-robin.

    1. A set contains each key once. If there are fewer keys than the set size, it contains all of them and repeats
       some.
    2. All puts in a round share one version, which is higher than all earlier versions.
    3. Leftover keys that do not fill a set are never written.
    """

    def __init__(self, verifier: WriteVerifier, keys: Sequence[int], size: int, seed: int, writers: int = 1) -> None:
        shuffled = random.Random(seed).sample(keys, len(keys))
        if len(shuffled) < size:
            shuffled = list(islice(cycle(shuffled), size))
        whole = range(0, len(shuffled) - size + 1, size)
        prepared = MAX_PREPARED_BYTES // (writers * VALUE_SUFFIX_VARIANTS * verifier.value_size)
        self._key_sets = [KeySet(verifier, shuffled[at : at + size], at + size <= prepared) for at in whole]
        self._version = 1 + max(map(verifier.last_issued_version, keys))

    def puts(self, total: int | None, is_over: Callable[[], bool]) -> Iterator[PreparedPuts]:
        """Yield prepared puts, one key set at a time, until ``is_over()`` is true or ``total`` puts are reached.

        The last key set may be only partly written.
        """
        while True:
            for keys in self._key_sets:
                count = len(keys.names) if total is None else min(total, len(keys.names))
                if not count or is_over():
                    return
                yield keys.prepare_puts(self._version, count)
                total = None if total is None else total - count
            self._version += 1
