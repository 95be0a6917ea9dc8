"""A handle that records its calls. One order must explain every answer, whatever is done to the group meanwhile."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import rayraft
from rayraft.lab.history import Kind, Recording, Verdict, check
from rayraft.lab.history.models import KeyValueEntry


def unchanged(answer: Any) -> Any:
    return answer


@dataclass(frozen=True, slots=True)
class Shape:
    """How a history describes a method: its key, its input, and the meaning of its answer."""

    kind: Kind
    key: Callable[..., str]
    argument_value: Callable[..., Any] = lambda *_: None
    answer: Callable[[Any], Any] = unchanged


# Each call of `mark` has a new token, so it counts as an increment of their number, which is unset while it is 0.
SHAPES = {
    "deposit": Shape(Kind.INCREMENT, lambda who, amount: who, lambda who, amount: amount),
    "balance_of": Shape(Kind.READ, lambda who: who, answer=lambda balance: balance or None),
    "mark": Shape(Kind.INCREMENT, lambda token: "tokens", lambda token: 1),
    "seen": Shape(Kind.READ, lambda: "tokens", answer=lambda tokens: len(tokens) or None),
    "put": Shape(Kind.WRITE, lambda key, value: key, lambda key, value: value),
    "get": Shape(Kind.READ, lambda key: key),
    "keep": Shape(Kind.INCREMENT, lambda note: "notes", lambda note: 1),
    "kept": Shape(Kind.READ, lambda: "notes"),
}


class Recorded:
    """The calls of one client. It records the methods in `SHAPES`, and passes all others on to the handle."""

    def __init__(self, handle: rayraft.Handle, recording: Recording | None = None, client: str = "main") -> None:
        self._handle = handle
        self._client = client
        self.recording = recording or Recording(time.perf_counter)

    def through(self, handle: rayraft.Handle) -> Recorded:
        """Continue the same history with another handle, for example after the group was resumed."""
        return Recorded(handle, self.recording, self._client)

    def options(self, **settings: Any) -> Recorded:
        if "max_staleness_s" in settings:
            raise ValueError("a stale read is not linearizable: ask the handle itself")
        return self.through(self._handle.options(**settings))

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._handle, name)
        return self._recorded(SHAPES[name], method) if name in SHAPES else method

    def _recorded(self, shape: Shape, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            ticket = self.recording.begin(self._client, shape.kind, shape.key(*args), shape.argument_value(*args))
            answer = method(*args)  # after an error its outcome stays unknown
            self.recording.end(ticket, shape.answer(answer))
            return answer

        return call

    def assert_linearizable(self, at_least: int = 1) -> None:
        """Assert that one order explains all answers in this recording, and that there are ``at_least`` so many."""
        report = check(self.recording.history(), KeyValueEntry())
        assert report.verdict is Verdict.LINEARIZABLE, report.explain()
        assert report.operations >= at_least, "hardly anything was recorded"
