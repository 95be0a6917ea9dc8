"""Observe a user's commands as they run: what they do to the state."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import ENVELOPES, PICKLE_PREFIX, Call, decode_call_view
from rayraft.machine.hashing.attributes import AttributeHasher
from rayraft.machine.instance import Instance
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND

FIRST_CALLS = 4  # of each command are sampled, and then each call whose number is a power of two
MAX_BURST_SECONDS, MAX_TIME_SHARE = 0.2, 0.01  # of sampling
_NAME_OFFSET = len(PICKLE_PREFIX) + 10  # in a pickled call, after the frame's length, an opcode and the name's length

Position = tuple[int, int]  # a log index, and the number of a call in that entry


class Sample(NamedTuple):
    """The digests of the object's attributes around one call. An attribute that was not hashed has None."""

    position: Position
    tag: str  # see `rayraft.machine.hashing.tags`
    command: str
    preceding: list[str]  # the commands that ran since the last sample
    before: dict[str, bytes | None]
    after: dict[str, bytes | None]


class CommandObserver:
    """Samples the state around some calls, and holds the ``warnings`` that replies carry. None of this is replicated.

    Calls are counted from the start of each term and class version, so that nodes sample the same calls whenever they
    started. It adds no frame to a command's stack, whose depth must be the same in every version.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        # Given an entry's term, returns the digest tag, or None if no sample is needed. Nothing is observed until set.
        self.sampling_tag: Callable[[int], str | None] | None = None
        self.samples: list[Sample] = []  # until the replica takes them
        self.warnings: dict[str, str] = {}  # by subject; a class upgrade clears them
        self.upgraded_at: Position = (0, 0)  # earlier samples are of another class
        self._version = self._term = self._index = self._number = 0
        self._paid_until = 0.0  # when the time spent on samples is within `MAX_TIME_SHARE` again
        self._start_over()

    def _start_over(self) -> None:
        self._counts: dict[str, int] = {}
        self._preceding: set[str] = set()
        self._hasher = AttributeHasher()
        if self._version != self._instance.version:
            self._version, self.upgraded_at = self._instance.version, (self._index, self._number)
            self.warnings.clear()

    def begin_entry(self, index: int, term: int) -> None:
        if term != self._term or self._version != self._instance.last_upgrade.version:
            self._start_over()
        self._index, self._term, self._number = index, term, 0

    def watch(self, calls: Iterable[Any]) -> Iterator[Any]:
        """Yield the decoded ``calls``. The caller runs each one before it takes the next."""
        counts, preceding, marks = self._counts, self._preceding, self._instance.marks
        for call in calls:
            is_plain = type(call) is list and call and type(call[0]) is str and call[0] in marks
            name = call[0] if is_plain else self._method_of(call)
            count = counts[name] = counts.get(name, 0) + 1
            self._number += 1
            if (count > FIRST_CALLS and count & (count - 1)) or not name:
                yield call
                preceding.add(name)
            else:
                yield from self._sample(call, name)
        if self._version != self._instance.last_upgrade.version:
            self._start_over()

    def _method_of(self, call: Any) -> str:
        """Return the user's method that a call runs, or "" if there is none. Nothing is unpickled."""
        try:
            if type(call) is Call:
                call = [call.method, *call.args]
            elif type(call) is not list:
                call = [str(call[_NAME_OFFSET : _NAME_OFFSET + call[_NAME_OFFSET - 1]], "utf-8")]
            if call[0] in ENVELOPES:
                return self._method_of(decode_call_view(memoryview(call[-1])))
            if call[0] == FIRE_TIMER_COMMAND:
                return self._instance.services.timers.pending_calls[call[1]].method
            return call[0] if call[0] in self._instance.marks else ""
        except Exception:  # a malformed call, or a canceled timer
            return ""

    def _sample(self, call: Any, name: str) -> Iterator[Any]:
        has_time = self._paid_until - time.monotonic() < MAX_BURST_SECONDS / MAX_TIME_SHARE
        tag = self.sampling_tag(self._term) if has_time and self.sampling_tag is not None else None
        before = None if tag is None else self._digests(tag)
        yield call
        if tag is None or before is None or (after := self._digests(tag)) is None:
            self._preceding.add(name)
            return
        self.samples.append(
            Sample((self._index, self._number), tag, name, sorted(self._preceding - {""}), before, after)
        )
        self._preceding.clear()

    def _digests(self, tag: str) -> dict[str, bytes | None] | None:
        """Hash the attributes. The user's hooks cannot change the rows or the services meanwhile."""
        rows, began = self._instance.rows, time.monotonic()
        context = APPLY_CONTEXT.services, rows.is_writable
        APPLY_CONTEXT.services, rows.is_writable = None, False
        try:
            return self._hasher.digests(self._instance.obj, tag)
        finally:
            APPLY_CONTEXT.services, rows.is_writable = context
            self._paid_until = max(self._paid_until, began) + (time.monotonic() - began) / MAX_TIME_SHARE
