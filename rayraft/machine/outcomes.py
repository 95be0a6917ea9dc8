"""What the commands of a log entry did, in the form that the log records to check a later replay."""

import zlib
from operator import itemgetter
from typing import Any

import msgspec

NO_ERRORS = 0  # the outcome of an entry in which no command raised or found its guard false
TIMER_POSITION = (1 << 32) - 1  # stands for the position of a timer's call


class FalseGuard(Exception):
    """Stands for a command whose guard was false. It is never raised, but outcomes hash its name."""


class ExecutionRecord(msgspec.Struct, frozen=True, array_like=True):
    """The outcomes of the entries after index ``after``, up to ``last``, on the leader that logs this record."""

    after: int
    last: int
    outcomes: dict[int, int]  # by index, without those that are `NO_ERRORS`
    versions: dict[str, str] | None = None  # the leader's inputs, in the first record of a term or a class version
    agreed: tuple[int, int, int] | None = None  # the `Checksum` of the results that callers have been given
    time_zone: str = ""  # the group's, or the leader's if the group has none yet, in the first record of a term


class OutcomeRecorder:
    """Collects what happens while one entry is applied."""

    __slots__ = ("commands", "errors", "record")

    def __init__(self) -> None:
        self.commands = 0  # in the packets that have finished
        self.errors: list[tuple[int, BaseException]] = []  # each with its command's position in the entry
        self.record: ExecutionRecord | None = None  # the one in the entry

    def record_false_guards(self, results: list[Any], not_ready: object) -> None:
        """Add the commands of the current packet whose result is ``not_ready`` to the errors, in order."""
        for position, result in enumerate(results, self.commands):
            if result is not_ready:
                self.errors.append((position, FalseGuard()))
        self.errors.sort(key=itemgetter(0))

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
