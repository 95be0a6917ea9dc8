"""Fault injection points between the side effects of an event-loop iteration, for crashes and stalls."""

from __future__ import annotations

import enum

NEVER = 1 << 62


class Crash(BaseException):
    """Terminates the simulated process. Not an Exception, so the code under test does not catch it."""


class Effect(enum.Enum):
    WRITE = "write"
    TRUNCATE = "truncation"
    SYNC = "sync"
    COMPACT = "compaction"
    INSTALL = "snapshot install"
    SAVE = "snapshot save"
    RECEIVE = "snapshot receive"
    DISCARD = "snapshot removal"
    RESTORE = "state machine restore"
    APPLY = "apply"
    SEND = "send"
    ANSWER = "answer"


# Module-level aliases, because looking up an enum member costs a function call in Python 3.11.
WRITE, TRUNCATE, SYNC, COMPACT, INSTALL, SAVE, RECEIVE, DISCARD, RESTORE, APPLY, SEND, ANSWER = Effect


class Effects:
    """Injects a scheduled crash or stall at a simulated process's side effects, such as disk writes and sends.

    A node calls `fault_point` before and after each side effect. `Effects.elapsed` is the duration of the current
    event-loop iteration so far, in seconds, so a slow disk delays the messages that follow.
    """

    __slots__ = ("_armed", "_crash_effect", "_points_until_crash", "_points_until_stall", "_stall_seconds", "elapsed")

    def __init__(self) -> None:
        self.elapsed = 0.0
        self.disarm()

    def disarm(self) -> None:
        """Cancel any scheduled crash or stall."""
        self._points_until_crash = self._points_until_stall = NEVER
        self._crash_effect: Effect | None = None
        self._stall_seconds = 0.0
        self._armed = False

    def crash_after(self, count: int, kind: Effect | None = None) -> None:
        """Crash the process at the ``count``-th next call to `fault_point`, counting only ``kind`` if it is given."""
        self._points_until_crash, self._crash_effect, self._armed = count, kind, True

    def stall_after(self, count: int, seconds: float) -> None:
        """Stall the process for ``seconds`` at the ``count``-th next call to `fault_point`."""
        self._points_until_stall, self._stall_seconds, self._armed = count, seconds, True

    def fault_point(self, kind: Effect) -> None:
        if not self._armed:
            return
        if self._crash_effect is None or self._crash_effect is kind:
            self._points_until_crash -= 1
            if self._points_until_crash <= 0:
                raise Crash
        self._points_until_stall -= 1
        if self._points_until_stall == 0:
            self.elapsed += self._stall_seconds
