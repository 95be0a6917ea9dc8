"""Observe whether a command pops from a set that outlives it.

Which item a set pops depends on the set's layout, and a snapshot does not preserve that. Replicas with the same
history can therefore agree on an item that a replay after a restart would not choose, so comparing them is not enough.
A lone replica continues from its loaded snapshot instead (`rayraft.replica.snapshots.compaction`).
"""

import sys
from types import FrameType
from typing import Any

MAX_EVENTS = 20_000  # calls and returns, after which the command runs on at full speed


class SetPopWatch:
    """A context manager around one call. It observes nothing while a profiler runs."""

    def __init__(self) -> None:
        self._sets: dict[int, set[Any]] = {}  # by ID
        self._event_count = 0
        self._is_installed = False

    def __enter__(self) -> SetPopWatch:
        if sys.getprofile() is None:
            self._is_installed = True
            sys.setprofile(self._on_event)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._is_installed:
            self._is_installed = False
            sys.setprofile(None)

    def _on_event(self, frame: FrameType, event: str, function: Any) -> None:
        self._event_count += 1
        if self._event_count > MAX_EVENTS:
            self.__exit__()
        elif event == "c_call" and function.__name__ == "pop" and issubclass(type(function.__self__), set):
            self._sets[id(function.__self__)] = function.__self__

    def has_popped_lasting_set(self) -> bool:
        """Return whether anything still refers to a set that the call has popped from. A local work list is gone."""
        unused: set[Any] = set()
        self._sets[id(unused)] = unused
        del unused
        *counts, count_if_unused = map(sys.getrefcount, self._sets.values())
        return any(count > count_if_unused for count in counts)
