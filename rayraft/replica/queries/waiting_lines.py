"""The order in which the leader evaluates guards and wakes the calls that wait for them."""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import NamedTuple

from rayraft.machine.calls import Call
from rayraft.machine.guarded_calls import GuardedCall, Verdicts

TURN_SECONDS = 2.0  # how long a woken command holds back equal ones
EXCLUSIVE_SECONDS = 0.25  # and those with other arguments, which may want the same item
MAX_ROUND_SIZE = 128
# A guard that reads the clock is evaluated again after this fraction of the time since a call last came or went. A
# short wait thus ends on time, and a long one costs few evaluations.
CLOCK_CHECK_FRACTION = 0.2
MIN_CLOCK_CHECK_SECONDS = 0.001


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


@dataclass(slots=True, eq=False)
class Turn:
    """A woken command, from its wakeup until it is served, waits again or leaves."""

    waiter: Waiter
    digest: bytes  # of its line
    round: Round
    is_logged: bool = False
    is_void: bool = False  # it must not enter the log, because it or an earlier turn was refused


@dataclass(slots=True, eq=False)
class Round:
    """Commands that were woken together, in the order in which they must take effect."""

    started_at: float
    size: int
    turns: list[Turn] = field(default_factory=list)  # those that have not ended
    served: int = 0

    def void_from(self, refused: Turn) -> None:
        """Send a turn back to its line, and with it the later ones, which would overtake it."""
        if not refused.is_void:
            for turn in self.turns[self.turns.index(refused) :]:
                turn.is_void = True


