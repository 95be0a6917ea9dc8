"""Name the command that keeps a node from reporting its status."""

import sys
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from rayraft.ray.reports import slow_command_error

SLOW_COMMAND_SECONDS = 4.0  # just below the default timeout of `status`
POLL_SECONDS = 0.1
_PACKAGE_DIRECTORY = Path(__file__).parents[2]


class SlowCommandWatch:
    """Times the entry that is being applied by looking at it from other threads, so commands pay nothing for it."""

    def __init__(self, running_index: Callable[[], int], clock: Callable[[], float]) -> None:
        """``running_index`` returns the index of that entry, or 0 between entries."""
        self._running_index = running_index
        self._clock = clock
        self._first_seen = (0, 0.0)  # an index and a time, replaced together because several threads look

    def wait(self, reply: SimpleQueue[Any], *, timeout: float, thread: int, methods: Collection[str]) -> Any:
        """Like ``reply.get``, but give up once ``thread`` has applied the same entry for `SLOW_COMMAND_SECONDS`."""
        end = self._clock() + timeout
        while self._clock() < end:
            self._raise_if_slow(thread, methods)
            with suppress(Empty):
                return reply.get(timeout=POLL_SECONDS)
        raise Empty

    def _raise_if_slow(self, thread: int, methods: Collection[str]) -> None:
        index = self._running_index()
        seen_index, seen_at = self._first_seen
        seconds = self._clock() - seen_at
        if index != seen_index:
            self._first_seen = (index, self._clock())
        elif index and seconds >= SLOW_COMMAND_SECONDS:
            raise slow_command_error(_describe_command(thread, index, methods), seconds)


def _describe_command(thread: int, index: int, methods: Collection[str]) -> str:
    """Read the thread's stack, because an entry holds many calls. A timer or a guard may be any function."""
    innermost = sys._current_frames().get(thread)
    frames = [] if innermost is None else [*traceback.walk_stack(innermost)]
    places = [(frame.f_code.co_name, Path(frame.f_code.co_filename), line) for frame, line in reversed(frames)]
    own = [place for place in places if _PACKAGE_DIRECTORY not in place[1].parents and place[1].name != "threading.py"]
    candidates = [place for place in own if place[0] in methods] or own
    if not candidates:
        return f"a command (entry {index})"
    name, file, line = candidates[0]
    source = "" if file.name.startswith("<") else f" of {file.name}"  # code from a script has lost its file's name
    return f"{name}() (entry {index}, at line {line}{source})"
