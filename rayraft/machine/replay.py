"""One of the two processes of `rayraft.machine.determinism`: applies the same log again.

The second process has another clock, other random numbers and other addresses than the first.
"""

from __future__ import annotations

import io
import os
import pickle
import random
import sys
import time
from typing import Any

from rayraft.machine.calls import encode_results
from rayraft.machine.code.classes import load_founding
from rayraft.machine.determinism import ReplayedState, ReplayWork, describe
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import pack, unpack

_SHIFT = 1_000_003.7  # seconds by which the second process is ahead


class SteppingMachine(ObjectMachine):
    """Runs one command at a time, and notes the state after each `stride`-th one from ``low`` to ``high``."""

    def __init__(self, founding: tuple[Any, ...], low: int, high: int, stride: int) -> None:
        super().__init__(*founding)
        self._low, self._high, self._stride = low, high, stride
        self._last = (0, b"")  # the entry and the command that made the present state
        self.step = 0
        self.index = 0
        self.states: list[ReplayedState] = []

    def apply(self, packet: bytes) -> bytes:
        for command in unpack(packet):
            super().apply(pack([command]))
            self._last = (self.index, command)
            self.step += 1
            if self._low < self.step <= self._high and (self.step - self._low) % self._stride == 0:
                self.note_state()
        return encode_results([])

    def note_state(self) -> None:
        if not self.states or self.states[-1].step != self.step:
            index, command = self._last
            call = describe(command) if command else "__init__"
            self.states.append(ReplayedState(self.step, index, call, self.digest()))


def replay(work: ReplayWork, *, disturb: bool) -> list[ReplayedState]:
    founding = load_founding(work.founding)
    if disturb:
        random.seed()  # this undoes a seed that the user's module has set
    stepping = SteppingMachine(founding, *work.span)
    machine = ReplicatedMachine(stepping)
    if work.evidence.snapshot:
        machine.restore(io.BytesIO(work.evidence.snapshot))
        if disturb:
            random.seed()
    elif work.span[0] == 0:
        stepping.note_state()
    for entry in work.evidence.entries:
        stepping.index = entry.index
        machine.apply(entry)
        if stepping.step >= work.span[1]:
            break
    if stepping.step:
        stepping.note_state()
    return stepping.states


def become_different() -> None:
    """Change the clock and the addresses of this process. Call it before any of the user's code is loaded."""
    clock, clock_ns = time.time, time.time_ns
    time.time = lambda: clock() + _SHIFT
    time.time_ns = lambda: clock_ns() + int(_SHIFT * 1e9)
    sys.modules["rayraft.machine.replay.padding"] = [bytearray(100) for _ in range(1000)]  # type: ignore[assignment]


if __name__ == "__main__":
    with os.fdopen(os.dup(1), "wb") as answer:
        os.nice(5)
        os.dup2(2, 1)  # what commands print must not get into the answer
        is_second = sys.argv[1] == "1"
        if is_second:
            become_different()
        work: ReplayWork = pickle.load(sys.stdin.buffer)
        sys.path[:] = work.path
        pickle.dump(replay(work, disturb=is_second), answer)
