"""The base of summaries that take any number of samples, from several threads, in bounded memory."""

import abc
import threading
from collections.abc import Iterable
from typing import Final

MAX_PENDING_SAMPLES: Final = 128  # folding samples in bulk is faster, and this many do not stall other threads

_folding: Final = threading.Lock()  # shared by all summaries, so that they can be pickled


class Summary(abc.ABC):
    """Collects samples, and folds them into the subclass's statistics. Its length is the number of samples."""

    def __init__(self) -> None:
        self._pending: list[float] = []
        self._folded_count = 0

    def add(self, sample: float) -> None:
        self._pending.append(sample)
        if len(self._pending) >= MAX_PENDING_SAMPLES:
            self._fold_pending(wait=False)

    def extend(self, samples: Iterable[float]) -> None:
        self._pending.extend([*samples])
        if len(self._pending) >= MAX_PENDING_SAMPLES:
            self._fold_pending(wait=False)

    def add_repeated(self, sample: float, count: int) -> None:
        with _folding:
            self._fold([sample], count)
            self._folded_count += count

    def __len__(self) -> int:
        return self._folded_count + len(self._pending)

    @abc.abstractmethod
    def _fold(self, samples: list[float], weight: int) -> None:
        """Count each of one or more samples ``weight`` times. Only one thread is here at a time."""

    def _fold_pending(self, wait: bool = True) -> None:
        if not _folding.acquire(wait):  # a caller that waited here would not be sending load
            return
        try:
            if samples := self._pending[:]:
                self._fold(samples, 1)
                del self._pending[: len(samples)]  # other threads may have appended since the copy
                self._folded_count += len(samples)
        finally:
            _folding.release()
