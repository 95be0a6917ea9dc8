"""Detect the exit of client processes that the object is waiting on (`rayraft.on_process_exit`).

Each such process keeps a dedicated connection to every node. A closed connection means that the process exited, or that
a proxy or firewall dropped the connection. Only the process's machine can tell which, so it is queried at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from rayraft.backoff import Backoff
from rayraft.client.identity import has_exited
from rayraft.links.hub import Connection
from rayraft.replica import Replica

# Seconds between probes of a disconnected process, which may still be exiting at the first probe.
INITIAL_BACKOFF, MAX_BACKOFF = 0.001, 1.0
# Seconds between queries to another machine: after a connection closes, and while a process stays silent.
QUERY_DELAYS, QUERY_INTERVAL_SECONDS = (0.0, 0.05, 0.5, 2.0), 10.0
ALIVE_REPORT_TTL_SECONDS = 3 * QUERY_INTERVAL_SECONDS  # how long a machine's report that a process is alive stays valid
PROBE_PAUSE_MULTIPLIER = 50  # the pause after a probe is at least this multiple of the probe's duration


@dataclass(slots=True)
class DisconnectedProcess:
    """A disconnected process that may have exited."""

    backoff: Backoff = field(default_factory=lambda: Backoff(INITIAL_BACKOFF, MAX_BACKOFF))
    query_count: int = 0  # queries sent to other machines since it disconnected
    queried_at: float = float("-inf")
    confirmed_alive_at: float = float("-inf")  # when its machine last reported it alive


class FailureDetector:
    """Tracks the client processes connected to this node. Used only on the node thread.

    1. A process has exited if its own machine, local or remote, reports so.
    2. If no machine can report on a process, it is declared dead after a long enough silence (`Liveness`).
    """

    def __init__(self, replica: Replica, query: Callable[[Collection[str]], None]) -> None:
        """``query`` contacts the processes' machines on another thread and passes the replies to `on_replies`."""
        self._replica, self._query_machines = replica, query
        self._process_name_by_link: dict[Connection, str] = {}
        self.suspects: dict[str, DisconnectedProcess] = {}  # empty unless this node is the leader
        self.next_probe = 0.0  # when the leader should next call `probe_disconnected_processes`

    def connected(self, link: Connection, name: str) -> None:
        self._process_name_by_link[link] = name
        self._replica.record_keepalive(name)

    def disconnected(self, link: Connection) -> None:
        if name := self._process_name_by_link.pop(link, ""):
            self._replica.record_keepalive(name)
            self.suspects.pop(name, None)
            self.next_probe = 0.0

    def probe_disconnected_processes(self, now: float) -> None:
        """Check whether disconnected processes have exited. Only the leader needs to."""
        begun = time.monotonic()
        connected = set(self._process_name_by_link.values())
        liveness = self._replica.liveness
        names = [
            name
            for name in self._replica.awaited_processes
            if name not in connected or liveness.is_keepalive_overdue(name)
        ]
        self.suspects = {name: self.suspects.get(name) or DisconnectedProcess() for name in names}
        exited = {name: has_exited(name) for name in names}
        self._replica.processes_ended([name for name, ended in exited.items() if ended])
        self._probe_other_machines([name for name, ended in exited.items() if ended is None], now)
        delay = min((suspect.backoff.next_delay() for suspect in self.suspects.values()), default=MAX_BACKOFF)
        self.next_probe = now + max(delay, PROBE_PAUSE_MULTIPLIER * (time.monotonic() - begun))

    def _probe_other_machines(self, names: Collection[str], now: float) -> None:
        liveness = self._replica.liveness
        asked = []
        for name in names:
            suspect = self.suspects[name]
            if suspect.query_count < len(QUERY_DELAYS):
                is_due = now >= suspect.queried_at + QUERY_DELAYS[suspect.query_count]
            else:
                is_due = (
                    now >= suspect.queried_at + QUERY_INTERVAL_SECONDS
                    and liveness.seconds_since_keepalive(name) > 1.5 * liveness.keepalive_interval
                )
            if is_due:
                suspect.query_count, suspect.queried_at = suspect.query_count + 1, now
                asked.append(name)
        if asked:
            self._query_machines(asked)
        liveness.declare_dead(
            [name for name in names if now > self.suspects[name].confirmed_alive_at + ALIVE_REPORT_TTL_SECONDS]
        )

    def on_replies(self, answers: Mapping[str, bool], now: float) -> None:
        """Record the replies from other machines, which map each process to whether it has exited."""
        self._replica.processes_ended([name for name, ended in answers.items() if ended])
        for name, ended in answers.items():
            if not ended and (missed := self.suspects.get(name)) is not None:
                missed.confirmed_alive_at = now
