"""Fault injection points between the side effects of an event-loop iteration, for crashes and stalls."""

import enum

INFINITE_COUNTDOWN = 1 << 62


class Crash(BaseException):
    """Terminates the simulated process. Not an Exception, so the code under test does not catch it."""


class SideEffect(enum.Enum):
    LOG_WRITE = "write"
    LOG_TRUNCATE = "truncation"
    LOG_SYNC = "sync"
    LOG_COMPACT = "compaction"
    SNAPSHOT_INSTALL = "snapshot install"
    SNAPSHOT_SAVE = "snapshot save"
    SNAPSHOT_RECEIVE = "snapshot receive"
    SNAPSHOT_DELETE = "snapshot removal"
    SNAPSHOT_RESTORE = "state machine restore"
    APPLY_ENTRY = "apply"
    SEND_MESSAGE = "send"
    SEND_REPLY = "answer"


# Module-level aliases, because looking up an enum member is slower.
(
    LOG_WRITE,
    LOG_TRUNCATE,
    LOG_SYNC,
    LOG_COMPACT,
    SNAPSHOT_INSTALL,
    SNAPSHOT_SAVE,
    SNAPSHOT_RECEIVE,
    SNAPSHOT_DELETE,
    SNAPSHOT_RESTORE,
    APPLY_ENTRY,
    SEND_MESSAGE,
    SEND_REPLY,
) = SideEffect


class SideEffectTracker:
    """Injects a scheduled crash or stall at a simulated process's side effects, such as disk writes and sends.

    A node calls `fault_point` before and after each side effect. `SideEffectTracker.iteration_seconds` is the duration
    of the current event-loop iteration so far, in seconds, so a slow disk delays the messages that follow.
    """

    __slots__ = (
        "_crash_at_effect_kind",
        "_has_scheduled_fault",
        "_points_until_crash",
        "_points_until_stall",
        "_stall_seconds",
        "iteration_seconds",
    )

    def __init__(self) -> None:
        self.iteration_seconds = 0.0
        self.cancel_scheduled_faults()

    def cancel_scheduled_faults(self) -> None:
        """Cancel any scheduled crash or stall."""
        self._points_until_crash = self._points_until_stall = INFINITE_COUNTDOWN
        self._crash_at_effect_kind: SideEffect | None = None
        self._stall_seconds = 0.0
        self._has_scheduled_fault = False

    def crash_after(self, count: int, kind: SideEffect | None = None) -> None:
        """Crash the process at the ``count``-th next call to `fault_point`, counting only ``kind`` if it is given."""
        self._points_until_crash, self._crash_at_effect_kind, self._has_scheduled_fault = count, kind, True

    def stall_after(self, count: int, seconds: float) -> None:
        """Stall the process for ``seconds`` at the ``count``-th next call to `fault_point`."""
        self._points_until_stall, self._stall_seconds, self._has_scheduled_fault = count, seconds, True

    def fault_point(self, kind: SideEffect) -> None:
        if not self._has_scheduled_fault:
            return
        if self._crash_at_effect_kind is None or self._crash_at_effect_kind is kind:
            self._points_until_crash -= 1
            if self._points_until_crash <= 0:
                raise Crash
        self._points_until_stall -= 1
        if self._points_until_stall == 0:
            self.iteration_seconds += self._stall_seconds
