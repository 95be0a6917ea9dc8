"""What lies outside of a generated workflow: its side effects, its messages, and the steps that are held back."""

import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Container
from typing import Any, NamedTuple

import rayraft

WAIT_TIMEOUT = 20.0
SHORT_PAUSE = 0.002
LONG_PAUSE = 100.0  # beyond WAIT_TIMEOUT, so a run that keeps its worker for that long counts as stuck


class Effect(NamedTuple):
    label: str
    value: str
    attempt: int
    execution: str


class Attempt(NamedTuple):
    number: int
    at: float


class World:
    """There is one, and workflows refer to it by name wherever they are pickled to."""

    skipped_seconds = 0.0

    def now(self) -> float:
        return time.time() + self.skipped_seconds

    def reset(self, executions: Container[str] = ()) -> None:
        """Begin a run. ``executions`` will hold the fences of its executions, of which a plain run has none."""
        self._executions = executions
        self.effects: list[Effect] = []
        self.outbox: list[str] = []
        self.disagreements: list[Any] = []
        self.coordinator: Any = None
        self.bank: Any = None
        self.commands: Counter[str] = Counter()  # how often each request has reached the bank
        self.has_workers = False
        self.attempts: dict[str, list[Attempt]] = defaultdict(list)
        self.actions: dict[str, Callable[..., Any]] = {}
        self._posted: set[str] = set()
        self._failures: dict[str, int] = defaultdict(int)
        self._seen: dict[str, Any] = {}
        self._gates: dict[str, threading.Event] = {}

    @property
    def long_pause(self) -> float:
        """The duration of sleeps and backoffs. Only a worker suspends a run, and only then does the clock skip."""
        return LONG_PAUSE if self.has_workers else SHORT_PAUSE

    def __reduce__(self) -> str:
        return "world"

    def effect(self, label: str, value: Any = None) -> None:
        self.effects.append(Effect(label, repr(value), *self._attempt_and_execution()))

    def _attempt_and_execution(self) -> tuple[int, str]:
        try:
            this = rayraft.this_step()
        except rayraft.BadCall:  # a plain run
            return 1, ""
        if this.fence not in self._executions:
            raise RuntimeError("this step was in flight when an earlier run crashed, and must not affect the next run")
        return this.attempt, this.fence

    def fails(self, label: str, times: int) -> bool:
        self._attempt_and_execution()
        self._failures[label] += 1
        return self._failures[label] <= times

    def attempt(self, label: str) -> int:
        """Note an attempt of a step that backs off, and return its number."""
        number, execution = self._attempt_and_execution()
        self.attempts[label].append(Attempt(number, self.now()))
        return number if execution else len(self.attempts[label])

    def post(self, message: str) -> None:
        if message not in self._posted:
            self._posted.add(message)
            self.outbox.append(message)
            self.actions["posted"]()

    def gate(self, label: str) -> threading.Event:
        return self._gates.setdefault(label, threading.Event())

    def open_all(self) -> None:
        for gate in [*self._gates.values()]:
            gate.set()

    def agree(self, label: str, value: Any) -> None:
        """Note the outcome of a real race. Any is right, but each replay must see the same one."""
        if self._seen.setdefault(label, value) != value:
            self.disagreements.append((label, self._seen[label], value))

    @staticmethod
    def jitter() -> float:
        """Return a pause that differs between executions. No result may depend on it."""
        return 0.0001 + random.random() / 1000


world = World()
