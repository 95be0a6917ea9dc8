"""What the commands of a log entry did, in the form that the log records to check a later replay."""

from __future__ import annotations

import zlib

import msgspec

NO_ERRORS = 0  # the outcome of an entry in which no command raised
TIMER_POSITION = (1 << 32) - 1  # stands for the position of a timer's call


class ExecutionRecord(msgspec.Struct, frozen=True, array_like=True):
    """The outcomes of the entries after index ``after``, up to ``last``, on the leader that logs this record."""

    after: int
    last: int
    outcomes: dict[int, int]  # by index, without those that are `NO_ERRORS`
    versions: dict[str, str] | None = None  # the leader's `InstalledPackages`, in the first record of its term


class OutcomeRecorder:
    """Collects what happens while one entry is applied."""

    __slots__ = ("commands", "errors", "record")

    def __init__(self) -> None:
        self.commands = 0  # in the packets that have finished
        self.errors: list[tuple[int, BaseException]] = []  # each with its command's position in the entry
        self.record: ExecutionRecord | None = None  # the one in the entry

    def outcome(self) -> int:
        """Return the position of the first error in the upper 32 bits, and a checksum of all errors in the lower.

        Results and messages are left out, because they may differ between replicas with equal states.
        """
        if not self.errors:
            return NO_ERRORS
        text = " ".join(f"{position}:{type(error).__name__}" for position, error in self.errors)
        return self.errors[0][0] << 32 | zlib.crc32(text.encode()) | 1


def first_error_position(outcome: int) -> int:
    return outcome >> 32
