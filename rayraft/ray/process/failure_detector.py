"""Finds out when processes end that the object waits for (`rayraft.after_end`).

Each such process keeps a connection to every node, for nothing else. When that is closed, the process may have ended,
or a proxy or a firewall has closed it. Only the machine of the process knows, so it is asked at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from rayraft.client.identity import has_ended
from rayraft.links.hub import Connection
from rayraft.replica import Replica

# Between two looks at a process without a connection. At the first one it may not be quite at its end.
FIRST_BACKOFF, LONGEST_BACKOFF = 0.001, 1.0
# Between two questions to another machine about a process whose connection was closed, and about one that is silent.
ASK_AFTER, ASK_SECONDS = (0.0, 0.05, 0.5, 2.0), 10.0
KNOWN_SECONDS = 3 * ASK_SECONDS  # for which the word of its machine that a process lives is believed
BACKOFF = 50  # times as long as a look has taken, the node does something else


@dataclass(slots=True)
class Suspect:
    """A process without a connection."""

    backoff: float = FIRST_BACKOFF
    asks: int = 0  # how often another machine was asked about it, since it was missed
    asked: float = float("-inf")
    alive: float = float("-inf")  # when that machine has last said that it lives


class FailureDetector:
    """The processes that are connected to this node. Only the node's thread uses this.

    1. A process has ended if its own machine says so: this one, or another one that was asked.
    2. If nobody can say whether it lives, it is given up when it was silent for long enough (`Liveness`).
    """

    def __init__(self, replica: Replica, ask: Callable[[Collection[str]], None]) -> None:
        """``ask`` asks the machines of processes, in another thread, and has their answers passed to `answered`."""
        self._replica, self._ask = replica, ask
        self._names: dict[Connection, str] = {}
        self.missed: dict[str, Suspect] = {}  # empty while this node does not lead
        self.next_probe = 0.0  # when a leader is to call `probe_missing`

    def connected(self, link: Connection, name: str) -> None:
        self._names[link] = name
        self._replica.process_shows(name)

    def disconnected(self, link: Connection) -> None:
        if name := self._names.pop(link, ""):
            self._replica.process_shows(name)
            self.missed.pop(name, None)
            self.next_probe = 0.0

    def probe_missing(self, now: float) -> None:
        """Look whether processes without a connection have ended. Only a leader needs that."""
        begun = time.monotonic()
        connected = set(self._names.values())
        liveness = self._replica.liveness
        names = [name for name in self._replica.awaited_processes if name not in connected or liveness.is_overdue(name)]
        self.missed = {name: self.missed.get(name) or Suspect() for name in names}
        found = {name: has_ended(name) for name in names}
        self._replica.processes_ended([name for name, ended in found.items() if ended])
        self._probe_other_machines([name for name, ended in found.items() if ended is None], now)
        self.next_probe = now + max(self._backoff(), BACKOFF * (time.monotonic() - begun))

    def _backoff(self) -> float:
        backoff = LONGEST_BACKOFF
        for missed in self.missed.values():
            backoff = min(backoff, missed.backoff)
            missed.backoff = min(2 * missed.backoff, LONGEST_BACKOFF)
        return backoff

    def _probe_other_machines(self, names: Collection[str], now: float) -> None:
        liveness = self._replica.liveness
        asked = []
        for name in names:
            missed = self.missed[name]
            if missed.asks < len(ASK_AFTER):
                is_due = now >= missed.asked + ASK_AFTER[missed.asks]
            else:
                is_due = now >= missed.asked + ASK_SECONDS and liveness.silent_for(name) > 1.5 * liveness.sign_every
            if is_due:
                missed.asks, missed.asked = missed.asks + 1, now
                asked.append(name)
        if asked:
            self._ask(asked)
        liveness.give_up([name for name in names if now > self.missed[name].alive + KNOWN_SECONDS])

    def answered(self, answers: Mapping[str, bool], now: float) -> None:
        """Take what other machines say: whether these processes have ended."""
        self._replica.processes_ended([name for name, ended in answers.items() if ended])
        for name, ended in answers.items():
            if not ended and (missed := self.missed.get(name)) is not None:
                missed.alive = now
