"""Which calls are running the actor's code, so that a save can pick a moment when none is, and tell which ones have.

A *turn* is a stretch of a call's code: a whole method, one step of a generator, or a coroutine between two waits.
"""

import dis
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from types import CodeType, FrameType
from typing import Any, NamedTuple

from rayraft.durable_actors.call import Call

# A turn may be waiting for another call, so a save waits only until the turn has lasted this long.
PATIENCE_SECONDS = 0.5
PATIENCE_UNDER_LOCK_SECONDS = 5.0  # while one of the actor's locks is held
POLL_SECONDS = 0.002


class Position(NamedTuple):
    """Where a thread is. The reference keeps the frame from being used again."""

    frame: FrameType
    instruction: int

    @property
    def is_waiting(self) -> bool:
        """Events, queues, semaphores and futures all wait here."""
        return self.frame.f_code is threading.Condition.wait.__code__

    @property
    def is_in_loop(self) -> bool:
        return any(self.instruction in loop for loop in _loops(self.frame.f_code))


@cache
def _loops(code: CodeType) -> list[range]:
    jumps = (each for each in dis.get_instructions(code) if each.opcode in dis.hasjump)
    return [range(jump.argval, jump.offset + 1) for jump in jumps if jump.argval <= jump.offset]


@dataclass(slots=True)
class Turn:
    thread: int
    since: float
    saved_at: Position | None = None  # where it was at the last save


class Turns:
    """1. No turn starts while a save holds calls back.
    2. A call that has run since the last save has a turn or is in ``_ran``, unless its outcome was deferred.
    """

    def __init__(self, locks: Iterable[Any]) -> None:
        self._locks = [*locks]
        self._changed = threading.Condition()  # protects everything below
        self._turns: dict[Call, Turn] = {}
        self._ran: dict[Call, None] = {}
        self._holders: list[int] = []  # the threads that hold calls back
        self.count = 0
        self.has_crashed = False  # the end of the process has cut a call short

    def enter(self, call: Call) -> None:
        thread = threading.get_ident()
        with self._changed:
            while self._holders and thread not in self._holders:
                self._changed.wait()
            self._turns[call] = Turn(thread, time.monotonic())
            self.count += 1

    def leave(self, call: Call, *, is_settled: bool = False) -> None:
        """End a call's turn. The next save is told of it, unless it is settled."""
        with self._changed:
            self._turns.pop(call, None)
            if is_settled:
                self._ran.pop(call, None)
            else:
                self._ran[call] = None
            if self._holders:
                self._changed.notify_all()

    @contextmanager
    def stepping_out(self) -> Iterator[None]:
        """Interrupt this thread's turn, if it has one."""
        calls = [call for call, turn in self._turns.copy().items() if turn.thread == threading.get_ident()]
        for call in calls:
            self.leave(call)
        try:
            yield
        finally:
            for call in calls:
                self.enter(call)

    # --- for a save ---------------------------------------------------------------------------------------------------

    @contextmanager
    def holding_back(self) -> Iterator[None]:
        with self._changed:
            self._holders.append(threading.get_ident())
        try:
            yield
        finally:
            with self._changed:
                self._holders.remove(threading.get_ident())
                self._changed.notify_all()

    def wait_for_rest(self, *, is_background: bool) -> None:
        with self._changed:
            while not self.are_at_rest(is_background=is_background):
                self._changed.wait(POLL_SECONDS)

    def are_at_rest(self, *, is_background: bool) -> bool:
        """Return whether each turn of another thread is waiting, or has lasted too long to wait for."""
        positions = self.positions()
        return all(
            self._is_at_rest(turn, positions.get(call), is_background)
            for call, turn in self._turns.copy().items()
            if turn.thread != threading.get_ident()
        )

    def _is_at_rest(self, turn: Turn, position: Position | None, is_background: bool) -> bool:
        if is_background and turn.thread == threading.main_thread().ident:
            return False  # only an actor that runs one call at a time uses this thread, so no call waits for the save
        if position is not None and position.is_waiting:
            turn.since = time.monotonic()  # what it does when it wakes up is worth waiting for
            return True
        seconds = time.monotonic() - turn.since
        if seconds < PATIENCE_SECONDS:
            return False
        return seconds >= PATIENCE_UNDER_LOCK_SECONDS or not any(lock.locked() for lock in self._locks)

    def positions(self) -> dict[Call, Position]:
        """Return where the calls that have a turn are."""
        if not self._turns:
            return {}
        frames = sys._current_frames()
        found = {call: frames.get(turn.thread) for call, turn in self._turns.copy().items()}
        return {call: Position(frame, frame.f_lasti) for call, frame in found.items() if frame is not None}

    def ran(self) -> list[Call]:
        """Return the calls that have ended a turn since the last save."""
        with self._changed:
            return [*self._ran]

    def moving(self) -> list[Call]:
        """Return the calls that have a turn, except those that have stood still since the last save."""
        positions = self.positions()
        return [
            call
            for call, turn in self._turns.copy().items()
            if turn.saved_at is None or turn.saved_at != positions.get(call) or turn.saved_at.is_in_loop
        ]

    def note_save(self, ran: Iterable[Call], positions: dict[Call, Position]) -> None:
        """Record what `ran` and `positions` returned just before the state was pickled."""
        with self._changed:
            for call in ran:
                self._ran.pop(call, None)
            for call, turn in self._turns.items():
                turn.saved_at = positions.get(call)
