"""Find out during a snapshot whether the state holds a set, whose order the snapshot does not preserve."""

import mmap
from collections.abc import Callable, Iterable
from typing import Any, BinaryIO

from rayraft.machine.checks.reachable import reachable


class SetSearch:
    """Searches the state in the child or thread that saves it, so the node does not wait for the search."""

    def __init__(self, roots: Callable[[], Iterable[Any]], save: Callable[[BinaryIO], None]) -> None:
        self._roots, self._save = roots, save
        self._outcome = mmap.mmap(-1, 1)  # shared with a forked child

    @property
    def has_found_set(self) -> bool:
        return bool(self._outcome[0])

    def search_and_save(self, stream: BinaryIO) -> None:
        self._outcome[0] = holds_set(self._roots())
        self._save(stream)


def holds_set(roots: Iterable[Any]) -> bool:
    """Search the objects themselves, because a ``__getstate__`` may save a set as a list."""
    return any(issubclass(type(value), (set, frozenset)) for value in reachable(roots))