class MethodLines:
    """The lines of one method.

    A guard tells whether the state allows one call, but not how many. So a round wakes one command at first, and twice
    as many as the previous round for as long as all of them are served and the guard stays true.

    1. Each line is sorted and not empty.
    2. The turns of a line belong to one round. Queries need no turns, so their whole line is woken.
    3. A sweep evaluates a bounded number of guards. It continues where the last one stopped, so no line starves.
    """

    def __init__(self, is_command: bool) -> None:
        self.is_command = is_command
        self.lines: OrderedDict[bytes, Line] = OrderedDict()  # by digest; the first has gone longest without a turn
        self.turns: dict[Waiter, Turn] = {}  # oldest first
        self._rotation: OrderedDict[bytes, None] = OrderedDict()
        self._unchecked = 0  # how many at the front of the rotation may have become ready
        self._round_size = 1  # the most commands that the next round may wake
        self._changed_at: float | None = None  # the first sweep after a call last came or went
        self._clock_check_at = inf

    def add(self, waiter: Waiter, guarded: GuardedCall) -> None:
        if guarded.digest not in self.lines:
            self.lines[guarded.digest] = Line(guarded.call)
            self._rotation[guarded.digest] = None
        insort(self.lines[guarded.digest].waiters, waiter)
        self._changed_at = None
        self.invalidate()

    def remove(self, waiter: Waiter, digest: bytes) -> None:
        waiters = self.lines[digest].waiters
        del waiters[bisect_left(waiters, waiter)]
        if waiter in self.turns:
            self._end_turn(self.turns[waiter])
            self.lines.move_to_end(digest)
        if not waiters:
            del self.lines[digest], self._rotation[digest]

    def wait_again(self, waiter: Waiter) -> None:
        """End the turn of a waiter that was woken in vain. It keeps its place."""
        turn = self.turns.get(waiter)
        if turn is not None:
            turn.round.void_from(turn)
            self._end_turn(turn)

    def _end_turn(self, turn: Turn) -> None:
        del self.turns[turn.waiter]
        turn.round.turns.remove(turn)
        if turn.is_logged and not turn.is_void:
            turn.round.served += 1
        if turn.round.served == turn.round.size:
            self._round_size = min(2 * turn.round.size, MAX_ROUND_SIZE)
        self._changed_at = None
        self.invalidate()

    def invalidate(self) -> None:
        self._unchecked = len(self.lines)

    @property
    def next_sweep_at(self) -> float:
        due_at = -inf if self._unchecked > 0 else self._clock_check_at
        if not self.turns:
            return due_at
        newest_round = next(reversed(self.turns.values())).round
        return max(due_at, newest_round.started_at + EXCLUSIVE_SECONDS)

    def is_moving(self, digest: bytes, now: float) -> bool:
        """Return whether a line has woken calls that may be served, or is about to have its guard evaluated."""
        if digest not in self.lines:
            return False
        head = self.turns.get(self.lines[digest].waiters[0])
        if head is None:
            return self.next_sweep_at <= now
        return not head.is_void and now < head.round.started_at + EXCLUSIVE_SECONDS

    def overdue(self, now: float) -> list[Waiter]:
        return [turn.waiter for turn in self.turns.values() if now >= turn.round.started_at + TURN_SECONDS]

    def sweep(self, evaluate: Callable[[Sequence[Call]], Verdicts], limit: int, now: float) -> list[Waiter]:
        """Evaluate the guards of a round's worth of lines and up to ``limit`` more. Return the waiters to wake."""
        if self._unchecked <= 0:  # only the time has changed
            self._clock_check_at = inf
            self.invalidate()
        first = dict.fromkeys(islice(self.lines, self._round_size))
        due = dict.fromkeys(islice(self._rotation, min(limit, self._unchecked)))
        digests = [*(first | due)]
        verdicts = evaluate([self.lines[digest].call for digest in digests])
        if self._changed_at is None:
            self._changed_at = now
        if verdicts.depend_on_time:
            self._clock_check_at = now + max(MIN_CLOCK_CHECK_SECONDS, (now - self._changed_at) * CLOCK_CHECK_FRACTION)
        ready = self._ready_lines(zip(digests, verdicts.are_ready, strict=True), due)
        if self.is_command:
            return self._start_round(ready, now)
        return [waiter for digest in ready for waiter in self.lines[digest].waiters]

    def _ready_lines(self, verdicts: Iterable[tuple[bytes, bool]], due: dict[bytes, None]) -> Iterator[bytes]:
        """Yield the lines to wake. Those that the caller does not reach keep their places in the rotation."""
        with_turns = {turn.digest for turn in self.turns.values()}
        for digest, is_ready in verdicts:
            if digest in due:
                self._rotation.move_to_end(digest)
                self._unchecked -= 1
            if is_ready and digest not in with_turns:
                yield digest

    def _start_round(self, ready: Iterable[bytes], now: float) -> list[Waiter]:
        candidates = ((waiter, digest) for digest in ready for waiter in self.lines[digest].waiters)
        chosen = [*_until_a_client_returns(islice(candidates, self._round_size))]
        self._round_size = 1
        new_round = Round(now, len(chosen))
        for waiter, digest in chosen:
            self.turns[waiter] = Turn(waiter, digest, new_round)
            new_round.turns.append(self.turns[waiter])
        return [waiter for waiter, _ in chosen]

    def check(self) -> None:
        assert all(line.waiters and line.waiters == sorted(line.waiters) for line in self.lines.values()), "1"
        rounds = {turn.digest: turn.round for turn in self.turns.values()}
        for turn in self.turns.values():
            assert turn.waiter in self.lines[turn.digest].waiters, "2: a turn belongs to a waiter"
            assert turn.round is rounds[turn.digest], "2: a line is in one round"
            assert turn in turn.round.turns, "2: a round lists its turns"
        assert self._rotation.keys() == self.lines.keys(), "3: every line is in the rotation"


def _until_a_client_returns(candidates: Iterable[tuple[Waiter, bytes]]) -> Iterator[tuple[Waiter, bytes]]:
    """Stop where a client's calls would not be consecutive, because one request cannot enclose another client's."""
    clients: list[int] = []
    for waiter, digest in candidates:
        if waiter.client in clients[:-1]:
            return
        if waiter.client not in clients:
            clients.append(waiter.client)
        yield waiter, digest
