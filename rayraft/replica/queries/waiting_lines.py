"""The order in which the leader evaluates guards and wakes the calls that wait for them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from rayraft.machine.calls import Call
from rayraft.machine.guarded_calls import GuardedCall

TURN_SECONDS = 2.0  # how long a woken command holds back equal ones
EXCLUSIVE_SECONDS = 0.25  # and those with other arguments, which may want the same item


class Waiter(NamedTuple):
    """Sorts in order of arrival."""

    ticket: int
    client: int
    number: int


@dataclass(slots=True, eq=False)
class Line:
    """The waiters with equal arguments."""

    call: Call
    waiters: list[Waiter] = field(default_factory=list)


class MethodLines:
    """The lines of one method.

    1. Each line is sorted and not empty.
    2. At most one waiter of a line has its turn. Queries need no turns, so their whole line is woken.
    3. A sweep evaluates a bounded number of guards. It continues where the last one stopped, so no line starves.
    """

    def __init__(self, is_command: bool) -> None:
        self.is_command = is_command
        self.lines: OrderedDict[bytes, Line] = OrderedDict()  # by digest; the first has gone longest without a turn
        self.turns: dict[bytes, tuple[Waiter, float]] = {}  # with their start, oldest first
        self._rotation: OrderedDict[bytes, None] = OrderedDict()
        self._unchecked = 0  # how many at the front of the rotation may have become ready

    def add(self, waiter: Waiter, guarded: GuardedCall) -> None:
        if guarded.digest not in self.lines:
            self.lines[guarded.digest], self._rotation[guarded.digest] = Line(guarded.call), None
        insort(self.lines[guarded.digest].waiters, waiter)
        self.invalidate()

    def remove(self, waiter: Waiter, digest: bytes) -> None:
        waiters = self.lines[digest].waiters
        del waiters[bisect_left(waiters, waiter)]
        if self.end_turn(waiter, digest):
            self.lines.move_to_end(digest)
        if not waiters:
            del self.lines[digest], self._rotation[digest]

    def end_turn(self, waiter: Waiter, digest: bytes) -> bool:
        if has_turn := digest in self.turns and self.turns[digest][0] == waiter:
            del self.turns[digest]
            self.invalidate()
        return has_turn

    def invalidate(self) -> None:
        self._unchecked = len(self.lines)

    @property
    def next_sweep_at(self) -> float:
        if self._unchecked <= 0:
            return float("inf")
        return next(reversed(self.turns.values()))[1] + EXCLUSIVE_SECONDS if self.turns else float("-inf")

    def overdue(self, now: float) -> list[Waiter]:
        return [waiter for waiter, start in self.turns.values() if now >= start + TURN_SECONDS]

    def sweep(self, are_ready: Callable[[Sequence[Call]], list[bool]], limit: int, now: float) -> Iterator[Waiter]:
        """Evaluate the first line's guard and up to ``limit`` more, and yield the waiters to wake."""
        due = dict.fromkeys(islice(self._rotation, min(limit, self._unchecked)))
        digests = [*{next(iter(self.lines)): None, **due}]
        for digest, is_ready in zip(digests, are_ready([self.lines[each].call for each in digests]), strict=True):
            if digest in due:
                self._rotation.move_to_end(digest)
                self._unchecked -= 1
            waiters = self.lines[digest].waiters
            if is_ready and not self.is_command:
                yield from waiters
            elif is_ready and digest not in self.turns:
                self.turns[digest] = waiters[0], now
                yield waiters[0]
                return

    def check(self) -> None:
        assert all(line.waiters and line.waiters == sorted(line.waiters) for line in self.lines.values()), "1"
        assert all(waiter in self.lines[digest].waiters for digest, (waiter, _) in self.turns.items()), "2"
        assert self._rotation.keys() == self.lines.keys(), "3: every line is in the rotation"
